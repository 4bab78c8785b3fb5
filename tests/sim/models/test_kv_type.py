"""A room of whole daemons changes a model's KV type, on the simulator's clock. 75 MB hold six layers."""

import contextlib

import pytest
import trio

from meshd.planning.settings import DRAIN_S
from tests.sim.models.rooms import room_of, rows
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import flag, story

pytestmark = pytest.mark.slow


async def run(device, layers=12, **more):
    await administer(device, "load", model=flag(layers), room=True, **more)


def kv_types(devices, name="hash:12"):
    hosts = (host for device in devices for host in device.daemon.hosts if host.name == name)
    return {engine.info.kv_type for host in hosts for engine in host.served.engines}


@contextlib.asynccontextmanager
async def asked_all_the_time(devices, **body):
    """Requests without a deadline, which wait for no ordinary load, are all answered by hash:12."""
    over = trio.Event()

    async def ask(device):
        answer = await call(device, "/chain", {"prompt": "a", "max_tokens": 2, **body})
        assert answer["model"] == "hash:12"

    async def keep_asking(device):
        while not over.is_set():
            nursery.start_soon(ask, device)
            await trio.sleep(1.3)

    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(keep_asking, device)
        yield
        over.set()


@story
async def test_a_long_answer_ends_first_and_no_request_is_lost_at_any_node(script):
    n1, n2 = holders = await room_of(script, 80, 80)
    await run(n1)
    await script.answered(n1, 12)
    bystander = script.add(20, "--model", flag(1), models=())
    await trio.sleep(5.0)

    async def long_answer():
        assert await script.answered(n1, 12, tokens=850, drafts=False) > DRAIN_S + 2

    async with asked_all_the_time([n2, bystander], model="hash:12"), trio.open_nursery() as nursery:
        nursery.start_soon(long_answer)
        await trio.sleep(0.5)
        await run(n2, kv_type="q8")
        assert (await rows(n2))["hash:12"]["state"] == "loading"
        await script.until(lambda: kv_types(holders) == {"q8"}, 90.0)
    assert not [line for line in script.room.trace if "gap_critical" in line or "failover" in line]

    later = script.add(80, models=())
    await script.until(lambda: later.daemon and kv_types([later]) == {"q8"})


@story
async def test_the_default_model_stays_the_default_and_the_other_keeps_its_type(script):
    n1, n2 = devices = await room_of(script, 110, 110)
    for layers in (2, 12):
        await run(n1, layers)
        await script.answered(n1, layers)
    await trio.sleep(3.0)
    async with asked_all_the_time(devices):
        for kv_type in ("q8", "f16", "q8"):
            await run(n2, kv_type=kv_type)
            await trio.sleep(0.3)
        await script.until(lambda: kv_types(devices) == {"q8"})
    assert kv_types(devices, "hash:2") == {"f16"}


@story
async def test_spares_have_the_type_too(script):
    flags = ("--spare-disk-mb", "auto")
    n1 = script.add(80, "--kv-type", "q8", *flags, models=(12,))
    n2 = script.add(80, *flags, models=(12,))
    await script.until(lambda: n2.daemon and any(host.served.spares for host in n2.daemon.hosts), 90.0)
    await n1.kill(power=True)
    await script.answered(n2, 12)
    assert kv_types([n2]) == {"q8"}
