"""A cached prompt is protected like one that was just read: deaths early in a second turn, in virtual time."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
import trio

from meshd.chain.replication.catalog import CopyRecord
from meshd.errors import Busy
from meshd.inference.hash_engine.engine import HashEngine
from tests.chain.replication.rooms import BACK, FRONT, WHOLE, computed, room_of, virtual
from tests.chain.room import spec
from tests.chain.turns import pinned, said, turn

LONG, SHORT = "Tell me more. " * 140, "Tell me more. " * 6
IDLE_S = 10
MOST_REPLAYED = 64


async def first_turn(room, question=LONG, **more):
    history, _ = await said(room, replace(turn((), question, pinned=pinned(1, 2)), max_tokens=4, **more))
    return history


async def replayed(room, history, victim=2, route=(1, 2), **more):
    """The tokens that a death at the fourth token of the next turn costs, if nothing is copied of that turn."""
    await trio.sleep(IDLE_S)
    stall_replication(room, victim)
    request = replace(turn(history, pinned=pinned(*route)), **more)
    _, report = await said(room, request, on_token=room.at(4, room.kill, victim))
    assert report.cached_tokens > len(history) - 64
    return sum(each.replayed_tokens for each in report.recoveries)


@pytest.mark.slow
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize(("question", "victim"), [(LONG, 1), (LONG, 2), (SHORT, 2)], ids=["first", "last", "short"])
@virtual
async def test_a_takeover_uses_the_copy_of_the_turn_before(question, victim, recurrent):
    async with room_of(FRONT, BACK, FRONT, BACK, recurrent=recurrent) as room:
        assert 0 < await replayed(room, await first_turn(room, question), victim) <= MOST_REPLAYED


@pytest.mark.slow
@virtual
async def test_a_takeover_uses_its_own_prefix_cache():
    async with room_of(FRONT, BACK, BACK) as room:
        assert 0 < await replayed(room, await first_turn(room), victim=3, route=(1, 3)) <= MOST_REPLAYED


@pytest.mark.slow
@virtual
async def test_a_chat_keeps_its_standby():
    async with room_of(FRONT, *[BACK] * 5) as room:
        history = await first_turn(room, SHORT)
        for _ in range(4):
            history, _ = await said(room, turn(history, pinned=pinned(1, 2)))
        assert sum(node.copies.counters["copy_received_bytes"] > 0 for node in room.nodes.values()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_a_standby_that_comes_between_two_turns_gets_the_conversation(restarts, recurrent):
    async with room_of(FRONT, BACK, *[BACK] * restarts, recurrent=recurrent) as room:
        history = await first_turn(room)
        await trio.sleep(60)
        if restarts:
            room.kill(3)
        await room.add(3, BACK, epoch=2)
        assert 0 < await replayed(room, history) <= MOST_REPLAYED


@virtual
async def test_a_prompt_that_is_no_chat_is_copied_to_its_end():
    async with room_of(FRONT, BACK, BACK, mbit=0.4) as room:
        history = await first_turn(room, LONG[:-30], answers=None)
        assert 0 < await replayed(room, history, answers=None) <= MOST_REPLAYED


@virtual
async def test_a_standby_without_room_is_tried_only_a_few_times():
    async with room_of(FRONT, BACK, BACK) as room:
        asked = []

        async def refuse(ask):
            asked.append(ask)
            raise Busy("no memory for a replicated KV cache")

        room.nodes[3].engine.begin_copy = refuse
        await first_turn(room, SHORT)
        asked.clear()
        await trio.sleep(300)
        assert len(asked) == 3


@virtual
async def test_the_copy_of_a_cached_conversation_gives_way_to_its_next_turn():
    async with room_of(FRONT, mbit=0.05) as room:
        await room.add(2, BACK, kv_bytes=(len(LONG) + 300) * 64 * len(BACK))
        await room.add(3, BACK)
        history = await first_turn(room)
        await trio.sleep(IDLE_S)
        assert room.nodes[2].engine.health().sessions == 1
        _, report = await said(room, turn(history, pinned=pinned(1, 2)))
        assert (report.cached_tokens, report.recoveries) == (len(history) - 1, ())


@virtual
async def test_a_takeover_takes_nothing_of_another_key():
    async with room_of(FRONT, BACK) as room:
        history = await first_turn(room, SHORT)
        room.nodes[2].copies.sender._cached.clear()
        await room.add(3, BACK)
        await said(room, turn(history, pinned=pinned(1, 3), tenant="other"))
        assert await replayed(room, history) > len(history)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2])
@virtual
async def test_a_death_that_only_the_next_turn_finds_costs_no_reading(victim):
    async with room_of(FRONT, BACK, FRONT, BACK) as room:
        history = await first_turn(room)
        await trio.sleep(IDLE_S)
        room.kill(victim)
        rows = computed(room)
        await said(room, turn(history, pinned=pinned(1, 2)))
        assert max(rows) <= MOST_REPLAYED


@pytest.mark.parametrize("is_killed", [False, True])
@virtual
async def test_a_next_turn_waits_for_the_full_node_that_has_the_chat(monkeypatch, is_killed):
    async with room_of(WHOLE) as room:
        history, _ = await said(room, turn((), LONG, pinned=pinned(1)))
        await room.add(2, WHOLE, step_ms=40.0)
        hops = room.nodes[1].service.hops
        full_until = trio.current_time() + 5
        monkeypatch.setattr(hops, "_too_long", lambda _step: "full" * (trio.current_time() < full_until))
        hops.reclaim = lambda _tokens: True
        monkeypatch.setattr(HashEngine, "export", AsyncMock(side_effect=Busy("no memory")))
        rows = computed(room)

        async def kill():
            await trio.sleep(2)
            room.kill(1)

        async with trio.open_nursery() as nursery:
            if is_killed:
                nursery.start_soon(kill)
            _, report = await said(room, turn(history, pinned=pinned(1)))
        assert [hop.node_id for hop in report.route] == [*pinned(2 if is_killed else 1)]
        assert (sum(rows) > len(history)) == is_killed


async def add_small(room, number):
    """Add a replica that has the memory for only one long chat."""
    await room.add(number, WHOLE, step_ms=40.0, kv_bytes=2600 * len(WHOLE) * spec().kv_bytes_per_token_layer)


def stall_replication(room, number):
    async def never(*_):
        await trio.sleep_forever()

    room.nodes[number].copies.sender._advance = never


@pytest.mark.usefixtures("disks")
@pytest.mark.parametrize("has_record", [False, True])
@virtual
async def test_an_early_failover_waits_for_the_full_standby_of_the_turn_before(has_record):
    """The standby may have a record of the session without these layers, as after it has swapped out another stage."""

    def kill(number):
        for hop in room.nodes[number].service.hops if has_record else ():
            room.nodes[2].copies.standby.catalog[hop.session] = CopyRecord(hop.session)
        room.kill(number)

    async with room_of(WHOLE) as room, trio.open_nursery() as nursery:
        await add_small(room, 2)
        history, _ = await said(room, turn((), LONG, pinned=pinned(1)))
        await trio.sleep(IDLE_S)
        await room.add(3, WHOLE, step_ms=400.0)
        stall_replication(room, 1)
        nursery.start_soon(said, room, replace(turn((), LONG.upper(), pinned=pinned(2)), max_tokens=200))
        await trio.sleep(2)
        _, report = await said(room, turn(history, pinned=pinned(1)), on_token=room.at(4, kill, 1))
        assert sum(each.replayed_tokens for each in report.recoveries) <= MOST_REPLAYED
        assert [hop.node_id for hop in report.route] == [*pinned(2)]


@pytest.mark.usefixtures("disks")
@pytest.mark.parametrize("is_replicated", [True, False])
@virtual
async def test_a_preempted_chat_moves_only_to_a_standby_that_has_caught_up(is_replicated):
    async with room_of() as room, trio.open_nursery() as nursery:
        await add_small(room, 1)
        await room.add(2, WHOLE, step_ms=40.0)
        if not is_replicated:
            stall_replication(room, 1)
        # Both fit at first. The older one then outgrows its reservation.
        older = replace(turn((), LONG[:1000].upper(), pinned=pinned(1)), max_tokens=600)
        nursery.start_soon(said, room, older)
        await trio.sleep(0.1)
        _, report = await said(room, replace(turn((), LONG[:1000], pinned=pinned(1)), max_tokens=600))
        assert report.recoveries
        assert sum(each.replayed_tokens for each in report.recoveries) <= MOST_REPLAYED
        assert [hop.node_id for hop in report.route] == [*pinned(2 if is_replicated else 1)]
