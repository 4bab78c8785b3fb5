"""Reads files past the system's cache, so that they take no memory from other files and programs, and the disk's own speed
shows. Blocking. Errors: OSError."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, zip_longest
from pathlib import Path
from typing import Final

from meshd import system

READERS: Final = 4  # reads that are under way at once; one alone leaves an SSD idle half of the time
READ_BYTES: Final = 2 << 20  # of one read; larger ones are no faster
_SECTOR: Final = 4096  # place, length and buffer of such a read must be multiples of this
_SAMPLE_READS: Final = 64
_SAMPLE_S: Final = 0.5
_WRITTEN_READS: Final = 16
_MS_INVALIDATE: Final = 2


class UncachedReader:
    """Reads files past the system's cache, up to ``most_bytes`` at a time, for one thread."""

    def __init__(self, most_bytes: int = READ_BYTES) -> None:
        self._buffer = memoryview(mmap.mmap(-1, most_bytes + 2 * _SECTOR, access=mmap.ACCESS_COPY))

    def read(self, path: Path, start: int, size: int) -> memoryview:
        """Return ``size`` bytes from ``start`` on, or fewer where the file ends. They are valid until the next read."""
        try:
            return self._read(path, start, size, system.open_uncached)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EFAULT):  # a file system may refuse direct reads only now
                raise
        return self._read(path, start, size, system.open_movable)

    def _read(self, path: Path, start: int, size: int, opener: Callable[[str, int], int]) -> memoryview:
        before = start % _SECTOR
        wanted = before + size
        span = self._buffer[: wanted + -wanted % _SECTOR]
        have = 0
        with open(path, "rb", buffering=0, opener=opener) as file:
            file.seek(start - before)
            while have < wanted and have % _SECTOR == 0 and (got := file.readinto(span[have:])):
                have += got
            if sys.platform == "linux":  # for a file system that has no direct reads
                os.posix_fadvise(file.fileno(), start - before, len(span), os.POSIX_FADV_DONTNEED)
        return span[before : min(have, wanted)]


def read_speed(files: Sequence[Path]) -> float:
    """The bytes a second that ``files`` can be read at. Takes about half a second at most."""
    sizes = {path: path.stat().st_size for path in files}
    places = (
        [(path, start) for start in range(0, min(size, _SAMPLE_READS * READ_BYTES), READ_BYTES)]
        for path, size in sizes.items()
    )
    sample = [place for place in chain.from_iterable(zip_longest(*places)) if place][:_SAMPLE_READS]
    if sys.platform == "darwin":
        for path, start in sample:
            _drop_cached(path, start, min(READ_BYTES, sizes[path] - start))
    began = time.perf_counter()

    def read_share(first: int) -> int:
        reader = UncachedReader()
        size = 0
        for path, start in sample[first::READERS]:
            size += len(reader.read(path, start, READ_BYTES))
            if time.perf_counter() - began > _SAMPLE_S:
                break
        return size

    with ThreadPoolExecutor(READERS) as pool:
        size = sum(pool.map(read_share, range(READERS)))
    return size / (time.perf_counter() - began)


def _drop_cached(path: Path, start: int, size: int) -> None:
    """Make macOS forget these bytes of a file. F_NOCACHE keeps new pages out of its cache, but reads those that are there."""
    if sys.platform != "win32":
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_ssize_t  # Python does not tell the address of a mapping that is only read
        length = ctypes.c_size_t(size)
        with path.open("rb") as file:
            address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), ctypes.c_int64(start))
        if address != -1:  # a file that cannot be mapped is timed as it is
            libc.msync(ctypes.c_void_p(address), length, _MS_INVALIDATE)
            libc.munmap(ctypes.c_void_p(address), length)


def folder_speed(folder: Path) -> float:
    """Measure the read speed of a folder's disk with a temporary file, where there is nothing to read yet."""
    with tempfile.TemporaryDirectory(prefix=".speed-", dir=folder) as scratch:
        sample = Path(scratch) / "sample"
        with sample.open("wb") as file:
            for _ in range(_WRITTEN_READS):
                file.write(os.urandom(READ_BYTES))  # a file system may compress zeros
            os.fsync(file.fileno())
        return read_speed([sample])
