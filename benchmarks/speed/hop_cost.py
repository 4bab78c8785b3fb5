"""What a stage more costs a token beyond its compute: 1, 2 and 3 real daemons on loopback, with a mesh key (TLS).

The model is the hash model, which computes little, so a token's time is the chain's own: entry, links, hops. ``compute_ms`` is
what the stages say they computed for a token, together; ``gap_ms`` what a token takes beyond that, in the median. The first
daemon is the entry and the first stage. Streams alternate between the three rooms, so that all meet the same noise; the claim
is the difference between neighbours, ``more_than_one_less_ms``.
"""

from __future__ import annotations

import http.client
import itertools
import json
import statistics
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks import Recorder, quantiles
from meshd.cli.local_room import LocalRoom
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save

LAYERS = 30
STAGES = (1, 2, 3)
TOKENS = 150
ROUNDS = 10
WARM_UP = 20
PROMPT = "The lighthouse"


def run() -> None:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as rooms:
        key = new_mesh_key(Path(folder))
        opened = {stages: rooms.enter_context(LocalRoom(f"hash:{LAYERS},step_ms=0", common=key)) for stages in STAGES}
        for stages, room in opened.items():
            start_stages(room, stages)
        for stages, room in opened.items():
            room.wait(nodes=stages, timeout_s=60)
            stream(room, WARM_UP, prompt=PROMPT)
        answers: dict[int, list[Streamed]] = {stages: [] for stages in STAGES}
        for _ in range(ROUNDS):
            for stages, room in opened.items():
                answers[stages].append(stream(room, TOKENS, prompt=PROMPT))
    _report(Recorder("hop_cost"), answers)


def new_mesh_key(folder: Path) -> list[str]:
    """Flags of a daemon under a key of its own."""
    path = folder / "mesh.key"
    save(path, KeyRing((MeshKey.generate(),)))
    return ["--mesh-key", str(path)]


def start_stages(room: LocalRoom, stages: int) -> None:
    for i in range(stages):
        room.add(f"n{i + 1}", "--layers", f"{LAYERS * i // stages}..{LAYERS * (i + 1) // stages}")


def _report(recorder: Recorder, answers: dict[int, list[Streamed]]) -> None:
    last = 0.0
    for stages, found in answers.items():
        spread = quantiles([gap for answer in found for gap in answer.gaps_ms])
        compute_ms = statistics.median(answer.compute_ms for answer in found)
        gap_ms = spread["p50"] - compute_ms
        more = {} if stages == STAGES[0] else {"more_than_one_less_ms": gap_ms - last}
        recorder.row(stages=stages, unit="ms/token", **spread, compute_ms=compute_ms, gap_ms=gap_ms, **more)
        last = gap_ms


@dataclass(slots=True)
class Streamed:
    """One answer as its client saw it: when it was asked for, its tokens and when each came (seconds), and what its stages
    computed for a token, together."""

    began: float
    tokens: list[int]
    times: list[float]
    compute_ms: float = 0.0

    @property
    def gaps_ms(self) -> list[float]:
        return [(after - before) * 1e3 for before, after in itertools.pairwise(self.times)]


def stream(room: LocalRoom, count: int, **prompt: object) -> Streamed:
    """One streamed answer through the first node, by a client that does as little as it can."""
    node = next(iter(room.nodes.values()))
    connection = http.client.HTTPConnection(node.http, timeout=60)
    body = json.dumps({**prompt, "max_tokens": count, "stream": True})
    answer = Streamed(time.perf_counter(), [], [])
    connection.request("POST", "/chain", body, {"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status != 200:
        raise RuntimeError(response.read().decode())
    while line := response.readline():
        if line.startswith(b'data: {"tokens"'):
            now = time.perf_counter()
            tokens = json.loads(line[6:])["tokens"]
            answer.tokens += tokens
            answer.times += [now] * len(tokens)
        elif b'"route"' in line:
            answer.compute_ms = sum(hop["compute_ms"] for hop in json.loads(line[6:])["route"])
    connection.close()
    return answer


if __name__ == "__main__":
    run()
