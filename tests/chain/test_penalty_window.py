"""Penalties that count only the last ids: the same tokens through deaths, under a guide, and beside released nodes."""

import random
from dataclasses import replace

import pytest
from msgspec import structs

from meshd.chain.messages import plan_untrusted
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import StepBuilder
from meshd.inference.engine import Constraint, Sampling
from meshd.inference.hash_engine import reference
from meshd.links.codec import unpack_untrusted
from meshd.vocabulary import Hop, LayerRange
from tests.chain import room as rooms
from tests.chain.room import DIGEST, LAYERS, node_id, open_room, run, three_stages
from tests.fakes.drafts import ScriptedDrafts

PROMPT = tuple(b"The capital of France is")
SAMPLING = Sampling(repetition_penalty=1.2, penalty_window=16)
WANT = reference(PROMPT, 40, LAYERS, sampling=SAMPLING)


@pytest.mark.parametrize("constraint", [None, Constraint(min_tokens=1)])
@pytest.mark.parametrize("version", [3, 4])
def test_a_takeover_keeps_the_tokens_and_a_window_with_drafts_or_a_guide_needs_new_nodes(
    constraint, version, monkeypatch
):
    spec = replace(rooms.spec(), dtype="fp32")  # the rehearsal model gets no drafts with any penalty
    has_window = version == 4 or constraint is None
    want = WANT if has_window else reference(PROMPT, 40, LAYERS, sampling=Sampling(repetition_penalty=1.2))

    async def main():
        async with open_room() as room:
            room.drafts = lambda _request: ScriptedDrafts((*PROMPT, *want), random.Random(5))
            await three_stages(room)
            monkeypatch.setattr(rooms, "spec", lambda: spec)
            room.nodes[6].capability_version = version
            await room.add(10, None)
            request = GenerationRequest(PROMPT, 40, SAMPLING, constraint=constraint)
            out = await room.ask(10, request, on_token=lambda count: count == 9 and room.kill(3))
            assert out.tokens == want
            assert out.finished.recoveries
            assert bool(out.finished.timings.accepted_tokens) == (version == 4 or not has_window)

    run(main)


def test_a_released_exit_gets_nine_settings_and_only_the_ids_that_count():
    request = GenerationRequest(PROMPT, 40, SAMPLING, forced=(1, 2))
    route = (Hop(node_id(1), LayerRange(0, LAYERS), 1),)
    step = StepBuilder("a" * 32, node_id(9), request, DIGEST, LAYERS).step(1, route, len(PROMPT) + 1, 1, 1.0)
    assert step.history == (*PROMPT[-14:], 1, 2)
    assert unpack_untrusted(step.plan.packed, dict)["sampling"] == list(structs.astuple(SAMPLING)[:9])
    assert plan_untrusted(step.plan.packed).sampling == SAMPLING
