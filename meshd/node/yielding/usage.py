"""Measures the CPU time and memory that programs other than meshd use.

All meshd processes are excluded from the CPU time, including a second node and commands such as `meshd chat`. Otherwise
two nodes on one machine would yield to each other. Linux and Android use /proc, and other systems use psutil.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterable, Sequence, Set
from typing import Final, Protocol

from meshd import system
from meshd.node.yielding.policy import DeviceUsage, is_ample
from meshd.system import device, drm

if sys.platform not in ("linux", "android"):
    import psutil

# This matches the path of the meshd executable.
_PROGRAM: Final = re.compile(r"(?:^|[/\\])meshd(?:\.exe)?$")
# A new process's command line is read this many times to decide whether it belongs to meshd. Once is not enough,
# because a process still shows its parent's command line between fork and exec.
_COMMAND_LINE_CHECKS: Final = 2
_COUNTER_RESOLUTION_S: Final = 0.01


def is_meshd(words: Sequence[str]) -> bool:
    """Whether a command line runs the ``meshd`` script or one of meshd's modules."""
    if not words or "python" not in words[0].lower():
        return bool(words and _PROGRAM.search(words[0]))
    rest = [word for word in words[1:] if not word.startswith("-")]
    return bool(rest and (_PROGRAM.search(rest[0]) or ("-m" in words and rest[0].startswith("meshd."))))


class ProcessTable(Protocol):
    """The interface to the operating system's CPU and memory counters.

    Times are cumulative CPU seconds. Any call may raise OSError.
    """

    def cpus(self, pid: int) -> Set[int]:
        """Return the CPUs that a process may run on."""
        ...

    def busy_s(self) -> dict[int, float]:
        """Return the seconds that each CPU has spent running programs.

        Interrupt time is excluded, because the node's own network traffic causes it.
        """
        ...

    def pids(self) -> Iterable[int]: ...

    def words(self, pid: int) -> Sequence[str]: ...

    def used_s(self, pid: int) -> float: ...

    def private_bytes(self, pid: int) -> int:
        """Return a process's resident memory, excluding file-backed pages."""
        ...


class UsageMeter:
    """Measures other programs' CPU and memory usage. Each `sample` covers the time since the previous one."""

    def __init__(self, table: ProcessTable) -> None:
        self._table = table
        # This dict maps each pid to the number of checks so far and whether it is a meshd process.
        self._checks: dict[int, tuple[int, bool]] = {}
        self._busy_s: dict[int, float] = {}
        self._used_s: dict[int, float] = {}
        self._at: float | None = None
        self._totals: tuple[float, dict[int, float]] = (
            0.0,
            {},
        )  # This is the latest time and result of `_read_busy_s`.
        self.trouble = ""  # This is the error message if CPU usage cannot be read.

    def sample(self, now: float) -> DeviceUsage:
        """Measure CPU usage since the last sample, and current memory usage.

        This runs in a thread. It raises OSError if the memory usage cannot be read.
        """
        try:
            share, self.trouble = self._others_share(now), ""
        except OSError as error:  # Android denies access to the CPU counters.
            share, self.trouble, self._at = 0.0, str(error), None
        children = list(system.descendants(os.getpid()))
        own_bytes = sum(map(drm.driver_ram_bytes, children))  # The daemon itself never opens a GPU.
        for pid in (os.getpid(), *children):
            with contextlib.suppress(OSError):  # The process may have exited.
                own_bytes += self._table.private_bytes(pid)
        memory = device.memory()
        return DeviceUsage(share, memory.free, memory.total, own_bytes)

    def is_device_idle(self, now: float) -> bool:
        """Return whether CPU time and memory have been ample since the previous call or `sample`.

        This reads only the system's totals, which is cheap and does not block.
        """
        before, busy_before_s = self._totals
        try:
            memory = device.memory()
            busy_s = {} if self.trouble else self._read_busy_s(now)
        except OSError:
            return False  # The next `sample` reports the error.
        share = _growth(busy_before_s, busy_s) / max((now - before) * len(busy_s), _COUNTER_RESOLUTION_S)
        return is_ample(share, memory.free, memory.total)

    def _read_busy_s(self, now: float) -> dict[int, float]:
        """Read and remember the busy time of each CPU that this node may use."""
        busy_s = self._table.busy_s()
        cpus = self._table.cpus(os.getpid()) & busy_s.keys() or busy_s.keys()  # A container may renumber its CPUs.
        self._totals = now, {cpu: busy_s[cpu] for cpu in cpus}
        return self._totals[1]

    def _others_share(self, now: float) -> float:
        table, before, self._at = self._table, self._at, now
        mine = table.cpus(os.getpid())
        busy_s = self._read_busy_s(now)
        others_s = _growth(self._busy_s, busy_s)
        used_s: dict[int, float] = {}
        for pid in self._ours():
            with contextlib.suppress(OSError):  # The process may have exited.
                used_s[pid], theirs = table.used_s(pid), table.cpus(pid)
                others_s -= (used_s[pid] - self._used_s.get(pid, used_s[pid])) * len(theirs & mine) / len(theirs)
        self._busy_s, self._used_s = busy_s, used_s
        if before is None or now <= before or not busy_s:
            return 0.0
        return min(1.0, max(0.0, others_s / (now - before) / len(busy_s)))

    def _ours(self) -> set[int]:
        self._checks = {pid: self._classify(pid) for pid in self._table.pids()}
        return {os.getpid(), *(pid for pid, (_, ours) in self._checks.items() if ours)}

    def _classify(self, pid: int) -> tuple[int, bool]:
        checks, ours = self._checks.get(pid, (0, False))
        if checks < _COMMAND_LINE_CHECKS:
            with contextlib.suppress(OSError):  # The process may have exited or be inaccessible.
                ours = is_meshd(self._table.words(pid))
        return checks + 1, ours


def _growth(before: dict[int, float], after: dict[int, float]) -> float:
    return sum(value - before.get(key, value) for key, value in after.items())


if sys.platform in ("linux", "android"):

    class _ProcTable:
        def __init__(self) -> None:
            self._tick_s, self._page_bytes = 1 / os.sysconf("SC_CLK_TCK"), os.sysconf("SC_PAGE_SIZE")

        def cpus(self, pid: int) -> Set[int]:
            return os.sched_getaffinity(pid)

        def busy_s(self) -> dict[int, float]:
            rows = re.findall(rb"^cpu(\d+) (\d+) (\d+) (\d+)", device.read_counters("/proc/stat"), re.MULTILINE)
            # The three columns are user, nice and system time.
            return {int(cpu): sum(map(int, ticks)) * self._tick_s for cpu, *ticks in rows}

        def pids(self) -> Iterable[int]:
            return [int(name) for name in os.listdir("/proc") if name.isdigit()]  # noqa: PTH208 - pathlib is 10x slower.

        def words(self, pid: int) -> Sequence[str]:
            return os.fsdecode(device.read_counters(f"/proc/{pid}/cmdline")).split("\0")

        def used_s(self, pid: int) -> float:
            return system.processor_s(pid)

        def private_bytes(self, pid: int) -> int:
            _, resident, shared, *_ = map(int, device.read_counters(f"/proc/{pid}/statm").split())
            return (resident - shared) * self._page_bytes

    def process_table() -> ProcessTable:
        """Return a reader of CPU and memory counters that uses /proc."""
        return _ProcTable()

else:
    from collections.abc import Iterator

    @contextlib.contextmanager
    def _process(pid: int) -> Iterator[psutil.Process]:
        try:
            yield psutil.Process(pid)
        except psutil.Error as error:
            raise OSError(str(error)) from None

    class _PsutilTable:
        def cpus(self, pid: int) -> Set[int]:
            with _process(pid) as process:  # macOS does not support CPU affinity.
                return set(getattr(process, "cpu_affinity", lambda: range(os.cpu_count() or 1))())

        def busy_s(self) -> dict[int, float]:
            times = enumerate(psutil.cpu_times(percpu=True))
            return {cpu: each.user + each.system + getattr(each, "nice", 0.0) for cpu, each in times}

        def pids(self) -> Iterable[int]:
            return psutil.pids()

        def words(self, pid: int) -> Sequence[str]:
            with _process(pid) as process:
                return process.cmdline()

        def used_s(self, pid: int) -> float:
            with _process(pid) as process:
                return float(sum(process.cpu_times()[:2]))

        def private_bytes(self, pid: int) -> int:
            with _process(pid) as process:  # macOS does not report file-backed pages separately.
                found = process.memory_info()
                return int(min(found.rss, getattr(found, "private", found.rss)))

    def process_table() -> ProcessTable:
        """Return a reader of CPU and memory counters that uses psutil."""
        return _PsutilTable()
