"""Temporary files that a killed process must not leave behind."""

import sys
import tempfile

import pytest

from meshd.system.scratch import scratch_file


@pytest.mark.parametrize("platform", sorted({sys.platform, "darwin"}))
def test_a_scratch_file_is_readable_by_its_path_and_on_linux_in_no_folder(platform, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sys, "platform", platform)
    with scratch_file("outline.gguf") as path:
        path.write_bytes(b"header")
        assert path.read_bytes() == b"header"
        assert any(tmp_path.iterdir()) == (platform != "linux")
    assert not any(tmp_path.iterdir())
