"""Programs behave the same with CI's compile cache as without it."""

import subprocess
import sys
import venv

import pytest

from tests.compile_cache import compiled
from tests.environment import ROOT

PROGRAM = """
from dataclasses import dataclass
@dataclass(frozen=True)
class Point:
    x: int = {}
print(Point(), Point.__init__.__annotations__, (lambda: 0).__code__.co_filename)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="CI's scripts are for Linux")
def test_a_copied_module_is_not_compiled_again_but_a_changed_one_is(tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    python, cache = tmp_path / "venv/bin/python", tmp_path / "cache"
    cache.mkdir()
    subprocess.run([python, "-m", "tests.compile_cache", cache], cwd=ROOT, check=True)
    entries = []
    for name, default in (("first", 1), ("copied", 1), ("changed", 2)):
        (tmp_path / f"{name}.py").write_text(PROGRAM.format(default))
        words = ["-B", "-c", f"import {name}"]
        found, plain = (subprocess.check_output([python, *flags, *words], cwd=tmp_path) for flags in ([], ["-S"]))
        assert found == plain
        entries.append({file.stat().st_ino for file in cache.iterdir()})
    assert entries[0] == entries[1] < entries[2]


def test_a_truncated_entry_or_a_missing_folder_is_a_cache_miss(tmp_path):
    source = b"x = 1"
    expected = compile(source, "a.py", "exec")
    assert compiled(tmp_path / "missing", source, "a.py") == compiled(tmp_path, source, "a.py") == expected
    (entry,) = tmp_path.iterdir()
    whole = entry.read_bytes()
    for size in range(len(whole)):
        entry.write_bytes(whole[:size])
        assert compiled(tmp_path, source, "a.py") == expected
