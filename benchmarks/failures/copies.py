"""KV cache replication on real daemons with TLS: stalls after faults, and its cost while nothing fails.

SmolLM2-135M Q8_0 in two stages with two replicas each, one thread a stage, and two entries without layers. The reference is a
room with ``--no-copies`` in the same run. A stall is an answer's longest gap less its median one. Every answer must equal the
undisturbed one.

``COPIES_PARTS`` (stalls,early,cost), ``COPIES_CONTEXTS`` (100,1000,4000), ``COPIES_ROUNDS`` (4 faults of each kind) and
``COPIES_PAIRS`` (30, for the cost) choose what runs.
"""

import itertools
import os
import statistics
import tempfile
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import trio

from benchmarks import Recorder, quantiles
from benchmarks.rigs import askers
from benchmarks.rigs.smollm2_gguf import smollm2_gguf
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.chain.replication.settings import CopySettings
from meshd.cli.local_room import LocalRoom
from meshd.links.identity import mesh_key

CONTEXTS = [int(text) for text in os.environ.get("COPIES_CONTEXTS", "100,1000,4000").split(",")]
ROUNDS = int(os.environ.get("COPIES_ROUNDS", "4"))
PAIRS = int(os.environ.get("COPIES_PAIRS", "30"))
ENTRIES = ("e1", "e2")
STAGES = {"a1": "0..15", "b1": "15..30", "a2": "0..15", "b2": "15..30"}
ROUTE = ["a1", "b1"]
FAULTS = {
    "kill first": ("kill", ["a1"]),
    "kill last": ("kill", ["b1"]),
    "kill both": ("kill", ROUTE),
    "kill entry": ("kill", ["e1"]),
    "freeze": ("freeze", ["b1"]),
}
_seeds = itertools.count()


def prompt(length):
    return askers.random_ids(next(_seeds), length, 40_000)


def endless(length):
    """A prompt that ends in a repetition, so that its answer does not end early."""
    ids = prompt(length - 12)
    return ids + ids[-2:] * 6


@contextmanager
def a_room(*flags):
    model = smollm2_gguf("Q8_0")
    with tempfile.TemporaryDirectory() as folder:
        key = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        with LocalRoom(model.name, model.path.parent, common=[*key, "--threads", "1", *flags], key=api_key) as room:
            for entry in ENTRIES:
                room.add(entry, "--capacity-mb", "0")
            for node, layers in STAGES.items():
                room.add(node, "--layers", layers, "--capacity-mb", "4000")
            room.wait(replicas=2, timeout_s=300)
            yield room


def answer(room, ids, count, *, route=ROUTE, on_token=None):
    got = askers.Streamed(time.perf_counter())
    with room.client(*ENTRIES, timeout_s=600) as client:
        for piece in client.stream(None, tokens=ids, max_tokens=count, route=route, drafts=False, patience_s=600):
            got.tokens += piece.tokens
            got.times += [time.perf_counter()] * len(piece.tokens)
            got.last = piece.final or got.last
            if on_token and piece.tokens:
                on_token(len(got.tokens))
    return got


def struck(room, ids, right, fault, *, after, pause_s=0.0):
    """One answer with a fault ``pause_s`` after so many tokens; then the room is mended. Returns the stall and the answer."""
    how, victims = FAULTS[fault]
    timers = [threading.Timer(pause_s, getattr(room, how), [node]) for node in victims]
    got = answer(room, ids, len(right), on_token=lambda count: count == after and [timer.start() for timer in timers])
    assert got.tokens == right, f"{fault} changed the answer"
    assert got.last["recoveries"] or fault == "kill entry", f"{fault} came too late"
    for timer, node in zip(timers, victims, strict=True):
        timer.join()
        room.thaw(node)
        room.start(node)
    room.wait(replicas=2, timeout_s=300)
    return max(got.gaps_ms) - statistics.median(got.gaps_ms), got


def stalls(recorder):
    # The faults are spread over the time from one piece to the next.
    moments = [17 + number * CopySettings().lag_rows // ROUNDS for number in range(ROUNDS)]
    with a_room() as room:
        for context in CONTEXTS:
            ids = prompt(context)
            calm = answer(room, ids, 80 if context < 2000 else 48)
            recorder.row(context=context, read_ms=calm.first_ms, usual_ms=statistics.median(calm.gaps_ms))
            for fault in FAULTS:
                found = [struck(room, ids, calm.tokens, fault, after=after) for after in moments]
                replayed = max(
                    (one["replayed_tokens"] for _, got in found for one in got.last["recoveries"]), default=0
                )
                recorder.row(context=context, fault=fault, **quantiles([ms for ms, _ in found]), replayed=replayed)


def early(recorder):
    """A kill 0.2 s after a new prompt was read."""
    ids, right = prompt(1000), None
    for flag in ("--no-copies", "--copies"):  # only the first room reads it beforehand, and keeps nothing of it
        with a_room(flag, "--prefix-cache-mb", "0") as room:
            right = right or answer(room, ids, 40, route=["a2", "b2"]).tokens
            recorder.row(early=flag, stall_ms=struck(room, ids, right, "kill last", after=1, pause_s=0.2)[0])


def cost(recorder):
    with a_room() as on, a_room("--no-copies") as off:
        for clients, length in ((1, 256), (8, 32)):
            rates, firsts = [], []
            for number in range(PAIRS):  # one pair of answers differs by more than the cost
                bodies = [
                    {"tokens": endless(length), "max_tokens": 64, "route": ROUTE, "drafts": False}
                    for _ in range(clients)
                ]
                order = -1 if number % 2 else 1
                ours, theirs = [trio.run(askers.together, room.nodes["e1"], bodies) for room in (on, off)[::order]][
                    ::order
                ]
                if askers.rate(theirs):
                    rates.append(askers.rate(ours) / askers.rate(theirs))
                firsts.append(sum(one.first_ms for one in theirs) / sum(one.first_ms for one in ours))
            for name, ratios in (("rate", rates), ("first_token", firsts)):
                low, median, high = statistics.quantiles(ratios)
                recorder.row(clients=clients, **{name: median}, lower_quartile=low, upper_quartile=high)


def run() -> None:
    parts = {part.__name__: part for part in (stalls, early, cost)}
    for name in os.environ.get("COPIES_PARTS", ",".join(parts)).split(","):
        parts[name](Recorder("copies"))


if __name__ == "__main__":
    run()
