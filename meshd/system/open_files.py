"""Keeps files open while they are written in chunks. Calls block, raise OSError and are not thread-safe.

Closing a modified file takes milliseconds under a virus scanner or on a network share.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from io import FileIO
from pathlib import Path
from typing import Final

from meshd import system

# At most this many files are kept open, because macOS allows a process only 256 descriptors by default.
MAX_OPEN_FILES: Final = 64


class OpenFiles:
    """Keeps the most recently written files open. Nothing is buffered, so readers see each piece at once."""

    def __init__(self) -> None:
        self._open: dict[Path, FileIO] = {}  # The least recently written file comes first.
        self._unflushed: set[Path] = set()
        weakref.finalize(self, _close_all, self._open)

    def write(self, path: Path, at: int, data: bytes | memoryview) -> None:
        """Write ``data`` at the offset ``at``, creating the file if necessary."""
        file = self._file(path)
        self._unflushed.add(path)
        file.seek(at)
        rest = memoryview(data)
        while rest:  # A write can be partial when the disk is filling up.
            rest = rest[file.write(rest) :]

    def flush(self) -> None:
        """Block until all written bytes are on the disk and would survive a power cut."""
        for path in sorted(self._unflushed):
            if path in self._open:
                system.flush_open(self._open[path].fileno())
            else:
                system.flush(path)
        self._unflushed.clear()

    def close(self) -> None:
        """Close all open files. A later `write` opens its file again."""
        _close_all(self._open)

    def _file(self, path: Path) -> FileIO:
        if path in self._open and not _is_still_at(self._open[path], path):
            self._open.pop(path).close()
        file = self._open.pop(path, None)
        if file is None:
            if len(self._open) == MAX_OPEN_FILES:
                self._open.pop(next(iter(self._open))).close()
            file = _open_or_make(path)
        self._open[path] = file
        return file


def _open_or_make(path: Path) -> FileIO:
    try:
        return FileIO(path, "x", opener=system.open_movable)
    except FileExistsError:
        return FileIO(path, "r+", opener=system.open_movable)


def _is_still_at(file: FileIO, path: Path) -> bool:
    """Return whether an open file is still at ``path``.

    Another node that shares the model store may have moved the finished file into place, after which it must not be
    modified.
    """
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _close_all(files: dict[Path, FileIO]) -> None:
    with contextlib.ExitStack() as closing:
        while files:
            closing.push(files.popitem()[1])
