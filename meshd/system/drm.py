"""Reads how much RAM the GPU drivers of Linux hold for a process (the kernel's "DRM client usage stats").

An integrated GPU keeps weights in such memory. It lowers the system's free memory, but is not in any resident set.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Final

from meshd.system.device import read_counters

_PROC: Final = Path("/proc")
_CLIENT: Final = re.compile(rb"^drm-(?:pdev|client-id):.*", re.MULTILINE)
# These regions are in RAM, unlike video memory. amdgpu also prints "resident" under the older name "memory".
_RESIDENT: Final = re.compile(
    rb"^drm-(?:resident|memory)-(gtt|cpu|system\d*|memory):\s*(\d+) ?([KM]iB|)$", re.MULTILINE
)
_UNITS: Final = {b"": 1, b"KiB": 1 << 10, b"MiB": 1 << 20}


def driver_ram_bytes(pid: int) -> int:
    """Return the bytes of RAM in a process's GPU buffers, or 0 if the system does not report them."""
    sizes: dict[tuple[bytes, ...], int] = {}  # The keys are a client and a region, because descriptors may share them.
    with contextlib.suppress(OSError):  # The process may have exited, or the system has no /proc.
        for file in (_PROC / str(pid) / "fdinfo").iterdir():
            with contextlib.suppress(OSError):  # The descriptor may have been closed.
                text = read_counters(file)
                for region, number, unit in _RESIDENT.findall(text):
                    sizes[(*_CLIENT.findall(text), region)] = int(number) * _UNITS[unit]
    return sum(sizes.values())
