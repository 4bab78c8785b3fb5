"""KV cache replication on real daemons with TLS: stalls after faults, its cost while nothing fails, and a second turn elsewhere.

SmolLM2-135M in two stages with two replicas each, one thread a stage, and two entries without layers. The reference is a room
with ``--no-copies`` in the same run. A stall is an answer's longest gap less its median one. Every answer must equal the
undisturbed one.

``COPIES_KIND`` is a GGUF quantisation (default Q8_0) or ``torch``. ``COPIES_PARTS``, ``COPIES_CONTEXTS`` and ``COPIES_ROUNDS``
choose what runs. The part ``slow`` needs root.
"""

import itertools
import os
import statistics
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import trio

from benchmarks import Recorder, _clients, quantiles
from benchmarks._delay import delayed
from benchmarks._smollm2_gguf import CHECKPOINT, smollm2_gguf
from benchmarks.hop_cost import new_mesh_key
from meshd.chain.copies.settings import CopySettings
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.local_room import LocalRoom
from meshd.cli.pull import ensure
from meshd.election.settings import ElectionSettings
from meshd.links.identity import mesh_key

KIND = os.environ.get("COPIES_KIND", "Q8_0")
CONTEXTS = [int(text) for text in os.environ.get("COPIES_CONTEXTS", "100,1000,4000").split(",")]
ROUNDS = int(os.environ.get("COPIES_ROUNDS", "4"))
STAGES = {"a1": "0..15", "b1": "15..30", "a2": "0..15", "b2": "15..30"}
ROUTE = ["a1", "b1"]
FAULTS = {
    "kill first": ("kill", ["a1"]),
    "kill last": ("kill", ["b1"]),
    "kill both": ("kill", ROUTE),
    "kill entry": ("kill", ["e1"]),
    "freeze": ("freeze", ["b1"]),
    "drain": ("drain", ["b1"]),
}
SHAPER = "tc qdisc add dev eth0 root tbf rate 10mbit burst 5kb latency 400ms"
_seeds = itertools.count()


def prompt(length):
    return _clients.random_ids(next(_seeds), length, 40_000)


def endless(length):
    """A prompt that ends in a repetition, so that its answer does not end early."""
    ids = prompt(length - 12)
    return ids + ids[-2:] * 6


@contextmanager
def a_room(*flags, net=None, stages=STAGES, entries=("e1", "e2")):
    model = None if KIND == "torch" else smollm2_gguf(KIND)
    name, store = (model.name, model.path.parent) if model else (CHECKPOINT, ensure(CHECKPOINT)[1])
    with tempfile.TemporaryDirectory() as folder:
        key = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        with LocalRoom(name, store=store, common=[*key, "--threads", "1", *flags], key=api_key) as room:
            for entry in entries:
                room.add(entry, "--capacity-mb", "0")
            for host, (node, layers) in enumerate(stages.items()):
                where = {"host": net.address(host), "within": net.words(host, [])} if net else {}
                room.add(node, "--layers", layers, "--capacity-mb", "4000", **where)
            room.wait(replicas=len(stages) // 2, timeout_s=300)
            yield room


def answer(room, ids, count, *, route=ROUTE, entries=("e1", "e2"), on_token=None):
    got = _clients.Streamed(time.perf_counter())
    with room.client(*entries, timeout_s=600) as client:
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

    def post(path, node):
        httpx.post(f"{room.nodes[node].url}/admin/{path}").raise_for_status()

    act = (lambda node: post("drain", node)) if how == "drain" else getattr(room, how)
    timers = [threading.Timer(pause_s, act, [node]) for node in victims]
    got = answer(room, ids, len(right), on_token=lambda count: count == after and [timer.start() for timer in timers])
    assert got.tokens == right, f"{fault} changed the answer"
    assert got.last["recoveries"] or fault == "kill entry", f"{fault} came too late"
    for timer, node in zip(timers, victims, strict=True):
        timer.join()
        room.thaw(node)
        post("resume", node) if how == "drain" else room.start(node)
    room.wait(replicas=2, timeout_s=300)
    return max(got.gaps_ms) - statistics.median(got.gaps_ms), got


def stalls(recorder):
    # The faults are spread over the time from one piece to the next.
    moments = [17 + number * CopySettings().lag_rows // ROUNDS for number in range(ROUNDS)]
    with a_room() as room:
        for context in CONTEXTS:
            ids = prompt(context)
            calm = answer(room, ids, 80 if context < 2000 else 48)
            recorder.row(kind=KIND, context=context, read_ms=calm.first_ms, usual_ms=statistics.median(calm.gaps_ms))
            for fault in FAULTS:
                found = [struck(room, ids, calm.tokens, fault, after=after) for after in moments]
                replayed = max(
                    (one["replayed_tokens"] for _, got in found for one in got.last["recoveries"]), default=0
                )
                recorder.row(
                    kind=KIND, context=context, fault=fault, **quantiles([ms for ms, _ in found]), replayed=replayed
                )


def move(recorder):
    """The election moves a1 to the last layers in mid-answer, because a replica of them has died off the route."""
    with a_room(stages={node: STAGES[node] for node in ("a2", "b1", "b2")}, entries=["e1"]) as room:
        with room.client("b1") as client:
            model = client.get("/mesh/model")
        half_mb = (sum(model["layer_bytes"][15:]) + model["head_bytes"]) // 2**20 + 2
        room.add("a1", "--capacity-mb", str(10 * half_mb), "--kv-reserve", "0.9", "--lane-fraction", "0.1")
        room.wait(replicas=2, timeout_s=300)
        movable_at = time.monotonic() + ElectionSettings().cool_down_s
        room.add("a3", "--layers", "0..15", "--capacity-mb", "4000")
        ids = prompt(CONTEXTS[-1])
        right = answer(room, ids, 900, entries=["e1"]).tokens
        time.sleep(max(0.0, movable_at - time.monotonic()))
        got = answer(room, ids, 900, entries=["e1"], on_token=lambda count: count == 1 and room.kill("b2"))
        assert got.tokens == right, "the move changed the answer"
        usual = statistics.median(got.gaps_ms)
        (moved,) = got.last["recoveries"]
        recorder.row(kind=KIND, move=moved, usual_ms=usual, stall_ms=max(got.gaps_ms) - usual)


def early(recorder):
    """A kill 0.2 s after a new prompt was read."""
    ids, right = prompt(1000), None
    for flag in ("--no-copies", "--copies"):  # only the first room reads it beforehand, and keeps nothing of it
        with a_room(flag, "--prefix-cache-mb", "0") as room:
            right = right or answer(room, ids, 40, route=["a2", "b2"]).tokens
            recorder.row(kind=KIND, early=flag, stall_ms=struck(room, ids, right, "kill last", after=1, pause_s=0.2)[0])


def cost(recorder):
    with a_room() as on, a_room("--no-copies") as off:
        for clients, length in ((1, 256), (8, 32)):
            rates, firsts = [], []
            for number in range(10 * ROUNDS):  # one pair of answers differs by more than the cost
                bodies = [
                    {"tokens": endless(length), "max_tokens": 64, "route": ROUTE, "drafts": False}
                    for _ in range(clients)
                ]
                order = -1 if number % 2 else 1
                ours, theirs = [trio.run(_clients.together, room.nodes["e1"], bodies) for room in (on, off)[::order]][
                    ::order
                ]
                if _clients.rate(theirs):
                    rates.append(_clients.rate(ours) / _clients.rate(theirs))
                firsts.append(sum(one.first_ms for one in theirs) / sum(one.first_ms for one in ours))
            for name, ratios in (("rate", rates), ("first_token", firsts)):
                low, median, high = statistics.quantiles(ratios)
                recorder.row(kind=KIND, clients=clients, **{name: median}, lower_quartile=low, upper_quartile=high)


def turn(recorder):
    """The second turn of a chat at the standbys, and at a lane that joined later and must fetch."""
    with a_room() as room:
        ids = prompt(2000)
        first = answer(room, ids, 16)
        room.add("lane", "--layers", "0..30", "--capacity-mb", "4000")
        room.wait(replicas=3, timeout_s=300)
        for route in (["a2", "b2"], ["lane"]):
            text = [*ids, *first.tokens, *prompt(20)]
            second = answer(room, text, 8, route=route)
            assert second.tokens == answer(room, text, 8).tokens
            recorder.row(kind=KIND, turn=route, first_ms=second.first_ms, of_reading=second.first_ms / first.first_ms)


def slow(recorder):
    """Hosts in namespaces with 10 Mbit/s each and a round trip of 20 ms."""
    if reason := lacking():
        recorder.row(skipped=reason)
        return
    ids = prompt(500)
    for flag in ("--copies", "--no-copies"):
        with ExitStack() as stack:
            net = stack.enter_context(NetLab(len(STAGES)))
            stack.enter_context(delayed(net, 0.010))
            stack.enter_context(net.inside(0))
            room = stack.enter_context(a_room(flag, net=net, entries=()))
            for host in range(net.hosts):
                net.run(host, SHAPER.split())
            client, behind = stack.enter_context(room.client("a1")), []

            def look(count, client=client, behind=behind):
                if count % 60 == 1:
                    behind.append(client.get("/status")["copies_behind"])

            got = answer(room, ids, 602, entries=["a1"], on_token=look)
            recorder.row(
                kind=KIND, slow=flag, first_ms=got.first_ms, gap_ms=statistics.mean(got.gaps_ms), behind=behind
            )


def run() -> None:
    parts = {part.__name__: part for part in (stalls, move, early, cost, turn, slow)}
    for name in os.environ.get("COPIES_PARTS", ",".join(parts)).split(","):
        parts[name](Recorder("copies"))


if __name__ == "__main__":
    run()
