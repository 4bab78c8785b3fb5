"""Reads large files, mostly with direct I/O, and measures disk speed. Calls block and raise OSError.

Bypassing the page cache takes no memory from other files and programs, and reveals the disk's real speed.
"""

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
from typing import IO, Final

from meshd import system

READERS: Final = 4  # This many reads run concurrently. A single reader leaves an SSD idle half of the time.
READ_BYTES: Final = 2 << 20  # Each read requests this many bytes. Larger reads are no faster.
# Direct I/O requires the offset, length and buffer address to be multiples of this size.
SECTOR_BYTES: Final = 4096
# The owner's reserve is this fraction of a disk, up to this size.
_RESERVE_FRACTION: Final = 0.2
_MAX_RESERVE_BYTES: Final = 10 << 30
# A disk speed measurement performs at most this many reads.
_SAMPLE_READS: Final = 64
# A disk speed measurement stops after this many seconds.
_SAMPLE_TIME_LIMIT_S: Final = 0.5
# The temporary file for a speed measurement has this many blocks of `READ_BYTES`.
_SAMPLE_FILE_BLOCKS: Final = 16
# This flag makes msync(2) drop cached pages.
_MS_INVALIDATE: Final = 2

ReadPieces = Callable[[Path, int, int, int], Iterator[bytes]]
"""A function ``read(path, start, size, piece_bytes)`` that yields a byte range of a file in chunks.

The range begins at offset ``start`` and is ``size`` bytes long. Each chunk has ``piece_bytes`` bytes, but the last may
be shorter. If the file is truncated, iteration stops before the incomplete chunk.
"""


def aligned_buffer(size: int) -> memoryview:
    """Return ``size`` zero bytes that suit direct I/O."""
    return memoryview(mmap.mmap(-1, size, access=mmap.ACCESS_COPY))


def bypass_page_cache(file: IO[bytes]) -> bool:
    """Switch an open file to direct I/O, and return whether its system supports that."""
    if sys.platform != "win32":
        import fcntl  # noqa: PLC0415 - Windows lacks this module.

        with contextlib.suppress(OSError):
            if sys.platform == "darwin":
                fcntl.fcntl(file, fcntl.F_NOCACHE, 1)
            else:
                fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) | os.O_DIRECT)
            return True
    return False


def evict_from_page_cache(file: IO[bytes]) -> None:
    """Write a file's dirty pages, and on Linux drop all of its pages from the cache."""
    os.fsync(file.fileno())
    if sys.platform == "linux":
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class UncachedReader:
    """Reads up to ``most_bytes`` at a time, bypassing the page cache. It is not thread-safe.

    If ``evicts`` is true, the pages read are also dropped from the cache, which matters on file systems without direct
    I/O.
    """

    def __init__(self, most_bytes: int = READ_BYTES, *, evicts: bool = True) -> None:
        self._buffer = aligned_buffer(most_bytes + 2 * SECTOR_BYTES)
        self._evicts = evicts

    def read(self, path: Path, start: int, size: int) -> memoryview:
        """Read up to ``size`` bytes at offset ``start``. The returned view is valid until the next read."""
        try:
            return self._read(path, start, size, system.open_uncached)
        except OSError as error:
            # A file system may accept direct I/O on open and only reject the read.
            if error.errno not in (errno.EINVAL, errno.EFAULT):
                raise
        return self._read(path, start, size, system.open_movable)

    def read_sparing(self, path: Path, start: int, size: int, *, from_cache: bool) -> memoryview:
        """Read like `read`, but without evicting cached data. With ``from_cache``, use that data instead of the disk."""
        is_cached = _is_cached(path, start, size)
        self._evicts = not is_cached
        if is_cached and from_cache:
            return self._read(path, start, size, system.open_movable)
        return self.read(path, start, size)

    def _read(self, path: Path, start: int, size: int, opener: Callable[[str, int], int]) -> memoryview:
        before = start % SECTOR_BYTES
        wanted = before + size
        span = self._buffer[: wanted + -wanted % SECTOR_BYTES]
        have = 0
        with open(path, "rb", buffering=0, opener=opener) as file:
            file.seek(start - before)
            while have < wanted and have % SECTOR_BYTES == 0 and (got := file.readinto(span[have:])):
                have += got
            # Drop the pages from the page cache, in case the file system lacks direct I/O and has cached them.
            if sys.platform == "linux" and self._evicts:
                os.posix_fadvise(file.fileno(), start - before, len(span), os.POSIX_FADV_DONTNEED)
        return span[before : min(have, wanted)]


def read_cached(path: Path, start: int, size: int, piece_bytes: int) -> Iterator[bytes]:
    """Yield a byte range of a file in chunks, reading through the page cache (see `ReadPieces`)."""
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
    """Yield a byte range of a file in chunks, bypassing the page cache (see `ReadPieces`).

    A thread reads ahead by about ``ahead_bytes``, and by at least one chunk. The buffers take twice that much memory.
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
    """Yield a byte range that will not be needed again, and leave it out of the page cache (see `ReadPieces`)."""
    if sys.platform == "linux" and _is_cached(path, start, size):
        yield from read_cached(path, start, size, piece_bytes)
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), start, size, os.POSIX_FADV_DONTNEED)
    else:
        yield from read_uncached(path, start, size, piece_bytes)


def _is_cached(path: Path, start: int, size: int) -> bool:
    """Return whether most of a file's byte range is in the Linux page cache. Always False on other systems."""
    is_linux = sys.platform == "linux"
    if not (is_linux and size):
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
    """Memory-map a byte range of a file and yield its address, or None if mapping fails.

    This calls libc, because Python does not expose the address of a read-only mapping.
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
    """Measure the read speed of ``files`` in bytes per second. This takes at most about half a second."""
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
            if time.perf_counter() - began > _SAMPLE_TIME_LIMIT_S:
                break
        return size

    with ThreadPoolExecutor(READERS) as pool:
        size = sum(pool.map(read_share, range(READERS)))
    return size / (time.perf_counter() - began)


def _drop_cached(path: Path, start: int, size: int) -> None:
    """Evict a byte range from the macOS page cache. Reads with F_NOCACHE would still use already cached pages."""
    with _mapped(path, start, size) as address:
        if address is not None:  # A file that cannot be mapped is measured without eviction.
            ctypes.CDLL(None).msync(address, ctypes.c_size_t(size), _MS_INVALIDATE)


def folder_speed(folder: Path) -> float:
    """Measure the read speed of a folder's disk in bytes per second, using a temporary file.

    This is for folders that have no model files to read yet.
    """
    with tempfile.TemporaryDirectory(prefix=".speed-", dir=folder) as scratch:
        sample = Path(scratch) / "sample"
        with sample.open("wb") as file:
            for _ in range(_SAMPLE_FILE_BLOCKS):
                file.write(os.urandom(READ_BYTES))  # The data is random, because a file system may compress zeros.
            os.fsync(file.fileno())
        return read_speed([sample])


def owner_reserve_bytes(total_bytes: int) -> int:
    """Return the space on a disk that dispensable data leaves free for downloads and other programs."""
    return min(int(_RESERVE_FRACTION * total_bytes), _MAX_RESERVE_BYTES)
