"""A model loses a shard during its responses, and another model occupies the memory that could replace it."""

from functools import partial

import pytest
import trio

from meshd.models import hash_model
from tests.sim.models.spared import SPARES, A, spared
from tests.sim.whole.asking import Wish
from tests.sim.whole.long_chats import KV_BYTES
from tests.sim.whole.models import story
from tests.sim.whole.room import ask

pytestmark = pytest.mark.slow

SMALL = 4
LONG, SHORT = (620, 40), (20, 140)  # Only the short chat fits a survivor that also runs its spare.


@pytest.fixture(autouse=True)
def _large_kv(monkeypatch):
    monkeypatch.setattr(hash_model, "KV_BYTES", KV_BYTES)


async def full_room(script, first_mb):
    """Return two devices with a shard and a spare each, and a third one that holds the small model."""
    shards = [script.add(capacity, *SPARES, models=(A, SMALL)) for capacity in (first_mb, 80)]
    await script.until(lambda: script.room.replicas(A))
    await script.answered(shards[0], A)
    third = script.add(80, *SPARES, models=(A, SMALL))
    await script.until(lambda: script.room.replicas(SMALL))
    await script.answered(third, SMALL)
    await spared(script, third)
    return *shards, third


async def answer_through_loss(script, entry, lost, *lengths, power):
    """Kill a device during one response for each pair of prompt and response lengths. The room compares every token."""
    more = {"model": f"hash:{A}", "deadline_ms": None}
    wishes = [
        Wish(100 + at, str(at) * prompt, tokens, A, 300.0, more=more) for at, (prompt, tokens) in enumerate(lengths)
    ]
    async with trio.open_nursery() as nursery:
        for wish in wishes:
            nursery.start_soon(ask, script.room, wish, entry)
        await script.until(lambda: all(wish.got for wish in wishes))
        script.room.lost(lost)
        await lost.kill(power=power)
    assert all(wish.final and wish.final["recoveries"] for wish in wishes)


@story
async def test_running_responses_get_the_memory_of_an_idle_model(script):
    lost, survivor, _ = await full_room(script, 80)
    await answer_through_loss(script, survivor, lost, LONG, SHORT, power=True)
    assert not [line for line in script.room.trace if "has left the model" in line]


@story
async def test_the_lost_layers_may_be_downloaded_although_a_request_waits(script):
    lost, survivor, third = await full_room(script, 80)
    replica = third.daemon.hosts.named(f"hash:{A}").host.serving.replica
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(answer_through_loss, script, survivor, lost, LONG, power=True))
        await script.until(lambda: replica.election.requested and replica.assigned)
        assert replica.may_pull


@story
async def test_a_repartition_does_not_wait_for_a_response_that_waits_for_it(script):
    lost, survivor, _ = await full_room(script, 105)
    await answer_through_loss(script, survivor, lost, LONG, SHORT, power=False)
    assert len(survivor.layers) == A // 2


@story
async def test_a_busy_model_does_not_take_the_surviving_shard_for_a_second_replica(script):
    lost, _, third = await full_room(script, 80)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(script.answered, third, SMALL, tokens=900))
        await answer_through_loss(script, third, lost, LONG, power=False)
    assert not [line for line in script.room.trace if "has left the model" in line]
