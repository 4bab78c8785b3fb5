"""Requests to a room whose layers are still being loaded, by one node or by several together."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.errors import DeadlineExceeded, StageUnavailable
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange, Loading, NodeStatus
from tests.chain.room import LAYERS, Room, open_room, run

PROMPT = tuple(b"The capital of France is")
HALVES = {1: LayerRange(0, 6), 2: LayerRange(6, 12)}


async def loading(room: Room, *progress: float) -> None:
    """Nodes 1 and 2 load a half each, as far as told; node 9 is an entry without layers."""
    if 9 not in room.nodes:
        await room.add(9, None)
    for (number, layers), share in zip(HALVES.items(), progress, strict=False):
        if number not in room.nodes:
            await room.add(number, None)
        room.nodes[number].loading = Loading(layers, "loading", share)
    room.publish()


@pytest.mark.parametrize("sticky", [True, False])
def test_a_request_with_a_deadline_waits_for_the_layers_and_their_proof(sticky: bool) -> None:
    async def main() -> None:
        async with open_room() as room:
            await loading(room, 0.1, 0.5)

            async def load() -> None:
                for share in (0.2, 0.6, 1.0):
                    await trio.sleep(10.0)
                    await loading(room, share, share)
                for number, layers in HALVES.items():
                    await room.add(number, layers, epoch=2)
                    room.nodes[number].admitted = None
                    room.publish()
                    await trio.sleep(5.0)
                for number in HALVES:
                    room.nodes[number].admitted = True
                room.publish()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(load)
                out = await room.ask(9, GenerationRequest(PROMPT, 3, deadline_s=60.0, sticky=sticky))
            assert out.tokens == reference(PROMPT, 3, LAYERS)
            assert 40.0 < trio.current_time() < 45.0

    run(main)


def test_the_deadline_counts_from_the_request_and_not_from_the_rooms_readiness() -> None:
    async def main() -> None:
        async with open_room() as room:
            await loading(room, 0.1, 0.5)
            with pytest.raises(DeadlineExceeded, match=r"while nodes load layers 0\.\.12, 30 %"):
                await room.ask(9, GenerationRequest(PROMPT, 3, deadline_s=10.0))
            assert trio.current_time() == pytest.approx(10.0, abs=0.2)

            async def load() -> None:
                await trio.sleep(5.0)
                for number, layers in HALVES.items():
                    await room.add(number, layers, epoch=2, step_ms=4000.0)

            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load)
                with pytest.raises(DeadlineExceeded):
                    await room.ask(9, GenerationRequest(PROMPT, 30, deadline_s=10.0))
            assert trio.current_time() - began < 11.0

    run(main)


def test_without_a_deadline_the_answer_is_how_far_it_is_and_when_to_ask_again() -> None:
    async def main() -> None:
        async with open_room() as room:

            async def refused() -> StageUnavailable:
                began = trio.current_time()
                with pytest.raises(StageUnavailable) as caught:
                    await room.ask(9, GenerationRequest(PROMPT, 3))
                assert trio.current_time() - began < 0.1
                return caught.value

            await loading(room, 0.1, 0.3)
            first = await refused()
            assert (
                first.message
                == "stage 0..12 unavailable: still loading, 20 %; `meshd wait --ready` returns when it is done"
            )
            assert first.json()["progress"] == 0.2
            assert first.retry_after_s > 1.0
            await trio.sleep(10.0)
            await loading(room, 0.5, 0.7)
            assert (await refused()).retry_after_s == pytest.approx(10.0, abs=0.5), "0.4 took 10 s, and 0.4 is left"

    run(main)


def test_layers_that_no_node_loads_are_not_waited_for() -> None:
    async def main() -> None:
        async with open_room() as room:
            await loading(room, 0.5)
            with pytest.raises(StageUnavailable) as caught:
                await room.ask(9, GenerationRequest(PROMPT, 3, deadline_s=60.0))
            assert caught.value.progress is None
            assert trio.current_time() < 0.1

    run(main)


def test_a_node_that_has_just_started_may_load_them_soon() -> None:
    async def main() -> None:
        async with open_room() as room:
            await room.add(9, None)
            await room.add(1, None)
            room.nodes[1].capacity_mb = 1000
            room.publish()
            began = trio.current_time()
            with pytest.raises(StageUnavailable):
                await room.ask(9, GenerationRequest(PROMPT, 3))
            assert trio.current_time() - began < 0.1, "without a deadline nothing is waited for"
            with pytest.raises(StageUnavailable):
                await room.ask(9, GenerationRequest(PROMPT, 3, deadline_s=60.0))
            assert 14.0 < trio.current_time() - began < 16.0, "it takes none"

            async def load() -> None:
                await trio.sleep(10.0)
                room.nodes[1].loading = Loading(LayerRange(0, 12), "loading", 0.0)
                room.publish()
                await trio.sleep(30.0)
                await room.add(1, LayerRange(0, 12), epoch=2)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(load)
                out = await room.ask(9, GenerationRequest(PROMPT, 3, deadline_s=60.0))
            assert out.tokens == reference(PROMPT, 3, LAYERS)

    run(main)


def test_a_request_that_waits_for_weights_does_not_slow_their_transfer() -> None:
    async def main() -> None:
        async with open_room() as room, trio.open_nursery() as nursery:
            back = LayerRange(6, 12)
            entry = (await room.add(1, LayerRange(0, 6), step_ms=100)).service
            await room.add(2, back)
            (await room.add(3, None)).loading = Loading(back, "fetching", 0.1)
            room.publish()
            assert not entry.passes_tokens
            decodes = trio.Event()
            nursery.start_soon(
                lambda: room.ask(
                    1, GenerationRequest(PROMPT, 50, deadline_s=60.0), on_token=lambda _count: decodes.set()
                )
            )
            await decodes.wait()
            assert entry.passes_tokens
            room.kill(2)
            first, lost, fetching = room.directory.members.values()
            in_outage = replace(lost, state=NodeStatus.DEAD, awaited=True, refuses=False)
            room.directory = room.directory.replace([first, in_outage, fetching])
            await trio.sleep(1.0)
            assert entry.running
            assert not entry.passes_tokens
            await room.add(4, back)
            assert entry.passes_tokens
            nursery.cancel_scope.cancel()

    run(main)
