"""Spares in a room of whole daemons, on the simulator's clock. A layer takes 10 MB, and 75 MB hold six of the twelve."""

from contextlib import contextmanager
from unittest import mock

import pytest
import trio

from meshd.background_policy import Activity
from meshd.chain.recovery import ReplacementPolicy
from meshd.chain.replication.service import CopyService
from meshd.election.demand import RECENT_S
from meshd.errors import Busy
from meshd.hosting.spares import service
from meshd.hosting.spares.spare_store import SpareStore
from meshd.memory_ledger import WAIT_S
from meshd.system.device import Memory
from meshd.vocabulary import MB, LayerRange
from tests.sim.models.spared import SPARES, A, answer_during, halves, spared
from tests.sim.whole.asking import Wish, administer, call
from tests.sim.whole.models import flag, story
from tests.sim.whole.node import SlowLoader
from tests.sim.whole.room import ask
from tests.sim.whole.script import fetch_pauses_of_at_most

pytestmark = pytest.mark.slow

FRONT, BACK = LayerRange(0, 6), LayerRange(6, 12)


def spares(device):
    return sorted(engine.info.layers for engine in device.host.served.spares.values()) if device.host else []


def ways(wish):
    return [(each["reason"], each["from_disk"]) for each in wish.final["recoveries"]]


def on_disk(final):
    return [LayerRange(*hop["layers"]) for hop in final["route"] if hop["from_disk"]]


@story
async def test_an_answer_goes_on_from_the_disk_and_so_do_new_ones(script):
    front, back = await halves(script)
    hive = await spared(script, front)
    assert (hive["stages"], hive["min_replicas"]) == ([[0, 6, 1], [6, 12, 1]], 1)
    assert (await call(front, "/mesh/peers"))["peers"][0]["spare"] == [[0, 6]]
    assert hive["without"] == [["n1", 11.5], ["n2", 11.5]]  # 12 ms, and 60 MB at 500 MB/s
    wish = await answer_during(script, front, back.kill)
    (recovery,) = wish.final["recoveries"]
    assert (recovery["from_disk"], recovery["exact"], on_disk(wish.final)) == (True, True, [BACK])
    assert recovery["replayed_tokens"] <= 16
    assert recovery["copied_tokens"] >= 300
    assert on_disk((await script.ask(front, A)).wish.final) == [BACK]
    assert (await call(front, "/readyz"))["status"] == "ready"
    assert (await call(front, "/mesh/hive"))["summary"] == "slow: layers 6..12 run from a disk"
    assert (await call(front, "/mesh/hive"))["without"] == [["n1", None]]
    assert (await call(front, "/v1/completions", {"model": f"hash:{A}", "prompt": "Hi", "max_tokens": 2}))["choices"]


@story
async def test_a_client_whose_entry_dies_resumes_from_the_copy(script):
    front, back = await halves(script)
    await spared(script, back)
    wish = await answer_during(script, front, front.kill)
    await ask(script.room, wish, back)
    assert on_disk(wish.final) == [FRONT]


@story
async def test_an_answer_leaves_the_disk_when_the_device_returns(script):
    front, back = await halves(script)
    await spared(script, front)

    async def start():
        script._start(back)

    wish = await answer_during(script, front, back.kill, start, tokens=120)
    assert (ways(wish), on_disk(wish.final)) == ([("reset", True), ("memory", False)], [])
    assert wish.final["recoveries"][1]["stall_ms"] < 200
    assert script.room.tally["from copies"]


@story
async def test_a_frozen_device_is_replaced_and_taken_again(script):
    front, back = await halves(script)
    await spared(script, back)

    async def freeze():
        front.freeze()

    async def thaw():
        front.thaw()

    wish = await answer_during(script, back, freeze, thaw, tokens=120)
    assert ways(wish) == [("silent", True), ("memory", False)]


@story
async def test_a_device_that_drains_hands_over_to_the_disk(script):
    front, back = await halves(script)
    await spared(script, front)
    wish = await answer_during(script, front, lambda: administer(back, "drain"), tokens=200)
    assert ways(wish) == [("drain", True)]


async def thirds(script):
    """Three devices hold a third each. Two hold the model, but neither holds its old and its new range at once."""
    for device in [
        script.add(80, *SPARES, "--target-replicas", "1", "--layers", f"{at}..{at + 4}", models=(A,))
        for at in (0, 4, 8)
    ]:
        await script.until(lambda device=device: device.layers)
        await trio.sleep(1)
        await device.kill()
        del device._flags[-2:]
    for device in script.room.devices.values():
        script._start(device)
    return script.room.devices.values()


@story
async def test_a_reload_does_not_wait_for_a_disk_that_is_too_slow_to_cover_it(script):
    first, middle, last = await thirds(script)
    middle.disk.bytes_per_s = 3000e6
    last.disk.bytes_per_s = 2e6
    await spared(script, first)
    await middle.kill()
    await script.until(lambda: (first.layers, last.layers) == (FRONT, BACK), 30)
    (warning,) = (line for line in script.room.trace if "no spare while this node reloads" in line)
    assert last.name in warning
    assert "the disk is too slow: it reads 2 MB/s" in warning


@story
async def test_a_reload_waits_for_its_cover_as_long_as_the_size_of_its_layers_demands(script):
    first, middle, last = await thirds(script)
    middle.disk.bytes_per_s = 3000e6
    last.disk.bytes_per_s = 5e6
    await spared(script, first)
    with (
        mock.patch.object(service, "TEMPORARY_ENGINE_TIMEOUT_S", 1.0),
        mock.patch.object(SlowLoader, "from_disk", slowly),
    ):
        await middle.kill()
        await script.until(lambda: (first.layers, last.layers) == (FRONT, BACK), 90)
    assert not [line for line in script.room.trace if "no spare while this node reloads" in line and last.name in line]


@contextmanager
def short_of_memory():
    """Leave no device the 80 MB that a spare's engine takes."""
    with (
        mock.patch("meshd.system.device.memory", return_value=Memory(100 * MB, 1000 * MB)),
        mock.patch.object(service, "disk_working_bytes", return_value=80 * MB),
    ):
        yield


@story
async def test_a_spare_starts_only_when_the_machine_has_memory_for_it(script):
    with short_of_memory():
        front, back = await halves(script)
        await script.until(lambda: front.layers and back.layers)
        await trio.sleep(2 * WAIT_S)
        assert spares(front) == spares(back) == []
        assert any("cannot be a spare here: this device is out of memory" in line for line in script.room.trace)
    await spared(script, front)


@story
async def test_a_spare_that_waits_for_memory_starts_when_requests_depend_on_it(script):
    with short_of_memory():
        front, back = await halves(script)
        await script.until(lambda: front.layers and back.layers)
        await trio.sleep(WAIT_S / 3)
        assert (await call(front, "/status"))["memory"]["waiting"]
        await back.kill()
        await script.until(lambda: spares(front) == [BACK], 10)


@story
async def test_a_reload_starts_no_cover_without_memory_for_it(script):
    first, middle, last = await thirds(script)
    middle.disk.bytes_per_s = 3000e6
    await spared(script, first)
    with short_of_memory():
        await trio.sleep(10)
        await middle.kill()
        await script.until(lambda: (first.layers, last.layers) == (FRONT, BACK), 30)
    assert any("no spare while this node reloads: the device has too little" in line for line in script.room.trace)


@story
async def test_a_reload_without_a_cover_lets_a_long_chat_finish_first(script):
    first, middle, last = await thirds(script)
    middle.disk.bytes_per_s = 3000e6
    await spared(script, first)
    with short_of_memory():
        await trio.sleep(10)
        wish = await answer_during(script, first, middle.kill, tokens=300)
        assert ways(wish) == [("reset", True)]
        await script.until(lambda: (first.layers, last.layers) == (FRONT, BACK), 30)
    assert any("is postponed: long responses finish first" in line for line in script.room.trace)
    assert not first.host.serving.warnings


@story
async def test_no_survivor_reloads_while_a_long_chat_still_runs_on_a_draining_node(script):
    first, middle, last = await thirds(script)
    middle.disk.bytes_per_s = 3000e6
    await spared(script, first)
    before = first.layers, last.layers

    async def drain():
        await administer(middle, "drain")
        await trio.sleep(10)
        assert (first.layers, last.layers) == before

    with mock.patch.object(ReplacementPolicy, "before", return_value=None):  # The chat cannot migrate.
        wish = await answer_during(script, first, drain, tokens=600)
    assert not ways(wish)
    await script.until(lambda: (first.layers, last.layers) == (FRONT, BACK), 30)


async def slowly(*arguments, from_disk=SlowLoader.from_disk):
    await trio.sleep(5.0)
    return await from_disk(*arguments)


@story
async def test_survivors_reload_under_a_running_answer(script):
    first, middle, last = await thirds(script)
    await spared(script, first)
    assert [len(device.layers) for device in (first, middle, last)] == [4, 4, 4]
    for device in (first, last):
        device.disk.fastest_s = 0.5  # The KV cache moves through a spare only if the reload outlasts a step.
    wish = await answer_during(script, first, middle.kill, tokens=400)
    assert wish.final is not None
    assert (first.layers, last.layers, on_disk(wish.final)) == (FRONT, BACK, [])
    assert max(each["replayed_tokens"] for each in wish.final["recoveries"]) <= 128


@story
async def test_a_copy_between_two_engines_of_a_node_that_keeps_failing_is_reported_once(script):
    first, middle, last = await thirds(script)
    await spared(script, first)
    with mock.patch.object(CopyService, "_copy_part", side_effect=Busy("the disk is full")) as copy:
        wish = await answer_during(script, first, middle.kill, tokens=400)
    assert wish.final is not None
    reports = [line for line in script.room.trace if "copy_failed" in line]
    assert 0 < len(reports) <= len((first, last)) < copy.call_count


@story
async def test_without_replica_or_spare_a_request_fails_at_once(script):
    front, back = await halves(script, "--spare-disk-mb", "0")
    await trio.sleep(20)
    assert not spares(front)
    await back.kill()
    attempt = await script.ask(front, A)
    assert attempt.error == "stage_unavailable"
    assert trio.current_time() - attempt.began < 1


@story
async def test_an_answer_fails_clearly_when_the_node_of_its_spare_dies_too(script):
    entry = script.add(80, "--layers", "0..4", "--spare-disk-mb", "0", models=(A,))
    keeper = script.add(80, "--layers", "4..8", *SPARES, models=(A,))
    holder = script.add(80, "--layers", "8..12", *SPARES, models=(A,))
    await spared(script, entry)
    wish = await answer_during(script, entry, holder.kill, keeper.kill)
    assert 20 <= len(wish.got) < 25
    assert script.room.tally["stage_unavailable"] == 1
    attempt = await script.ask(entry, A)
    assert attempt.error == "stage_unavailable"
    assert trio.current_time() - attempt.began < 1


@story
async def test_spares_go_when_replicas_come(script):
    front, back = await halves(script)
    await spared(script, front)
    script.add(200, models=(A,))
    await script.until(lambda: not spares(front) and not spares(back), 60)
    assert (await call(front, "/mesh/hive"))["min_replicas"] == 2


async def too_small_a_room(script, *capacities, flags=SPARES):
    devices = [script.add(capacity, *flags, models=()) for capacity in capacities]
    await trio.sleep(4)
    return devices


async def listed_row(device):
    return (await call(device, "/mesh/models"))["models"][-1]


@story
async def test_a_model_larger_than_the_room_runs_from_disks_once_that_is_agreed(script):
    one, two = await too_small_a_room(script, 60, 60)
    await administer(one, "load", model=flag(A), room=True)
    await trio.sleep(15)
    assert (await listed_row(two))["reason_code"] == "room_too_small"
    await administer(one, "load", model=flag(A), room=True, from_disk=True)
    assert on_disk((await script.ask(two, A)).wish.final) == [LayerRange(4, 8)]
    assert (await listed_row(two))["state"] == "ready"
    for device in (one, two):
        await device.kill(power=True)
    for device in (one, two):
        script._start(device)
    await trio.sleep(1)
    await script.answered(one, A)
    script.add(60, *SPARES, models=())
    await script.until(lambda: script.room.replicas(A))
    await trio.sleep(3)
    assert not on_disk((await script.ask(two, A)).wish.final)


@story
async def test_a_model_that_overflows_takes_turns_with_another(script):
    (only,) = await too_small_a_room(script, 100)
    await administer(only, "load", model=flag(4), room=True)
    await script.answered(only, 4)
    await administer(only, "load", model=flag(A), room=True, from_disk=True)
    for _ in range(2):
        assert on_disk((await script.ask(only, A)).wish.final) == [LayerRange(8, 12)]
        changes = len(script.room.changes)
        await trio.sleep(30)
        assert len(script.room.changes) == changes
        await script.answered(only, 4)


@story
async def test_the_consent_ends_when_the_model_leaves_the_list(script):
    (only,) = await too_small_a_room(script, 100)
    await administer(only, "load", model=flag(A), room=True, from_disk=True)
    await script.answered(only, A)
    await administer(only, "unload", model=f"hash:{A}", room=True)
    await administer(only, "load", model=flag(A), room=True)
    await trio.sleep(15)
    assert "MB short" in (await listed_row(only))["reason"]


@story
async def test_a_model_that_no_disk_takes_says_so(script):
    (only,) = await too_small_a_room(script, 100, flags=("--spare-disk-mb", "20"))
    await administer(only, "load", model=flag(A), room=True, from_disk=True)
    attempt = await script.ask(only, A)
    assert "no disk takes the layers" in attempt.message


@story
async def test_a_copy_takes_its_memory_back_from_a_draft_model_before_any_death(script):
    front, _ = await halves(script)
    await spared(script, front)
    replica = front.host.serving.replica
    memory = replica._memory
    needed_bytes = replica.kv.failover_bytes(2000)
    memory._shares = lambda more_bytes=0: {replica: needed_bytes - more_bytes}
    await answer_during(script, front, tokens=4)
    assert memory.can_lend(1)
    await ask(script.room, Wish(2, "sea " * 500, 4, A, deadline_s=300.0), front)
    assert (memory.can_lend(0), memory.can_lend(1)) == (True, False)


@story
async def test_a_spare_that_comes_after_a_first_turn_protects_the_second(script):
    front, back = await halves(script)
    await script.until(lambda: script.room.replicas(A))
    await answer_during(script, front, tokens=4)
    assert not spares(front)
    await spared(script, front)
    await trio.sleep(10)
    back.host.copies.sender._advance = lambda *_: trio.sleep_forever()
    (recovery,) = (await answer_during(script, front, back.kill, tokens=20)).final["recoveries"]
    assert (recovery["from_disk"], recovery["replayed_tokens"] <= 16) == (True, True)


@story
async def test_a_device_with_the_files_is_soon_a_spare_in_a_room_that_is_never_idle(script):
    states = []
    with fetch_pauses_of_at_most(300.0), mock.patch("meshd.node.status.activity_of", return_value=Activity.ROOM):
        front, _ = await halves(script)
        with trio.fail_after(20):
            while states[-1:] != ["ready"]:
                await trio.sleep(0.02)
                hive = await call(front, "/mesh/hive") or {}
                states += [each["state"] for each in hive.get("spares", ()) if each["name"] == "n1"]
    assert set(states) == {"preparing", "ready"}
    assert {"name": "n1", "layers": [6, 12], "state": "ready"} in hive["spares"]


@story
async def test_fetching_a_spare_rests_while_the_room_is_in_use(script):
    rests_s = []
    is_idle = False

    async def fetch(_store, layers, turn):
        nonlocal is_idle
        for worked_s in (0.0, 3.0, 100.0) if layers == BACK else ():
            is_idle = worked_s == 100.0
            await trio.sleep(6 * is_idle)
            began = trio.current_time()
            async with turn(worked_s):
                rests_s.append(round(trio.current_time() - began))

    with (
        fetch_pauses_of_at_most(300.0),
        mock.patch(
            "meshd.node.status.activity_of", side_effect=lambda *_: Activity.NONE if is_idle else Activity.PEERS
        ),
        mock.patch.object(SpareStore, "fetch", fetch),
    ):
        await halves(script)
        with trio.fail_after(70):
            while len(rests_s) < 3:
                await trio.sleep(1.0)
    assert rests_s == [20, 27, 0]


@story
async def test_a_node_that_holds_another_model_protects_the_default_model(script):
    large = script.add(170, *SPARES, models=(A, 4))
    await script.until(lambda: script.room.replicas(A))
    await script.answered(large, A)
    small = script.add(120, *SPARES, models=(A, 4))
    await script.until(lambda: small.host and spares(small))
    await trio.sleep(2)
    assert script.room.replicas(4)
    wish = await answer_during(script, small, large.kill)
    assert on_disk(wish.final)
    assert max(each["replayed_tokens"] for each in wish.final["recoveries"]) <= 16


@story
async def test_an_idle_model_makes_way_for_the_protection_of_the_default_model(script):
    large = script.add(150, *SPARES, models=(A, 4))
    await script.until(lambda: script.room.replicas(A))
    small = script.add(55, *SPARES, models=(A, 4))
    await script.until(lambda: small.host)
    for _ in range(2):
        await script.answered(small, 4)
        await trio.sleep(RECENT_S / 2)
        await script.answered(large, A)
        assert script.room.replicas(4)
        assert not spares(small)
        await script.until(lambda: spares(small), RECENT_S)
        for _ in range(120):
            assert spares(small)
            assert not script.room.replicas(4)
            await trio.sleep(1)
    wish = await answer_during(script, small, large.kill)
    assert max(each["replayed_tokens"] for each in wish.final["recoveries"]) <= 16
