"""The torch engine on a GPU, beside `transformers` on the same GPU and vLLM where it is installed; and how exact it is there.

Speeds are tokens per second of all sessions after a prompt of 100 tokens, the median of the rounds. Exactness is the share of
positions with the same logit in a replay as step by step, and with the same greedy token as on the processor.

``GPU_MODEL`` (smollm2-135m), ``GPU_SESSIONS`` (1,8,32), ``GPU_ROUNDS`` (5), ``VLLM_PYTHON`` (an interpreter that has vLLM).
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import trio

from benchmarks import Recorder
from benchmarks import _greedy as greedy
from benchmarks.engine import IDS, TOKENS, Crowd
from meshd.cli.pull import ensure
from meshd.hosting.placement import listed_by
from meshd.inference.engine import Choice
from meshd.inference.engines import ENGINES
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.store import ModelStore, StoredModel
from meshd.system.device import Gpu
from meshd.vocabulary import SessionId

MODEL = "smollm2-135m"
SESSIONS = [int(size) for size in os.environ.get("GPU_SESSIONS", "1,8,32").split(",")]
ROUNDS = int(os.environ.get("GPU_ROUNDS", "5"))
COMPARED = 100


def first_gpu() -> Gpu | None:
    return next(iter(trio.run(listed_by, ENGINES["torch"].gpus)), None)


def run() -> None:
    record, gpu = Recorder("gpu"), first_gpu()
    if gpu is None:
        record.row(skipped="torch finds no GPU")
        return
    spec, store = ensure(os.environ.get("GPU_MODEL", MODEL))
    model = ModelStore(store).get(spec.name)
    pythons = {"transformers": sys.executable, "vllm": os.environ.get("VLLM_PYTHON")}
    references = {name: _reference(python, name, model, gpu) for name, python in pythons.items() if python}
    for exact in (True, False):
        row = partial(record.row, gpu=gpu.model, model=spec.name, fast=not exact)
        rates, exactness = trio.run(_ours, model, gpu, exact)
        row(**exactness)
        for at, (sessions, rate) in enumerate(zip(SESSIONS, rates, strict=True)):
            ratios = {f"of_{name}": rate / theirs[at] for name, theirs in references.items()}
            row(sessions=sessions, tokens_per_s=rate, **ratios)


def _reference(python: str, name: str, model: StoredModel, gpu: Gpu) -> list[float]:
    task = json.dumps([name, str(model.path), gpu.name, IDS, TOKENS, SESSIONS, ROUNDS])
    command = [python, "-m", "benchmarks._gpu_reference", task]
    return json.loads(subprocess.check_output(command, cwd=Path(__file__).parent.parent, timeout=1800).splitlines()[-1])


async def _ours(model: StoredModel, gpu: Gpu, exact: bool) -> tuple[list[float], dict[str, Any]]:
    async with _engine(model, gpu=gpu.name, deterministic=exact, kv_bytes=gpu.free_bytes // 4) as engine:
        rates = []
        for sessions in SESSIONS:
            crowd = await Crowd.started(engine, sessions)
            rates.append(statistics.median([await crowd.turn() for _ in range(ROUNDS)]))
        stepped = list(await _step(engine, "stepped", IDS))
        while len(stepped) < COMPARED:
            stepped += await _step(engine, "stepped", [stepped[-1].token], start=stepped[-1].position)
        text = IDS + [choice.token for choice in stepped[:-1]]
        replayed = await _step(engine, "replayed", text, emit=COMPARED)
    async with _engine(model) as processor:
        theirs = await _step(processor, "replayed", text, emit=COMPARED)
    return rates, {
        "deterministic": engine.info.deterministic,
        "warnings": engine.info.warnings,
        "same_logit_replayed": statistics.mean(a.logit == b.logit for a, b in zip(stepped, replayed, strict=True)),
        "same_token_as_processor": statistics.mean(a.token == b.token for a, b in zip(stepped, theirs, strict=True)),
    }


async def _step(
    engine: WorkerEngine, name: str, ids: list[int], *, start: int = 0, emit: int = 1
) -> tuple[Choice, ...]:
    return await greedy.step(engine, SessionId(name), ids, start, prompt_len=len(IDS), reserve_tokens=0, emit=emit)


@asynccontextmanager
async def _engine(model: StoredModel, **settings: Any) -> AsyncIterator[WorkerEngine]:
    spec, options = model.spec, WorkerOptions(dtype=model.spec.dtype, **settings)
    async with trio.open_nursery() as nursery:
        made = await WorkerEngine.spawn(nursery, model.path, spec, spec.whole, generation=1, log=print, options=options)
        async with aclosing(made):
            yield made
