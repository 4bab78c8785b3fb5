"""Queries NVML for a GPU's free memory on Windows and WSL 2, using only the standard library.

On those systems CUDA may count other programs' memory as free, and an overcommitted GPU silently spills into RAM.
"""

from __future__ import annotations

import ctypes
import functools
import sys
from typing import Final

# Every NVIDIA driver ships this library. Native Linux does not need it, because CUDA's value is correct there.
_FILE: Final = "nvml.dll" if sys.platform == "win32" else "/usr/lib/wsl/lib/libnvidia-ml.so.1"
_SUCCESS: Final = 0


class _Memory(ctypes.Structure):
    """A card's memory as NVML reports it: ``nvmlMemory_t``."""

    _fields_ = [(name, ctypes.c_ulonglong) for name in ("total", "free", "used")]


@functools.cache
def _library() -> ctypes.CDLL | None:
    try:
        library = ctypes.CDLL(_FILE)
    except OSError:
        return None
    return library if library.nvmlInit_v2() == _SUCCESS else None


def free_bytes(bus_id: bytes) -> int | None:
    """Return the free memory in bytes, counting all programs, of the GPU at a PCI address such as ``0000:01:00.0``.

    None if NVML does not know it.
    """
    library = _library()
    card = ctypes.c_void_p()
    if library is None or library.nvmlDeviceGetHandleByPciBusId_v2(bus_id, ctypes.byref(card)) != _SUCCESS:
        return None
    memory = _Memory()
    return int(memory.free) if library.nvmlDeviceGetMemoryInfo(card, ctypes.byref(memory)) == _SUCCESS else None
