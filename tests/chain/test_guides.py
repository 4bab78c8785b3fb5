"""Constrained answers and prompt scores through whole chains: deaths, drafts, and exits of the released version."""

from __future__ import annotations

import json
import struct
from contextlib import suppress
from dataclasses import replace
from random import Random

import jsonschema
import pytest

from meshd.chain.guide import Guide, split_history_untrusted
from meshd.chain.request import GenerationRequest, Tokens
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.steps import StepBuilder
from meshd.errors import BadFrame, GrammarFailed, StageUnavailable
from meshd.inference.engine import Constraint, Sampling
from meshd.inference.text.grammar import Subgrammar, response_grammar
from meshd.inference.text.tool_formats import HERMES
from meshd.inference.worker.decoding.masks import compile_grammar
from tests.chain.room import Room, in_room, node_id
from tests.inference.text.lazy_checks import lazy_constraint

ITEM = {"properties": {"count": {"enum": [1, 2, 3]}}, "required": ["count"], "additionalProperties": False}
SCHEMA = {"type": "array", "items": {"type": "object", **ITEM}, "minItems": 5, "maxItems": 5}
GRAMMAR = compile_grammar(response_grammar(HERMES, {}, Subgrammar("json", json.dumps(SCHEMA), "schema")))
REQUEST = GenerationRequest(
    tuple(b"List"), 200, Sampling(1.0, seed=3), frozenset({0}), constraint=Constraint(GRAMMAR, eos_ids=(0,))
)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2, 3])
@pytest.mark.parametrize("at", range(10, 61, 10))
def test_a_death_changes_nothing_in_the_object(victim: int, at: int) -> None:
    async def test(room: Room) -> None:
        calm = await room.ask(9, replace(REQUEST, drafts=False))
        jsonschema.Draft202012Validator(SCHEMA).validate(json.loads(bytes(calm.tokens[:-1])))
        struck = await room.ask(9, REQUEST, on_token=room.at(at, room.kill, victim))
        assert struck.tokens == calm.tokens
        assert struck.finished.recoveries

    in_room(test)


@pytest.mark.slow
def test_drafts_respect_the_grammar_and_it_is_sent_once_to_each_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, build = [], StepBuilder.step
    monkeypatch.setattr(StepBuilder, "step", lambda *args, **more: sent.append(build(*args, **more)) or sent[-1])

    async def test(room: Room) -> None:
        out = await room.ask(9, REQUEST, on_token=lambda count: count in (20, 30) and room.kill(count // 10))
        assert [step.plan.route[-1].node_id for step in sent if step.guide.constraint] == [node_id(3), node_id(6)]
        assert sum(len(step.guide.ids) for step in sent) < 2 * len(out.tokens)
        assert 0 < out.finished.timings.accepted_tokens < out.finished.timings.drafted_tokens
        assert (await room.ask(9, replace(REQUEST, sticky=False))).tokens == out.tokens

    in_room(test)


@pytest.mark.slow
def test_drafts_and_a_failover_change_nothing_in_a_chosen_call() -> None:
    schema = {"properties": {"rows": SCHEMA}, "required": ["rows"], "additionalProperties": False}
    call = b'{"name": "add", "arguments":'
    request = replace(
        REQUEST,
        forced=tuple(b"<tool_call>" + call),
        max_tokens=300,
        constraint=lazy_constraint(HERMES, {"add": schema}),
    )

    async def test(room: Room) -> None:
        calm = await room.ask(9, replace(request, drafts=False))
        jsonschema.validate(json.JSONDecoder().raw_decode(bytes(calm.tokens).decode().lstrip())[0], schema)
        struck = await room.ask(9, request, on_token=room.at(30, room.kill, 3))
        assert struck.tokens == calm.tokens
        assert struck.finished.recoveries
        assert struck.finished.timings.drafted_tokens

    in_room(test)


@pytest.mark.parametrize("grammar", [b"a", b"ab\0", bytes(range(256))])
def test_a_lazy_grammar_travels_in_the_history_that_older_stages_forward(grammar: bytes) -> None:
    ids, guide = struct.pack("<2i", 5, 6), Guide(Constraint(lazy_grammar=grammar), 0, (7,))
    history = guide.as_history(ids)
    assert split_history_untrusted(history) == (ids, guide)
    extra = history.removesuffix(Guide(Constraint(), 0, (7,)).as_history(ids))
    assert all(value > 1 << 30 for (value,) in struct.iter_unpack("<i", extra))
    with pytest.raises(BadFrame):
        split_history_untrusted(b"\xff\xff" + history[2:])


@pytest.mark.slow
def test_an_exit_that_forgot_the_session_gets_everything_again() -> None:
    async def test(room: Room) -> None:
        calm = await room.ask(9, REQUEST)
        forget = room.at(20, lambda number: room.nodes[number].service.hops.tick(1e9), 3)
        assert (await room.ask(9, REQUEST, on_token=forget)).tokens == calm.tokens

    in_room(test)


def test_only_exits_that_read_guides_are_used() -> None:
    async def test(room: Room) -> None:
        room.planner = BanditPlanner(seed=1)
        await room.add(10, None)
        for number in range(1, 6):
            room.nodes[number].capability_version = 0
        room.publish()
        for _ in range(8):
            assert (await room.ask(10, replace(REQUEST, max_tokens=2))).finished.route[-1].node_id == node_id(6)
        with pytest.raises(StageUnavailable):
            await room.ask(10, REQUEST, on_token=room.at(5, room.kill, 6))
        room.forget(6)
        with pytest.raises(StageUnavailable, match="upgrade n3"):
            await room.ask(10, REQUEST)

    in_room(test)


def test_a_grammar_that_fails_at_the_exit_costs_no_failover() -> None:
    async def test(room: Room) -> None:
        with pytest.raises(GrammarFailed):
            await room.ask(9, replace(REQUEST, constraint=Constraint(b"\xff{")))
        assert not room.nodes[9].service.counters["failovers"]

    in_room(test)


def test_a_prompt_is_scored_whole_despite_the_cache_and_a_death() -> None:
    request = GenerationRequest(tuple(b"0123456789" * 70), 1, Sampling(logprobs=20), score_prompt=True)

    async def test(room: Room) -> None:
        found = []
        for _ in range(2):
            async with room.nodes[9].service.generate(request) as events:
                found += [event.prompt async for event in events if isinstance(event, Tokens)]
            room.nodes[3].service.steps.subscribe(lambda ran, _: ran.start == 320 and room.kill(3))
        assert not room.nodes[3].alive
        assert tuple(choice.token for choice in found[0]) == request.prompt[1:]
        assert found[0] == found[1]

    in_room(test)


def test_a_guide_is_a_history_of_valid_ids_and_damage_is_a_bad_frame() -> None:
    rng = Random(1)
    for size in range(300):
        guide = Guide(Constraint(rng.randbytes(size % 20)), size, (1, 2))
        data = bytearray(guide.as_history())
        assert min(struct.unpack(f"<{len(data) // 4}i", data)) >= 0
        assert split_history_untrusted(b"abcd" + data) == (b"abcd", guide)
        data[rng.randrange(len(data))] = rng.randrange(256)
        with suppress(BadFrame):
            split_history_untrusted(bytes(data[4 * (size % 3) :]))
