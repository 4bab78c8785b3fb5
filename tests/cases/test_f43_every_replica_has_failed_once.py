"""A replica that failed is missed for a while, but never so that nobody is left; a dead one is not tried for ever.

That a room without any replica says so at once is tests/room/failures/test_no_replica.py.
"""

from __future__ import annotations

import pytest
import trio

from meshd.cli.local_room import LocalRoom
from tests.rooms import HALVES, MODEL, PATIENCE_S, PROMPT, expected, streamed
from tests.sim.models.rooms import refusal, sees
from tests.sim.whole.asking import call
from tests.sim.whole.models import story


@pytest.mark.daemon
def test_penalties_never_leave_nobody(four_halves: LocalRoom) -> None:
    with four_halves.client("e0") as client:
        for name in ("n2", "n4"):  # each of the two replicas of 15..30 fails one request
            seen = streamed(
                client,
                strike=lambda _names, name=name: four_halves.freeze(name),  # type: ignore[misc]  # bound above
                after=5,
                route=["n1", name],
                max_tokens=64,
            )
            assert seen.tokens == expected(PROMPT, 64)
            assert seen.final["recoveries"][0]["from"] == name
            four_halves.thaw(name)
            four_halves.wait(replicas=2, timeout_s=PATIENCE_S, at=["e0"])
        assert client.post("/chain", {"prompt": PROMPT, "max_tokens": 4})["tokens"] == expected(PROMPT, 4)


def holder(script, layers):
    return script.add(200, "--model", MODEL, "--layers", layers, models=())


@pytest.mark.slow
@story
async def test_a_dead_replica_is_tried_three_times_at_most(script):
    _, n2, _, _ = (holder(script, layers) for layers in HALVES * 2)
    entry = script.add(0, "--model", MODEL, models=())
    await sees(entry, (0, 15, 2), (15, 30, 2))
    await call(entry, "/chain", {"prompt": PROMPT, "route": ["n1", "n2"]})
    events = []
    entry.daemon.log.subscribe(events.append)
    await n2.kill()
    for number in range(100):
        question = f"question {number}"
        assert (await call(entry, "/chain", {"prompt": question}))["tokens"] == expected(question, 1)
    swaps = [swap for event in events if event["ev"] == "failover" for swap in event["swaps"]]
    assert sum(swap["from"] == n2.node_id for swap in swaps) <= 3


@story
async def test_a_room_serves_as_soon_as_somebody_joins(script):
    n1 = holder(script, "0..15")
    await script.until(lambda: n1.layers)
    assert (await refusal(n1, "/chain", {"prompt": PROMPT})).json()["missing"] == [[15, 30]]
    n2 = holder(script, "15..30")
    await script.until(lambda: n2.layers)
    await trio.sleep(1.0)  # a heartbeat and a probe
    began = trio.current_time()
    assert (await call(n1, "/chain", {"prompt": PROMPT, "max_tokens": 4}))["tokens"] == expected(PROMPT, 4)
    assert trio.current_time() - began < 1.0
