"""Models that do not fit together, in a room of whole daemons. A layer takes 10 MB, and 75 MB hold six."""

from unittest import mock

import pytest
import trio

from meshd.planning.footprint import Footprint
from meshd.vocabulary import MB
from tests.sim.whole.asking import administer
from tests.sim.whole.models import SIZES, flag, story

A, B, C = SIZES
ROOMS = pytest.mark.parametrize(("capacities", "load_s"), [([160], 0.0), ([160], 8.0), ([75, 60, 40], 4.0)])


async def room_for_one(script, capacities, load_s):
    async def read(progress):
        progress("loading", 0.5)
        await trio.sleep(load_s)

    devices = [script.add(capacity, models=(A, B)) for capacity in capacities]
    for device in devices:
        device.disk.read = read
    await script.until(lambda: script.room.replicas(A), 30.0)
    await script.answered(devices[0], A)
    return devices


@pytest.mark.slow
@ROOMS
def test_one_client_waits_for_the_load_and_two_seconds_at_most(capacities, load_s):
    async def play(script):
        devices = await room_for_one(script, capacities, load_s)
        waits = [await script.answered(devices[turn % len(devices)], (B, A)[turn % 2]) for turn in range(3)]
        assert load_s < min(waits) <= max(waits) <= load_s + 2.0

    story(play)()


@ROOMS
@pytest.mark.slow
def test_two_clients_take_turns_and_loading_takes_half_of_the_time_at_most(capacities, load_s):
    async def play(script):
        devices = await room_for_one(script, capacities, load_s)
        waits, span_s = {A: [], B: []}, 5 * (load_s + 3.0)

        async def client(device, layers):
            while True:
                waits[layers].append(await script.answered(device, layers))
                await trio.sleep(1.0)  # less than a change of model takes, so the clients compete

        before = len(script.room.changes)
        with trio.move_on_after(span_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client, devices[0], A)
                nursery.start_soon(client, devices[-1], B)
        loads = [event for _, _, event in script.room.changes[before:] if event["ev"] == "load"]
        switches = sum(event["layers"][0] == 0 for event in loads)
        assert 2 <= switches <= span_s / (2 * load_s + 3.0) + 1
        assert all(len(each) > 1 and max(each) < 3 * (load_s + 3.0) for each in waits.values())

    story(play)()


@pytest.mark.slow
@story
async def test_a_model_in_steady_use_stays_while_two_others_alternate(script):
    n1 = script.add(300)
    await script.until(lambda: script.room.replicas(A) and script.room.replicas(B))
    waits = []

    async def steady():
        while True:
            waits.append(await script.answered(n1, A))
            await trio.sleep(0.7)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(steady)
        await trio.sleep(2.0)
        assert max([await script.answered(n1, layers) for layers in (C, B) * 3]) <= 1.0 + 3.0
        nursery.cancel_scope.cancel()
    assert max(waits) < 0.5


@pytest.mark.slow
@story
async def test_the_model_that_was_asked_for_takes_the_memory_of_a_trial_model(script):
    """Its smaller worker lowers the budget, so every device is overdrawn until the trial model has left."""

    def footprint_of(local):
        return Footprint(local.spec, 1, 36 * MB if local.spec.num_layers == 4 else MB)

    with mock.patch("meshd.hosting.replica.replica.footprint_of", footprint_of):
        devices = [script.add(60, models=(4,)) for _ in range(3)]
        await script.until(lambda: script.room.replicas(4) == 3)
        await script.answered(devices[0], 4)
        for device in devices:
            await administer(device, "load", model=flag(A))
            device.daemon.hosts.slots[-1].usage.ask()
        await script.until(lambda: script.room.replicas(A), 10.0)
    assert not script.room.replicas(4)


@story
async def test_a_model_that_is_only_listed_loads_for_its_first_request(script):
    n1 = script.add(160, models=(A,))
    await script.until(lambda: n1.daemon)
    n1.daemon.hosts.slots[0].usage.rest()
    await trio.sleep(10.0)
    assert not n1.layers
    await script.answered(n1, A)


@story
async def test_kv_takes_what_weights_leave_and_makes_room_without_a_reload(script):
    n1 = script.add(400, models=(A,))
    await script.until(lambda: n1.layers)
    engine = n1.engine
    assert engine.health().kv_total_bytes == 280 * MB
    await administer(n1, "load", model=flag(B))
    await script.until(lambda: script.room.replicas(B))
    assert round(sum(host.served.engine.health().kv_total_bytes for host in n1.daemon.hosts) / MB) == 170
    await administer(n1, "unload", model=f"hash:{B}")
    assert (n1.engine, engine.health().kv_total_bytes) == (engine, 280 * MB)


@pytest.mark.slow
@story
async def test_devices_that_come_one_by_one_end_with_the_cut_for_the_longest_conversation(script):
    flags, devices = ("--model", "hash:30,layer_mb=1", "--kv-reserve", "0.02"), []
    for capacity in (14, 8, 16):
        devices.append(script.add(capacity, *flags, models=()))
        await script.until(lambda: devices[-1].layers)
    await script.until(lambda: script.room.replicas(30))
    await script.answered(devices[0], 30)
    assert all(device.engine.info.kv_tokens >= device.engine.info.spec.context for device in devices)


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [0.0, 8.0])
def test_after_a_power_cut_every_device_takes_the_layers_that_its_disk_has(late_s):
    """Otherwise the model that is named first would take the memory, and the third device the layers of one that is late."""

    def held(devices):
        hosts = [(device, host) for device in devices for host in device.daemon.hosts if host.name == f"hash:{B}"]
        return {device: layers for device, host in hosts if (layers := host.served.stage.layers)}

    async def play(script):
        devices = [script.add(80, models=(A, B)) for _ in range(3)]
        await script.until(lambda: script.room.replicas(A), 30.0)
        await script.answered(devices[0], B)
        await trio.sleep(5.0)
        before = held(devices)
        late, _ = before
        for device in devices:
            script.room.lost(device)
            await device.kill()
        since = len(script.room.changes)
        for device in devices:
            if device is not late:
                script._start(device)
        await trio.sleep(late_s)
        assert not script.room.changes[since:]
        script._start(late)
        await script.until(lambda: script.room.replicas(B), 10.0)
        assert held(devices).items() >= before.items()

    story(play)()
