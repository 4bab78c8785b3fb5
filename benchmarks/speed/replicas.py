"""What further devices add for a crowd: rooms of whole replicas against one node, with real weights. Needs root.

Each node is a cgroup with 0.4 of a core, has one thread and no draft model. Its KV cache is full (`cache_filler`).
The first node is also the entry, and the links have TLS.
Four clients for each node ask at once for 32 tokens, and the time runs until the last has them. The rooms take turns, and
a ratio is the median of the rounds' ratios. ``daemon_ms`` and ``workers_ms`` are each node's processor time in a round.

``REPLICAS_MODELS`` (135M-Q8_0) names sizes of SmolLM2 or GGUF files. ``REPLICAS_NODES`` (2,4), ``REPLICAS_ROUNDS`` (5), and
``REPLICAS_ANSWERS`` (1) that each client takes, one after the other. The manual's figures have three rounds and three answers.
"""

import http.client
import itertools
import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass

import numpy as np

from benchmarks import Recorder
from benchmarks.rigs.cache_filler import capacity_flag, fill_caches
from benchmarks.rigs.device_room import DeviceRoom, processor_ms
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.server import TOPICS, file_of

MODELS = os.environ.get("REPLICAS_MODELS", "135M-Q8_0").split(",")
NODES = [int(word) for word in os.environ.get("REPLICAS_NODES", "2,4").split(",")]
ROUNDS = int(os.environ.get("REPLICAS_ROUNDS", "5"))
ANSWERS = int(os.environ.get("REPLICAS_ANSWERS", "1"))
CLIENTS_A_NODE = 4
TOKENS = 32
READY_S = 600

_questions = itertools.count(100)


@dataclass(frozen=True)
class Round:
    tokens_per_s: float
    processor_ms: np.ndarray  # as `processor_ms` has it


def run():
    recorder = Recorder("replicas")
    for name in MODELS:
        model = pulled(file_of(name))
        with room_of(model, 1) as lone:
            for nodes in NODES:
                with room_of(model, nodes) as room:
                    pairs = [(crowd(lone), crowd(room)) for _ in range(ROUNDS)]
                ratios = [round(many.tokens_per_s / one.tokens_per_s, 2) for one, many in pairs]
                one, many = map(_medians, zip(*pairs, strict=True))
                recorder.row(
                    model=model.name, nodes=nodes, ratio=statistics.median(ratios), ratios=ratios, **many, one=one
                )


@contextmanager
def room_of(model, nodes):
    """A room of so many replicas, after its first crowd."""
    with limited_room(model, [model.spec.whole] * nodes) as room:
        crowd(room)
        yield room


@contextmanager
def limited_room(model, ranges):
    """A room with a slow device for each of the ``ranges``, whose KV caches are full."""
    flags = "--draft", "off", *capacity_flag(model, ranges)
    with DeviceRoom(model, *flags) as devices, devices.start(ranges).in_use():
        print("KV caches filled to", fill_caches([node.url for node in devices.room.nodes.values()]), flush=True)
        yield devices.room


def crowd(room):
    """One round in a room."""
    clients = CLIENTS_A_NODE * len(room.nodes)
    before_ms = processor_ms(room)
    began = time.perf_counter()
    with ThreadPoolExecutor(clients) as people:
        tokens = sum(people.map(_ask, [room.nodes["n1"].http] * clients * ANSWERS))
    return Round(tokens / (time.perf_counter() - began), processor_ms(room) - before_ms)


def _ask(address):
    """The number of tokens in one streamed answer. The client is plain, because it shares the machine with the nodes."""
    number = next(_questions)
    question = f"{number}. Write a long story about {TOPICS[number % len(TOPICS)]}."
    body = {"messages": [{"role": "user", "content": question}], "max_tokens": TOKENS, "temperature": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with closing(http.client.HTTPConnection(address, timeout=READY_S)) as connection:
        connection.request("POST", "/v1/chat/completions", json.dumps(body), {"Content-Type": "application/json"})
        text = connection.getresponse().read().decode()
    events = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]
    if not events or not events[-1].get("usage"):
        raise RuntimeError(f"an answer failed: {text[-300:]}")
    return events[-1]["usage"]["completion_tokens"]


def _medians(rounds):
    daemon_ms, workers_ms = np.median([each.processor_ms for each in rounds], axis=0).round().tolist()
    tokens_per_s = round(statistics.median(each.tokens_per_s for each in rounds), 1)
    return {"tokens_per_s": tokens_per_s, "daemon_ms": daemon_ms, "workers_ms": workers_ms}
