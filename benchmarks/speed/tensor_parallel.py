"""Tensor parallelism: one stream on a node whose replica shares its products, against a node of the same room without the flag.

Every node has all layers and one core. Links are loopback, and, as root, network namespaces behind a switch with 1 Gbit/s and
a delay. The switch runs on the same cores, which counts against the pair. Both nodes must give the same tokens. Then the partner
is killed in mid-answer. The shapes 1B and 8B are a Llama 3's, with random weights.

``TENSOR_SHAPES`` (1B), ``TENSOR_DELAYS_MS`` (0.3), ``TENSOR_ROUNDS`` (5).
"""

import os
import statistics
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs import askers
from benchmarks.rigs.delay import delayed
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.random_gguf import random_gguf
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.local_room import LocalRoom
from meshd.links.identity import mesh_key
from tests.rooms import streamed, until

DELAYS_MS = [float(text) for text in os.environ.get("TENSOR_DELAYS_MS", "0.3").split(",") if text]
ROUNDS = int(os.environ.get("TENSOR_ROUNDS", "5"))
TOKENS = 12
IDS = askers.random_ids(1, 8, 40_000)


def run():
    record, missing = Recorder("tensor_parallel"), lacking()
    if missing:
        record.row(delays_ms=DELAYS_MS, skipped=missing)
    FOLDER.mkdir(exist_ok=True)
    for shape in os.environ.get("TENSOR_SHAPES", "1B").split(","):
        model = pulled(random_gguf(FOLDER, shape))
        for delay_ms in (0.0, *(() if missing else DELAYS_MS)):
            with ExitStack() as stack:
                _compare(_room(stack, model, delay_ms), partial(record.row, shape=shape, delay_ms=delay_ms))


def _room(stack, model, delay_ms):
    net = stack.enter_context(NetLab(3)) if delay_ms else None
    if net:
        stack.enter_context(delayed(net, delay_ms / 1e3, mbit=1000))
        stack.enter_context(net.inside(0))
    key = new_mesh_key(Path(stack.enter_context(tempfile.TemporaryDirectory())))
    flags = [*key, "--threads", "1", "--layers", str(model.spec.whole), "--capacity-mb", "7000", "--no-admit"]
    api_key = mesh_key.load(Path(key[1])).api_keys()[0]
    room = stack.enter_context(LocalRoom(model.name, store=model.path.parent, common=flags, key=api_key))
    cores = sorted(os.sched_getaffinity(0))  # else the kernel wakes the partner on the leader's core
    for host, name in enumerate(("leader", "partner", "alone")):
        core = ["taskset", "-c", str(cores[host % 2])]
        address, within = (net.address(host), net.words(host, core)) if net else (f"127.0.0.{2 + host}", core)
        room.add(name, *([] if name == "alone" else ["--tensor-parallel"]), host=address, within=within)
    room.wait(replicas=3, timeout_s=240)
    return room


def _compare(room, row):
    def ask(name, **fault):
        with room.client(name) as client:
            return streamed(client, prompt=None, tokens=IDS, max_tokens=TOKENS, route=[name], drafts=False, **fault)

    with room.client("leader") as client:
        until(
            lambda: (status := client.get("/status"))["partner"] or "round trip" in str(status["warnings"]), "pairing"
        )
        right, rates = ask("alone").tokens, []
        ask("leader")  # the shares settle
        for number in range(ROUNDS):
            answers = {name: ask(name) for name in ("leader", "alone")[:: -1 if number % 2 else 1]}
            assert answers["leader"].tokens == right, "the pair changed the answer"
            rates.append([answers[name].final["timings"]["tokens_per_s"] for name in ("leader", "alone")])
        gains, status = [ours / alone for ours, alone in rates], client.get("/status")
        assert ask("leader", strike=lambda _names: room.kill("partner"), after=3).tokens == right
    row(
        alone_per_s=statistics.median(alone for _, alone in rates),
        gain=statistics.median(gains),
        least=min(gains),
        most=max(gains),
        shared_products=status["counters"]["shared_products"],
        pairing=[event["text"] for event in room.nodes["leader"].events() if event["ev"] == "paired"]
        or status["warnings"],
    )


if __name__ == "__main__":
    run()
