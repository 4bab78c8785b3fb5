"""A node's real memory (PSS) at its peak, against ``--capacity-mb``, while more is asked of it than its KV budget holds.

Two nodes hold all of SmolLM2-135M, so each also keeps copies of the other's sessions. They get a prompt of 0.95 of the announced
context, then parallel streams that together need three times the context, beside requests with a grammar. Every stream must give
the tokens that it gives alone. ``overhead_mb`` is the peak of the larger node beyond its capacity. The two nodes share libraries
and mapped weights, so those count in full here. ``peaks_mb`` has each kind of process's peak without those files.

``MEMORY_KIND`` is a GGUF quantisation (default Q8_0) or ``torch``. ``MEMORY_KV_MB`` (12,35,70) lists what the capacities leave
for KV. ``MEMORY_ANSWER_TOKENS`` (24) is the length of the streams' answers; their prompts take the rest.
"""

import contextlib
import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.askers import random_ids
from benchmarks.rigs.smollm2_gguf import CHECKPOINT, smollm2_gguf
from meshd import system
from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import ensure
from meshd.client import RequestFailed
from meshd.vocabulary import MB

KIND = os.environ.get("MEMORY_KIND", "Q8_0")
KV_MB = [int(text) for text in os.environ.get("MEMORY_KV_MB", "12,35,70").split(",")]
STREAMS = 8
ANSWER_TOKENS = int(os.environ.get("MEMORY_ANSWER_TOKENS", "24"))
GUIDED = 8  # requests with a grammar, so that each node is likely to be the exit of one
SAMPLE_S = 0.1


def run():
    if KIND == "torch":
        spec, store = ensure(CHECKPOINT)
    else:
        model = smollm2_gguf(KIND)
        spec, store = model.spec, model.path.parent
    recorder = Recorder("memory")
    for kv_mb in KV_MB:
        measure(recorder, spec, store, kv_mb)


def measure(recorder, spec, store, kv_mb):
    capacity_mb = -(-spec.weight_bytes(spec.whole) // MB) + kv_mb
    flags = ["--threads", "1", "--layers", str(spec.whole), "--capacity-mb", str(capacity_mb), "--kv-reserve", "0.02"]
    with LocalRoom(spec.name, store=store, common=flags) as room:
        pids = [room.add(name).process.pid for name in ("n1", "n2")]
        room.wait(replicas=2, timeout_s=300)
        idle_mb, peaks, parts, done = max(map(node_mb, pids)), [], Counter(), threading.Event()

        def watch():
            while not done.wait(SAMPLE_S):
                peaks.append(max(map(node_mb, pids)))
                for member in (each for pid in pids for each in (pid, *system.descendants(pid))):
                    parts[module_of(member)] = max(parts[module_of(member)], own_mb(member))

        began = time.monotonic()
        with ThreadPoolExecutor(1) as watcher:
            watching = watcher.submit(watch)
            try:
                facts = load(room)
            finally:
                done.set()
            watching.result()
    recorder.row(
        kind=KIND,
        capacity_mb=capacity_mb,
        kv_mb=kv_mb,
        idle_mb=idle_mb,
        peak_mb=max(peaks),
        overhead_mb=max(peaks) - capacity_mb,
        peaks_mb=dict(+parts),
        seconds=time.monotonic() - began,
        **facts,
    )


def load(room):
    def ask(body):
        with room.client("n1", timeout_s=3600) as client:
            return client.post("/chain", body)

    def body(seed, length, tokens):
        ids = random_ids(seed, length - 12, 40_000)
        return {"tokens": ids + ids[-2:] * 6, "max_tokens": tokens, "route": ["n1"]}  # a repetition does not end early

    with room.client("n1") as client:
        context = client.get("/v1/models")["data"][0]["context_length"]
    try:
        ask(body("over", context + 1, 1))
        raise AssertionError("a prompt beyond the context was answered")
    except RequestFailed as refused:
        if refused.error["code"] != "context_length_exceeded":
            raise
    longest = ask(body("long", int(0.95 * context), context))
    bodies = [body(seed, max(16, 3 * context // STREAMS - ANSWER_TOKENS), ANSWER_TOKENS) for seed in range(2)]
    with ThreadPoolExecutor(STREAMS + 1) as clients, room.client("n1", timeout_s=3600) as client:
        guided = {"model": room.model, "prompt": "Yes or no?", "guided_choice": ["yes", "no"]}
        grammar = clients.submit(lambda: [client.post("/v1/completions", guided) for _ in range(GUIDED)])
        together = list(clients.map(ask, bodies * (STREAMS // 2)))
        grammar.result()
    alone = [ask(each)["tokens"] for each in bodies] * (STREAMS // 2)
    assert [answer["tokens"] for answer in together] == alone, "the crowd changed a token"
    return {
        "context": context,
        "longest": longest["usage"]["total_tokens"],
        "crowd_tokens": sum(answer["usage"]["total_tokens"] for answer in together),
        "moved_or_waited": sum(bool(answer["recoveries"]) for answer in together),
    }


def module_of(pid):
    with contextlib.suppress(OSError, ValueError):
        words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
        return words[words.index("-m") + 1]
    return "ended"


def own_mb(pid):
    with contextlib.suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) // 1024
    return 0


def node_mb(pid):
    """What a daemon and its workers would take alone on a device: their own pages, and each mapped file's pages once."""
    own_kb, resident_kb, mapping, files = 0, 0, (), {}
    for member in (pid, *system.descendants(pid)):
        try:
            lines = Path(f"/proc/{member}/smaps").read_text().splitlines()
        except OSError:  # it has just ended
            continue
        for line in lines:
            if line.startswith("Rss:"):
                resident_kb = int(line.split()[1])
            elif line.startswith("Anonymous:"):
                anonymous_kb = int(line.split()[1])
                own_kb += anonymous_kb
                files[mapping] = max(files.get(mapping, 0), resident_kb - anonymous_kb)
            elif line[0] in "0123456789abcdef":
                mapping = tuple(line.split()[2:5])
    return (own_kb + sum(files.values())) // 1024


if __name__ == "__main__":
    run()
