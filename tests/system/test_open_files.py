"""Files that stay open between their pieces."""

from contextlib import closing
from unittest.mock import Mock

from meshd import system
from meshd.system import open_files
from meshd.system.open_files import OpenFiles


def test_a_file_that_was_moved_away_does_not_change(tmp_path):
    with closing(OpenFiles()) as files:
        files.write(tmp_path / "part", 0, b"right")
        (tmp_path / "part").rename(tmp_path / "installed")
        files.write(tmp_path / "part", 0, b"wrong")
    assert (tmp_path / "installed").read_bytes() == b"right"


def test_more_files_than_may_be_open_are_whole_and_flushed(tmp_path, monkeypatch):
    monkeypatch.setattr(open_files, "MAX_OPEN_FILES", 2)
    for name in ("flush", "flush_open"):
        monkeypatch.setattr(system, name, Mock(wraps=getattr(system, name)))
    paths = [tmp_path / name for name in "abc"]
    with closing(OpenFiles()) as files:
        for at in range(3):
            for path in paths:
                files.write(path, at, b"%d" % at)
        files.flush()
    assert [path.read_bytes() for path in paths] == [b"012"] * 3
    assert (system.flush.call_count, system.flush_open.call_count) == (1, 2)
