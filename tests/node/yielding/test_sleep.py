"""Sleep and staying awake, against a mock of logind on a private bus."""

import gc
import itertools
import shutil
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import trio

from meshd.cli.local_room import LocalRoom
from meshd.node.yielding import service
from meshd.node.yielding.logind import Logind
from tests import rooms
from tests.gossip.beacons.dbus import bus  # noqa: F401 - a fixture
from tests.gossip.beacons.stations import quickly
from tests.node.yielding import logind
from tests.node.yielding.owner import owner_in

pytestmark = [pytest.mark.skipif(not shutil.which("dbus-daemon"), reason="needs dbus-daemon")]
DELAY, AWAKE = ("sleep", "delay"), ("idle", "block")


@pytest.fixture
def address(request, monkeypatch):
    """The private bus is the session's too."""
    found = request.getfixturevalue("bus")
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", found)
    return found


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.01)


def started(nursery, monkeypatch, answers):
    for name, seconds in {"SAMPLE_S": 0.01, "LINGER_S": 0.05, "RETRY_S": 0.05, "HAND_OVER_S": 30}.items():
        monkeypatch.setattr(service, name, seconds)
    node = service.YieldService(SimpleNamespace(), lambda: bool(answers))
    nursery.start_soon(node.watch_sleep, Logind())
    nursery.start_soon(node.stay_awake, Logind())
    return node


@quickly
async def test_the_device_stays_awake_for_an_answer_and_sleeps_once_it_is_handed_over(nursery, address, monkeypatch):
    with logind.running(address) as mock:
        node = started(nursery, monkeypatch, answers := [])
        for _ in range(2):
            await until(lambda: mock.held() == [DELAY] and not node.sleeping)
            answers.append(1)
            await until(lambda: mock.held() == [DELAY, AWAKE])
            mock.prepare_for_sleep(True)
            await until(lambda: node.sleeping)
            assert DELAY in mock.held()
            answers.clear()
            await until(lambda: mock.held() == [])
            mock.prepare_for_sleep(False)
        await until(lambda: mock.held() == [DELAY] and not node.sleeping)
        assert node.warnings == []


@pytest.mark.parametrize("started_by", ["the desktop", "ssh"])
@quickly
async def test_gnome_is_kept_from_suspending_but_not_from_locking(nursery, address, monkeypatch, tmp_path, started_by):
    if started_by == "ssh":
        (folder := tmp_path / "run").mkdir()
        (folder / "bus").symlink_to(address.removeprefix("unix:path=").partition(",")[0])
        monkeypatch.delenv("DBUS_SESSION_BUS_ADDRESS")
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(folder))
    with logind.running(address), logind.running(address, logind.Gnome, "org.gnome.SessionManager") as gnome:
        node = started(nursery, monkeypatch, answers := [1])
        await until(lambda: gnome.held() == [4])
        answers.clear()
        await until(lambda: gnome.held() == [])
        assert node.warnings == []


@quickly
async def test_a_device_without_a_session_stays_awake_without_a_warning(nursery, address, monkeypatch, tmp_path):
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", f"unix:path={tmp_path}/none")
    with logind.running(address) as mock:
        node = started(nursery, monkeypatch, [1])
        await until(lambda: AWAKE in mock.held() and "keep the device awake" in node._problems)
        assert node.warnings == []


class CancelAfter(trio.abc.Instrument):
    def __init__(self, scope, steps):
        self.scope = scope
        self.steps = steps

    def after_task_step(self, _task):
        self.steps -= 1
        if not self.steps:
            self.scope.cancel()


@quickly
async def test_a_cancelled_inhibitor_is_released_whenever_the_cancellation_comes(nursery, address):
    gc.disable()  # it would close what is left behind
    try:
        with logind.running(address) as mock:
            for steps in itertools.count(1):
                with trio.CancelScope() as scope:
                    trio.lowlevel.add_instrument(canceller := CancelAfter(scope, steps))
                    async with Logind().awake():
                        pass
                trio.lowlevel.remove_instrument(canceller)
                await until(lambda: not mock.held())
                if not scope.cancel_called:
                    break
    finally:
        gc.enable()


@quickly
async def test_an_answer_that_cannot_move_does_not_prevent_the_sleep(nursery, address, monkeypatch):
    with logind.running(address) as mock:
        started(nursery, monkeypatch, [1])
        monkeypatch.setattr(service, "HAND_OVER_S", 0.05)
        await until(lambda: DELAY in mock.held())
        mock.prepare_for_sleep(True)
        await until(lambda: DELAY not in mock.held())


@quickly
async def test_a_missing_logind_is_a_warning_until_it_comes(nursery, address, monkeypatch):
    node = started(nursery, monkeypatch, [1])
    await until(lambda: len(node.warnings) == 2)
    assert "org.freedesktop.login1" in node.warnings[0]
    with logind.running(address):
        await until(lambda: not node.warnings)


@quickly
async def test_a_missing_bus_is_a_warning(nursery, monkeypatch, tmp_path):
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/none")
    node = started(nursery, monkeypatch, [])
    await until(lambda: node.warnings)
    assert node.warnings[0].startswith("this node cannot hand over before the device sleeps: there is no system D-Bus")


@pytest.mark.daemon
def test_a_laptop_hands_its_answer_over_before_it_sleeps(address, tmp_path, monkeypatch):
    with logind.running(address) as mock, LocalRoom(rooms.MODEL, common=rooms.FLAGS) as room:
        room.add("desk")
        monkeypatch.setenv("PYTHONPATH", str(owner_in(tmp_path).parent))
        room.add("laptop", "--yield")
        room.wait(replicas=2)
        with room.client("desk") as desk, room.client("laptop") as laptop:
            body = {"prompt": rooms.PROMPT, "max_tokens": 200, "route": ["laptop"], "drafts": False}
            with ThreadPoolExecutor() as pool:
                asked = pool.submit(desk.post, "/chain", body)
                rooms.until(lambda: {*mock.held()} == {DELAY, AWAKE}, "it computes")
                mock.prepare_for_sleep(True)
                rooms.until(lambda: DELAY not in mock.held(), "it lets the device sleep")
                assert laptop.get("/status")["reason"] == "the device is going to sleep"
                answer = asked.result()
            assert answer["tokens"] == rooms.expected(rooms.PROMPT, 200)
            assert [(each["to"], each["reason"]) for each in answer["recoveries"]] == [("desk", "drain")]
            mock.prepare_for_sleep(False)
            rooms.until(lambda: laptop.get("/status")["state"] == "ready", "it is back")
