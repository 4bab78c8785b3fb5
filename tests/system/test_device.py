"""What a process may use of its device, read from /proc and /sys trees that other machines have."""

from __future__ import annotations

import errno
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from meshd.system import device
from meshd.vocabulary import MB

MEMINFO = f"MemTotal: {8 << 20} kB\nMemFree: 100 kB\nMemAvailable: {6 << 20} kB\nCached: 50 kB\n"
NONE_V1 = 9223372036854771712
SYSTEMD = "0::/system.slice/meshd.service\n"
V1 = "11:cpu,cpuacct:/system.slice/meshd.service\n4:memory:/system.slice/meshd.service\n1:name=systemd:/x\n0::/x\n"


def a_machine(root: Path, files: Mapping[str, str]) -> Path:
    for name, text in {"proc/meminfo": MEMINFO, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


def a_group(path: str, limit: str, used_mb: int, cached_mb: int = 0) -> dict[str, str]:
    """A group of cgroup v2 with a memory limit."""
    place = f"sys/fs/cgroup/{path}"
    stat = f"anon 5\nfile 7\ninactive_file {cached_mb * MB // 4}\nactive_file {cached_mb * MB // 4 * 3}"
    return {
        f"{place}/memory.max": limit,
        f"{place}/memory.current": str(used_mb * MB),
        f"{place}/memory.stat": stat,
    }


def free_and_total(root: Path) -> tuple[int, int]:
    found = device.memory(root)
    return found.free // MB, found.total // MB


def test_this_device() -> None:
    found = device.memory()
    assert 0 < found.free <= found.total
    assert device.cores() >= 1
    assert device.load1() >= 0


def test_a_process_without_limits_has_the_machines_memory(tmp_path: Path) -> None:
    assert free_and_total(a_machine(tmp_path, {})) == (6144, 8192)
    for own in ("0::/\n", "", "nothing", "0::/../../other", "::::"):
        assert free_and_total(a_machine(tmp_path, {"proc/self/cgroup": own})) == (6144, 8192)
    old_kernel = "MemTotal: 4096 kB\nMemFree: 1024 kB\nCached: 1024 kB\n"
    assert free_and_total(a_machine(tmp_path, {"proc/meminfo": old_kernel})) == (2, 4)


def test_the_tightest_group_counts_and_cached_files_are_free(tmp_path: Path) -> None:
    """A container sees its own group as the root; a service has the limits of its slice, too."""
    assert free_and_total(a_machine(tmp_path, a_group("", str(2048 * MB), 1900, 1600))) == (1748, 2048)
    a_machine(tmp_path, {"proc/self/cgroup": SYSTEMD, **a_group("system.slice", str(1024 * MB), 100)})
    a_machine(tmp_path, a_group("system.slice/meshd.service", "max", 90))
    assert free_and_total(tmp_path) == (924, 1024)
    a_machine(tmp_path, a_group("system.slice/meshd.service", str(512 * MB), 90))
    assert free_and_total(tmp_path) == (422, 512)
    a_machine(tmp_path, {"sys/fs/cgroup/system.slice/meshd.service/memory.high": str(300 * MB)})
    assert free_and_total(tmp_path) == (210, 300), "beyond MemoryHigh a process hardly runs"
    a_machine(tmp_path, a_group("system.slice/meshd.service", str(512 * MB), 600))
    assert free_and_total(tmp_path)[0] == 0


def test_the_limits_of_cgroup_v1(tmp_path: Path) -> None:
    own = "sys/fs/cgroup/memory/system.slice/meshd.service"
    a_machine(
        tmp_path,
        {
            "proc/self/cgroup": V1,
            "sys/fs/cgroup/memory/memory.limit_in_bytes": str(NONE_V1),
            "sys/fs/cgroup/memory/memory.usage_in_bytes": str(3000 * MB),
            f"{own}/memory.limit_in_bytes": str(1024 * MB),
            f"{own}/memory.usage_in_bytes": str(500 * MB),
            f"{own}/memory.stat": f"inactive_file 1\ntotal_inactive_file {100 * MB}\ntotal_active_file {50 * MB}",
        },
    )
    assert free_and_total(tmp_path) == (674, 1024)


def test_what_cannot_be_read_now_is_no_missing_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Out of descriptors, a container would take itself for the whole machine."""
    a_machine(tmp_path, a_group("", str(64 * MB), 60))
    read = device.read_counters

    def full(path: Path) -> bytes:
        if path.name == "memory.max":
            raise OSError(errno.EMFILE, "Too many open files")
        return read(path)

    monkeypatch.setattr(device, "read_counters", full)
    with pytest.raises(OSError, match="Too many"):
        device.memory(tmp_path)


def test_a_machine_that_hides_its_memory_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="MemTotal"):
        device.memory(tmp_path)


def test_cores_are_those_of_the_affinity_and_count_once(tmp_path: Path) -> None:
    siblings = {
        f"sys/devices/system/cpu/cpu{i}/topology/thread_siblings_list": f"{i % 4},{i % 4 + 4}" for i in range(8)
    }
    a_machine(tmp_path, siblings)
    assert device.cores(tmp_path, range(8)) == 4
    assert device.cores(tmp_path, {1, 5}) == 1, "two threads of one core"
    assert device.cores(tmp_path, {1, 2}) == 2
    assert device.cores(tmp_path / "hidden", range(8)) == 8


@pytest.mark.parametrize(
    ("capacities", "fast"),
    [([414] * 4 + [1024] * 4, 4), ([280] * 4 + [855] * 3 + [1024], 4), ([1024] * 4, 4), ([530] * 4 + [1024] * 2, 2)],
)
def test_little_cores_do_not_count(tmp_path, capacities, fast):
    a_machine(tmp_path, {f"sys/devices/system/cpu/cpu{i}/cpu_capacity": str(own) for i, own in enumerate(capacities)})
    assert device.cores(tmp_path, range(len(capacities))) == fast
    assert device.cores(tmp_path, {0, 1}) == 2, "unless the process has no others"


def test_efficiency_cores_do_not_count(tmp_path):
    a_machine(tmp_path, {"sys/devices/cpu_atom/cpus": "4-10,11\n"})
    assert device.cores(tmp_path, range(12)) == 4
    assert device.cores(tmp_path, range(12), efficient=True) == 12
    assert device.cores(tmp_path, {8, 9, 11}) == 3


def test_a_cpu_quota_is_no_more_cores(tmp_path: Path) -> None:
    a_machine(tmp_path, {"proc/self/cgroup": SYSTEMD, "sys/fs/cgroup/system.slice/meshd.service/cpu.max": "max 100000"})
    assert device.cores(tmp_path, range(64)) == 64
    a_machine(tmp_path, {"sys/fs/cgroup/system.slice/cpu.max": "250000 100000"})
    assert device.cores(tmp_path, range(64)) == 2
    a_machine(tmp_path, {"sys/fs/cgroup/cpu.max": "50000 100000"})
    assert device.cores(tmp_path, range(64)) == 1


def test_a_cpu_quota_of_cgroup_v1(tmp_path: Path) -> None:
    own = "sys/fs/cgroup/cpu/system.slice/meshd.service"
    a_machine(tmp_path, {"proc/self/cgroup": V1, f"{own}/cpu.cfs_quota_us": "-1", f"{own}/cpu.cfs_period_us": "100000"})
    assert device.cores(tmp_path, range(64)) == 64
    a_machine(tmp_path, {f"{own}/cpu.cfs_quota_us": "300000"})
    assert device.cores(tmp_path, range(64)) == 3


def test_an_affinity_is_read_from_the_process() -> None:
    """`taskset` and a container's cpuset: seen by a process that has one core left."""
    pin = "import os; os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})"
    code = f"{pin}; from meshd.system import device; print(device.cores())"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "1"


@pytest.mark.parametrize(
    ("supplies", "seen"),
    [
        ({}, (None, None)),
        ({"AC": ("Mains", "online", "1")}, (None, None)),
        ({"BAT0": ("Battery", "status", "Discharging"), "AC": ("Mains", "online", "0")}, (40, False)),
        ({"BAT0": ("Battery", "status", "Discharging"), "AC": ("Mains", "online", "1")}, (40, True)),
        ({"battery": ("Battery", "status", "Charging"), "usb": ("USB", "online", "0")}, (40, True)),
        ({"battery": ("Battery", "status", "Unknown")}, (40, None)),
        ({"hid-mouse": ("Battery", "scope", "Device")}, (None, None)),
    ],
)
def test_batteries(
    tmp_path: Path, supplies: dict[str, tuple[str, str, str]], seen: tuple[int | None, bool | None]
) -> None:
    for name, (kind, file, text) in supplies.items():
        place = f"sys/class/power_supply/{name}"
        a_machine(tmp_path, {f"{place}/type": kind, f"{place}/capacity": "40", f"{place}/{file}": text})
    assert device.battery(tmp_path) == seen


def test_the_load_is_read_where_the_system_library_lacks_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("os.getloadavg")  # older Androids
    assert device.load1(a_machine(tmp_path, {"proc/loadavg": "1.25 0.50 0.10 2/345 6789"})) == 1.25
    assert device.load1(tmp_path / "hidden") == 0


def test_the_processors_temperature(tmp_path: Path) -> None:
    assert device.temperature(a_machine(tmp_path, {})) is None
    zone, chip = "sys/class/thermal/thermal_zone", "sys/class/hwmon/hwmon"
    a_machine(
        tmp_path,
        {f"{zone}0/type": "pmic", f"{zone}0/temp": "31000", f"{zone}1/type": "off", f"{zone}1/temp": "-274000"},
    )
    assert device.temperature(tmp_path) == 31.0
    a_machine(tmp_path, {f"{zone}2/type": "cpu-thermal", f"{zone}2/temp": "48312"})
    assert device.temperature(tmp_path) == 48.3, "a Raspberry Pi's"
    a_machine(tmp_path, {f"{chip}0/name": "coretemp", f"{chip}0/temp1_input": "61000", f"{chip}0/temp2_input": "64000"})
    assert device.temperature(tmp_path) == 64.0


def test_what_zfs_would_give_up_is_free(tmp_path):
    arcstats = f"9 1 0x01 147 39984 1 2\nname type data\nc_min 4 {256 * MB}\nc_max 4 1\nsize 4 {1280 * MB}\nl2_size 4 7"
    assert free_and_total(a_machine(tmp_path, {"proc/spl/kstat/zfs/arcstats": arcstats})) == (7168, 8192)


@pytest.mark.parametrize(
    ("files", "kills"),
    [
        (
            {
                "proc/self/cgroup": SYSTEMD,
                "sys/fs/cgroup/system.slice/meshd.service/memory.events": "oom 5\noom_kill 2",
            },
            2,
        ),
        (
            {
                "proc/self/cgroup": V1,
                "sys/fs/cgroup/memory/system.slice/meshd.service/memory.oom_control": "oom_kill_disable 1\noom_kill 3",
            },
            3,
        ),
        ({}, 9),
    ],
)
def test_oom_kills_are_those_of_the_own_cgroup_if_it_counts_them(tmp_path, files, kills):
    assert device.oom_kills(a_machine(tmp_path, {"proc/vmstat": "oom_kill 9", **files})) == kills
