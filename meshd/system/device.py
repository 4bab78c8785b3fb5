"""Device resources and sensors: memory, cores, load, battery, temperature.

A process may get less than its machine has: cgroups limit it (systemd's MemoryMax and CPUQuota, containers), and so does a CPU
affinity. `memory` and `cores` are the only readers of the two; the election, ``/status``, jam detection and the engine use them.

Linux and Android are read from /proc and /sys, below ``root``. Other systems are read by psutil, which Android cannot install.
"""

from __future__ import annotations

import ctypes
import errno
import math
import os
import platform
import struct
import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

_ROOT: Final = Path("/")
_HAS_PROC: Final = sys.platform in ("linux", "android")
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_ALL_CORES: Final = sys.platform == "win32"  # for work that was not timed both ways; llama.cpp chooses the same
_FAST: Final = 0.55  # of the fastest core's capacity; little cores have at most half of it, middle ones 0.6 and more
_CORE_RECORD: Final = struct.Struct("<4xIxB")  # Size and EfficiencyClass of SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX
_CPU_SENSORS: Final = ("coretemp", "k10temp", "zenpower", "cpu_thermal", "soc_thermal", "acpitz")

if not _HAS_PROC:
    import psutil


@dataclass(frozen=True, slots=True)
class Memory:
    """An amount of memory and its free part, in bytes.

    ``free`` counts cached files, which the kernel gives back when memory is short.
    """

    free: int
    total: int


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU as an engine's library sees it. An ``integrated`` one takes its memory from the machine's."""

    name: str  # CUDA0
    backend: str  # cuda, mps, rocm, vulkan
    model: str
    free_bytes: int
    integrated: bool

    def __str__(self) -> str:
        return f"{self.name} ({self.model})" if self.model else self.name


def processor_features(root: Path = _ROOT) -> frozenset[str]:
    """The processor's extensions as Linux names them (``avx2``, ``asimddp``); none on other systems."""
    lines = (line.partition(":") for line in _read(root / "proc/cpuinfo").splitlines())
    return frozenset(next((value.split() for key, _, value in lines if key.strip() in ("flags", "Features")), ()))


def processor_name(root: Path = _ROOT) -> str:
    """The processor's model, or the board's where Linux knows only that."""
    lines = (line.partition(":") for line in _read(root / "proc/cpuinfo").splitlines())
    names = [value.strip() for key, _, value in lines if key.strip() in ("model name", "Model", "Hardware")]
    if names:
        return names[-1]
    brand = ctypes.create_string_buffer(128)
    _sysctl_of_a_mac(b"machdep.cpu.brand_string", brand)
    return brand.value.decode(errors="replace") or platform.processor() or platform.machine()


def memory(root: Path = _ROOT) -> Memory:
    """The memory of this process: the machine's, or what the tightest cgroup leaves. Raises OSError when it cannot be read."""
    if not _HAS_PROC:
        found = psutil.virtual_memory()
        return Memory(found.available, found.total)
    machine = _pairs(_read(root / "proc/meminfo"))
    if "MemTotal" not in machine:
        raise OSError(errno.ENOENT, "no MemTotal in /proc/meminfo")
    free = machine.get("MemAvailable", machine.get("MemFree", 0) + machine.get("Cached", 0)) * 1024
    total = machine["MemTotal"] * 1024
    for group in _groups(root, "memory"):
        for limit, used in _memory_limits(group):
            free, total = min(free, max(0, limit - used)), min(total, limit)
    return Memory(free, total)


def private_bytes(pid: int, root: Path = _ROOT) -> int:
    """The memory that a process has taken from what is free; 0 if it has ended."""
    if not _HAS_PROC:
        try:
            return psutil.Process(pid).memory_info().rss
        except psutil.Error:
            return 0
    return _pairs(_read(root / f"proc/{pid}/status")).get("RssAnon", 0) * 1024


def cores(root: Path = _ROOT, cpus: Collection[int] | None = None, *, efficient: bool = _ALL_CORES) -> int:
    """Physical cores that this process can keep busy: its affinity (``cpus``, default: read), capped by a CPU quota.

    Without ``efficient`` only the fast ones count, because the threads of an engine wait for the slowest of them.
    """
    if not _HAS_PROC:
        fast = 0 if efficient else _performance_cores_of_a_mac() or _performance_cores_of_windows()
        return fast or psutil.cpu_count(logical=False) or os.cpu_count() or 1
    if cpus is None:
        cpus = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(os.cpu_count() or 1)
    physical = {
        _read(root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") or cpu
        for cpu in (cpus if efficient else _fast_cpus(root, cpus))
    }
    return max(1, math.floor(min(len(physical), quota_cores(root))))


def quota_cores(root: Path = _ROOT) -> float:
    """The cores that a CPU quota leaves this process, as in a container; infinite without one."""
    return min((share for group in _groups(root, "cpu") for share in _cpu_quota(group)), default=math.inf)


def _fast_cpus(root: Path, cpus: Collection[int]) -> Collection[int]:
    """Those of ``cpus`` that are neither Intel's E-cores nor ARM's little cores; all, if there are no others."""
    ranges = (part.split("-") for part in _read(root / "sys/devices/cpu_atom/cpus").split(",") if part)
    efficient = {cpu for ends in ranges for cpu in range(int(ends[0]), int(ends[-1]) + 1)}
    capacity = {
        cpu: max(_numbers(_read(root / f"sys/devices/system/cpu/cpu{cpu}/cpu_capacity")), default=1)
        for cpu in set(cpus) - efficient
    }
    return [cpu for cpu, own in capacity.items() if own >= _FAST * max(capacity.values())] or cpus


def _performance_cores_of_a_mac() -> int:
    """Return the number of a Mac's performance cores; 0 on other systems."""
    count = ctypes.c_int()
    _sysctl_of_a_mac(b"hw.perflevel0.physicalcpu", count)
    return count.value


def _performance_cores_of_windows() -> int:
    """The cores of the highest efficiency class, which are the fastest; 0 on other systems."""
    records = ctypes.create_string_buffer(1 << 16)
    size = ctypes.c_uint32(len(records))
    is_told = False
    if sys.platform == "win32":  # 0: RelationProcessorCore
        is_told = ctypes.windll.kernel32.GetLogicalProcessorInformationEx(0, records, ctypes.byref(size))
    classes: list[int] = []
    at = 0
    while is_told and at < size.value:
        length, efficiency_class = _CORE_RECORD.unpack_from(records, at)
        classes.append(efficiency_class)
        at += length
    return classes.count(max(classes, default=0))


def _sysctl_of_a_mac(name: bytes, value: ctypes.c_int | ctypes.Array[ctypes.c_char]) -> None:
    """Read a sysctl of macOS into ``value``, which stays as it is on other systems."""
    size = ctypes.c_size_t(ctypes.sizeof(value))
    if sys.platform == "darwin" and (sysctl := getattr(ctypes.CDLL(None), "sysctlbyname", None)):
        sysctl(name, ctypes.byref(value), ctypes.byref(size), None, ctypes.c_size_t(0))


def core_wait_s(root: Path = _ROOT) -> float:
    """How long the threads of this process have waited for a core, in all. Only Linux tells; elsewhere it is 0."""
    counters = (_read(thread / "schedstat").split() for thread in _folders(root / "proc/self/task"))
    return sum(int(found[1]) for found in counters if len(found) > 1) / 1e9


def load1(root: Path = _ROOT) -> float:
    """The machine's one-minute load average; 0 where the system hides it, as some phones do."""
    if not _HAS_PROC:
        try:
            return psutil.getloadavg()[0]
        except RuntimeError:  # Windows with its performance counters turned off
            return 0.0
    first, *_ = [*_read(root / "proc/loadavg").split(), "0"]
    return float(first)


def battery(root: Path = _ROOT) -> tuple[int | None, bool | None]:
    """Charge in percent, and whether the device is on mains; None: no battery, or not known."""
    if not _HAS_PROC:
        try:
            found = psutil.sensors_battery()
        except RuntimeError:  # macOS with a power source that reports no capacity
            found = None
        return (None, None) if found is None else (round(found.percent), found.power_plugged)
    charges: list[int] = []
    states: set[str] = set()
    plugs: set[str] = set()
    for supply in _folders(root / "sys/class/power_supply"):
        if _read(supply / "type") != "Battery":
            plugs.add(_read(supply / "online"))
        elif _read(supply / "scope") != "Device":  # a mouse has one, too
            charges += _numbers(_read(supply / "capacity"))
            states.add(_read(supply / "status"))
    if not charges:
        return None, None
    if "1" in plugs or states & {"Charging", "Full", "Not charging"}:
        on_mains: bool | None = True
    else:
        on_mains = False if "0" in plugs or "Discharging" in states else None
    return round(sum(charges) / len(charges)), on_mains


def is_personal(root: Path = _ROOT, environ: Mapping[str, str] = os.environ) -> bool:
    """Whether somebody is likely to work at this device: it has a battery or a desktop."""
    if not _HAS_PROC or battery(root)[0] is not None:
        return True
    # A service has no session's variables, and SSH forwards a display from elsewhere.
    if "SSH_CONNECTION" not in environ and any(map(environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "TERMUX_VERSION"))):
        return True
    units = root / "etc/systemd/system"
    boots_to_text = os.path.realpath(units / "default.target").endswith("multi-user.target")
    return os.path.lexists(units / "display-manager.service") and not boots_to_text


def temperature(root: Path = _ROOT) -> float | None:
    """CPU temperature in degrees Celsius; None without a sensor."""
    sensors: dict[str, list[float]] = {}
    chips = [(chip / "name", chip.glob("temp*_input")) for chip in _folders(root / "sys/class/hwmon")]
    zones = [(zone / "type", iter([zone / "temp"])) for zone in _folders(root / "sys/class/thermal")]
    for name, files in (*chips, *zones):
        found = [number / 1000 for file in files for number in _numbers(_read(file))]
        sensors.setdefault(_read(name).replace("-", "_"), []).extend(t for t in found if 0 < t < 150)
    named = [sensors[name] for name in _CPU_SENSORS if sensors.get(name)] or [t for t in sensors.values() if t]
    return round(max(named[0]), 1) if named else None


# --- cgroups ----------------------------------------------------------------------------------------------------------


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield this process's cgroup directories (v2 and v1) and their ancestors, since each can set limits.

    A container may see its own cgroup as the root, without the path that the kernel reports.
    """
    mounts = {"": root / "sys/fs/cgroup", controller: root / "sys/fs/cgroup" / controller}
    yield from mounts.values()
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, _, place = line.partition(":")
        controllers, _, name = place.partition(":")
        path = PurePosixPath(name.lstrip("/"))
        if (mount := mounts.get(controller if controller in controllers.split(",") else controllers)) is None:
            continue
        if ".." not in path.parts:
            yield from (mount / group for group in (path, *path.parents) if group.name)


def _memory_limits(group: Path) -> Iterator[tuple[int, int]]:
    """``(limit, used)`` of one group, in bytes. Cached files count as free."""
    used = _numbers(_read(group / "memory.current")) or _numbers(_read(group / "memory.usage_in_bytes"))
    if not used:
        return
    stat = _pairs(_read(group / "memory.stat"))
    cached = [stat.get(f"total_{name}", stat.get(name, 0)) for name in ("inactive_file", "active_file")]
    for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
        for limit in _numbers(_read(group / name)):  # empty for "max"
            yield limit, used[0] - sum(cached)


def _cpu_quota(group: Path) -> Iterator[float]:
    """Cores that one group may use at once."""
    v2 = _read(group / "cpu.max").split()
    v1 = [_read(group / name) for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us")]
    for words in (v2, v1):
        match [number for word in words for number in _numbers(word)]:
            case [quota, period] if quota > 0 and period > 0:  # -1: no limit in v1, "max" in v2
                yield quota / period


# --- files ------------------------------------------------------------------------------------------------------------


def _read(file: Path) -> str:
    """Return the file's text, or "" if it is absent, hidden or broken.

    Raises OSError when the process is out of descriptors or memory, since the file's state is then unknown.
    """
    try:
        return file.read_text(encoding="ascii", errors="replace").strip()
    except OSError as error:
        if error.errno in _EXHAUSTED:
            raise
        return ""


def _folders(parent: Path) -> list[Path]:
    try:
        return sorted(parent.iterdir())
    except OSError as error:
        if error.errno in _EXHAUSTED:
            raise
        return []


def _numbers(text: str) -> list[int]:
    """Parse an integer into a one-item list; [] if invalid."""
    try:
        return [int(text)]
    except ValueError:
        return []


def _pairs(text: str) -> dict[str, int]:
    """Parse lines of ``name number`` or ``name: number kB`` into a dict."""
    words = (line.replace(":", " ").split() for line in text.splitlines())
    return {word[0]: number for word in words if len(word) > 1 for number in _numbers(word[1])}
