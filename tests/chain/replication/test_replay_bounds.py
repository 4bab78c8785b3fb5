"""How many tokens a failover recomputes for a model whose state is replicated in snapshots, in virtual time."""

import contextlib
from dataclasses import replace
from functools import cache
from random import Random

import pytest
import trio

from meshd.chain.replication import sender
from meshd.chain.replication.settings import CopySettings
from meshd.inference.hash_engine import reference
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, WHOLE, over, virtual
from tests.chain.room import LAYERS, node_id, open_room

pytestmark = pytest.mark.slow

PROMPT = tuple(Random(3).randbytes(7000))
MAX_PREFILL_REPLAY = 2048
MAX_DECODE_REPLAY = 256
expected = cache(reference)


@contextlib.asynccontextmanager
async def room_of(*stages, state_bytes=4096):
    """Yield a room with one node for each pair of a layer range and a step time in milliseconds."""
    async with open_room() as room:
        room.copying = CopySettings()
        room.state_bytes = state_bytes
        for number, (layers, step_ms) in enumerate(stages, 1):
            await room.add(number, layers, step_ms=step_ms)
        await room.add(ENTRY, None)
        yield room


async def ask(room, route, prompt, max_tokens, **how):
    out = await room.ask(ENTRY, over(*route, prompt=prompt, max_tokens=max_tokens, answers=()), **how)
    assert out.tokens == expected(prompt, max_tokens, LAYERS)
    return out.finished


async def replayed_in_prefill(room, route, victim, position):
    """Kill ``victim`` when the last stage reaches ``position``, and return how far back its replacement starts."""
    starts = []
    reached = trio.Event()
    room.nodes[route[-1]].service.steps.subscribe(lambda run, _: run.start + run.n >= position and reached.set())
    room.nodes[len(route) + 1].service.steps.subscribe(lambda run, _: starts.append(run.start))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, room, route, PROMPT, 2)
        await reached.wait()
        room.kill(victim)
    return position - min(starts)


@pytest.mark.parametrize("position", [3200, 4480, 5760])
@virtual
async def test_a_stage_that_runs_ahead_of_the_pipeline_fails_over_to_an_earlier_snapshot(position):
    async with room_of((FRONT, 40), (BACK, 400), (FRONT, 40)) as room:
        assert await replayed_in_prefill(room, (1, 2), 1, position) <= MAX_PREFILL_REPLAY


@pytest.mark.parametrize("position", [4096, 5120, 6528])
@virtual
async def test_a_snapshot_of_many_pieces_keeps_up_with_a_prefill(monkeypatch, position):
    monkeypatch.setattr(sender, "SNAPSHOT_PIECE_BYTES", 4096)
    async with room_of((WHOLE, 100), (WHOLE, 100)) as room:
        assert await replayed_in_prefill(room, (1,), 1, position) <= MAX_PREFILL_REPLAY


@pytest.mark.parametrize("prompt_len", [2049, 2080, 2150, 2176])
@pytest.mark.parametrize("token", [1, 150])
@virtual
async def test_a_fast_model_is_protected_from_its_first_token(prompt_len, token):
    async with room_of((WHOLE, 20), (WHOLE, 20)) as room:
        report = await ask(room, (1,), PROMPT[:prompt_len], token + 3, on_token=room.at(token, room.kill, 1))
        assert report.recoveries[0].replayed_tokens <= MAX_DECODE_REPLAY


@pytest.mark.parametrize("failure", ["in the first turn", "between the turns", "in the second turn"])
@pytest.mark.parametrize("prompt_len", [1026, 1100])
@virtual
async def test_a_turn_that_rewrites_the_last_response_resumes_near_the_end_of_its_prompt(failure, prompt_len):
    async with room_of((WHOLE, 20), (WHOLE, 20)) as room:
        kills = {"in the first turn": (380, 0), "between the turns": (0, 0), "in the second turn": (0, 1)}[failure]
        await ask(room, (1,), PROMPT[:prompt_len], 400, on_token=room.at(kills[0], room.kill, 1))
        await trio.sleep(1)
        if not any(kills):
            room.kill(1)
        second = (*PROMPT[: prompt_len - 4], *PROMPT[:30])
        report = await ask(room, (1,) if kills[1] else (2,), second, 4, on_token=room.at(kills[1], room.kill, 1))
        assert prompt_len - report.cached_tokens <= MAX_DECODE_REPLAY
        assert sum(each.replayed_tokens for each in report.recoveries) <= MAX_DECODE_REPLAY


@pytest.mark.parametrize("state_bytes", [0, 40_000])
@virtual
async def test_replication_keeps_up_when_busy_cpus_delay_most_acknowledgements(state_bytes):
    async with room_of((WHOLE, 40), (WHOLE, 40), state_bytes=state_bytes) as room:
        rng = Random(1)
        deliver = room.net.pass_between

        async def deliver_late(source, target):
            if (source, target) == (node_id(2), node_id(1)) and rng.random() < 0.85:
                await trio.sleep(rng.uniform(0.005, 0.015))
            await deliver(source, target)

        room.net.pass_between = deliver_late
        report = await ask(room, (1,), PROMPT, 12, on_token=room.at(8, room.kill, 1))
        assert report.recoveries[0].replayed_tokens <= MAX_DECODE_REPLAY


@pytest.mark.parametrize(("yielding", "is_replicated"), [((2,), False), ((1, 2), True)])
@virtual
async def test_a_yielding_node_is_a_standby_only_for_a_stage_that_yields_too(yielding, is_replicated):
    async with room_of((WHOLE, 40), (WHOLE, 40)) as room:
        room.directory = room.directory.replace(
            replace(member, health=replace(member.health, yielding=node in map(node_id, yielding)))
            for node, member in room.directory.members.items()
        )
        await ask(room, (1,), PROMPT[:500], 20)
        assert bool(room.nodes[2].copies.counters["copy_received_bytes"]) == is_replicated
