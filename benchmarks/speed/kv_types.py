"""Keys and values in q8 against f16: the context, the KL divergence, and the speed behind 6,000 tokens.

``KV_MODELS`` (360M-Q8_0) names GGUF files or sizes of SmolLM2 that can be cut and are not recurrent. ``KV_PARTS``
(divergence,stream,prompt) chooses what is measured beside the context, on ``KV_TOKENS`` (1024) of text or in
``KV_ROUNDS`` (5) turns. The engine runs without a daemon. A deep cache repeats the keys and values of a short text.
A token's cost grows evenly with its depth, so the rate of a prompt of 6,000 is taken at the 500 in its middle.

Products round their inputs, so a change of the last bits grows until it is as large as that rounding. No KV type can
diverge less than ``kl_floor``: that of f16 from itself, with the embeddings changed by a millionth.
"""

import os
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

import numpy as np
from msgspec.structs import replace
from tokenizers import Tokenizer

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.server import file_of
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.value_types import KV_BY_NAME
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.models.sizes.kv_budget import RESERVED_CELLS
from meshd.system import device
from meshd.vocabulary import MB

MODELS = os.environ.get("KV_MODELS", "360M-Q8_0").split(",")
PARTS = os.environ.get("KV_PARTS", "divergence,stream,prompt").split(",")
TOKENS = int(os.environ.get("KV_TOKENS", "1024"))
ROUNDS = int(os.environ.get("KV_ROUNDS", "5"))
DEPTH, PROMPT, ANSWER, PIECE = 6000, 500, 12, 50
KV_BYTES = 2048 * MB
TEXT = Path(__file__).parents[2] / "docs/architecture.md"


def run():
    measures = {"divergence": divergence, "stream": stream, "prompt": prompt}
    for name in MODELS:
        model = pulled(file_of(name))
        tokenizer = Tokenizer.from_file(str(model.path / "tokenizer.json"))
        ids = np.array(tokenizer.encode(TEXT.read_text(encoding="utf-8")).ids)
        with ExitStack() as held:
            stages = {kind: held.enter_context(closing(stage_of(model, kind))) for kind in KV_BY_NAME}
            tokens = {kind: stage.memory.cost.cells_in(KV_BYTES) - RESERVED_CELLS for kind, stage in stages.items()}
            figures = {"context_ratio": tokens["q8"] / tokens["f16"]}
            for part in PARTS:
                figures |= measures[part](stages, ids)
        Recorder("kv_types").row(model=model.name, **figures)


def stage_of(model, kind):
    kernels = choose_kernels("auto", gpu="").kernels
    settings = {"threads": device.cores(), "kv_bytes": KV_BYTES, "kv_type": KV_BY_NAME[kind], "kernels": kernels}
    return LlamaStage(model.path, model.spec.whole, **settings)


def divergence(stages, ids):
    rows = stages["f16"].embed(ids[:TOKENS])
    changed = rows * (1 + 1e-6 * np.random.default_rng(1).standard_normal(rows.shape, np.float32))
    runs = [log_probabilities(stages[kind], given) for kind, given in (("f16", rows), ("q8", rows), ("f16", changed))]
    by_block = [(np.exp(f16) * (f16 - others)).sum(2) for f16, *others in zip(*runs, strict=True)]
    q8, floor = (1000 * np.hstack(by_block).mean(1)).tolist()
    return {"kl_thousandths": q8, "kl_floor_thousandths": floor}


def log_probabilities(stage, rows):
    state = stage.state(stage.layers)
    for at in range(0, len(rows), stage.block_rows):
        some = rows[at : at + stage.block_rows]
        (logits,) = stage.step(stage.layers, [Item(state, at, len(some), len(some), len(rows), some)], logits=True)
        logits -= logits.max(1, keepdims=True)
        yield logits - np.log(np.exp(logits).sum(1, keepdims=True))


def stream(stages, ids):
    turns = {}
    for kind, stage in stages.items():
        state = filled(stage, ids, DEPTH)
        turns[kind] = (stage, [Item(state, DEPTH + at, 1, 1, DEPTH, ids[at : at + 1]) for at in range(ANSWER)])
    return compared("stream", turns)


def prompt(stages, ids):
    stage = stages["f16"]
    turns = {}
    for length in (PROMPT, DEPTH):
        start = (length - PROMPT) // 2
        turns[length] = (stage, [Item(filled(stage, ids, start), start, PROMPT, 1, length, ids[:PROMPT])])
    return compared("prompt", turns)


def filled(stage, ids, tokens):
    """A session with so many tokens, a multiple of `PIECE`."""
    short = stage.state(stage.layers)
    stage.step(stage.layers, [Item(short, 0, PIECE, 1, PIECE, ids[:PIECE])], logits=True)
    rows = replace(stage.read_rows(short, stage.layers, 0, PIECE), snapshots=[b""] * len(stage.layers))
    state = stage.state(stage.layers)
    stage.expect(stage.layers, tokens)
    stage.write_rows(state, (replace(rows, start=start) for start in range(0, tokens, PIECE)), tokens)
    return state


def compared(name, turns):
    """The median rates of two turns, and that of the second against the first."""
    rounds = [[tokens_per_s(*turn) for turn in turns.values()] for _ in range(ROUNDS)]
    rates = {f"{name}_{key}": median(each[at] for each in rounds) for at, key in enumerate(turns)}
    return rates | {f"{name}_ratio": median(second / first for first, second in rounds)}


def tokens_per_s(stage, items):
    began = time.perf_counter()
    for item in items:
        stage.step(stage.layers, [item], logits=True)
    return sum(item.n for item in items) / (time.perf_counter() - began)
