"""File helpers for the store: disk errors, file locks and the progress callback.

Memory cards fail often, and an unhandled OSError stops the whole node. Store code converts it to a meshd error, so only the
affected load or fetch fails.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import StateError, StoreFull
from meshd.system.full_disk import is_full
from meshd.vocabulary import MB

CORRUPTION_ERRNOS: Final = (errno.EIO, errno.EBADMSG)  # Only these errors indicate a corrupt file.
MIN_FREE_BYTES: Final = 64 * MB  # Installing a model leaves at least this much disk space free.


@contextlib.contextmanager
def disk_errors(root: Path) -> Iterator[None]:
    """Convert a full disk to StoreFull and any other disk error to StateError."""
    try:
        yield
    except OSError as error:
        if is_full(error):
            raise StoreFull(f"the disk of {root} is full: 'meshd rm NAME' frees space") from error
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise StateError(f"the model store {root} cannot be written: {error}") from error
        where = error.filename if isinstance(error.filename, str | Path) else root
        raise StateError(
            f"{where} cannot be used ({error.strerror or error}): if its disk is failing, keep the models on another one"
            " (MESHD_STATE_DIR)"
        ) from error


def usable_bytes(folder: Path) -> int:
    """Return how many more bytes the store may write to a folder's disk."""
    with disk_errors(folder):
        return max(shutil.disk_usage(folder).free - MIN_FREE_BYTES, 0)


@contextlib.contextmanager
def suppress_corruption_errors() -> Iterator[None]:
    """Suppress the I/O errors that indicate a corrupt file.

    Other errors propagate, because they do not show that the file is damaged.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in CORRUPTION_ERRNOS:
            raise


def drop_page_cache(path: Path, start: int = 0, length: int = 0) -> None:
    """Drop a file range from the page cache where supported, so the next read hits the disk. Mapped pages remain."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), start, length, os.POSIX_FADV_DONTNEED)


# --- locks ------------------------------------------------------------------------------------------------------------
# The kernel releases a lock when its process exits, so locks never go stale. StateError is raised on a timeout, or if
# the lock file cannot be created.

# A lock that is held elsewhere is polled at this interval.
_RETRY_S: Final = 0.1


def file_sha256(path: Path) -> str:
    """Return a file's SHA-256 in hexadecimal. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def temporary_path_for(path: Path) -> Path:
    """Return a temporary path in the same folder, for writing a file that will replace ``path``.

    The name is random rather than based on the PID, because processes in two containers may have the same PID.
    """
    return path.with_name(f".{path.name}.{secrets.randbits(40)}")


class FileLock:
    """An advisory file lock between processes and threads.

    It also works between machines if the network file system supports locking. The lock file remains after release.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    @contextlib.contextmanager
    def held(
        self, timeout_s: float, waiting: Callable[[], None] | None = None, *, shared: bool = False
    ) -> Iterator[None]:
        """Hold the lock while the block runs.

        ``waiting`` is called after each failed attempt to acquire it. Raises StateError after ``timeout_s``.
        """
        with disk_errors(self.path.parent):
            descriptor = self._open(os.O_CREAT)
        try:
            deadline = time.monotonic() + timeout_s
            while not self._try(descriptor, shared=shared):
                if waiting is not None:
                    waiting()
                if time.monotonic() >= deadline:
                    raise StateError(f"{self.path} is held by another process, and was for {timeout_s:g} s")
                time.sleep(_RETRY_S)
            yield
        finally:
            os.close(descriptor)  # Closing the descriptor releases the lock.

    @contextlib.contextmanager
    def if_free(self) -> Iterator[bool]:
        """Try to take the lock, and yield whether that succeeded.

        The attempt is retried briefly, because a concurrent `is_held` call takes the lock for an instant.
        """
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self.held(_RETRY_S))
            except StateError:
                is_free = False
            else:
                is_free = True
            yield is_free

    def is_held(self) -> bool:
        """Return whether any process or thread holds the lock, without creating the lock file."""
        try:
            with os.fdopen(self._open(), "rb") as file:
                return not system.try_lock(file.fileno())
        except OSError:
            return False

    def _open(self, flags: int = 0) -> int:
        """Open the lock file for writing, which NFS requires for exclusive locks. Another user's file is opened read-only."""
        try:
            return os.open(self.path, os.O_RDWR | flags, 0o666)
        except PermissionError:
            if not self.path.exists():
                raise
            return os.open(self.path, os.O_RDONLY)

    def _try(self, descriptor: int, *, shared: bool) -> bool:
        try:
            return system.try_lock(descriptor, shared=shared)
        except OSError as error:
            raise StateError(
                f"{self.path} cannot be locked ({error.strerror}): on a share, turn on the server's locking, or mount it"
                " with nolock (NFS) or nobrl (SMB)"
            ) from error


# --- progress ---------------------------------------------------------------------------------------------------------
# A progress callback is called as ``progress(stage, done_bytes, total_bytes)``, with the name of the current step, the
# bytes processed so far, and the bytes to process in all. The total is 0 if it is unknown.

Progress = Callable[[str, int, int], None]
