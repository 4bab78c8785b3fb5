"""A chat goes on at other stages than those that have its state."""

from dataclasses import replace

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.errors import Busy
from tests.chain.replication.rooms import BACK, FRONT, PROMPT, WHOLE, room_of, virtual
from tests.chain.room import node_id
from tests.chain.turns import pinned, said, turn

QUESTION = "Why? " * 100


def asking(history, question, *numbers):
    return replace(turn(history, question, pinned=pinned(*numbers)), max_tokens=4)


def failures(room):
    return [fields for event, fields in room.notices if event == "fetch_failed"]


def refusing(calls):
    async def refuse(ask):
        calls.append(ask)
        raise Busy("no room here")

    return refuse


def keep_no_copies(engine):
    """It still takes the state that it fetches."""
    begin_copy = engine.begin_copy
    engine.begin_copy = lambda ask: begin_copy(ask) if ask.passing else refusing([])(ask)


async def chat_on_one_of_two(room):
    """The history of a chat at node 1, of which node 2 has no copy."""
    await room.add(1, WHOLE, step_ms=200.0)
    await room.add(2, WHOLE, step_ms=200.0)
    keep_no_copies(room.nodes[2].engine)
    history, _ = await said(room, asking((), QUESTION, 1))
    await trio.sleep(120)  # until it has given up sending one, which would count as a use
    assert room.nodes[1].engine.health().kv_kept_bytes
    return history


@pytest.mark.parametrize(
    ("number", "call", "peer"), [(1, "export", 1), (2, "store", 1), (2, "begin_copy", 2), (2, "restore", 2)]
)
@virtual
async def test_a_failed_fetch_is_logged_with_its_cause(number, call, peer):
    async with room_of() as room:
        history = await chat_on_one_of_two(room)
        setattr(room.nodes[number].engine, call, refusing([]))
        _, report = await said(room, asking(history, "more", 2))
        (failure,) = failures(room)
        assert not report.cached_tokens
        assert (failure["level"], failure["peer"], failure["reason"]) == ("warning", node_id(peer), "no room here")
        assert failure["tokens"] >= len(history) - 1


@virtual
async def test_a_fetch_that_stands_still_is_logged():
    async with room_of() as room:
        history = await chat_on_one_of_two(room)
        room.nodes[1].engine.export = lambda _ask: trio.sleep_forever()
        await said(room, asking(history, "more", 2))
        (failure,) = failures(room)
        assert failure["peer"] == node_id(1)
        assert "slower" in failure["reason"]


@virtual
async def test_a_fetch_of_what_was_evicted_is_logged():
    async with room_of() as room:
        history = await chat_on_one_of_two(room)
        assert room.nodes[1].engine.worker.loop._ledger.evict_cached()
        await said(room, asking(history, "more", 2))
        (failure,) = failures(room)
        assert failure["peer"] == node_id(1)
        assert "evicted" in failure["reason"]


@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_a_chat_is_live_at_its_node_until_its_state_has_left(fails):
    async with room_of() as room:
        history = await chat_on_one_of_two(room)
        source = room.nodes[1].engine
        keep_no_copies(source)
        if fails:
            source.export = refusing([])
        _, report = await said(room, asking(history, "more", 2))
        assert (report.cached_tokens < len(history) - 1) == bool(failures(room)) == fails
        assert bool(source.health().kv_kept_bytes) == fails


@pytest.mark.parametrize("row_exact", [False, True])
@virtual
async def test_exact_stages_fetch_a_part_of_a_block(row_exact):
    async with room_of(FRONT, BACK, FRONT, BACK) as room:
        for number in range(1, 5):
            engine = room.nodes[number].engine
            engine._info = replace(engine.info, row_exact=row_exact)
            engine.worker.loop._row_exact = row_exact
            keep_no_copies(engine)
        await said(room, GenerationRequest(PROMPT, 2, pinned=pinned(1, 2)))
        _, report = await said(room, GenerationRequest((*PROMPT[:690], *range(100)), 2, pinned=pinned(3, 4)))
        assert report.cached_tokens == (690 if row_exact else 640)
        assert not failures(room)


@virtual
async def test_a_node_tries_only_once_to_take_its_own_state_of_another_cut():
    async with room_of(FRONT, WHOLE) as room:
        history, _ = await said(room, asking((), QUESTION, 2))
        tries = []
        room.nodes[2].engine.begin_copy = refusing(tries)
        await said(room, asking(history, "more", 1, 2))
        assert [ask.layers for ask in tries if ask.passing] == [BACK]
