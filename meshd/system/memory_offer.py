"""Estimates the memory available for models on each operating system. Sizes are in bytes. Raises OSError."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.system import device

_ROOT: Final = Path("/")
_MACOS_RESERVED_BYTES: Final = 2 << 30  # This much is left for other programs, in addition to wired memory.
# Of the RAM that Windows reserves for hardware, this much is left to the firmware and the desktop. Models may use the
# rest through the integrated GPU.
_WINDOWS_RESERVED_BYTES: Final = 1 << 30
# Memory that is reserved for an integrated GPU counts as usable only if the driver reports at least this fraction of it
# as free. A lower value suggests that the driver allocates from ordinary RAM instead, as some ROCm versions do.
_MIN_VISIBLE_FRACTION: Final = 0.75


@dataclass(frozen=True, slots=True)
class MemoryOffer:
    """The memory that a machine can give to models, in bytes.

    ``ram`` is shared by the CPU and an integrated GPU, and ``gpu_only`` is usable only by that GPU. ``total`` is all
    the memory that the OS manages, ignoring limits on this process.
    """

    ram: int
    total: int
    gpu_only: int = 0

    def beyond_ram(self, gpu: device.Gpu) -> int:
        """Return the bytes of memory that an integrated GPU offers in addition to ``ram``."""
        if gpu.backend == "mps":  # This backend reports Metal's recommended working set as its free memory.
            return min(max(gpu.free_bytes - self.ram, 0), self.gpu_only)
        if not self.gpu_only:  # Vulkan reports reserved video memory plus the RAM that the GPU may borrow.
            return max(gpu.free_bytes - self.total, 0)
        is_reached = gpu.free_bytes >= _MIN_VISIBLE_FRACTION * self.gpu_only
        return min(gpu.free_bytes, self.gpu_only) if is_reached else 0


def memory_offer(own_bytes: int) -> MemoryOffer:
    """Return the memory that this machine offers to models. ``own_bytes`` are in use, but count as free."""
    memory = device.memory()
    memory = replace(memory, free=memory.free + own_bytes)
    if sys.platform == "darwin":
        offer = _of_this_mac(memory)
    elif sys.platform == "win32":
        # The value stays 0 in a virtual machine whose firmware lists no memory modules.
        installed_kb = ctypes.c_uint64()
        ctypes.windll.kernel32.GetPhysicallyInstalledSystemMemory(ctypes.byref(installed_kb))
        offer = of_windows(memory, installed_kb.value * 1024)
    else:
        offer = of_linux(memory, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return offer


def ram_offer(memory: device.Memory) -> int:
    """Return only `MemoryOffer.ram` for a measurement, which is cheap."""
    return _of_this_mac(memory).ram if sys.platform == "darwin" else memory.free


def _of_this_mac(memory: device.Memory) -> MemoryOffer:
    wired = 0
    if sys.platform == "darwin":
        import psutil  # noqa: PLC0415 - psutil is installed only on systems without /proc.

        wired = psutil.virtual_memory().wired
    return of_mac(memory, wired)


def of_mac(memory: device.Memory, wired: int) -> MemoryOffer:
    """Return a Mac's memory for models: Metal's working set, limited by ``wired`` memory such as another model.

    macOS keeps little memory free, and reclaims more by dropping cached files and compressing memory. Metal's
    recommended working set is at least two thirds of the total. The exact size is known only after querying Metal.
    """
    most = max(memory.free, memory.total - wired - _MACOS_RESERVED_BYTES)
    ram = min(most, max(memory.free, memory.total * 2 // 3))
    return MemoryOffer(ram, memory.total, most - ram)


def of_windows(memory: device.Memory, installed: int) -> MemoryOffer:
    """Return the memory available for models on Windows.

    This is the free RAM. An integrated GPU can also use the part of the ``installed`` RAM that the firmware reserves
    and hides from Windows.
    """
    return MemoryOffer(memory.free, memory.total, max(installed - memory.total - _WINDOWS_RESERVED_BYTES, 0))


def of_linux(memory: device.Memory, total: int, root: Path = _ROOT) -> MemoryOffer:
    """Return the memory for models on Linux: free RAM, and the free video memory of an integrated AMD GPU.

    In WSL 2, the RAM is that of the virtual machine, and no driver reports the video memory.
    """
    set_aside = 0
    with contextlib.suppress(OSError, ValueError):  # Android hides these files.
        for size in root.glob("sys/class/drm/card*/device/mem_info_vram_total"):
            # An integrated AMD GPU is recognised by its northbridge voltage sensor, which discrete GPUs lack.
            is_built_in = any(size.parent.glob("hwmon/hwmon*/in1_label"))
            if is_built_in:
                set_aside = int(size.read_bytes()) - int(size.with_name("mem_info_vram_used").read_bytes())
    return MemoryOffer(memory.free, total, set_aside)
