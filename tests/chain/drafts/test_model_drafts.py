"""A small model's guesses, through whole chains: the same tokens sooner, whatever happens to it or to the stages."""

from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.chain.drafts.drafter import DraftLatency, LocalDrafter
from meshd.chain.drafts.model_drafts import DRAFTER_TIMEOUT_S, DraftModel
from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.engine import HashEngine
from meshd.models.hash_draft import HashDraft
from tests.chain.replication.rooms import virtual
from tests.chain.room import LAYERS, node_id, open_room, spec, three_stages

pytestmark = pytest.mark.slow

PROMPT = tuple(b"The capital of France is")
REQUEST = GenerationRequest(PROMPT, 80)
WANT = reference(PROMPT, 80, LAYERS)


@asynccontextmanager
async def guessing_room(percent):
    async with open_room() as room, trio.open_nursery() as nursery:
        draft, engine = HashDraft(percent), HashEngine(spec(), spec().whole, step_ms=0.2)
        drafter = LocalDrafter(engine, 256, lambda choice: draft.guess(choice.position, choice.token))
        room.known, room.draft_engine = DraftModel(nursery), engine
        room.source = lambda request, wake, _route: room.known.begin(request, wake, {node_id(9): drafter})
        await three_stages(room)
        room.nursery = nursery
        yield room
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("sampling", [Sampling(), Sampling(temperature=0.9, seed=7, logprobs=2)])
@virtual
async def test_a_draft_model_draws_with_the_requests_noise_and_so_speeds_the_answer_up(sampling):
    async with guessing_room(90) as room:
        plain = await room.ask(9, replace(REQUEST, sampling=sampling, drafts=False))
        out = await room.ask(9, replace(REQUEST, sampling=sampling))
        assert out.tokens == plain.tokens
        timings = out.finished.timings
        assert (timings.draft_source, plain.finished.timings.draft_source) == ("model", "none")
        assert timings.accepted_tokens > 55
        assert timings.tokens_per_s > 2 * plain.finished.timings.tokens_per_s
        await room.quiet()


@virtual
async def test_a_useless_one_is_soon_asked_only_now_and_then():
    async with guessing_room(0) as room:
        for _ in range(3):
            before, out = room.known.tried, await room.ask(9, REQUEST)
            assert out.tokens == WANT
        assert 0 < room.known.tried - before < 16


@pytest.mark.parametrize("victim", [1, 2, 3])
@virtual
async def test_the_death_of_a_stage_among_guesses_changes_nothing(victim):
    async with guessing_room(80) as room:
        alive = [victim]
        out = await room.ask(9, REQUEST, on_token=lambda count: count > 30 and alive and room.kill(alive.pop()))
        assert out.tokens == WANT
        assert [each.replayed_tokens > 30 for each in out.finished.recoveries] == [True]


@pytest.mark.parametrize("fault", ["dies", "freezes"])
@virtual
async def test_the_death_of_a_draft_model_only_slows_the_answer(fault):
    async with guessing_room(80) as room:
        engine = room.draft_engine

        def strike(count):
            if count > 30 and fault == "dies":
                room.nursery.start_soon(engine.aclose)
            elif count > 30:
                engine.submit = lambda _run, _settle: lambda: None

        out = await room.ask(9, REQUEST, on_token=strike)
        assert (out.tokens, out.finished.recoveries) == (WANT, ())
        assert 15 < out.finished.timings.accepted_tokens < 50
        assert out.worst_stall_s < 0.1


@virtual
async def test_a_silent_one_is_given_up_only_once_the_stages_have_read_the_prompt():
    line = SimpleNamespace(change=AsyncMock(), guess=trio.sleep_forever, close=Mock())
    drafter = SimpleNamespace(time=DraftLatency(0.01), closed=False, line=lambda _begin: line)
    async with trio.open_nursery() as nursery:
        drafts = DraftModel(nursery).begin(REQUEST, Mock(), {node_id(9): drafter})
        drafts.want(len(PROMPT) + 1)
        await trio.sleep(100 * DRAFTER_TIMEOUT_S)
        drafts.chance([*PROMPT, WANT[0]], ())
        await trio.sleep(DRAFTER_TIMEOUT_S)
        line.close.assert_not_called()
        await trio.sleep(DRAFTER_TIMEOUT_S)
        line.close.assert_called_once_with(failed=True)
