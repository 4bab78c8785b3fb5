"""The widest windows of guesses, and steps in flight, through real workers."""

from dataclasses import replace
from random import Random

import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd import system
from meshd.chain.drafts.pass_costs import WIDE_ROWS, PassCosts
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.draft_plan import DraftPlan
from meshd.inference.engine import Constraint, Sampling
from meshd.inference.worker.client import WorkerOptions
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.chain.worker_room import worker_room
from tests.fakes.drafts import SureDrafts
from tests.models.tiny_gguf import tiny_gguf

pytestmark = pytest.mark.gguf

PROMPT = tuple(range(3, 43))
LETTERS = Constraint(b"start: /[a-z]{900}/", eos_ids=(0,))
REQUESTS = (
    GenerationRequest(PROMPT, 120, Sampling(0.8, seed=1, logprobs=20, presence_penalty=0.5)),
    GenerationRequest(PROMPT, 120, Sampling(0.8, seed=2), constraint=LETTERS),
)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["gemma3", "qwen35"], ids=["sliding windows", "recurrent layers"])
def test_no_choice_changes_with_wrong_guesses_or_a_death(tmp_path, monkeypatch, architecture):
    model = pull(str(tiny_gguf(tmp_path / "tiny.gguf", architecture)), ModelStore.under(tmp_path), quantised=True)
    ranges = [LayerRange(0, 2), LayerRange(2, 6), LayerRange(2, 6)]
    monkeypatch.setattr(PassCosts, "best", lambda *_, **__: DraftPlan(2.0, WIDE_ROWS[-1] - 1))

    async def compare(room, request, *, kills):
        room.drafts = None
        plain = await room.ask(request)
        ids = [*PROMPT, *(choice.token for choice in plain.choices)]
        room.drafts = lambda _request: SureDrafts(ids, Random(1), right=0.96)
        victims = [room.nodes[1]] * kills
        pinned = replace(request, pinned=tuple(room.nodes[:2]))
        guessed = await room.ask(pinned, lambda count: count > 40 and victims and room.kill(victims.pop()))
        assert guessed.choices == plain.choices
        assert 90 < guessed.finished.timings.accepted_tokens < guessed.finished.timings.drafted_tokens
        assert guessed.finished.recoveries or not kills

    async def main():
        async with worker_room(model.path, model.spec, ranges, WorkerOptions(threads=1)) as room:
            for request in REQUESTS:
                await compare(room, request, kills=request is REQUESTS[-1])

    trio.run(main)


@pytest.mark.slow
def test_a_hiccup_and_a_death_with_steps_in_flight_change_no_choice_of_recurrent_layers(tmp_path, monkeypatch):
    """The last stage is a part of a whole replica. Before its death, the one in the middle stands still for a while."""
    model = pull(str(tiny_gguf(tmp_path / "tiny.gguf", "qwen35")), ModelStore.under(tmp_path), quantised=True)
    ranges = [LayerRange(0, 2), LayerRange(2, 5), LayerRange(0, 6)]
    monkeypatch.setattr(PassCosts, "best", lambda *_, **__: DraftPlan(2.0, window=1, width=2, depth=3))

    async def hiccup(pid):
        system.suspend(pid)
        await trio.sleep(1.0)
        system.resume(pid)

    async def main():
        async with worker_room(model.path, model.spec, ranges) as room, trio.open_nursery() as nursery:
            request = replace(REQUESTS[0], pinned=tuple(room.nodes))
            plain = await room.ask(request)
            ids = [*PROMPT, *(choice.token for choice in plain.choices)]
            room.drafts = lambda _request: SureDrafts(ids, Random(1), right=0.8)
            strikes = {
                20: lambda: nursery.start_soon(hiccup, room.engines[1].pid),
                70: lambda: room.kill(room.nodes[1]),
            }

            def strike(count):
                if count >= min(strikes, default=count + 1):
                    strikes.pop(min(strikes))()

            guessed = await room.ask(request, strike)
            assert guessed.choices == plain.choices
            assert guessed.finished.recoveries
            assert 40 < guessed.finished.timings.accepted_tokens < guessed.finished.timings.drafted_tokens

    trio.run(main)
