"""What a draft head and further devices gain with recurrent layers, on random models. Needs root, and 8 GB of disk.

It is a part of `one_answer`, with the same devices. ``RECURRENT_ROOMS`` chooses among these:

    N:KIND    one answer on N devices, ``whole`` on each or ``divided``, against one device with ``--draft off``. The model is a
              quarter of Qwen3.8-27B: 16 of its layers, a quarter of its vocabulary, and its draft head, 4 GB together. The head
              pays its real cost, but a script makes 80 % of its guesses right (`stand_in_head`). A whole replica takes 5 GB
    prompt    4,000 tokens on four whole replicas of a small model, against one

A device has its limit only once it has loaded the model.
"""

import os
import statistics
import tempfile
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from benchmarks import Recorder
from benchmarks.rigs.cgroups import ProcessorShare
from benchmarks.rigs.device_room import CORES
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.random_gguf import add_tokenizer
from benchmarks.rigs.random_qwen import Shape, random_qwen
from benchmarks.rigs.stand_in_head import stand_in
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange

PART_OF = "one_answer"
ROOMS = os.environ.get("RECURRENT_ROOMS", "1:whole,2:whole,4:divided,prompt").split(",")
ROUNDS = int(os.environ.get("ONE_ANSWER_ROUNDS", "5"))
LARGE = Shape(
    layers=16, hidden=5120, feed=17408, heads=24, kv_heads=4, state_heads=48, state_groups=16, draft_head=True
)
SMALL = Shape(layers=16, hidden=768, feed=2560, heads=6, kv_heads=2, state_heads=12, state_groups=12)
VOCABULARY = 248_320 // 4
RIGHT = 0.8
HEAD_LAYERS = 4  # a divided model is cut as if the logits and the guesses were so many
QUESTION = list(range(300, 308))
TOKENS = 41
PLAIN_TOKENS = 6  # the reference's speed does not depend on the text
PROMPT_TOKENS = 4000
READY_S = 900


def run():
    measure(Recorder("recurrent"))


def measure(recorder):
    if rooms := [room for room in ROOMS if room != "prompt"]:
        _answers(recorder, model_of("random-large", LARGE), rooms)
    if "prompt" in ROOMS:
        _prompt(recorder, model_of("random-small", SMALL))


def model_of(name, shape):
    """The pulled model. Its file goes after the pull."""
    path = FOLDER / f"{name}.gguf"
    if ModelStore.under(FOLDER).find(name) is None:
        FOLDER.mkdir(exist_ok=True)
        pulled(random_qwen(path, shape, partial(add_tokenizer, size=VOCABULARY)))
        path.unlink()
    return pulled(path)


def _answers(recorder, model, rooms):
    with stand_in() as head, _room(model, "1:whole", "off") as lone:
        with lone.unlimited():
            answer = lone.ask(QUESTION, TOKENS)["tokens"]
        for name in rooms:
            with _room(model, name, "auto", head.within) as room:
                head.expect(QUESTION, answer, RIGHT)
                room.ask(QUESTION, TOKENS // 4)
                ratios = []
                for _ in range(ROUNDS):
                    head.expect(QUESTION, answer, RIGHT)
                    got = room.ask(QUESTION, TOKENS)
                    if got["tokens"] != answer:
                        raise RuntimeError(f"the room {name} changed the answer")
                    plain = lone.ask(QUESTION, PLAIN_TOKENS)
                    ratios.append(round(got["timings"]["tokens_per_s"] / plain["timings"]["tokens_per_s"], 2))
            plain_ms = 1000 / plain["timings"]["tokens_per_s"]
            _record(recorder, f"recurrent:{name}", ratios, got, plain_ms=plain_ms, drafts=got["drafts"])


def _prompt(recorder, model):
    random = np.random.default_rng(1)
    with _room(model, "1:whole", "off") as lone, _room(model, "4:whole", "off") as room:
        ratios = []
        for _ in range(ROUNDS):
            prompt = random.integers(300, VOCABULARY, PROMPT_TOKENS).tolist()
            alone_s, plain = _timed(lone, prompt)
            shared_s, got = _timed(room, prompt)
            if got["tokens"] != plain["tokens"]:
                raise RuntimeError("the replicas changed the answer")
            ratios.append(round(alone_s / shared_s, 2))
    _record(recorder, "recurrent:prompt", ratios, got, alone_s=alone_s)


def _timed(room, prompt):
    began = time.perf_counter()
    got = room.ask(prompt, 1)
    return time.perf_counter() - began, got


def _record(recorder, name, ratios, last, **more):
    route = [hop["layers"] for hop in last["route"]]
    recorder.row(room=name, ratio=statistics.median(ratios), ratios=ratios, route=route, **more)


class _Devices:
    """A room whose nodes have a processor share each."""

    def __init__(self, room, shares):
        self._room = room
        self._shares = shares

    @contextmanager
    def unlimited(self):
        for share in self._shares:
            share.limit(1.0)
        yield
        for share in self._shares:
            share.limit(CORES)

    def ask(self, prompt, tokens):
        with self._room.client("n1", timeout_s=READY_S) as client:
            return client.post("/chain", {"tokens": prompt, "temperature": 0.7, "seed": 7, "max_tokens": tokens})


@contextmanager
def _room(model, name, draft, within=()):
    count, kind = name.split(":")
    count = int(count)
    layers = model.spec.num_layers
    starts = [(layers + HEAD_LAYERS) * number // count for number in range(count)]
    ranges = [LayerRange(*edge) for edge in pairwise([*starts, layers])]
    if kind == "whole":
        ranges = [model.spec.whole] * count
    with ExitStack() as stack:
        shares = [stack.enter_context(ProcessorShare(f"{index}-of-{count}-{draft}", CORES)) for index in range(count)]
        key = new_mesh_key(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        common = [
            *key,
            "--threads",
            "1",
            "--draft",
            draft,
            "--capacity-mb",
            "6500",
            "--offline",
            "--spare-disk-mb",
            "0",
        ]
        room = stack.enter_context(LocalRoom(model.name, model.path.parent, common=common))
        devices = _Devices(room, shares)
        with devices.unlimited():
            for number, (share, held) in enumerate(zip(shares, ranges, strict=True), 1):
                room.add(f"n{number}", "--layers", str(held), through=[*share.within, *within])
            room.wait(nodes=count, replicas=ranges.count(ranges[0]), timeout_s=READY_S)
        yield devices
