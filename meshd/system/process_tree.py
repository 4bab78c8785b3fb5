"""Measures the memory of this process and its descendants, by what they do. These functions block."""

from __future__ import annotations

import contextlib
import os
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from meshd import system
from meshd.system import device, drm


class ProcessKind(Enum):
    """What a process of the node is for. A model's capacity covers all but the daemon and the helpers."""

    DAEMON = auto()
    ENGINES = auto()
    TOKENIZERS = auto()
    PROJECTORS = auto()
    HELPERS = auto()


_KINDS: Final = {
    "meshd.inference.llama_engine": ProcessKind.ENGINES,
    "meshd.inference.torch_engine": ProcessKind.ENGINES,
    "meshd.inference.text.worker": ProcessKind.TOKENIZERS,
    "meshd.chain.vision.encoder": ProcessKind.PROJECTORS,
}
_LIBRARY_BYTES: Final = 64 << 20  # About this much of an engine's mapped files is code.


@dataclass(frozen=True, slots=True)
class ProcessTree:
    """The memory of a node's processes, in bytes.

    The OS can reclaim none of ``private_bytes``. ``mapped_bytes`` are the weights that the engines have mapped, which
    the OS counts as free. ``oom_kills`` is the kernel's counter at the time.
    """

    private_bytes: Counter[ProcessKind] = field(default_factory=Counter)
    mapped_bytes: int = 0
    children: frozenset[int] = frozenset()
    oom_kills: int = 0

    @property
    def children_bytes(self) -> int:
        return self.private_bytes.total() - self.private_bytes[ProcessKind.DAEMON]


def measure() -> ProcessTree:
    """Return the memory of this process and its descendants. Raises OSError."""
    private_bytes = Counter({ProcessKind.DAEMON: device.private_bytes(os.getpid())})
    mapped_bytes = 0
    children = set()
    for pid in system.descendants(os.getpid()):
        if size_bytes := device.private_bytes(pid):  # A process that has exited has none.
            kind = _kind_of(_command_line(pid))
            children.add(pid)
            private_bytes[kind] += size_bytes
            if kind is ProcessKind.ENGINES:
                private_bytes[kind] += drm.driver_ram_bytes(pid)
                mapped_bytes += max(0, device.mapped_bytes(pid) - _LIBRARY_BYTES)
    return ProcessTree(private_bytes, mapped_bytes, frozenset(children), device.oom_kills())


def _kind_of(command_line: Sequence[str]) -> ProcessKind:
    return next((_KINDS[word] for word in command_line if word in _KINDS), ProcessKind.HELPERS)


def _command_line(pid: int) -> Sequence[str]:
    if sys.platform in ("linux", "android"):
        with contextlib.suppress(OSError):
            return os.fsdecode(device.read_counters(f"/proc/{pid}/cmdline")).split("\0")
    else:
        import psutil  # noqa: PLC0415 - psutil is installed only on systems without /proc.

        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid).cmdline()
    return ()
