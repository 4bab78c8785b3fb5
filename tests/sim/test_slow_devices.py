"""Slow is not broken, in a room of whole daemons on the simulator's clock. A layer takes 10 MB, and 75 MB hold six."""

from contextlib import asynccontextmanager, contextmanager
from unittest import mock

import pytest
import trio

from meshd.directory import Member
from meshd.election.service import LastRange
from meshd.errors import NotReady, StageUnavailable
from meshd.hosting.lifecycle.search import NameSearch
from meshd.hosting.replica.serving import ServingService
from meshd.vocabulary import LayerRange
from tests.sim.models.rooms import room_of, rows
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import SIZES, flag, story
from tests.sim.whole.world import NODE

pytestmark = pytest.mark.slow

A = SIZES[0]


@contextmanager
def delayed(step, seconds, *names):
    """These devices take that long for a step: to find a model, or to start its tokenizer."""
    owner, step = (NameSearch, "run") if step == "_find" else (ServingService, step)
    real = getattr(owner, step)

    async def slow(*arguments):
        await trio.sleep(seconds if NODE.get() in names else 0.0)
        return await real(*arguments)

    with mock.patch.object(owner, step, slow):
        yield


def loads_in(device, seconds, *, stops_at=None):
    async def read(progress):
        for step in range(1, 5):
            await trio.sleep(seconds / 4)
            progress("loading", step / 4)
            if step == stops_at:
                await trio.sleep_forever()

    device.disk.read = read


def complete(device, layers):
    return call(device, "/v1/completions", {"model": f"hash:{layers}", "prompt": "Hi", "max_tokens": 2})


def logged(script, words):
    return [line for line in script.room.trace if words in line]


@asynccontextmanager
async def always(check):
    async def watch():
        while True:
            await check()
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("capacities", "step"), [([300], "_start_text"), ([75, 75], "_find")])
def test_a_model_that_fits_is_loading_while_a_device_is_slow(capacities, step):
    async def play(script):
        devices = await room_of(script, *capacities)
        await administer(devices[0], "load", model=flag(2), room=True)
        await script.answered(devices[0], 2)

        async def is_no_failure():
            assert (await rows(devices[0]))["hash:12"]["state"] != "failed"
            assert "memory" not in str([each["reason"] for each in (await call(devices[0], "/status"))["models"]])

        with delayed(step, 20.0, devices[-1].name):
            await administer(devices[0], "load", model=flag(A), room=True)
            async with always(is_no_failure):
                assert (await complete(devices[0], A))["usage"]["completion_tokens"] == 2
        assert not logged(script, "too little memory")

    story(play)()


@story
async def test_requests_wait_at_a_starting_node_for_as_long_as_it_advances(script):
    with delayed("_start_text", 20.0, "n1"):
        n1 = script.add(300, models=(A,))
        loads_in(n1, 160.0)
        await trio.sleep(1.0)
        chain = {"prompt": "Hi", "max_tokens": 2}
        with pytest.raises(NotReady):
            await call(n1, "/chain", chain)
        answers = []

        async def ask(path, body):
            answers.append((await call(n1, path, body))["usage"]["completion_tokens"])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, "/v1/completions", chain)
            nursery.start_soon(ask, "/chain", {**chain, "wait": True})
            nursery.start_soon(ask, "/chain", {**chain, "deadline_ms": 300_000})
    assert answers == [2, 2, 2]


@story
async def test_a_request_does_not_wait_for_ever_for_a_load_that_hangs(script):
    n1 = script.add(300, models=(A,))
    loads_in(n1, 4.0, stops_at=2)
    await trio.sleep(1.0)
    with trio.fail_after(160), pytest.raises(StageUnavailable, match="has made no progress for 150 s"):
        await complete(n1, A)


@story
async def test_a_request_waits_longer_for_a_step_of_a_large_models_load(script):
    async def read(_progress):
        await trio.sleep(160.0)

    n1 = script.add(200_000, "--model", "hash:4,layer_mb=25000", models=())
    n1.disk.read = read
    await trio.sleep(1.0)
    assert (await complete(n1, 4))["usage"]["completion_tokens"] == 2


@pytest.mark.parametrize("flags", [(), ("--keep-alive", "1h")], ids=["exclusive", "shared"])
def test_a_survivor_serves_its_layers_while_it_loads_more(flags):
    async def play(script):
        others = script.add(75, "--layers", "2..6", models=(6,))
        await script.until(lambda: others.layers)
        with mock.patch("meshd.hosting.replica.replica.read_last_range", return_value=LastRange(LayerRange(0, 2))):
            survivor = script.add(90, "--target-replicas", "1", *flags, models=(6,))
            await script.until(lambda: script.room.replicas(6))
        assert len(survivor.layers) < 6
        loads_in(survivor, 8.0)

        async def keeps_its_layers():
            assert survivor.layers is not None

        async with always(keeps_its_layers):
            await others.kill()
            await script.until(lambda: survivor.layers == LayerRange(0, 6), 40.0)

    story(play)()


@pytest.mark.parametrize("dies", [False, True], ids=["unproven", "dead"])
def test_the_only_holder_does_not_reload_for_a_better_cut_once_the_model_was_whole(dies):
    async def play(script):
        flags = "--model", "hash:30,layer_mb=1", "--kv-reserve", "0.02", "--keep-alive", "1h", "--target-replicas", "1"
        large, small = (script.add(capacity, *flags, models=()) for capacity in (24, 8))
        await script.until(lambda: script.room.replicas(30))
        engine = large.engine
        third = script.add(20, *flags, models=())
        loads_in(third, 12.0)
        await trio.sleep(1.0)
        if dies:
            await small.kill()
        with mock.patch.object(Member, "proven", lambda member, **_: dies or member.node_id != small.node_id):
            await trio.sleep(12.0)
        await script.answered(large, 30)
        assert large.engine is engine

    story(play)()


@story
async def test_an_order_lets_the_only_model_of_a_room_expire(script):
    n1, n2 = (script.add(300, models=(A,)) for _ in range(2))
    await script.until(lambda: script.room.replicas(A) == 2)
    await administer(n1, "keep-alive", model="hash:12", keep_alive="10s")
    await script.answered(n1, A, keep_alive="10s")
    await trio.sleep(8.0)
    assert script.room.replicas(A) == 2
    await script.until(lambda: not (n1.layers or n2.layers))
    await script.answered(n2, A)
    await trio.sleep(20.0)
    assert script.room.replicas(A) == 2
    assert not logged(script, "gap_critical")
