"""The memory that a machine offers to models, by the rules of each operating system. Sizes are bytes. Errors: OSError.

Read it before a model is loaded: it does not tell this node's models from other programs.
"""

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
_MACOS_KEEPS: Final = 2 << 30  # for programs, beside what is wired
_WINDOWS_KEEPS: Final = 1 << 30  # of what the firmware hides: its own part, and the desktop's pictures
_REACHED_SHARE: Final = 0.75  # a driver that shows less of what was set aside takes RAM in its place, as some ROCm does


@dataclass(frozen=True, slots=True)
class MemoryOffer:
    """The bytes that a machine offers to models.

    ``ram`` is for the processor and a built-in GPU together, and ``gpu_only`` for that GPU alone.

    ``total`` is all that the system manages, whatever limits this process.
    """

    ram: int
    total: int
    gpu_only: int = 0

    def beyond_ram(self, gpu: device.Gpu) -> int:
        """Return the bytes of memory that an integrated GPU offers in addition to ``ram``."""
        if gpu.backend == "mps":  # it shows Metal's recommended working set
            return min(max(gpu.free_bytes - self.ram, 0), self.gpu_only)
        if not self.gpu_only:  # Vulkan shows the sum of what was set aside and what it may borrow
            return max(gpu.free_bytes - self.total, 0)
        is_reached = gpu.free_bytes >= _REACHED_SHARE * self.gpu_only
        return min(gpu.free_bytes, self.gpu_only) if is_reached else 0


def memory_offer(own_bytes: int) -> MemoryOffer:
    """Return the memory that this machine offers to models. ``own_bytes`` are in use, but count as free."""
    memory = device.memory()
    memory = replace(memory, free=memory.free + own_bytes)
    if sys.platform == "darwin":
        import psutil  # noqa: PLC0415  # installed only where there is no /proc

        offer = of_mac(memory, psutil.virtual_memory().wired)
    elif sys.platform == "win32":
        installed_kb = ctypes.c_uint64()  # it stays 0 in a virtual machine whose firmware lists no modules
        ctypes.windll.kernel32.GetPhysicallyInstalledSystemMemory(ctypes.byref(installed_kb))
        offer = of_windows(memory, installed_kb.value * 1024)
    else:
        offer = of_linux(memory, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return offer


def of_mac(memory: device.Memory, wired: int) -> MemoryOffer:
    """Return a Mac's memory offer: Metal's working set, limited by ``wired`` memory such as another program's model.

    macOS keeps little memory free, and frees more by dropping files and compressing programs. Metal recommends at least two
    thirds of the total. How much more is known only once it is asked.
    """
    most = max(memory.free, memory.total - wired - _MACOS_KEEPS)
    ram = min(most, max(memory.free, memory.total * 2 // 3))
    return MemoryOffer(ram, memory.total, most - ram)


def of_windows(memory: device.Memory, installed: int) -> MemoryOffer:
    """Return the memory offer on Windows: free RAM, and for the GPU the ``installed`` RAM that the firmware hides."""
    return MemoryOffer(memory.free, memory.total, max(installed - memory.total - _WINDOWS_KEEPS, 0))


def of_linux(memory: device.Memory, total: int, root: Path = _ROOT) -> MemoryOffer:
    """Return the memory offer on Linux: free RAM, and the free video memory of an integrated AMD GPU.

    In WSL 2 the first is the virtual machine's, and no driver tells the second.
    """
    set_aside = 0
    with contextlib.suppress(OSError, ValueError):  # Android hides these files
        for size in root.glob("sys/class/drm/card*/device/mem_info_vram_total"):
            is_built_in = any(size.parent.glob("hwmon/hwmon*/in1_label"))  # no card has this sensor of the northbridge
            if is_built_in:
                set_aside = int(size.read_bytes()) - int(size.with_name("mem_info_vram_used").read_bytes())
    return MemoryOffer(memory.free, total, set_aside)
