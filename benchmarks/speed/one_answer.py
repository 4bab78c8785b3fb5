"""What guesses and further devices gain for one answer, with SmolLM2-1.7B Q4_K_M and its trained draft. Needs root.

``ONE_ANSWER_PARTS`` chooses among these:

    rows      the time of a step with 2, 3 and 4 rows against one row, on one thread, behind each of ``ONE_ANSWER_CONTEXTS``
    devices   one answer in each of ``ONE_ANSWER_ROOMS``, against one device with ``--draft off``
    losses    in those rooms, a draft model that is never right, and eight clients at once; against ``"drafts": false``
    recurrent the rooms of `recurrent.py`, which has models of its own

Each device is a cgroup with 0.4 of a core and one thread, in a network namespace, and pays for its own draft. A ratio is the
median of ``ONE_ANSWER_ROUNDS`` (5). `rigs/single_response.py` explains the rooms' names and the rows. Here, ``limit`` leaves
out the control, which the benchmark `overhead` adds.
"""

import os
import shutil
import statistics
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import gguf
import numpy as np

from benchmarks import Recorder, ratio_fields
from benchmarks.rigs.device_room import chat
from benchmarks.rigs.gguf_file import pulled
from benchmarks.rigs.single_response import Workload, lone_devices, measure_room, named_rooms
from benchmarks.speed import recurrent
from benchmarks.speed.server import DRAFT, PROSE, file_of
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.vocabulary import MB

MODEL = os.environ.get("ONE_ANSWER_MODEL", "1.7B-Q4_K_M")
PARTS = os.environ.get("ONE_ANSWER_PARTS", "rows,devices,losses,recurrent").split(",")
CONTEXTS = [int(tokens) for tokens in os.environ.get("ONE_ANSWER_CONTEXTS", "64,2048").split(",")]
ROOMS = os.environ.get("ONE_ANSWER_ROOMS", "1:whole:0,2:divided:0,4:divided:0,4:whole:0,4:divided:5,4:whole:5")
ROUNDS = int(os.environ.get("ONE_ANSWER_ROUNDS", "5"))
ROWS = (1, 2, 3, 4)
STEPS = 15  # of each size
TOKENS = 64
CLIENTS = 8


def run():
    recorder = Recorder("one_answer")
    if "recurrent" in PARTS:
        recurrent.measure(recorder)
    if "rows" in PARTS:
        _rows(recorder, pulled(file_of(MODEL)))
    if "devices" in PARTS:
        work = Workload(file_of(MODEL), file_of(DRAFT), ROUNDS, TOKENS)
        with lone_devices(work, work.versions) as (lone,):
            for room in ROOMS.split(","):
                measure_room(recorder.row, work, room, lone)
    if "losses" in PARTS:
        for room in ROOMS.split(","):
            _losses(recorder, room)


def _rows(recorder, model):
    whole = model.spec.whole
    ids = np.random.default_rng(1).integers(100, 40_000, max(CONTEXTS) + max(ROWS))
    kernels = choose_kernels("auto", "").kernels
    with closing(LlamaStage(model.path, whole, threads=1, kv_bytes=2000 * MB, kernels=kernels)) as stage:
        state = stage.state(whole)
        for context in CONTEXTS:
            state.truncate(context)
            unread = ids[state.have : context]
            stage.step(whole, [Item(state, state.have, len(unread), 0, context, unread)], logits=True)
            times = defaultdict(list)
            for rows in [size for size in ROWS * 3 for _ in range(STEPS // 3)]:
                began = time.thread_time()
                stage.step(
                    whole, [Item(state, context, rows, rows, context, ids[context : context + rows])], logits=True
                )
                times[rows].append(time.thread_time() - began)
            one_s = statistics.median(times[1])
            ratios = {f"rows_{rows}": statistics.median(times[rows]) / one_s for rows in ROWS[1:]}
            recorder.row(model=model.name, kernels=kernels.name, context=context, one_row_ms=1000 * one_s, **ratios)


def _losses(recorder, name):
    def alone(room, question, drafts):
        return _ask(room, question, 0.7, TOKENS // 2, drafts=drafts)["timings"]["tokens_per_s"]

    def together(room, question, drafts):
        ask = partial(_ask, room, question, 0.7, TOKENS // 4, drafts=drafts)
        with ThreadPoolExecutor(CLIENTS) as people:
            answers = [people.submit(ask) for _ in range(CLIENTS)]
        return CLIENTS / max(answer.result()["timings"]["total_ms"] for answer in answers)

    for what, draft, speed in (("never right", _wrong_draft(), alone), ("clients", file_of(DRAFT), together)):
        with named_rooms(Workload(file_of(MODEL), draft, ROUNDS, TOKENS), name) as (room,), room.in_use():
            ratios = []
            for question in PROSE[:ROUNDS]:
                _ask(room, question, 0.7, 1)  # so that neither reads the prompt
                ratios.append(speed(room, question, True) / speed(room, question, False))
        recorder.row(room=name, text=what, **ratio_fields(ratios))


def _wrong_draft():
    """The draft model with its embeddings moved to other tokens."""
    path = file_of(DRAFT).with_stem("wrong-draft")
    if not path.exists():
        unfinished = shutil.copyfile(file_of(DRAFT), path.with_suffix(".part"))
        (table,) = (each.data for each in gguf.GGUFReader(unfinished, "r+").tensors if each.name == "token_embd.weight")
        table[:] = np.roll(table, 1000, axis=0)
        table.flush()
        unfinished.replace(path)
    return path


def _ask(room, question, temperature, tokens, **more):
    return room.post("/chain", chat(question, temperature, tokens) | more)
