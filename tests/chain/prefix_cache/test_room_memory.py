"""Chats that take turns in a room whose memory is short."""

from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.chain.routing.bandit import BanditPlanner
from meshd.inference.hash_engine.stage import HashState
from meshd.models.sizes.kv_budget import token_bytes
from meshd.vocabulary import Offer
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, WHOLE, room_of, virtual
from tests.chain.room import spec
from tests.chain.turns import pinned, said, turn

CONTEXT = 2500
TOKEN_BYTES = token_bytes(spec(), WHOLE)


@pytest.fixture
def pooled(monkeypatch):
    """Replicas split long prompts, and a part takes the memory of the whole, as in llama.cpp's pool."""
    monkeypatch.setattr("tests.chain.room.Offer", partial(Offer, split_tokens=CONTEXT))
    monkeypatch.setattr(HashState, "bytes_for", lambda _state, tokens: tokens * TOKEN_BYTES)


def words(seed, letters):
    return "".join(Random(seed).choices("abcdefgh ", k=letters))


async def reused_share(replicas, chats, lengths):
    """Of the tokens that are the same, if each chat's questions have these ``lengths``."""
    async with room_of() as room:
        room.planner = BanditPlanner(seed=1)
        for number in range(1, replicas + 1):
            await room.add(number, WHOLE, step_ms=200.0, kv_bytes=CONTEXT * TOKEN_BYTES)
        await room.add(10, None)
        histories = [()] * chats
        same = reused = 0
        for length in lengths:
            for chat, history in enumerate(histories):
                request = replace(turn(history, words(f"{chat} {len(history)}", length)), max_tokens=4)
                histories[chat], report = await said(room, request, 10)
                same += len(history)
                reused += report.cached_tokens if history else 0
        return reused / same


@pytest.mark.slow
@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize(("replicas", "chats"), [(2, 3), (4, 4), (4, 6)])
@virtual
async def test_chats_that_fill_two_fifths_of_the_room_stay(replicas, chats):
    assert await reused_share(replicas, chats, (replicas * CONTEXT * 2 // 5 // chats - 100, 5, 5)) >= 0.97


@pytest.mark.slow
@pytest.mark.usefixtures("pooled")
@virtual
async def test_chats_that_outgrow_their_node_move_to_a_free_one():
    assert await reused_share(4, 5, (300, 200, 200, 200, 5)) >= 0.97


@pytest.mark.slow
@pytest.mark.usefixtures("pooled")
@virtual
async def test_each_further_node_keeps_more_of_chats_that_do_not_fit():
    one, two, four = [await reused_share(replicas, 6, (900, 5, 5)) for replicas in (1, 2, 4)]
    assert one < two < four


@virtual
async def test_prompts_that_are_read_quickly_return_to_their_state_too():
    async with room_of() as room:
        room.planner = BanditPlanner(seed=1)
        for number in (1, 2):
            await room.add(number, WHOLE, step_ms=0.5)
        await room.add(10, None)
        prompts = [tuple(Random(chat).randbytes(400)) for chat in range(3)]
        reports = [
            (await said(room, GenerationRequest(prompt[:end], 2), 10))[1]
            for end in (320, 360, 400)
            for prompt in prompts
        ]
    assert all(report.cached_tokens >= 320 for report in reports[3:])


@pytest.mark.usefixtures("pooled")
@virtual
async def test_the_survivor_of_a_split_keeps_a_chat_that_it_has_no_memory_to_join():
    async with room_of() as room:
        room.planner = BanditPlanner(seed=1)
        for number in (1, 2):
            await room.add(number, WHOLE, step_ms=200.0, kv_bytes=CONTEXT * TOKEN_BYTES)
        await room.add(10, None)
        history, report = await said(room, replace(turn((), words(1, 900)), max_tokens=4), 10)
        assert len(report.route) == 2
        await trio.sleep(5)
        room.nodes[2].service.steps.subscribe(lambda run, _ran: run.start > run.prompt_len and room.kill(2))
        history, report = await said(room, replace(turn(history, "more"), max_tokens=8), 10)
        assert report.recoveries
        await trio.sleep(10)
        _, report = await said(room, replace(turn(history, "again"), max_tokens=4), 10)
        assert report.cached_tokens >= len(history) - 1


@pytest.mark.parametrize("killed_after", [3, 6])
@pytest.mark.parametrize("answer_tokens", [1, 20])
@virtual
async def test_a_prompt_that_was_taken_over_in_its_prefill_is_cached_whole(killed_after, answer_tokens):
    prompt = tuple(Random(2).randbytes(1200))
    async with room_of(FRONT, BACK, BACK) as room:
        steps = []

        def strike(run, _ran):
            steps.append(run)
            if len(steps) == killed_after:
                room.kill(2)

        room.nodes[2].service.steps.subscribe(strike)
        history, report = await said(room, GenerationRequest(prompt, answer_tokens, pinned=pinned(1, 2)), ENTRY)
        assert report.recoveries
        _, report = await said(room, GenerationRequest((*history, 1, 2, 3), 1, pinned=pinned(1, 3)), ENTRY)
        assert report.cached_tokens >= len(prompt) - 64
