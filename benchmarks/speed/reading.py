"""Long prompts: what further devices add to a prefill, and what five questions about one document cost. Needs root.

Each node is a cgroup with 0.4 of a core, as in ``replicas``. A room is ``one`` node, or four: ``whole`` on each, ``divided``
in quarters, or two replicas of its ``halves``. Every node's KV cache is full.

* ``speedups``: one node's time to the first token over the room's.
* ``five_over_one``: the processor time of five questions at once, with 16 tokens of answer each, over that of one.

``READING_MODEL`` (135M-Q8_0) names a size of SmolLM2 or a GGUF file. ``READING_ROOMS`` (whole,divided), ``READING_ROUNDS`` (3),
``READING_TOKENS`` (4000) of the prompt and ``READING_DOCUMENT`` (2000) of the document; 0 leaves that part out.
"""

import http.client
import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise

from benchmarks import Recorder
from benchmarks.rigs.cache_filler import document
from benchmarks.rigs.device_room import processor_ms
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.replicas import READY_S, limited_room
from benchmarks.speed.server import TOPICS, file_of
from meshd.vocabulary import LayerRange

MODEL = os.environ.get("READING_MODEL", "135M-Q8_0")
ROOMS = list(filter(None, os.environ.get("READING_ROOMS", "whole,divided").split(",")))
ROUNDS = int(os.environ.get("READING_ROUNDS", "3"))
TOKENS = int(os.environ.get("READING_TOKENS", "4000"))
DOCUMENT = int(os.environ.get("READING_DOCUMENT", "2000"))
NODES = 4
PARTS = {"whole": 1, "halves": 2, "divided": 4}
ANSWER_TOKENS = 16
SETTLE_S = 2.0  # for copies to end


def run():
    recorder = Recorder("reading")
    model = pulled(file_of(MODEL))
    with limited_room(model, [model.spec.whole]) as lone:
        _record_questions(recorder, lone, model=model.name, room="one")
        for kind in ROOMS:
            edges = [model.spec.num_layers * part // PARTS[kind] for part in range(PARTS[kind] + 1)]
            ranges = [LayerRange(*edge) for edge in pairwise(edges)] * (NODES // PARTS[kind])
            with limited_room(model, ranges) as room:
                _record_speed(recorder, lone, room, model=model.name, room=kind)
                _record_questions(recorder, room, model=model.name, room=kind)


def _record_speed(recorder, lone, room, /, **labels):
    if TOKENS:
        pairs = [(_round(lone, TOKENS, 1, 1), _round(room, TOKENS, 1, 1)) for _ in range(ROUNDS)]
        speedups = [round(one["seconds"] / many["seconds"], 2) for one, many in pairs]
        one, many = pairs[0]
        recorder.row(**labels, speedup=statistics.median(speedups), speedups=speedups, **many, one=one)


def _record_questions(recorder, room, /, **labels):
    if DOCUMENT:
        pairs = [[_round(room, DOCUMENT, count, ANSWER_TOKENS) for count in (1, 5)] for _ in range(ROUNDS)]
        ratios = [round(five["processor_ms"] / one["processor_ms"], 2) for one, five in pairs]
        one, five = pairs[0]
        recorder.row(**labels, five_over_one=statistics.median(ratios), ratios=ratios, **five, one=one)


def _round(room, tokens, questions, max_tokens):
    """The figures of so many questions at once about a new document."""
    text = document(tokens)
    texts = [f"{text}\n\nWhat does this say about {topic}? Answer at length." for topic in TOPICS[:questions]]
    before_ms = processor_ms(room)
    began = time.perf_counter()
    with ThreadPoolExecutor(questions) as people:
        usages = list(people.map(lambda text: _usage(room.nodes["n1"].http, text, max_tokens), texts))
    seconds = time.perf_counter() - began
    time.sleep(SETTLE_S)
    daemon_ms, workers_ms = (processor_ms(room) - before_ms).round().tolist()
    return {
        "seconds": round(seconds, 2),
        "tokens": usages[0]["prompt_tokens"],
        "cached": sorted(usage["prompt_tokens_details"]["cached_tokens"] for usage in usages),
        "processor_ms": sum(daemon_ms + workers_ms),
        "daemon_ms": daemon_ms,
        "workers_ms": workers_ms,
    }


def _usage(address, text, max_tokens):
    body = {"messages": [{"role": "user", "content": text}], "max_tokens": max_tokens, "temperature": 0}
    with closing(http.client.HTTPConnection(address, timeout=READY_S)) as connection:
        connection.request("POST", "/v1/chat/completions", json.dumps(body), {"Content-Type": "application/json"})
        answer = json.load(connection.getresponse())
    if "usage" not in answer:
        raise RuntimeError(f"an answer failed: {answer}")
    return answer["usage"]
