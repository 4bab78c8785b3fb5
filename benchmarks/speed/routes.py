"""What learned routes are worth in a room of real daemons (hash engine), when a lane slows down.

Of two lanes one comes back three times slower. A row has the tokens per second of one client after 60 requests against always
asking the faster lane, and the slow lane's share.

``ROUTES_TOKENS`` (32) an answer.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from typing import Any

from benchmarks import Recorder
from meshd.cli.local_room import LocalRoom

TOKENS = int(os.environ.get("ROUTES_TOKENS", "32"))
STEP_MS = 10
SLOWER = 3
LANE = ("--layers", "0..8", "--capacity-mb", "200")
STEERED = ("--route-weight-alpha", "4", "--route-explore-share", "0.1")


def model(step_ms: int) -> str:
    return f"hash:8,step_ms={step_ms},layer_mb=1"


def run() -> None:
    record = Recorder("routes")
    _slowed(record, "default")
    _slowed(record, "steered", *STEERED)


def _slowed(record: Recorder, settings: str, *flags: str) -> None:
    with LocalRoom(model(STEP_MS), common=["--preset", "room"]) as room:
        room.add("e0", "--capacity-mb", "0", *flags)
        for lane in ("n0", "n1"):
            room.add(lane, *LANE)
        room.wait(nodes=3, replicas=2, timeout_s=120)
        _rate(room, 20)
        _restart(room, "n1", model(SLOWER * STEP_MS))
        _rate(room, 60)
        learned, taken = _counted(room, 40)
        best = _rate(room, 20, route=["n0"])
        record.row(
            what="slowed",
            settings=settings,
            tokens_per_s=learned,
            of_the_best=learned / best,
            slow_share=taken["n1"] / sum(taken.values()),
        )


def _restart(room: LocalRoom, name: str, as_model: str) -> None:
    """The same node, as fast as ``as_model`` says."""
    room.kill(name)
    node = room.nodes[name]
    node.flags = [*LANE, "--model", as_model, *node.flags[node.flags.index("--join") :]]
    room.start(name)
    room.wait(nodes=len(room.nodes), replicas=2, timeout_s=60, at=["e0"])


def _rate(room: LocalRoom, answers: int, **body: Any) -> float:
    return _counted(room, answers, **body)[0]


def _counted(room: LocalRoom, answers: int, **body: Any) -> tuple[float, Counter[str]]:
    """Tokens per second while a client takes so many answers one after the other, and who computed them."""
    taken: Counter[str] = Counter()
    began = time.perf_counter()
    with room.client("e0") as client:
        for number in range(answers):
            answer = client.post("/chain", {"prompt": f"question {number}", "max_tokens": TOKENS, **body})
            taken[answer["route"][0]["name"]] += 1
    return answers * TOKENS / (time.perf_counter() - began), taken
