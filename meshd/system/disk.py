"""Reads large files, mostly past the system's cache, so that they take no memory from other files and programs, and the disk's
own speed shows. Blocking. Errors: OSError."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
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

ReadPieces = Callable[[Path, int, int, int], Iterator[bytes]]
"""Yields so many bytes of a file from a start on, in pieces of a size: ``read(path, start, size, piece_bytes)``.

Only the last piece may be shorter. If the file ends too soon, so do the pieces, without the one that it has cut.
"""


class UncachedReader:
    """Reads files past the system's cache, up to ``most_bytes`` at a time, for one thread.

    Unless it ``evicts``, it leaves in that cache what was there, and what a file system without direct reads puts there.
    """

    def __init__(self, most_bytes: int = READ_BYTES, *, evicts: bool = True) -> None:
        self._buffer = memoryview(mmap.mmap(-1, most_bytes + 2 * _SECTOR, access=mmap.ACCESS_COPY))
        self._evicts = evicts

    def read(self, path: Path, start: int, size: int) -> memoryview:
        """Return ``size`` bytes from ``start`` on, or fewer where the file ends. They are valid until the next read."""
        try:
            return self._read(path, start, size, system.open_uncached)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EFAULT):  # a file system may refuse direct reads only now
                raise
        return self._read(path, start, size, system.open_movable)

    def read_sparing(self, path: Path, start: int, size: int, *, from_cache: bool) -> memoryview:
        """As `read`, but bytes that the system's cache has stay there. With ``from_cache`` they also come from there."""
        is_cached = _is_cached(path, start, size)
        self._evicts = not is_cached
        if is_cached and from_cache:
            return self._read(path, start, size, system.open_movable)
        return self.read(path, start, size)

    def _read(self, path: Path, start: int, size: int, opener: Callable[[str, int], int]) -> memoryview:
        before = start % _SECTOR
        wanted = before + size
        span = self._buffer[: wanted + -wanted % _SECTOR]
        have = 0
        with open(path, "rb", buffering=0, opener=opener) as file:
            file.seek(start - before)
            while have < wanted and have % _SECTOR == 0 and (got := file.readinto(span[have:])):
                have += got
            if sys.platform == "linux" and self._evicts:  # for a file system that has no direct reads
                os.posix_fadvise(file.fileno(), start - before, len(span), os.POSIX_FADV_DONTNEED)
        return span[before : min(have, wanted)]


def read_cached(path: Path, start: int, size: int, piece_bytes: int) -> Iterator[bytes]:
    """A `ReadPieces` through the system's cache."""
    with path.open("rb") as file:
        file.seek(start)
        for at in range(0, size, piece_bytes):
            wanted = min(piece_bytes, size - at)
            if len(piece := file.read(wanted)) < wanted:
                return
            yield piece


def read_uncached(
    path: Path, start: int, size: int, piece_bytes: int, *, ahead_bytes: int = READ_BYTES
) -> Iterator[bytes]:
    """A `ReadPieces` from the disk itself, which leaves the system's cache as it is.

    The disk reads about ``ahead_bytes`` ahead of the caller, and at least a piece. That takes twice as much memory.
    """
    block_bytes = max(1, ahead_bytes // piece_bytes) * piece_bytes
    evicts = not _is_cached(path, start, size)
    readers = [UncachedReader(min(block_bytes, size), evicts=evicts) for _ in range(2)]

    def read_block(number: int) -> memoryview:
        at = number * block_bytes
        return readers[number % 2].read(path, start + at, min(block_bytes, size - at))

    with ThreadPoolExecutor(1) as pool:
        coming = pool.submit(read_block, 0)
        for number, at in enumerate(range(0, size, block_bytes)):
            block = coming.result()
            if len(block) < min(block_bytes, size - at):
                return
            if at + block_bytes < size:
                coming = pool.submit(read_block, number + 1)
            for within in range(0, len(block), piece_bytes):
                yield bytes(block[within : within + piece_bytes])


def read_once(path: Path, start: int, size: int, piece_bytes: int) -> Iterator[bytes]:
    """A `ReadPieces` for bytes that nobody needs again. It takes them out of the system's cache, or else from the disk."""
    if sys.platform == "linux" and _is_cached(path, start, size):
        yield from read_cached(path, start, size, piece_bytes)
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), start, size, os.POSIX_FADV_DONTNEED)
    else:
        yield from read_uncached(path, start, size, piece_bytes)


def _is_cached(path: Path, start: int, size: int) -> bool:
    """Whether Linux has most of these bytes of a file in its cache. False on other systems."""
    if sys.platform != "linux" or not size:
        return False
    before = start % mmap.PAGESIZE
    pages = bytearray(-(-(before + size) // mmap.PAGESIZE))
    with _mapped(path, start - before, before + size) as address:
        if address is not None:
            ctypes.CDLL(None).mincore(
                address, ctypes.c_size_t(before + size), (ctypes.c_char * len(pages)).from_buffer(pages)
            )
    return 2 * pages.count(0) < len(pages)


@contextlib.contextmanager
def _mapped(path: Path, start: int, size: int) -> Iterator[ctypes.c_void_p | None]:
    """Map bytes of a file and yield their address, which Python does not tell of a mapping that is only read.

    None if the file cannot be mapped.
    """
    address = -1
    if sys.platform != "win32":
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_ssize_t
        length = ctypes.c_size_t(size)
        with path.open("rb") as file:
            address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), ctypes.c_int64(start))
        if address != -1:
            try:
                yield ctypes.c_void_p(address)
            finally:
                libc.munmap(ctypes.c_void_p(address), length)
    if address == -1:
        yield None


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
    with _mapped(path, start, size) as address:
        if address is not None:  # a file that cannot be mapped is timed as it is
            ctypes.CDLL(None).msync(address, ctypes.c_size_t(size), _MS_INVALIDATE)


def folder_speed(folder: Path) -> float:
    """Measure the read speed of a folder's disk with a temporary file, where there is nothing to read yet."""
    with tempfile.TemporaryDirectory(prefix=".speed-", dir=folder) as scratch:
        sample = Path(scratch) / "sample"
        with sample.open("wb") as file:
            for _ in range(_WRITTEN_READS):
                file.write(os.urandom(READ_BYTES))  # a file system may compress zeros
            os.fsync(file.fileno())
        return read_speed([sample])
