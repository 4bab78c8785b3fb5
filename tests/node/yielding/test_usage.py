"""What counts as another program, and which devices yield by default."""

import os
import subprocess
import sys
from collections import Counter
from unittest import mock

import pytest
import trio
import trio.testing

from meshd import config, system
from meshd.node.yielding.service import YieldService
from meshd.node.yielding.usage import UsageMeter, is_meshd, process_table
from meshd.system import device, drm
from tests.fakes import threads

NEIGHBOUR, GAME = -1, -2


class Table:
    """Two processors. This node may use the first."""

    def __init__(self, neighbours_cpus):
        self.allowed = {os.getpid(): {0}, NEIGHBOUR: neighbours_cpus, GAME: {0, 1}}
        self.busy, self.used = {0: 0.0, 1: 0.0}, Counter()
        self.cpus, self.used_s, self.pids = self.allowed.get, self.used.__getitem__, self.allowed.keys

    def run(self, pid, cpu, seconds):
        self.busy[cpu] += seconds
        self.used[pid] += seconds

    def busy_s(self):
        return dict(self.busy)

    def words(self, pid):
        return ["game", "--mod", "meshd"] if pid == GAME else ["python3", "-P", "-m", "meshd", "start"]

    def private_bytes(self, _pid):
        return 1


@pytest.mark.parametrize(
    ("neighbours_cpu", "games_cpu", "share"), [(0, None, 0.0), (0, 0, 0.5), (1, 0, 0.5), (1, 1, 0.0)]
)
def test_only_other_programs_on_this_nodes_processors_count(neighbours_cpu, games_cpu, share):
    table = Table({neighbours_cpu})
    meter = UsageMeter(table)
    meter.sample(0.0)
    table.run(os.getpid(), 0, 0.25)
    table.run(NEIGHBOUR, neighbours_cpu, 0.25)
    if games_cpu is not None:
        table.run(GAME, games_cpu, 0.5)
    assert meter.sample(1.0).others_share == share


@pytest.mark.parametrize(
    ("is_computing", "pid", "free_bytes", "yields_after_s"),
    [(True, GAME, 500, 1.5), (False, GAME, 500, 2.0), (False, NEIGHBOUR, 500, None), (False, None, 10, 1.5)],
)
def test_an_idle_device_is_rarely_scanned_and_still_yields(monkeypatch, is_computing, pid, free_bytes, yields_after_s):
    table = Table({0})
    table.pids = mock.Mock(wraps=table.pids)
    service = YieldService(mock.Mock(), lambda: is_computing)
    monkeypatch.setattr(trio.to_thread, "run_sync", threads.inline)
    monkeypatch.setattr(device, "memory", lambda: device.Memory(500, 1000))

    async def seconds_until_it_yields():
        monkeypatch.setattr(device, "memory", lambda: device.Memory(free_bytes, 1000))
        for step in range(1, 20):
            table.run(pid, 0, 0.5 if pid else 0.0)
            await trio.sleep(0.5)
            if service.needs:
                return step / 2
        return None

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.watch_programs, UsageMeter(table))
            await trio.sleep(20.1)
            assert table.pids.call_count == (41 if is_computing else 2)
            assert await seconds_until_it_yields() == yields_after_s
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_hidden_counters_are_reported_and_the_memory_is_still_read():
    def hidden():
        raise PermissionError("/proc/stat")

    table = Table({0})
    table.busy_s = hidden
    meter = UsageMeter(table)
    assert meter.sample(0.0).total_bytes > 0
    assert "/proc/stat" in meter.trouble


@pytest.mark.skipif(sys.platform != "linux", reason="imitates /proc")
@pytest.mark.parametrize(
    "counters",
    [
        "drm-memory-vram:\t512 KiB\ndrm-memory-gtt: \t8192 KiB\ndrm-memory-cpu: \t0 KiB",
        "drm-total-gtt:\t9 MiB\ndrm-resident-gtt:\t8 MiB\ndrm-resident-vram:\t1 MiB\ndrm-memory-gtt: \t8192 KiB",
        "drm-resident-system0:\t8388608\ndrm-resident-stolen-system0:\t4 MiB",
    ],
    ids=["older amdgpu", "amdgpu", "i915"],
)
def test_ram_that_a_gpu_driver_holds_for_an_engine_is_the_nodes_own(tmp_path, monkeypatch, counters):
    monkeypatch.setattr(drm, "_PROC", tmp_path)
    monkeypatch.setattr(system, "descendants", lambda _pid: [7])
    meter = UsageMeter(Table({0}))
    before = meter.sample(0.0).own_bytes
    (tmp_path / "7/fdinfo").mkdir(parents=True)
    for descriptor, client in enumerate((1, 1, 2)):
        (tmp_path / f"7/fdinfo/{descriptor}").write_text(f"pos:\t0\ndrm-client-id:\t{client}\n{counters}\n")
    assert meter.sample(1.0).own_bytes - before == 2 * 8 << 20


def test_this_systems_counters_can_be_read():
    table = process_table()
    assert table.used_s(os.getpid()) == pytest.approx(sum(os.times()[:2]), abs=0.5)
    assert table.cpus(os.getpid()) <= table.busy_s().keys()
    assert os.getpid() in table.pids()
    assert table.private_bytes(os.getpid()) > 1 << 20


@pytest.mark.parametrize(
    ("line", "ours"),
    [
        ("/opt/env/bin/python3 /home/a/.local/bin/meshd chat", True),
        ("python3 -P -m meshd start", True),
        ("python3 -P -m meshd.inference.llama_engine 7", True),
        (r"C:\env\Scripts\meshd.exe start", True),
        ("/home/a/meshd/.venv/bin/python train.py meshd", False),
        ("python3 -m pytest meshd", False),
        ("grep -r meshd", False),
        ("", False),
    ],
)
def test_processes_of_meshd_are_told_by_their_command_line(line, ours):
    assert is_meshd(line.split()) is ours


def test_yielding_is_on_with_a_battery_or_a_desktop(tmp_path):
    assert not device.is_personal(tmp_path, {})
    assert device.is_personal(tmp_path, {"WAYLAND_DISPLAY": "wayland-0"})
    assert not device.is_personal(tmp_path, {"DISPLAY": "localhost:10", "SSH_CONNECTION": "a"})
    (units := tmp_path / "etc/systemd/system").mkdir(parents=True)
    (units / "display-manager.service").symlink_to("gdm.service")
    assert device.is_personal(tmp_path, {})
    (units / "default.target").symlink_to("multi-user.target")
    assert not device.is_personal(tmp_path, {})
    (battery := tmp_path / "sys/class/power_supply/BAT0").mkdir(parents=True)
    (battery / "type").write_text("Battery")
    (battery / "capacity").write_text("80")
    assert device.is_personal(tmp_path, {})


@pytest.mark.parametrize("personal", [True, False])
def test_the_setting_wins_over_the_kind_of_device(tmp_path, monkeypatch, personal):
    def yields(*flags, **variables):
        return config.load(["--state-dir", str(tmp_path), *flags], variables).yield_

    monkeypatch.setattr(device, "is_personal", lambda: personal)
    assert [yields(), yields("--yield"), yields("--no-yield"), yields(MESHD_YIELD="on")] == [
        personal,
        True,
        False,
        True,
    ]
    (tmp_path / "meshd.toml").write_text(f"yield = {str(not personal).lower()}")
    assert yields() is not personal


@pytest.mark.skipif(not os.path.exists("/proc/self/autogroup"), reason="needs Linux's autogroups")  # noqa: PTH110
def test_an_engine_lowers_its_priority_against_other_sessions_and_not_that_of_its_terminal():
    code = "from meshd import system; system.lower_session_priority(12); print(open('/proc/self/autogroup').read())"
    group, _, nice = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    with open("/proc/self/autogroup") as own:  # noqa: PTH123
        assert (nice, group in own.read().split()) == ("12", False)
