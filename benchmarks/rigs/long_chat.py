"""A chat with a model of `tests.models.real_shapes` in two pipeline stages, whose nodes are killed at chosen tokens.

Nodes whose names begin with "a" hold the first stage, those with "b" the second, and "whole" holds all layers.
"""

import random
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

from benchmarks.rigs.askers import Streamed
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from meshd.links.identity import mesh_key
from meshd.vocabulary import MB
from tests.rooms import mapped_bytes

TIMEOUT_S = 600
POLL_S = 0.25


@dataclass(frozen=True)
class Kill:
    """Kills ``node`` after so many tokens of the prompt or of the response."""

    node: str
    after: int


def random_prompt(length, seed=0):
    return random.Random(f"{length} {seed}").choices(range(3, 250), k=length)


@contextmanager
def staged_room(model, names, *flags):
    """Yield a keyed room in which all of these nodes are ready. The stages meet at the boundary nearest the middle."""
    layers = model.spec.num_layers
    cut = min(model.spec.boundaries(model.stride), key=lambda boundary: abs(2 * boundary - layers))
    ranges = {"a": f"0..{cut}", "b": f"{cut}..{layers}", "w": f"0..{layers}"}
    capacity_mb = 1500 + 2 * model.spec.weight_bytes(model.spec.whole) // MB
    with tempfile.TemporaryDirectory() as folder:
        key = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        common = [*key, "--offline", "--threads", "1", "--capacity-mb", str(capacity_mb), *flags]
        with LocalRoom(model.name, model.path.parent, common=common, key=api_key) as room:
            for name in names:
                room.add(name, "--layers", ranges[name[0]])
            wait_until_admitted(room)
            yield room


def poll(condition, what):
    """Wait for a condition, asking rarely enough to leave the CPU to the nodes."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(POLL_S)


def running(room):
    return [name for name, node in room.nodes.items() if node.alive]


def _wait_for_hives(room, condition, what):
    for name in running(room):
        with room.client(name) as client:
            poll(lambda: condition(first_hive(client)), f"{name} sees {what}")


def wait_until_admitted(room):
    room.wait(timeout_s=TIMEOUT_S)
    count = len(running(room))
    _wait_for_hives(room, lambda hive: sum(replicas for *_, replicas in hive.stages) == count, "every replica")


def wait_for_spares(room):
    _wait_for_hives(room, lambda hive: len(hive.slowdowns) == 2 and all(hive.slowdowns.values()), "both spares")


def respond(room, entry, prompt, length, *, route=None, in_prefill=None, in_decode=None):
    """Return the greedy response through ``entry``, with an optional `Kill` in each phase."""
    response = Streamed(time.perf_counter())
    request = {"tokens": prompt, "max_tokens": length, "temperature": 0} | ({"route": route} if route else {})

    def kill_in_prefill():
        with room.client(entry) as client:
            while not has_ended and not response.tokens:
                if any(row["read"] >= in_prefill.after for row in client.get("/status")["reading"]):
                    room.kill(in_prefill.node)
                    return
                time.sleep(POLL_S)

    has_ended = False
    with ThreadPoolExecutor(1) as pool, room.client(entry, timeout_s=10 * TIMEOUT_S) as client:
        killer = pool.submit(kill_in_prefill) if in_prefill else None
        try:
            for piece in client.stream(None, patience_s=TIMEOUT_S, **request):
                before = len(response.tokens)
                response.tokens += piece.tokens
                response.times += [time.perf_counter()] * len(piece.tokens)
                response.last = piece.final or response.last
                if in_decode and before < in_decode.after <= len(response.tokens):
                    room.kill(in_decode.node)
        finally:
            has_ended = True
        if killer:
            killer.result()
    return response


def cached_tokens(response):
    return response.last["usage"]["prompt_tokens_details"]["cached_tokens"]


def failover_from(node, response):
    """Return the figures of the failover from ``node``."""
    recoveries = [each for each in response.last["recoveries"] if each["from"] == node]
    assert recoveries, f"the kill of {node} missed the request: {response.last['recoveries']}"
    return {
        "recomputed": sum(each["replayed_tokens"] for each in recoveries),
        "restored": sum(each["copied_tokens"] for each in recoveries),
        "from_disk": recoveries[-1]["from_disk"],
        "stall_ms": max(each["stall_ms"] for each in recoveries),
        "longest_gap_ms": max(response.gaps_ms),
        "usual_gap_ms": statistics.median(response.gaps_ms),
    }


def _processes(room, name):
    daemon = psutil.Process(room.nodes[name].process.pid)
    return [daemon, *daemon.children(recursive=True)]


def cpu_seconds(room):
    """Return the CPU time of all running nodes so far, including their workers that have ended."""
    return sum(sum(process.cpu_times()[:4]) for name in running(room) for process in _processes(room, name))


def engine_rss_mb(room, name):
    """Return the resident memory of a node's largest process, without mapped files."""
    return max(mapped_bytes(process.pid, "RssAnon") for process in _processes(room, name)) / MB


def replicated_bytes(room):
    total = 0
    for name in running(room):
        with room.client(name) as client:
            total += client.get("/status")["counters"]["copy_sent_bytes"]
    return total
