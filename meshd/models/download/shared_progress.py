"""Lets a pull that is waiting for another pull display that pull's progress.

The process that holds a source's lock writes its progress to a small file next to the lock. Errors with that file never
fail a pull. All calls block.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from meshd.models.files import FileLock, Progress
from meshd.system.deletion import delete_own

# A pull waits this long for another pull of the same source to release its lock. A 100 GB pull may take days, and a
# stalled pull times out by itself.
_LOCK_WAIT_S: Final = 7 * 24 * 3600.0
# The progress file is updated at this interval.
_WRITE_EVERY_S: Final = 1.0
# The progress file always has this size and is overwritten in place, because truncating it makes ext4 wait for the busy
# disk.
_FILE_BYTES: Final = 1024


class _ProgressRecord(msgspec.Struct):
    """The content of the progress file: the model name, and the completed and total bytes of each phase."""

    name: str = ""
    stages: dict[str, tuple[int, int]] = {}


class SharedProgress:
    """A progress callback that forwards each update to ``show`` and shares it with other processes.

    While this pull holds the download lock (see `turn`), its progress is written to a file that waiting pulls read.
    """

    def __init__(self, show: Progress) -> None:
        self._show = show
        self._file: Path | None = None
        self._note = _ProgressRecord()
        self._write_at = 0.0

    def __call__(self, stage: str, done_bytes: int, total_bytes: int) -> None:
        if self._file is not None:
            begins_or_ends = stage not in self._note.stages or 0 < total_bytes <= done_bytes
            self._note.stages[stage] = done_bytes, total_bytes
            if begins_or_ends or time.monotonic() >= self._write_at:
                self._write(self._file)
        self._show(stage, done_bytes, total_bytes)

    @contextlib.contextmanager
    def turn(self, lock: FileLock, name: str, warn: Callable[[str], None]) -> Iterator[None]:
        """Hold ``lock`` while pulling the model ``name``. If another pull has the lock, show its progress while waiting."""
        file = lock.path.with_suffix(".progress")
        with lock.held(_LOCK_WAIT_S, waiting=_Follower(file, name, self._show, warn).poll):
            self._note = _ProgressRecord(name)
            self._file = file
            with contextlib.suppress(OSError):
                # Later writes never create the file, so they cannot recreate it if the model store's disk is removed.
                file.touch()
            self._write(file)
            try:
                yield
            finally:
                self._file = None
                with contextlib.suppress(OSError):
                    delete_own(file.parent, [file])

    def _write(self, file: Path) -> None:
        self._write_at = time.monotonic() + _WRITE_EVERY_S
        with contextlib.suppress(OSError), file.open("r+b") as opened:
            opened.write(msgspec.json.encode(self._note).ljust(_FILE_BYTES))


class _Follower:
    """Polls another pull's progress file, and shows the updates."""

    def __init__(self, file: Path, name: str, show: Progress, warn: Callable[[str], None]) -> None:
        self._file = file
        self._name = name
        self._show = show
        self._warn = warn
        self._seen: _ProgressRecord | None = None

    def poll(self) -> None:
        if self._seen is None:
            self._seen = _ProgressRecord(self._name)
            self._show("waiting", 0, 0)
        try:
            with self._file.open("rb") as opened:
                note = msgspec.json.decode(opened.read(_FILE_BYTES), type=_ProgressRecord)
        except (OSError, ValueError):  # The file is being written, or the other pull is an older meshd version.
            return
        if note.name not in (self._name, self._seen.name):
            self._warn(f"another command is pulling {note.name}; its progress is shown until {self._name} can begin")
        for stage, figures in note.stages.items():
            if figures != self._seen.stages.get(stage):
                self._show(stage, *figures)
        self._seen = note
