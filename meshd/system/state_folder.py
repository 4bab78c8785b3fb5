"""Locks the state folder for one daemon, and writes its files atomically.

This module does not interpret the files. Every failure is a StateError that names the folder and ``--state-dir``. The
kernel releases the lock however the process exits, and a child started by exec does not inherit it.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType

from meshd import system
from meshd.errors import StateError
from meshd.system.full_disk import is_full, overwrite

LOCK_FILE = "lock"
ADDRESS_FILE = "address"  # This file holds the latest daemon's HTTP address, as "PID EPOCH HOST:PORT".
LOG_FILE = "meshd.log"
LOG_BYTES = 4 << 20  # The log is rotated at this size.
STORE_FILE = "models-dir"  # This file records where the running node stores its models.


@contextlib.contextmanager
def naming_the_folder(folder: Path) -> Iterator[None]:
    """Convert any OSError raised in the ``with`` block into a StateError.

    The message names the state folder, and suggests choosing another one with ``--state-dir``.
    """
    try:
        yield
    except OSError as error:
        reason = error.strerror or str(error)
        remedy = "choose another with --state-dir"
        if is_full(error):
            remedy = f"`meshd rm NAME` frees space, or {remedy}"
        raise StateError(f"state folder {folder} cannot be used ({reason}); {remedy}", param="--state-dir") from error


def require_writable(folder: Path) -> None:
    """Raise StateError unless a small file can be written in the folder now."""
    with naming_the_folder(folder), tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(bytes(8192))


def require_privacy(folder: Path) -> None:
    """Raise StateError if the folder's file system has no permissions with which to keep a file private."""
    with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(dir=folder) as file:
        with contextlib.suppress(OSError):
            Path(file.name).chmod(0o600)
        if not system.is_private(os.fstat(file.fileno()).st_mode):
            raise StateError(
                f"{folder} cannot keep keys private, as its file system has no permissions (such as exFAT): leave the state"
                " folder on the system's disk, and put only the models here, with models_dir in meshd.toml",
                param="--state-dir",
            )


def holder_of(folder: Path) -> str | None:
    """Return the pid that holds a folder's lock, or None if the lock is free or unreadable. Creates no files."""
    try:
        fd = os.open(folder / LOCK_FILE, os.O_RDONLY)
    except OSError:
        return None
    try:
        return None if system.try_lock(fd, shared=True) else _pid_in(fd)
    finally:
        os.close(fd)


def _lock_soon(fd: int) -> bool:
    """Try for 0.1 s to lock the state folder, and return whether that succeeded.

    Retries are needed because `holder_of` takes the lock briefly, and because Windows is slow to release the lock of a
    process that has exited.
    """
    for _ in range(5):
        if system.try_lock(fd):
            return True
        time.sleep(0.02)
    return False


def _pid_in(fd: int) -> str:
    return os.read(fd, 20).decode("ascii", "replace").strip() or "unknown"


class StateFolder:
    """A context manager that holds the state folder's lock, and reads and writes its files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock_fd: int | None = None

    def __enter__(self) -> StateFolder:
        """Make the folder (0700) if need be and lock it. Raises StateError."""
        with naming_the_folder(self.path):
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                self._take(fd)
            except BaseException:
                os.close(fd)
                raise
        self._lock_fd = fd
        return self

    def _take(self, fd: int) -> None:
        if not _lock_soon(fd):
            raise StateError(
                f"state folder {self.path} is in use by another meshd (pid {_pid_in(fd)}); "
                "stop it or choose another folder with --state-dir",
                param="--state-dir",
            )
        # Truncating before the write would free the file's block, which a full disk may not give back.
        os.ftruncate(fd, os.write(fd, f"{os.getpid()}\n".encode()))

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def write(self, name: str, data: bytes) -> None:
        """Replace a small file that is needed at startup, even if the disk is full. Raises StateError."""
        with naming_the_folder(self.path):
            try:
                write_whole(self.path / name, data)
            except OSError as error:
                if not (is_full(error) and (self.path / name).exists()):
                    raise
                overwrite(self.path / name, data)

    def read(self, name: str) -> bytes | None:
        """Return the contents of a file in the folder, or None if it is missing. Raises StateError."""
        with naming_the_folder(self.path):
            path = self.path / name
            return path.read_bytes() if path.exists() else None


def write_whole(path: Path, data: bytes) -> None:
    """Replace ``path`` atomically, with mode 0600. A crash or power cut leaves the old file or the new one.

    The file and then its folder are synced before this returns. Raises OSError.
    """
    fd, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)  # mkstemp always uses mode 0600.
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(data)
        system.flush(Path(temporary))
        system.replace(Path(temporary), path)
    except BaseException:
        with contextlib.suppress(OSError):
            Path(temporary).unlink()
        raise
    system.flush(path.parent)
