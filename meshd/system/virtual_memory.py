"""Reserves a range of addresses, and backs parts of it with physical memory on demand. Failures raise OSError."""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from typing import Final

_ADDRESS, _SIZE, _INT = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
_PAGE: Final = mmap.PAGESIZE
_HUGE_PAGE: Final = 2 << 20

if sys.platform == "win32":
    _MEM_COMMIT, _MEM_RESERVE, _MEM_DECOMMIT, _MEM_RELEASE = 0x1000, 0x2000, 0x4000, 0x8000
    _PAGE_READWRITE: Final = 4
    _kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel32.VirtualAlloc.argtypes = _ADDRESS, _SIZE, _INT, _INT
    _kernel32.VirtualAlloc.restype = _ADDRESS
    _kernel32.VirtualFree.argtypes = _ADDRESS, _SIZE, _INT

    def _allocate(address: int | None, size: int, how: int) -> int:
        if not (found := _kernel32.VirtualAlloc(address, size, how, _PAGE_READWRITE)):
            raise ctypes.WinError(ctypes.get_last_error())
        return int(found)

    def _reserve(size: int) -> int:
        return _allocate(None, size, _MEM_RESERVE)

    def _commit(address: int, size: int) -> None:
        _allocate(address, size, _MEM_COMMIT)

    def _decommit(address: int, size: int) -> None:
        _kernel32.VirtualFree(address, size, _MEM_DECOMMIT)

    def _release(address: int, _size: int) -> None:
        _kernel32.VirtualFree(address, 0, _MEM_RELEASE)

else:
    _MAP_FIXED: Final = 0x10
    _MADV_FREE: Final = 8  # This is the value on Linux.
    _PRIVATE: Final = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    _WRITABLE: Final = mmap.PROT_READ | mmap.PROT_WRITE
    _libc: Final = ctypes.CDLL(None, use_errno=True)
    _libc.mmap.argtypes = _ADDRESS, _SIZE, _INT, _INT, _INT, ctypes.c_long
    _libc.mmap.restype = _ADDRESS
    _libc.mprotect.argtypes = _libc.madvise.argtypes = _ADDRESS, _SIZE, _INT
    _libc.munmap.argtypes = _ADDRESS, _SIZE

    def _last_error() -> OSError:
        return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def _reserve(size: int) -> int:
        # Inaccessible pages count against no overcommit limit.
        if (address := _libc.mmap(None, size, 0, _PRIVATE, -1, 0)) == _ADDRESS(-1).value:
            raise _last_error()
        if sys.platform == "linux":
            # The first write to a huge page would commit 2 MB, and the kernel would fill decommitted gaps again.
            _libc.madvise(address, size, mmap.MADV_NOHUGEPAGE)
        return int(address)

    def _commit(address: int, size: int) -> None:
        if _libc.mprotect(address, size, _WRITABLE):
            raise _last_error()

    def _decommit(address: int, size: int) -> None:
        if sys.platform == "darwin":  # On macOS, madvise would leave the pages resident.
            _libc.mmap(address, size, _WRITABLE, _PRIVATE | _MAP_FIXED, -1, 0)
        else:
            if sys.platform == "linux":
                _split_huge_pages(address, address + size)
            _libc.madvise(address, size, mmap.MADV_DONTNEED)

    def _split_huge_pages(start: int, end: int) -> None:
        """Split the huge pages, if any, that a range to be discarded covers only in part.

        Linux would keep all of such a page until memory runs out. Meanwhile the discarded part counts neither as free nor
        as this process's, so the node would take it for another program's, and shed more weights.
        """
        if start % _HUGE_PAGE:
            _libc.madvise(start, _PAGE, _MADV_FREE)
        if end % _HUGE_PAGE:
            _libc.madvise(end - _PAGE, _PAGE, _MADV_FREE)

    def _release(address: int, size: int) -> None:
        _libc.munmap(address, size)


def discard(address: int, size: int) -> None:
    """Return the whole pages of a private anonymous mapping to the system, except on Windows. They may be written again."""
    start, end = address + -address % _PAGE, (address + size) // _PAGE * _PAGE
    if sys.platform != "win32" and start < end:
        _decommit(start, end - start)


class Reservation:
    """``size`` bytes of address space that take no memory until they are committed and written.

    ``view`` covers the whole range, but only committed bytes may be accessed.
    """

    address = 0  # This is 0 while nothing is reserved.

    def __init__(self, size: int) -> None:
        self._size = size + _HUGE_PAGE
        self._base = _reserve(self._size)
        self.address = self._base + -self._base % _HUGE_PAGE
        self.view = memoryview((ctypes.c_char * size).from_address(self.address)).cast("B")

    def commit(self, start: int, end: int) -> None:
        """Make the bytes ``[start, end)`` accessible."""
        start -= start % _PAGE
        _commit(self.address + start, end - start)

    def use_huge_pages(self, start: int, end: int) -> None:
        """Back a committed but unwritten range with huge pages now, as far as whole ones fit and Linux has any."""
        start += -start % _HUGE_PAGE
        end -= end % _HUGE_PAGE
        if sys.platform == "linux" and start < end:
            _libc.madvise(self.address + start, end - start, mmap.MADV_HUGEPAGE)
            for first in range(start, end, _HUGE_PAGE):
                self.view[first] = 0
            # The pages stay huge, and the range merges with its neighbours again. Linux limits the number of ranges.
            _libc.madvise(self.address + start, end - start, mmap.MADV_NOHUGEPAGE)

    def decommit(self, start: int, end: int) -> None:
        """Return the whole pages within ``[start, end)`` to the system. Their contents are lost."""
        start += -start % _PAGE
        end -= end % _PAGE
        # The garbage collector may finalise this object before others that still call it.
        if self.address and start < end:
            _decommit(self.address + start, end - start)

    def __del__(self) -> None:
        if self.address:
            self.address = 0
            _release(self._base, self._size)
