"""When memory or places are short, requests wait in a fair order, and an answer that has begun finishes."""

import random
from functools import partial

import pytest
import trio

from meshd.chain.context import CONTEXT_HOLD_S
from meshd.chain.entry.request_limit import RequestLimit
from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import GenerationRequest
from meshd.errors import Busy, ContextLengthExceeded, StageUnavailable
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange
from tests.chain.room import LAYERS, Outcome, open_room, run, spec

WHOLE = LayerRange(0, LAYERS)
THIRDS = LayerRange(0, 4), LayerRange(4, 8), LayerRange(8, 12)


def holding(tokens, layers):
    return tokens * len(layers) * spec().kv_bytes_per_token_layer


def prompt_of(number, tokens):
    return tuple(random.Random(number).choices(range(256), k=tokens))


def crowd(seed, *, stages, entries, replicas=False):
    """Eight streams that each fit alone, and together need over three times the memory."""

    async def main():
        rng = random.Random(seed)
        async with open_room() as room:
            room.copying = CopySettings() if replicas else None
            for number, layers in enumerate(stages * (1 + replicas), 1):
                await room.add(number, layers, kv_bytes=holding(rng.randrange(560, 640), layers), step_ms=40.0)
            for entry in entries:
                await room.add(entry, None)

            async def client(number):
                prompt, n = prompt_of(number, rng.randrange(20, 200)), rng.randrange(260, 300)
                sampling = Sampling(temperature=0.8, seed=number)
                await trio.sleep(rng.choice([0.0, rng.random() * 5]))
                request = GenerationRequest(prompt, n, sampling, stall_s=5.0, tenant=rng.choice(["", "a", "b"]))
                out = await room.ask(rng.choice(entries), request)
                assert out.tokens == reference(prompt, n, LAYERS, sampling=sampling), f"seed {seed}"

            with trio.fail_after(600):
                async with trio.open_nursery() as clients:
                    for number in range(8):
                        clients.start_soon(client, number)
                    if replicas:
                        await trio.sleep(rng.random() * 20)
                        room.kill(rng.randrange(1, 2 * len(stages) + 1))
            await room.quiet()
            assert any(
                swap["reason"] == "full"
                for kind, fields in room.notices
                if kind == "failover"
                for swap in fields["swaps"]
            )

    run(main)


@pytest.mark.slow
def test_streams_that_need_three_times_the_memory_of_one_node_all_finish():
    crowd(1, stages=(WHOLE,), entries=(9,))


@pytest.mark.slow
def test_streams_of_several_entries_all_finish_on_stages_of_unequal_memory():
    crowd(2, stages=(LayerRange(0, 5), LayerRange(5, 12)), entries=(8, 9))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(40))
def test_streams_all_finish_in_any_order_and_through_a_death(seed):
    crowd(seed, stages=THIRDS if seed % 4 else (WHOLE,), entries=(7, 8, 9), replicas=seed % 3 > 0)


def test_a_long_prompt_is_not_overtaken_by_the_short_ones_that_came_later():
    async def main():
        async with open_room() as room:
            await room.add(1, WHOLE, kv_bytes=holding(400, WHOLE), step_ms=20.0)
            done = []

            async def client(number, tokens):
                await room.ask(1, GenerationRequest(prompt_of(number, tokens), 40))
                done.append(number)

            async with trio.open_nursery() as clients:
                for number, tokens in enumerate([50, 350, 10, 10, 10]):
                    clients.start_soon(client, number, tokens)
                    await trio.sleep(0.15)
            assert done[:2] == [0, 1]

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("scarce", ["places", "memory"])
@pytest.mark.parametrize("tenant", ["", "another guest"])
def test_a_guest_that_takes_everything_keeps_nobody_out_and_loses_no_answer(scarce, tenant):
    async def main():
        async with open_room() as room:
            room.max_requests = room.max_sessions = 3 if scarce == "places" else 64
            await room.add(1, WHOLE, kv_bytes=holding(8000 if scarce == "places" else 620, WHOLE), step_ms=100.0)
            guests = [Outcome() for _ in range(3)]

            async def guest(number):
                await room.ask(1, GenerationRequest(prompt_of(number, 4), 200, tenant="guest"), outcome=guests[number])

            async with trio.open_nursery() as clients:
                for number in range(3):
                    clients.start_soon(guest, number)
                await trio.sleep(1.0)
                if scarce == "places":
                    with pytest.raises(Busy):
                        await guest(0)
                with trio.fail_after(3.0):
                    await room.ask(1, GenerationRequest(prompt_of(7, 4), 10, tenant=tenant))
            assert [out.tokens for out in guests] == [reference(prompt_of(n, 4), 200, LAYERS) for n in range(3)]

    run(main)


def test_requests_of_several_entries_wait_for_the_slots_of_a_stage():
    async def main():
        async with open_room() as room:
            room.max_sessions, room.defers_sessions = 2, True
            await room.add(1, LayerRange(0, 6), step_ms=200.0)
            await room.add(2, LayerRange(6, 12), step_ms=200.0)

            async def client(number):
                out = await room.ask(1 + number % 2, GenerationRequest(prompt_of(number, 4), 20, stall_s=3.0))
                assert out.tokens == reference(prompt_of(number, 4), 20, LAYERS)

            async with trio.open_nursery() as clients:
                for number in range(6):
                    clients.start_soon(client, number)

    run(main)


def test_many_keys_cannot_take_more_than_twice_the_places_and_the_owner_still_gets_in():
    places = RequestLimit(4)
    ranks = [places.take(f"key {number}", 100.0) for number in range(8)]
    with pytest.raises(Busy):
        places.take("one more", 100.0)
    assert ranks == sorted(set(ranks))
    assert places.take("", 101.0) < ranks[0]


def test_the_context_is_what_the_smallest_stage_of_the_best_route_holds():
    async def main():
        async with open_room() as room:
            for number, (layers, tokens) in enumerate(zip(THIRDS * 2, (900, 300, 700, 200, 500, 100), strict=True), 1):
                await room.add(number, layers, kv_bytes=holding(tokens, layers))
            assert room.nodes[1].service.context_length(spec()) == 500
            out = await room.ask(1, GenerationRequest(prompt_of(1, 475), 100))
            assert (out.tokens, out.finished.reason) == (reference(prompt_of(1, 475), 25, LAYERS), "length")
            with pytest.raises(ContextLengthExceeded, match=r"context of 500.*--capacity-mb"):
                await room.ask(1, GenerationRequest(prompt_of(1, 500), 1))

    run(main)


@pytest.mark.parametrize(("tokens", "generated"), [(400, 381), (100, 257)])
def test_a_response_that_loses_its_memory_ends_with_an_error(tokens, generated):
    async def main():
        async with open_room() as room:
            node = await room.add(1, WHOLE, kv_bytes=holding(1000, WHOLE))

            def share(_):
                node.engine.resize_kv(holding(tokens, WHOLE), room.publish)

            out = Outcome()
            with pytest.raises(StageUnavailable, match=f"only {tokens} tokens"):
                await room.ask(1, GenerationRequest(prompt_of(1, 20), 900), on_token=room.at(10, share, 0), outcome=out)
            assert out.tokens == reference(prompt_of(1, 20), generated, LAYERS)

    run(main)


@pytest.mark.parametrize("in_prefill", [False, True])
def test_a_chat_that_ends_within_the_survivors_context_finishes_whatever_its_max_tokens(in_prefill):
    prompt = prompt_of(1, 400)
    expected = reference(prompt, 60, LAYERS)
    expected = expected[: expected.index(expected[-1]) + 1]

    async def main():
        async with open_room() as room, trio.open_nursery() as nursery:
            await room.add(1, WHOLE, kv_bytes=holding(500, WHOLE), step_ms=400.0)
            large = await room.add(2, WHOLE, kv_bytes=holding(2000, WHOLE), step_ms=100.0)
            out = Outcome()
            request = GenerationRequest(prompt, 1500, eos_ids=frozenset(expected[-1:]))
            nursery.start_soon(partial(room.ask, 1, request, outcome=out))
            with trio.fail_after(60):
                while not any(hop.have >= (128 if in_prefill else 410) for hop in large.service.hops):
                    await trio.sleep(0.01)
            await trio.sleep(0.02)
            assert bool(out.tokens) != in_prefill
            room.kill(2)
        assert out.tokens == expected

    run(main)


def test_a_death_shortens_the_context_only_when_the_node_stays_away():
    async def main():
        async with open_room() as room:
            small = await room.add(1, WHOLE, kv_bytes=holding(100, WHOLE))
            await room.add(2, WHOLE, kv_bytes=holding(500, WHOLE))
            room.kill(2)
            room.forget(2)
            with pytest.raises(StageUnavailable, match="only 100 tokens"):
                await room.ask(1, GenerationRequest(prompt_of(1, 300), 5))
            assert small.service.context_length(spec()) == 500
            await trio.sleep(CONTEXT_HOLD_S)
            assert small.service.context_length(spec()) == 100

    run(main)


def test_an_idle_model_announces_its_plan_and_a_released_node_a_fifth_of_its_capacity():
    async def main():
        async with open_room() as room:
            entry = (await room.add(9, None)).service
            room.planned_context = 3000
            assert entry.context_length(spec()) == 3000
            released = await room.add(1, WHOLE)
            released.tells_tokens, released.capacity_mb = False, 5
            room.publish()
            assert entry.context_length(spec()) == (1 << 20) // holding(1, WHOLE)

    run(main)


@pytest.mark.parametrize("is_older", [True, False], ids=["an older node's default", "a limit that was set"])
def test_requests_wait_for_the_slots_of_a_stage_that_cannot_tell_them_to(is_older):
    async def main():
        async with open_room() as room:
            room.max_sessions = 2
            stage = await room.add(1, WHOLE, step_ms=200.0)
            await room.add(2, None)
            stage.capability_version -= is_older
            room.publish()
            refused = []

            async def client(number):
                try:
                    out = await room.ask(2, GenerationRequest(prompt_of(number, 4), 20))
                    assert out.tokens == reference(prompt_of(number, 4), 20, LAYERS)
                except Busy:
                    refused.append(number)

            async with trio.open_nursery() as clients:
                for number in range(3):
                    clients.start_soon(client, number)
            assert len(refused) == (not is_older)

    run(main)
