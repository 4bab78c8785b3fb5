"""What a draft head gains on shards of the largest MoE models, with real layer shapes and random weights. Needs root.

A model has some or all of its layers at full width, and an output matrix in proportion. Its devices are CPU quotas in
network namespaces. The reference is the same room without drafts, in turns, and every response must equal it.

``scripted``  A script makes 80 % of the draft tokens right. Each takes the share of a pass that the head has in the whole
              model. The shards are ``even``, as the election makes them, or ``balanced`` for the last one's extra work.
``delayed``   The same, with links of 2 ms.
``plan``      The head computes itself, and 85 % are right, as ``meshd plan`` assumes for code.
``rejected``  The head drafts by itself, so all its tokens are wrong. One client asks, and then eight at once.

    HEADS_FAMILIES   glm-4.7-flash,glm-5.2,glm-5.3-flash     also mimo-v2.5 and qwen3.8-flash-next
    HEADS_SHARDS     2,4
    HEADS_PARTS      scripted,delayed,plan,rejected
    HEADS_ROUNDS     5
"""

import math
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from benchmarks import Recorder, ratio_fields
from benchmarks.rigs.delay import delayed
from benchmarks.rigs.device_room import SEED, DeviceRoom, shards
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.single_response import planned_speed
from benchmarks.rigs.stand_in_head import stand_in
from benchmarks.rigs.versions import in_turns
from meshd.chain.routing.cost import head_layers
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.models.real_shapes import FAMILIES, write_scaled
from tests.models.real_shapes.layouts import layout_of

NAMES = os.environ.get("HEADS_FAMILIES", "glm-4.7-flash,glm-5.2,glm-5.3-flash").split(",")
SHARDS = [int(text) for text in os.environ.get("HEADS_SHARDS", "2,4").split(",")]
PARTS = os.environ.get("HEADS_PARTS", "scripted,delayed,plan,rejected").split(",")
ROUNDS = int(os.environ.get("HEADS_ROUNDS", "5"))
# Each model has this many layers and experts. With fewer experts, the tokens of a window would share too many of them.
SIZES = {
    "glm-4.7-flash": (47, 32),
    "glm-5.2": (8, 48),
    "glm-5.3-flash": (8, 48),
    "mimo-v2.5": (8, 48),
    "qwen3.8-flash-next": (24, 64),
}
CORES = 1.6  # The devices of a room share this many equally.
ACCEPTANCE_RATE = 0.8
PLANNED_ACCEPTANCE_RATE = 0.85
PROMPT = list(range(300, 308))
# Random weights give flat logits. Without top_k, sampling them takes ten times as long as sampling a trained model's.
SAMPLING = {"temperature": 0.7, "top_k": 40, "seed": SEED}
TOKENS = 51
PLAIN_TOKENS = 7  # The reference's speed does not depend on the text.
CLIENTS = 8
DELAY_MS = 2
OUTPUT_BYTES_PER_WEIGHT = 8.5 / 4.5  # The output matrix is in Q8_0, and the layers are in Q4_K.


def model_of(name):
    """Return the pulled model. Its file is deleted after the pull."""
    path = FOLDER / f"{name}-scaled.gguf"
    if ModelStore.under(FOLDER).find(path.stem) is None:
        FOLDER.mkdir(exist_ok=True)
        pulled(write_scaled(name, path, *SIZES[name]))
        path.unlink()
    return pulled(path)


def head_share(name):
    """Return the weights that a draft token reads, as a fraction of those that a token of the whole model reads."""
    config = FAMILIES[name]
    expert_share = config.used_experts / config.experts
    layers = [
        sum(math.prod(shape) * (expert_share if "_exps" in tensor else 1) for tensor, shape in layer.items())
        for layer in layout_of(config).layers
    ]
    output = config.vocabulary * config.hidden * OUTPUT_BYTES_PER_WEIGHT
    return (layers[config.layers] + output) / (sum(layers[: config.layers]) + output)


def balanced_shards(model, count, share):
    layers = model.spec.num_layers
    work = (layers + head_layers(model.planned_spec)) * (1 + share)
    starts = [min(round(work * number / count), layers - count + number) for number in range(count)]
    return [LayerRange(*edge) for edge in pairwise([*starts, layers])]


class HeadRoom:
    """A started `DeviceRoom` whose draft head follows the script ``head``."""

    def __init__(self, devices, head):
        self._devices = devices
        self._head = head
        reference = self._ask(TOKENS, drafts=False)
        self._tokens = reference.tokens
        self.pass_cpu_ms = reference.cpu_ms[1].sum() / (len(reference.tokens) - 1)

    def _ask(self, tokens, *, drafts):
        return self._devices.ask(tokens=PROMPT, max_tokens=tokens, drafts=drafts, **SAMPLING)

    def speedup(self, acceptance_rate=None, draft_cpu_ms=None):
        """Compare responses with drafts to those without. If no rate is given, the head drafts by itself."""
        ratios, speeds = [], []
        for number in range(ROUNDS):
            if acceptance_rate is None:
                self._head.stand_back()
            else:
                self._head.expect(PROMPT, self._tokens, acceptance_rate, draft_cpu_ms)
            if not number:  # The entry node measures the cost of drafting during its first response.
                self._ask(TOKENS // 3, drafts=True)
            got = {on: self._ask(TOKENS if on else PLAIN_TOKENS, drafts=on) for on in in_turns((False, True), number)}
            if got[True].tokens != self._tokens:
                raise RuntimeError("draft tokens changed the response")
            ratios.append(got[True].tokens_per_s / got[False].tokens_per_s)
            speeds.append(got[True].tokens_per_s)
        daemon_share, workers_share = (got[True].cpu_ms / got[True].decode_ms / self._devices.cores).round(2).tolist()
        return {
            **ratio_fields(ratios),
            "tokens_per_s": statistics.median(speeds),
            "drafts": got[True].final["drafts"],
            "daemon_share": daemon_share,
            "workers_share": workers_share,
        }

    def speedup_of_many_clients(self):
        self._head.stand_back()
        ratios = []
        for number in range(ROUNDS):
            took_s = {on: self._serve_clients(f"{number}{on:d}", drafts=on) for on in in_turns((False, True), number)}
            ratios.append(took_s[False] / took_s[True])
        return ratio_fields(ratios)

    def _serve_clients(self, label, *, drafts):
        def ask(client):
            body = {"tokens": [int(label), 300 + client], "max_tokens": PLAIN_TOKENS, **SAMPLING}
            return self._devices.post("/chain", body | {"drafts": drafts})

        with self._devices.in_use(), ThreadPoolExecutor(CLIENTS) as pool:
            began = time.perf_counter()
            list(pool.map(ask, range(CLIENTS)))
            return time.perf_counter() - began


def measure(model, ranges, share, parts):
    flags = "--capacity-mb", "9000", "--spare-disk-mb", "0"
    cores = min(CORES / len(ranges), 1.0)
    with stand_in() as head, NetLab(len(ranges)) as net, DeviceRoom(model, *flags, cores=cores, net=net) as devices:
        devices.start(ranges, head.within).settle(0)
        room = HeadRoom(devices, head)
        if "plan" in parts:
            row = room.speedup(PLANNED_ACCEPTANCE_RATE)
            planned = planned_speed(devices, "auto")
            yield {
                "part": "plan",
                "planned_over_measured": planned["with_guesses"]["code"] / row["tokens_per_s"],
                "without_drafts": planned["tokens_per_s"] * row["ratio"] / row["tokens_per_s"],
                **row,
            }
        if "scripted" in parts:
            yield {"part": "scripted", "delay_ms": 0, **room.speedup(ACCEPTANCE_RATE, share * room.pass_cpu_ms)}
        if "rejected" in parts:
            yield {"part": "rejected", "clients": 1, **room.speedup()}
            yield {"part": "rejected", "clients": CLIENTS, **room.speedup_of_many_clients()}
        if "delayed" in parts:  # The delaying switch replaces the bridge for good, so this part comes last.
            with delayed(net, DELAY_MS / 1000):
                row = room.speedup(ACCEPTANCE_RATE, share * room.pass_cpu_ms)
            yield {"part": "scripted", "delay_ms": DELAY_MS, **row}


def run() -> None:
    recorder = Recorder("heads")
    if missing := lacking():
        recorder.row(skipped=missing)
        return
    for name in NAMES:
        model, share = model_of(name), head_share(name)
        for count in SHARDS:
            even, balanced = shards(model, count), balanced_shards(model, count, share)
            rooms = [("even", even, PARTS)]
            if balanced != even and (scripted := {"scripted", "delayed"} & set(PARTS)):
                rooms.append(("balanced", balanced, scripted))
            for kind, ranges, parts in rooms:
                for row in measure(model, ranges, share, parts):
                    recorder.row(
                        model=name, head_share=share, shards=kind, layers=[len(each) for each in ranges], **row
                    )


if __name__ == "__main__":
    run()
