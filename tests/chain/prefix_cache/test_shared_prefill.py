"""A long prompt is read once, by all idle nodes: also when several ask at once, or hang up and ask again."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cache, partial
from random import Random

import pytest
import trio

from meshd.chain.prefix_cache.leaders import LongPrefill
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.bandit import BanditPlanner
from meshd.errors import DeadlineExceeded, MeshdError
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.stage import HashState
from meshd.models.sizes.kv_budget import token_bytes
from meshd.vocabulary import Hop, Offer
from tests.chain.replication.rooms import BACK, FRONT, WHOLE, room_of, virtual
from tests.chain.room import LAYERS, node_id, spec
from tests.chain.turns import said, turn

DOCUMENT = tuple(Random(1).randbytes(1290))
ENTRIES = (11, 12, 13, 14, 15)
ENTRY = ENTRIES[0]
ROOMS = {"one": (WHOLE,), "divided": (FRONT, BACK), "replicas": (WHOLE, WHOLE)}
FOUR = {"whole": (WHOLE,) * 4, "halves": (FRONT, BACK) * 2}

right = cache(partial(reference, num_layers=LAYERS))


def question(number, length=20, **more):
    return replace(GenerationRequest((*DOCUMENT, *(number,) * length), 4), **more)


@asynccontextmanager
async def reading_room(*ranges, recurrent=False, step_ms=200.0, **node):
    """A room whose ``rows`` are those that it has computed, counted in passes through the whole model."""

    def count(run, ran):
        room.rows += 0 if isinstance(ran, MeshdError) else run.n * len(run.layers) / LAYERS

    async with room_of(recurrent=recurrent) as room:
        room.rows = 0
        for number, layers in [*enumerate(ranges, 1), *((entry, None) for entry in ENTRIES)]:
            room.planner = BanditPlanner(seed=number)
            (await room.add(number, layers, step_ms=step_ms, **node)).service.steps.subscribe(count)
        yield room


async def at_once(room, requests, entries=(ENTRY,) * 5, apart_s=0.0):
    """The outcomes of right answers."""
    outcomes = {}

    async def ask(entry, request):
        outcomes[request] = await room.ask(entry, request)
        assert outcomes[request].tokens == right(request.prompt, request.max_tokens)

    async with trio.open_nursery() as nursery:
        for entry, request in zip(entries, requests, strict=False):
            nursery.start_soon(ask, entry, request)
            await trio.sleep(apart_s)
    return [outcomes[request] for request in requests]


async def until_read(room, rows):
    with trio.fail_after(20):
        while room.rows < rows:
            await trio.sleep(0.01)


async def hang_up(room, request, rows):
    async with room.nodes[ENTRY].service.generate(request):
        await until_read(room, rows)


@pytest.fixture
def splitting(monkeypatch):
    monkeypatch.setattr("tests.chain.room.Offer", partial(Offer, split_tokens=6000))


@pytest.mark.slow
@pytest.mark.parametrize("entries", [(ENTRY,) * 5, ENTRIES], ids=["one entry", "five entries"])
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("kind", ROOMS)
@virtual
async def test_five_questions_at_once_share_one_reading(kind, recurrent, entries):
    async with reading_room(*ROOMS[kind], recurrent=recurrent) as room:
        outcomes = await at_once(room, [question(number) for number in range(5)], entries)
        assert sorted(each.finished.cached_tokens for each in outcomes) == [0, *[1280] * 4]
        assert room.rows < 1.15 * len(DOCUMENT)
        await room.quiet()


@pytest.mark.parametrize("entry", ENTRIES[:2])
@virtual
async def test_a_follower_waits_only_for_the_fork_and_finds_a_recurrent_state_there(entry):
    async with reading_room(FRONT, recurrent=True) as room:
        await room.add(2, BACK, step_ms=600.0)
        leader, follower = await at_once(room, [question(1, 1200), question(2)], (ENTRY, entry), apart_s=0.3)
        assert follower.finished.cached_tokens == 1280
        assert follower.times[0] < leader.times[0]
        assert not room.nodes[ENTRY].service.counters["hedges"]


@pytest.mark.parametrize("entry", ENTRIES[:2])
@virtual
async def test_another_key_neither_waits_nor_reuses(entry):
    async with reading_room(WHOLE, WHOLE) as room:
        outcomes = await at_once(room, [question(1, tenant="a"), question(1, tenant="b")], (ENTRY, entry))
        assert [each.finished.cached_tokens for each in outcomes] == [0, 0]
    one, other = (LongPrefill(question(1, tenant=tenant)).blocks for tenant in "ab")
    assert one[:4] != other[:4]


@virtual
async def test_a_crowd_whose_instructions_are_cached_still_spreads_over_the_replicas():
    async with reading_room(WHOLE, WHOLE) as room:
        await at_once(room, [question(9)])
        outcomes = await at_once(room, [question(number) for number in range(4)])
        assert sorted(each.finished.route[0].node_id for each in outcomes) == list(map(node_id, (1, 1, 2, 2)))
        assert room.rows < 1.15 * len(DOCUMENT)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ENTRIES[:2])
@pytest.mark.parametrize("kind", ROOMS)
@virtual
async def test_followers_go_on_where_a_cancelled_leader_stopped(kind, entry):
    async with reading_room(*ROOMS[kind]) as room, trio.open_nursery() as nursery:
        nursery.start_soon(hang_up, room, question(9), 600)
        await until_read(room, 1)
        await at_once(room, [question(number) for number in range(3)], (entry,) * 3)
        assert room.rows < 1.15 * len(DOCUMENT)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["its entry", "its stage"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@virtual
async def test_followers_outlive_a_fault_of_the_leader(fault, victim):
    async with reading_room(WHOLE, WHOLE) as room, room.nodes[ENTRY].service.generate(question(9)) as leader:
        stage = (await anext(leader)).route[0].node_id
        async with trio.open_nursery() as nursery:
            nursery.start_soon(at_once, room, [question(number) for number in range(3)], ENTRIES[1:])
            await until_read(room, 600)
            number = ENTRY if victim == "its entry" else int(stage, 16)
            room.kill(number) if fault == "kill" else room.net.freeze(node_id(number))
        assert room.rows < 1.7 * len(DOCUMENT)
        assert trio.current_time() < 15


@virtual
async def test_a_leader_does_not_wait_for_a_frozen_follower():
    async with reading_room(WHOLE, WHOLE) as room, trio.open_nursery() as nursery:
        nursery.start_soon(at_once, room, [question(1, 300, deadline_s=8.0)])
        await until_read(room, 1)
        async with room.nodes[12].service.generate(question(2)):
            await until_read(room, 600)
            room.net.freeze(node_id(12))
            await until_read(room, 1590)
        assert not room.nodes[ENTRY].service.counters["hedges"]


@pytest.mark.parametrize("entries", [(ENTRY,) * 3, ENTRIES], ids=["one entry", "three entries"])
@virtual
async def test_followers_wait_for_a_leader_that_is_slow_to_begin(monkeypatch, entries):
    async def slow_disk(_lookup, _engine, _opening, _wanted, kept, alive):
        while trio.current_time() < 8:
            alive()
            await trio.sleep(0.05)
        return kept

    monkeypatch.setattr("meshd.chain.prefix_cache.lookup.StateLookup._load", slow_disk)
    async with reading_room(WHOLE) as room:
        await at_once(room, [question(number, stall_s=6.0) for number in range(3)], entries)
        assert room.rows < 1.15 * len(DOCUMENT)


@virtual
async def test_a_follower_keeps_its_deadline():
    async with reading_room(WHOLE) as room, room.nodes[ENTRY].service.generate(question(9)):
        with trio.fail_after(0.6), pytest.raises(DeadlineExceeded):
            await room.ask(ENTRY, question(1, deadline_s=0.5))


@virtual
async def test_a_route_with_a_gap_from_another_entry_is_not_taken(monkeypatch):
    advance = LongPrefill.advance
    gapped = (Hop(node_id(1), FRONT, 1),)
    monkeypatch.setattr(
        LongPrefill, "advance", lambda prefill, read, cached, _route: advance(prefill, read, cached, gapped)
    )
    async with reading_room(FRONT, BACK) as room:
        outcomes = await at_once(room, [question(1), question(2)], ENTRIES)
        assert [len(each.finished.route) for each in outcomes] == [2, 2]


@virtual
async def test_followers_for_which_memory_is_short_take_turns_without_reading_again():
    async with reading_room(WHOLE, kv_bytes=3000 * token_bytes(spec(), WHOLE)) as room:
        await at_once(room, [question(number) for number in range(5)])
        assert room.rows < 1.15 * len(DOCUMENT)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ENTRIES[:2])
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("kind", ROOMS)
@virtual
async def test_a_client_that_hangs_up_and_asks_again_loses_no_work(kind, recurrent, entry):
    *fast, slow = ROOMS[kind]
    async with reading_room(*fast, slow, recurrent=recurrent) as room:
        room.nodes[len(fast) + 1].engine.worker.stage.step_ms *= 4  # so an earlier stage is far ahead
        await hang_up(room, question(1), 700)
        await at_once(room, [question(1)], [entry])
        assert room.rows <= len(question(1).prompt) + 4 + 64


@pytest.mark.slow
@pytest.mark.usefixtures("splitting")
@pytest.mark.parametrize("kind", FOUR)
@virtual
async def test_four_nodes_read_the_first_prompt_and_keep_it_for_retries_turns_and_sessions(kind):
    text = "Tell me more. " * 150
    async with reading_room(*FOUR[kind]) as room:
        await hang_up(room, turn((), text), 700)
        history, first = await said(room, turn((), text), ENTRY)
        assert [len(hop.layers) for hop in first.route] == [3] * 4
        for request in (turn(history), turn((), f"{text} Why?")):
            _, later = await said(room, request, ENTRY)
            assert [hop.node_id for hop in later.route] == [hop.node_id for hop in first.route]
        _, elsewhere = await said(room, turn((), f"{text} How?"), ENTRIES[1])
        assert elsewhere.cached_tokens >= 2048
        assert room.rows < 1.25 * len(text)


@pytest.mark.slow
@pytest.mark.usefixtures("splitting")
@virtual
async def test_a_short_chat_that_gets_a_long_text_spreads_too():
    async with reading_room(*FOUR["whole"]) as room:
        history, first = await said(room, turn((), "Hello. " * 10), ENTRY)
        _, second = await said(room, turn(history, "Tell me more. " * 150), ENTRY)
        assert (len(first.route), len(second.route)) == (1, 4)


@pytest.mark.slow
@pytest.mark.usefixtures("splitting")
@pytest.mark.parametrize(
    ("kind", "victims"), [("whole", (2, 4, 1)), ("whole", (1, 3, 2)), ("halves", (1, 4)), ("halves", (2, 3))]
)
@virtual
async def test_four_readers_with_memory_for_two_parts_keep_the_tokens_through_deaths(monkeypatch, kind, victims):
    each = token_bytes(spec(), WHOLE)
    monkeypatch.setattr(HashState, "bytes_for", lambda _state, tokens: tokens * each)  # as in llama.cpp's pool
    async with reading_room(*FOUR[kind], kv_bytes=2700 * each) as room, trio.open_nursery() as nursery:
        nursery.start_soon(at_once, room, [question(1, max_tokens=20)])
        for victim in victims:
            await until_read(room, room.rows + 400)
            assert room.nodes[victim].service.sessions
            room.kill(victim)


@virtual
async def test_released_entries_are_not_asked(monkeypatch):
    monkeypatch.setattr("meshd.chain.prefix_cache.shared_prefill.SharedPrefills.serve", lambda *_: pytest.fail("asked"))
    async with reading_room(FRONT, BACK) as room:
        for node in room.nodes.values():
            node.capability_version = 3
        room.publish()
        await at_once(room, [question(1), question(2)])
        assert room.rows < 1.15 * len(DOCUMENT)
