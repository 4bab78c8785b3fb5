"""Reads the device's resources and sensors: memory, cores, load, battery and temperature.

cgroups (containers, systemd's MemoryMax and CPUQuota) and CPU affinity can limit a process to less than the machine
has. `memory` and `cores` apply these limits for the election, ``/status``, overload detection and the engine.

On Linux and Android the values come from /proc and /sys under ``root``. Other systems use psutil, which cannot be
installed on Android.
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
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import Final

_ROOT: Final = Path("/")
_HAS_PROC: Final = sys.platform in ("linux", "android")
_OUT_OF_RESOURCES_ERRNOS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
# This decides whether efficiency cores count as usable by default. As in llama.cpp, they do only on Windows. A caller
# that benchmarks its workload with and without them can override this.
_ALL_CORES: Final = sys.platform == "win32"
# A core counts as a performance core if it has at least this fraction of the fastest core's capacity. ARM's little
# cores reach at most 0.5, and its middle cores at least 0.6.
_MIN_FAST_CORE_CAPACITY: Final = 0.55
# This reads the Size and EfficiencyClass fields of SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX.
_CORE_RECORD: Final = struct.Struct("<4xIxB")
_NO_LIMIT: Final = 1 << 62  # Without a memory limit, cgroup v1 shows a larger number than this, and v2 shows "max".
_READ_BYTES: Final = 16 << 10
_CPU_SENSORS: Final = ("coretemp", "k10temp", "zenpower", "cpu_thermal", "soc_thermal", "acpitz")

if not _HAS_PROC:
    import psutil


@dataclass(frozen=True, slots=True)
class Memory:
    """Total and free memory in bytes. ``free`` includes the page cache, which the kernel can reclaim."""

    free: int
    total: int


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU as the inference engine reports it. An ``integrated`` GPU shares the system's RAM."""

    name: str  # The inference engine identifies the device by this name, such as "CUDA0".
    backend: str  # Examples are "cuda", "mps", "rocm" and "vulkan".
    model: str
    free_bytes: int
    integrated: bool

    def __str__(self) -> str:
        return f"{self.name} ({self.model})" if self.model else self.name


def cpu_features(root: Path = _ROOT) -> frozenset[str]:
    """Return the CPU's feature flags on Linux (``avx2``, ``asimddp``), or an empty set on other systems."""
    lines = (line.partition(":") for line in _read(root / "proc/cpuinfo").splitlines())
    return frozenset(next((value.split() for key, _, value in lines if key.strip() in ("flags", "Features")), ()))


def cpu_name(root: Path = _ROOT) -> str:
    """Return the CPU's model name, or the board's name if Linux reports only that."""
    lines = (line.partition(":") for line in _read(root / "proc/cpuinfo").splitlines())
    names = [value.strip() for key, _, value in lines if key.strip() in ("model name", "Model", "Hardware")]
    if names:
        return names[-1]
    brand = ctypes.create_string_buffer(128)
    _sysctl_of_a_mac(b"machdep.cpu.brand_string", brand)
    return brand.value.decode(errors="replace") or platform.processor() or platform.machine()


def memory(root: Path = _ROOT) -> Memory:
    """Return the memory available to this process, within any cgroup limits. Raises OSError."""
    if not _HAS_PROC:
        found = psutil.virtual_memory()
        return Memory(found.available, found.total)
    machine = _pairs(_read(_under(root, "proc/meminfo")), "Mem", "Cached")
    if "MemTotal" not in machine:
        raise OSError(errno.ENOENT, "no MemTotal in /proc/meminfo")
    free = machine.get("MemAvailable", machine.get("MemFree", 0) + machine.get("Cached", 0)) * 1024
    free += _zfs_cache_bytes(root)
    total = machine["MemTotal"] * 1024
    for group in _groups(root, "memory"):
        for limit, used in _memory_limits(group):
            free, total = min(free, max(0, limit - used)), min(total, limit)
    return Memory(free, total)


def _zfs_cache_bytes(root: Path) -> int:
    """Return the part of ZFS's cache (the ARC) that it gives up on demand. Linux counts the whole cache as used."""
    rows = (line.split() for line in _read(_under(root, "proc/spl/kstat/zfs/arcstats")).splitlines())
    sizes = {row[0]: number for row in rows if row and row[0] in ("size", "c_min") for number in _numbers(row[-1])}
    return max(0, sizes.get("size", 0) - sizes.get("c_min", 0))


def oom_kills(root: Path = _ROOT) -> int:
    """Return how many processes Linux has killed for lack of memory, in this process's cgroup or else on the machine."""
    innermost_first = sorted(_groups(root, "memory"), key=lambda group: -len(group.parts))
    files = [group / name for group in innermost_first for name in ("memory.events", "memory.oom_control")]
    counters = (_pairs(_read(file), "oom_kill ") for file in (*files, root / "proc/vmstat"))
    return next((found["oom_kill"] for found in counters if found), 0)


def mapped_bytes(pid: int, root: Path = _ROOT) -> int:
    """Return the resident size of a process's mapped files on Linux. Elsewhere `private_bytes` includes them."""
    return _pairs(_read(root / f"proc/{pid}/status"), "RssFile").get("RssFile", 0) * 1024


def private_bytes(pid: int, root: Path = _ROOT) -> int:
    """Return a process's resident memory (on Linux, only anonymous pages), or 0 if it has exited."""
    if not _HAS_PROC:
        try:
            return psutil.Process(pid).memory_info().rss
        except psutil.Error:
            return 0
    return _pairs(_read(root / f"proc/{pid}/status"), "RssAnon").get("RssAnon", 0) * 1024


def cores(root: Path = _ROOT, cpus: Collection[int] | None = None, *, efficient: bool = _ALL_CORES) -> int:
    """Return the number of physical cores that this process can use, given its affinity and CPU quota.

    ``cpus`` overrides the affinity. Unless ``efficient`` is true, only performance cores count, because an engine's
    threads wait for the slowest one.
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
    """Return this process's cgroup CPU quota in cores, or infinity if there is none."""
    return min((share for group in _groups(root, "cpu") for share in _cpu_quota(group)), default=math.inf)


def _fast_cpus(root: Path, cpus: Collection[int]) -> Collection[int]:
    """Return ``cpus`` without Intel's E-cores and ARM's little cores, unless that would leave none."""
    ranges = (part.split("-") for part in _read(root / "sys/devices/cpu_atom/cpus").split(",") if part)
    efficient = {cpu for ends in ranges for cpu in range(int(ends[0]), int(ends[-1]) + 1)}
    capacity = {
        cpu: max(_numbers(_read(root / f"sys/devices/system/cpu/cpu{cpu}/cpu_capacity")), default=1)
        for cpu in set(cpus) - efficient
    }
    return [cpu for cpu, own in capacity.items() if own >= _MIN_FAST_CORE_CAPACITY * max(capacity.values())] or cpus


def _performance_cores_of_a_mac() -> int:
    """Return the number of a Mac's performance cores; 0 on other systems."""
    count = ctypes.c_int()
    _sysctl_of_a_mac(b"hw.perflevel0.physicalcpu", count)
    return count.value


def _performance_cores_of_windows() -> int:
    """Return the number of cores in Windows' highest (fastest) efficiency class, or 0 on other systems."""
    records = ctypes.create_string_buffer(1 << 16)
    size = ctypes.c_uint32(len(records))
    is_told = False
    if sys.platform == "win32":  # The argument 0 below is RelationProcessorCore.
        is_told = ctypes.windll.kernel32.GetLogicalProcessorInformationEx(0, records, ctypes.byref(size))
    classes: list[int] = []
    at = 0
    while is_told and at < size.value:
        length, efficiency_class = _CORE_RECORD.unpack_from(records, at)
        classes.append(efficiency_class)
        at += length
    return classes.count(max(classes, default=0))


def _sysctl_of_a_mac(name: bytes, value: ctypes.c_int | ctypes.Array[ctypes.c_char]) -> None:
    """Read the macOS sysctl ``name`` into ``value``. On other systems, ``value`` is left unchanged."""
    size = ctypes.c_size_t(ctypes.sizeof(value))
    if sys.platform == "darwin" and (sysctl := getattr(ctypes.CDLL(None), "sysctlbyname", None)):
        sysctl(name, ctypes.byref(value), ctypes.byref(size), None, ctypes.c_size_t(0))


def core_wait_s(root: Path = _ROOT) -> float:
    """Return the total seconds that this process's threads have waited for a CPU core, or 0 outside Linux."""
    counters = (_read(thread / "schedstat").split() for thread in _folders(root / "proc/self/task"))
    return sum(int(found[1]) for found in counters if len(found) > 1) / 1e9


def load1(root: Path = _ROOT) -> float:
    """The machine's one-minute load average; 0 where the system hides it, as some phones do."""
    if not _HAS_PROC:
        try:
            return psutil.getloadavg()[0]
        except RuntimeError:  # This happens on Windows if performance counters are disabled.
            return 0.0
    first, *_ = [*_read(_under(root, "proc/loadavg")).split(), "0"]
    return float(first)


def battery(root: Path = _ROOT) -> tuple[int | None, bool | None]:
    """Return the battery's charge in percent and whether mains power is connected. Unknown values are None."""
    if not _HAS_PROC:
        try:
            found = psutil.sensors_battery()
        except RuntimeError:  # This happens on macOS if a power source reports no capacity.
            found = None
        return (None, None) if found is None else (round(found.percent), found.power_plugged)
    charges: list[int] = []
    states: set[str] = set()
    plugs: set[str] = set()
    for supply in _folders(root / "sys/class/power_supply"):
        if _read(supply / "type") != "Battery":
            plugs.add(_read(supply / "online"))
        elif _read(supply / "scope") != "Device":  # Skip the batteries of peripherals, such as a mouse.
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
    # Display variables alone are unreliable: a service has none, and SSH can forward a remote display.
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


def _groups(root: Path, controller: str) -> list[Path]:
    """Return this process's cgroup directories (v2 and v1) and their ancestors, since each can set limits.

    A container may see its own cgroup as the root, without the path that the kernel reports.
    """
    return _groups_in(root, controller, _read(_under(root, "proc/self/cgroup")))


@lru_cache(maxsize=4)
def _groups_in(root: Path, controller: str, membership: str) -> list[Path]:
    mounts = {"": root / "sys/fs/cgroup", controller: root / "sys/fs/cgroup" / controller}
    groups = list(mounts.values())
    for line in membership.splitlines():
        _, _, place = line.partition(":")
        controllers, _, name = place.partition(":")
        if (mount := mounts.get(controller if controller in controllers.split(",") else controllers)) is None:
            continue
        path = PurePosixPath(name.lstrip("/"))
        if ".." not in path.parts:
            groups += [mount / group for group in (path, *path.parents) if group.name]
    return groups


def _memory_limits(group: Path) -> Iterator[tuple[int, int]]:
    """Yield ``(limit, used)`` in bytes for a cgroup's lowest memory limit, if any. The page cache counts as free."""
    files = (_under(group, name) for name in ("memory.max", "memory.high", "memory.limit_in_bytes"))
    limit = min((number for file in files for number in _numbers(_read(file))), default=_NO_LIMIT)
    if limit >= _NO_LIMIT:
        return
    stat = _pairs(_read(_under(group, "memory.stat")), "total_", "inactive_file", "active_file")
    cached = [stat.get(f"total_{name}", stat.get(name, 0)) for name in ("inactive_file", "active_file")]
    for used in _numbers(_read(group / "memory.current")) or _numbers(_read(group / "memory.usage_in_bytes")):
        yield limit, used - sum(cached)


def _cpu_quota(group: Path) -> Iterator[float]:
    """Yield a cgroup's CPU quota in cores, if it has one."""
    v2 = _read(group / "cpu.max").split()
    v1 = [_read(group / name) for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us")]
    for words in (v2, v1):
        match [number for word in words for number in _numbers(word)]:
            case [quota, period] if quota > 0 and period > 0:  # An unlimited quota is -1 in cgroup v1 and "max" in v2.
                yield quota / period


# --- files ------------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=128)
def _under(folder: Path, name: str) -> Path:
    """Return the path of a file that is read often. Building the path costs more than reading the file."""
    return folder / name


def read_counters(file: str | Path) -> bytes:
    """Return a file of /proc or /sys, with half the system calls of a file object. Raises OSError."""
    descriptor = os.open(file, os.O_RDONLY)
    try:
        return b"".join(iter(partial(os.read, descriptor, _READ_BYTES), b""))
    finally:
        os.close(descriptor)


def _read(file: Path) -> str:
    """Return the file's text, or "" if it is absent, hidden or broken.

    Raises OSError when the process is out of descriptors or memory, since the file's state is then unknown.
    """
    try:
        return read_counters(file).decode("ascii", errors="replace").strip()
    except OSError as error:
        if error.errno in _OUT_OF_RESOURCES_ERRNOS:
            raise
        return ""


def _folders(parent: Path) -> list[Path]:
    try:
        return sorted(parent.iterdir())
    except OSError as error:
        if error.errno in _OUT_OF_RESOURCES_ERRNOS:
            raise
        return []


def _numbers(text: str) -> list[int]:
    """Parse an integer into a one-item list; [] if invalid."""
    try:
        return [int(text)]
    except ValueError:
        return []


def _pairs(text: str, *prefixes: str) -> dict[str, int]:
    """Parse lines of ``name number`` or ``name: number kB`` into a dict, if they start with one of ``prefixes``."""
    words = (line.replace(":", " ").split() for line in text.splitlines() if line.startswith(prefixes))
    return {word[0]: number for word in words if len(word) > 1 for number in _numbers(word[1])}
