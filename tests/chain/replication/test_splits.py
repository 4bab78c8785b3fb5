"""A chat that two replicas share."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest

from meshd.chain.routing.bandit import BanditPlanner
from meshd.inference.hash_engine.stage import HashState
from meshd.models.sizes.kv_budget import token_bytes
from meshd.vocabulary import Capability, Offer
from tests.chain.replication.rooms import WHOLE, room_of, virtual
from tests.chain.room import node_id, spec
from tests.chain.turns import said, turn

pytestmark = pytest.mark.slow

LONG = "Tell me more. " * 110


@pytest.fixture(autouse=True)
def replicas_split(monkeypatch):
    monkeypatch.setattr("tests.chain.room.Offer", partial(Offer, split_tokens=100_000))


@asynccontextmanager
async def two_replicas(second_ms=200.0, recurrent=False, **node):
    async with room_of(recurrent=recurrent) as room:
        room.planner = BanditPlanner(seed=1)
        for number, step_ms in enumerate((200.0, second_ms), 1):
            await room.add(number, WHOLE, step_ms=step_ms, **node)
        await room.add(10, None)
        yield room


@pytest.mark.parametrize("recurrent", [False, True])
@virtual
async def test_later_turns_stay_on_two_nodes_and_find_their_state(recurrent):
    async with two_replicas(recurrent=recurrent) as room:
        history, _ = await said(room, turn((), LONG), 10)
        for _ in range(3):
            before = len(history)
            history, report = await said(room, turn(history, "Why?"), 10)
            assert len({hop.node_id for hop in report.route}) == 2
            assert report.cached_tokens >= before - 8


@pytest.mark.parametrize("victim", [1, 2])
@pytest.mark.parametrize("when", ["in the answer", "between the turns"])
@pytest.mark.parametrize("recurrent", [False, True])
@virtual
async def test_the_survivor_joins_its_parts_for_the_next_turn(victim, when, recurrent):
    async with two_replicas(recurrent=recurrent) as room:
        strike = room.at(20, room.kill, victim) if when == "in the answer" else None
        history, _ = await said(room, turn((), LONG), 10, on_token=strike)
        if strike is None:
            room.kill(victim)
        room.forget(victim)
        _, report = await said(room, turn(history, "Why?"), 10)
        assert [hop.layers for hop in report.route] == [WHOLE]
        assert report.cached_tokens >= len(history) - 64


@pytest.mark.parametrize("victim", [1, 2])
@virtual
async def test_recurrent_parts_are_joined_although_no_snapshot_was_due_in_the_answer(victim):
    async with two_replicas(recurrent=True) as room:
        history, _ = await said(room, replace(turn((), LONG), max_tokens=30), 10)
        room.kill(victim)
        room.forget(victim)
        _, report = await said(room, replace(turn(history, "Why?"), max_tokens=1), 10)
        assert (len(report.route), report.cached_tokens) == (1, len(history) - 1)


@pytest.mark.parametrize("killed_at", [20, 450])
@virtual
async def test_an_answer_that_outgrows_two_parts_goes_on_in_one(monkeypatch, killed_at):
    each = token_bytes(spec(), WHOLE)
    monkeypatch.setattr(HashState, "bytes_for", lambda _state, tokens: tokens * each)  # as in llama.cpp's pool
    async with two_replicas(kv_bytes=4000 * each) as room:
        history, _ = await said(room, turn((), LONG), 10)
        request = replace(turn(history), max_tokens=500)
        _, report = await said(room, request, 10, on_token=room.at(killed_at, room.kill, 2))
        assert [(hop.node_id, hop.layers) for hop in report.route] == [(node_id(1), WHOLE)]
        assert report.recoveries[0].from_node == node_id(2)


@virtual
async def test_a_node_that_is_slower_than_it_claims_gets_fewer_layers(monkeypatch):
    monkeypatch.setattr("tests.chain.room._claim", lambda _engine: Capability(layer_ms_1=16.0, layer_ms_64=16.0))
    async with two_replicas(second_ms=600.0) as room:
        cuts = []
        for question in ("Tell me more. ", "Say it again. "):
            _, report = await said(room, replace(turn((), question * 300), max_tokens=1), 10)
            cuts.append([len(hop.layers) for hop in report.route])
        assert cuts == [[6, 6], [9, 3]]
