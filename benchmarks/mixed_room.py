"""Whether measured routing finds the best route in a room of a GPU with layers 0..21 and a slow processor with all 30.

Two rooms have a stand-in for the GPU: the rehearsal model, ten times as fast as the processor in one and half as fast in the
other. Where torch finds a GPU, a third room serves SmolLM2 on it. After 60 requests, routed answers take turns with answers
pinned to each route; ``of_the_best`` compares their tokens per second with those of the fastest pinned route.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from statistics import mean

from benchmarks import Recorder
from benchmarks.gpu import MODEL, first_gpu
from benchmarks.routes import STEERED
from meshd.cli.local_room import LocalRoom
from meshd.cli.pull import ensure

ROUTES = ("gpu cpu", "cpu")
LEARNING, MEASURED, TOKENS = 60, 100, 12
STEP_MS = 30


def run() -> None:
    record = Recorder("mixed_room")
    for speed in (10, 0.5):
        with LocalRoom(f"hash:30,step_ms={STEP_MS}") as room:
            record.row(stand_in_speed=speed, **_measure(room, ("--model", f"hash:30,step_ms={STEP_MS / speed:g}")))
    if gpu := first_gpu():
        with LocalRoom(MODEL, store=ensure(MODEL)[1], common=["--threads", "1"]) as room:
            record.row(gpu=gpu.model, **_measure(room, ("--device", "gpu")))


def _measure(room: LocalRoom, gpu_flags: Sequence[str]) -> dict[str, object]:
    room.add("cpu", "--layers", "0..30", "--device", "cpu", *STEERED)
    room.add("gpu", "--layers", "0..21", *gpu_flags)
    room.wait(nodes=2, timeout_s=300)
    seconds, answers, taken = defaultdict(list), set(), Counter[str]()
    with room.client("cpu") as client:
        question = {"prompt": "The capital of France is", "max_tokens": TOKENS, "drafts": False}
        for _ in range(LEARNING):
            client.post("/chain", question)
        for pinned in [*[""] * 10, *ROUTES] * (MEASURED // 10):
            began = time.perf_counter()
            answer = client.post("/chain", question | ({"route": pinned.split()} if pinned else {}))
            seconds[pinned].append(time.perf_counter() - began)
            answers.add(tuple(answer["tokens"]))
            taken[" ".join(hop["name"] for hop in answer["route"])] += not pinned
    rates = {route: round(TOKENS / mean(seconds[route]), 1) for route in ROUTES}
    of_the_best = TOKENS / mean(seconds[""]) / max(rates.values())
    return {"of_the_best": of_the_best, "tokens_per_s": rates, "taken": taken, "same_tokens": len(answers) == 1}
