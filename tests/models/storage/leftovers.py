"""What killed processes leave in a store, and a disk that is really full."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest


def abandoned_folder(root: Path, kind: str = "new") -> Path:
    """A temporary folder with half a model in it, whose process has ended."""
    root.mkdir(parents=True, exist_ok=True)
    code = "import pathlib, sys, meshd.models.storage.own_files as own"
    code += "; print(own.make_temporary(pathlib.Path(sys.argv[1]), sys.argv[2]))"
    folder = Path(subprocess.check_output([sys.executable, "-c", code, root, kind], text=True, timeout=120).strip())
    if kind == "new":
        (folder / "layer-00000.safetensors").write_bytes(b"half")
    return folder


@contextlib.contextmanager
def small_disk(folder: Path, size_mb: int):
    """Mount a tmpfs of that size."""
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", folder]
    if sys.platform != "linux" or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small disk needs Linux and root")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def fill(disk: Path, spare_pages: int = 0) -> Path:
    """Take all the room of a `small_disk` but a few pages. Returns the file that has it."""
    with (disk / "filler").open("ab", buffering=0) as file:
        free = os.statvfs(disk)
        if (size := (free.f_bavail - spare_pages) * free.f_frsize) > 0:
            os.posix_fallocate(file.fileno(), file.tell(), size)
    return disk / "filler"


@contextlib.contextmanager
def unplugged(disk: Path):
    """Leave an empty mount point in place of a folder. It must be empty at the end too."""
    away = disk.rename(disk.with_name("away"))
    disk.mkdir()
    yield
    assert list(disk.iterdir()) == []
    disk.rmdir()
    away.rename(disk)
