"""What an entry leaves behind when it vanishes: its places and memory are for the requests that come."""

from __future__ import annotations

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.errors import Busy, DeadlineExceeded
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange
from tests.chain.room import LAYERS, node_id, open_room, run

PROMPT = tuple(b"The capital of France is")
HALVES = (LayerRange(0, 6), LayerRange(6, 12))


@pytest.mark.slow
@pytest.mark.parametrize("scarce", ["places", "memory"])
@pytest.mark.parametrize("how", ["kill", "freeze"])
def test_a_vanished_entry_locks_no_other_out(how: str, scarce: str) -> None:
    """Both stages are full with its sessions. The next request comes at once."""

    async def main() -> None:
        async with open_room() as room:
            room.max_sessions = 3 if scarce == "places" else 256
            kv_bytes = 64 * 6 * 290 * 3 if scarce == "memory" else 1 << 30
            room.prefix_bytes = 0
            for number, layers in enumerate(HALVES, 1):
                await room.add(number, layers, kv_bytes=kv_bytes, step_ms=20.0)
            await room.add(8, None)
            await room.add(9, None)
            async with trio.open_nursery() as clients:

                async def client(number: int) -> None:
                    await room.ask(8, GenerationRequest((*PROMPT, number), 4000))

                for number in range(3):
                    clients.start_soon(client, number)
                await trio.sleep(1.0)
                with pytest.raises(Busy if scarce == "places" else DeadlineExceeded):  # they are served
                    await room.ask(9, GenerationRequest(PROMPT, 8, deadline_s=2.5))
                if how == "kill":
                    room.kill(8)
                else:
                    room.net.freeze(node_id(8))
                began = trio.current_time()
                out = await room.ask(9, GenerationRequest(PROMPT, 8))
                assert out.tokens == reference(PROMPT, 8, LAYERS)
                assert trio.current_time() - began < 3.0
                clients.cancel_scope.cancel()

    run(main)
