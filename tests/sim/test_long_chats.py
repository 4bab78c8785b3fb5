"""A long chat is never cut or refused for a passing reason. The room checks every token, finish reason and error code."""

from functools import partial
from unittest import mock

import pytest
import trio

from meshd.chain.context import CONTEXT_HOLD_S
from meshd.chain.replication.sender import PROTECTED_LAG_TOKENS
from meshd.inference import model_kv
from meshd.inference.engine import Ran
from meshd.inference.worker.kv.ledger import IDLE_S
from meshd.planning.spare_memory import SharedKv
from meshd.vocabulary import MB
from tests.fakes.spill_file import spilling
from tests.sim.whole.asking import administer, call
from tests.sim.whole.long_chats import LongScript, advertised
from tests.sim.whole.models import story

pytestmark = pytest.mark.slow

long_story = partial(story, stage=LongScript, spares=True)
HALVES = 80, 80


def recoveries(attempt):
    return [(each["reason"], each["from_disk"]) for each in attempt.wish.final["recoveries"]]


@long_story
async def test_a_chat_of_any_length_survives_an_outage(script):
    entry, other = await script.build(HALVES, spares=True)
    for share, seconds in ((0.9, 2), (0.6, 11), (0.3, 14), (0.9, 14)):
        await script.chat(entry, share, partial(script.silence, other, seconds))
        await script._settle()


@long_story
async def test_a_request_that_arrives_late_in_an_outage_waits_too(script):
    entry, other = await script.build(HALVES, spares=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(script.silence, other, 14)
        await trio.sleep(13)
        await script.chat(entry, 0.3)


@long_story
async def test_a_response_that_has_left_the_spare_can_fill_the_context(script):
    entry, other = await script.build(HALVES, spares=True)
    attempt = await script.chat(entry, 0.02, partial(script.silence, other, 8), tokens=int(0.9 * script.context))
    assert recoveries(attempt)[:2] == [("silent", True), ("memory", False)]


@long_story
async def test_a_chat_that_outgrows_the_survivor_gets_an_error_that_names_the_lost_node(script):
    entry, other = await script.build(HALVES, spares=True)
    script.room.expects_answers = False
    for faults in ([other.kill], []):
        attempt = await script.chat(entry, 0.6, *faults)
        assert attempt.error == "stage_unavailable"
        assert f"only {entry.engine.info.kv_tokens} tokens" in attempt.message
        assert f"{other.name} held layers" in attempt.message
        assert trio.current_time() - attempt.began < 12


async def outgrow_the_survivor(script, *, tokens_left, load_s):
    """Restart a node during a chat that has ``tokens_left`` on the survivor, and return its longest stall in seconds."""
    recomputed = []

    def count(run, ran):
        if isinstance(ran, Ran) and not run.emit:
            recomputed.append(run.n)

    async def restart():
        entry.host.chain.steps.subscribe(count)
        await other.kill()
        await trio.sleep(2)
        other.disk.fastest_s = other.disk.slowest_s = load_s
        script._start(other)
        await trio.sleep(4)
        other.host.chain.steps.subscribe(count)

    with spilling():
        entry, other = await script.build(HALVES, spares=True)
        surviving = (await call(entry, "/mesh/hive"))["context_after_failure"]
        attempt = await script.chat(entry, (surviving - tokens_left) / script.context, restart, tokens=tokens_left + 40)
    assert 0 < sum(recomputed) <= PROTECTED_LAG_TOKENS
    return max(each["stall_ms"] for each in attempt.wish.final["recoveries"]) / 1000


@long_story
async def test_a_returned_node_fetches_the_chat_from_a_survivor_that_is_too_full_for_its_probe(script):
    await outgrow_the_survivor(script, tokens_left=20, load_s=1)


@long_story
async def test_a_returned_node_keeps_its_context_until_it_has_probed_the_survivor(script):
    assert await outgrow_the_survivor(script, tokens_left=80, load_s=1) < 2


@long_story
async def test_a_chat_that_waits_long_for_the_returned_node_is_not_lost_to_its_probe(script):
    assert await outgrow_the_survivor(script, tokens_left=20, load_s=20) > IDLE_S


@long_story
async def test_the_room_states_which_chats_survive_and_warns_of_a_longer_one(script):
    entry, other = await script.build(HALVES, spares=True)
    await trio.sleep(2)
    hive = await call(entry, "/mesh/hive")
    surviving = hive["context_after_failure"]
    assert 0.4 * script.context < surviving < hive["context_before_failure"] == script.context
    warnings = []

    async def look():
        warnings.append([each for each in (await call(entry, "/status"))["warnings"] if "not protected" in each])

    await script.chat(entry, 0.9, look)
    await look()
    attempt = await script.chat(entry, (surviving - 20) / script.context, look, other.kill)
    assert recoveries(attempt) == [("reset", True)]
    await script.chat(entry, 0.1, look)
    too_long, idle, protected, alone = warnings
    assert f"longer than the {surviving} tokens" in too_long[0]
    assert idle == protected == []
    assert "replication to n2 has failed" in alone[0]
    assert (await call(entry, "/mesh/hive"))["context_after_failure"] == 0


@long_story
async def test_a_long_prompt_waits_while_a_short_chat_runs_on_the_spare(script):
    entry, other = await script.build(HALVES, spares=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(script.chat, entry, 0.02, partial(script.silence, other, 15), tokens=200))
        for _ in range(6):
            await trio.sleep(4)
            assert await advertised(entry) == script.context
            nursery.start_soon(partial(script.chat, entry, 0.6, tokens=2))


@long_story
async def test_a_restarted_node_advertises_the_context_from_before_its_failure(script):
    _, entry = await script.build(HALVES, spares=True)
    await entry.kill()
    await trio.sleep(8)
    entry.disk.fastest_s = entry.disk.slowest_s = 15
    script._start(entry)
    await trio.sleep(6)
    assert await advertised(entry) == script.context
    await script.chat(entry, 0.9)


@long_story
async def test_a_response_waits_for_a_slow_restart_of_its_only_engine(script):
    (alone,) = await script.build((160,), spares=True)
    alone.disk.fastest_s = alone.disk.slowest_s = 150
    await script.chat(alone, 0.9, partial(script.crash_engine, alone))


@long_story
async def test_a_chat_that_is_too_long_for_the_spare_waits_for_a_slow_restart(script):
    entry, other = await script.build(HALVES, spares=True)
    other.disk.fastest_s = other.disk.slowest_s = 70
    await script.chat(entry, 0.9, partial(script.crash_engine, other))


@long_story
async def test_a_restarted_engine_fetches_a_chat_that_its_standby_could_not_resume(script):
    entry, other = await script.build(HALVES, spares=True)
    attempt = await script.chat(entry, 0.9, partial(script.crash_engine, other))
    recovery = attempt.wish.final["recoveries"][0]
    assert not recovery["from_disk"]
    assert recovery["replayed_tokens"] <= PROTECTED_LAG_TOKENS < recovery["copied_tokens"]


@long_story
async def test_a_request_that_arrives_before_the_news_of_a_crash_waits_for_the_restart(script):
    entry, other = await script.build(HALVES, spares=False)
    async with trio.open_nursery() as nursery:
        with mock.patch.object(other.daemon.network.gossip, "set_advert"):
            await script.crash_engine(other)
            nursery.start_soon(partial(script.chat, entry, 0.02, tokens=2))
            await trio.sleep(1)


@long_story
async def test_a_request_that_crashes_the_engine_twice_gets_an_error(script):
    (alone,) = await script.build((160,), spares=True)
    script.room.expects_answers = False
    crash = partial(script.crash_engine, alone)
    attempt = await script.chat(alone, 0.3, crash, crash)
    assert "the engine of n1 failed twice" in attempt.message
    assert (await script.chat(alone, 0.3)).wish.final


@long_story
async def test_a_response_ends_with_an_error_if_its_engine_cannot_restart(script):
    (alone,) = await script.build((160,), spares=True)
    script.room.expects_answers = False
    alone.disk.failing = 1.0
    attempt = await script.chat(alone, 0.3, partial(script.crash_engine, alone))
    assert attempt.error == "stage_unavailable"


@long_story
async def test_a_spare_replaces_a_frozen_engine_within_seconds(script):
    entry, other = await script.build(HALVES, spares=True)
    attempt = await script.chat(entry, 0.1, partial(script.freeze_engine, other))
    assert recoveries(attempt) == [("slow", True)]
    assert attempt.wish.final["recoveries"][0]["stall_ms"] < 6000
    await script._settle()
    await script.chat(entry, 0.9, partial(script.freeze_engine, other))


@long_story
async def test_prefills_leave_the_disk_when_the_engine_returns(script):
    entry, other = await script.build(HALVES, spares=True, disk_bytes_per_s=7e6)

    async def prefill():
        attempt = await script.chat(entry, 0.2, tokens=1)
        assert any(hop["from_disk"] for hop in attempt.route)
        assert not any(hop["from_disk"] for hop in attempt.wish.final["route"])

    await script.crash_engine(other)
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(prefill)


@long_story
async def test_a_long_response_finishes_on_a_draining_node(script):
    entry, other = await script.build(HALVES, spares=True)
    await script.chat(entry, 0.55, partial(administer, other, "drain"), tokens=300)


@long_story
async def test_a_response_that_may_outgrow_the_spare_stays_on_a_draining_node(script):
    entry, other = await script.build(HALVES, spares=True)
    await script.chat(entry, 0.02, partial(administer, other, "drain"), tokens=int(0.55 * script.context))


@long_story
async def test_another_model_waits_for_a_request_that_has_not_reached_the_node(script):
    holder, entry = await script.build((170, 0), spares=True)
    served, shrunk = holder.host.served, trio.Event()
    served.changed.subscribe(lambda: served.offers()[0].kv_tokens < script.context and shrunk.set())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(administer, holder, "load", model="hash:8,layer_mb=1"))
        with mock.patch.object(holder.daemon.network.gossip, "set_advert"):
            with trio.fail_after(20):
                await shrunk.wait()
            await trio.sleep(0.3)
            await script.chat(entry, 0.9)


@long_story
async def test_another_model_waits_for_a_response_that_needs_its_memory(script):
    (alone,) = await script.build((170,), spares=True)

    async def load():
        await administer(alone, "load", model="hash:8,layer_mb=1")
        await trio.sleep(10)
        assert await advertised(alone) < 0.6 * script.context
        assert (await call(alone, "/status"))["models"][1]["loading"]["stage"] == "waiting"
        assert (await call(alone, "/chain", {"model": "hash:8", "prompt": "Hi", "max_tokens": 2}))["text"]
        assert not script.room.under_way

    await script.chat(alone, 0.6, load, tokens=300)
    assert await advertised(alone) == alone.engine.info.kv_tokens


@long_story
async def test_a_survivor_that_loads_the_lost_layers_keeps_its_context(script):
    def with_shedding(**sizes):
        return SharedKv(**sizes | {"sheddable_bytes": 60 * MB})

    with mock.patch.object(model_kv, "SharedKv", with_shedding):
        survivor, other = await script.build((156, 80), spares=True)
        # The node limits its advertised context once another model has taken some of its memory.
        await administer(survivor, "load", model="hash:2,layer_mb=1")
        await trio.sleep(30)
        context = await advertised(survivor)
        assert survivor.engine.info.layers != survivor.engine.info.spec.whole
        await other.kill()
        await trio.sleep(3 * CONTEXT_HOLD_S)
        assert survivor.engine.info.layers == survivor.engine.info.spec.whole
        assert await advertised(survivor) == context
        await script.chat(survivor, 0.9 * context / script.context)


@long_story
async def test_a_node_that_repartitions_keeps_the_spare_that_a_response_needs(script):
    survivor, other = await script.build((156, 80), spares=True)
    # The survivor can load all layers once it has evicted this model.
    await administer(survivor, "load", model="hash:8,layer_mb=2")
    await trio.sleep(60)
    script.context = await advertised(survivor)
    attempt = await script.chat(survivor, 0.6, partial(administer, other, "drain"), tokens=300)
    assert recoveries(attempt) == [("drain", True)]
    await trio.sleep(30)
    assert survivor.layers == survivor.engine.info.spec.whole
