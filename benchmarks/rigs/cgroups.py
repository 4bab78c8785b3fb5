"""A device's memory, disk and processor as cgroups below this process's own. Needs root."""

import contextlib
import os
import signal
import time
from pathlib import Path

MB = 1 << 20
_ROOT = Path("/sys/fs/cgroup")
_PERIOD_US = 10_000


class Limits(contextlib.ExitStack):
    """Processes that start `within` share ``memory_mb``, their cached files included. They use the disk of ``folder`` at
    ``disk_mb_per_s`` at most, if that is given. End them before this ends."""

    def __init__(self, name, memory_mb, folder, disk_mb_per_s=0):
        super().__init__()
        self._is_v1 = (_ROOT / "memory").is_dir()
        self._memory = _group("memory", name)
        self._disk = _group("blkio", name)
        groups = {self._memory, self._disk}
        for group in groups:
            group.mkdir()
            self.callback(_remove, group)
        (self._memory / ("memory.limit_in_bytes" if self._is_v1 else "memory.max")).write_text(str(memory_mb * MB))
        self._folder = folder
        if disk_mb_per_s:
            self.throttle(disk_mb_per_s)
        self.within = _entering(groups)

    def throttle(self, disk_mb_per_s):
        for file, key in (("read_bps_device", "rbps="), ("write_bps_device", "wbps=")):
            name, prefix = (f"blkio.throttle.{file}", "") if self._is_v1 else ("io.max", key)
            (self._disk / name).write_text(f"{_disk_of(self._folder)} {prefix}{disk_mb_per_s * MB}")

    def forbid_swap(self):
        file = self._memory / ("memory.swappiness" if self._is_v1 else "memory.swap.max")
        if file.exists():
            file.write_text("0")

    def kill_all(self):
        for pid in self.pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    @property
    def pids(self):
        return [int(pid) for pid in (self._memory / "cgroup.procs").read_text().split()]

    @property
    def private_mb(self):
        """What its processes have beside cached files."""
        return _number(self._memory / "memory.stat", "rss" if self._is_v1 else "anon") / MB

    @property
    def kills(self):
        """How many of its processes were ended for lack of memory."""
        return _number(self._memory / ("memory.oom_control" if self._is_v1 else "memory.events"), "oom_kill")

    @property
    def read_mb(self):
        """What its present processes have read from disks."""
        return self._io_mb("read_bytes:")

    @property
    def written_mb(self):
        return self._io_mb("write_bytes:")

    def _io_mb(self, key):
        total = 0
        for pid in self.pids:
            with contextlib.suppress(OSError):
                total += _number(Path(f"/proc/{pid}/io"), key)
        return total / MB


class ProcessorShare(contextlib.ExitStack):
    """Processes that start `within` share ``cores``, and get them before other programs. End them before this ends."""

    def __init__(self, name, cores):
        super().__init__()
        self._group = _group("cpu", name)
        self._group.mkdir()
        self.callback(_remove, self._group)
        self._is_v1 = (self._group / "cpu.shares").exists()
        self.limit(cores)
        self.set_priority(is_high=True)
        self.within = _entering([self._group])

    def limit(self, cores):
        quota_us = round(cores * _PERIOD_US)
        if self._is_v1:
            settings = {"cpu.cfs_period_us": _PERIOD_US, "cpu.cfs_quota_us": quota_us}
        else:
            settings = {"cpu.max": f"{quota_us} {_PERIOD_US}"}
        for file, value in settings.items():
            (self._group / file).write_text(str(value))

    def set_priority(self, *, is_high):
        """Give the processes a hundred times the weight of other programs, or the same."""
        file, usual = ("cpu.shares", 1024) if self._is_v1 else ("cpu.weight", 100)
        (self._group / file).write_text(str(100 * usual if is_high else usual))


def _group(controller, name):
    """The folder of a new cgroup, in either version of the hierarchy."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = {each: path for _, controllers, path in lines for each in controllers.split(",")}
    parent = f"{controller}{own[controller]}" if controller in own else own[""].lstrip("/")
    return _ROOT / parent / f"meshd-{os.getpid()}-{name}"


def _entering(groups):
    """The prefix that runs a command in those cgroups."""
    entering = "".join(f'echo $$ > "{group}/cgroup.procs" && ' for group in groups)
    return ["sh", "-c", f'{entering}exec "$@"', "sh"]


def _number(file, key):
    return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.split()[0] == key)


def _disk_of(folder):
    """Its numbers. A partition cannot be limited by itself."""
    device = folder.stat().st_dev
    entry = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
    return ((entry.parent if (entry / "partition").exists() else entry) / "dev").read_text().strip()


def _remove(group):
    give_up = time.monotonic() + 30
    while (group / "cgroup.procs").read_text() and time.monotonic() < give_up:
        time.sleep(0.05)
    group.rmdir()
