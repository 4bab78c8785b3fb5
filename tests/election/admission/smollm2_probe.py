"""Probes of stages in this process, for tests and the benchmark."""

from __future__ import annotations

from itertools import combinations
from pathlib import Path
from random import Random

import trio

from meshd.election.admission.book import Subject
from meshd.election.admission.expectations import recorded_model
from meshd.election.admission.probe_server import run_probe
from meshd.election.admission.prober import evaluate_probe, request_for
from meshd.election.admission.qspec import Judgement, PromptOutcome, RecordedModel, judge
from meshd.inference.tolerance import PROMPTS
from meshd.inference.worker.record_qspec import record
from meshd.models.dtypes import wire_dtype
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import ModelSpec, NodeId
from tests.election.admission.stage_engine import StageEngine


def expectation(folder: Path, scratch: Path) -> tuple[RecordedModel, ModelSpec]:
    """What is expected of the model in ``folder``; recorded if it has no qspec."""
    spec = read_manifest(folder).spec
    path = folder / "qspec.safetensors"
    if not path.is_file():
        path = record(folder, scratch / "qspec.safetensors")
    return recorded_model(path, spec), spec


def probe(engine: StageEngine, expected: RecordedModel, seed: int) -> Judgement:
    """One probe, judged as a peer would."""
    info = engine.info
    cases = expected.cases(info.layers, info.dtype, Random(seed))
    return evaluate_probe(_answer(engine, cases), cases, expected, info.dtype, info.kv_type)


def every_choice(engine: StageEngine, expected: RecordedModel) -> list[Judgement]:
    """The judgement of every probe that can be drawn. Each prompt is computed once."""
    info = engine.info
    cases = expected.cases(info.layers, info.dtype, Random(0), count=100)
    outcomes = []
    for some in (cases[:6], cases[6:]):  # one probe cannot carry them all
        answer = _answer(engine, [some[-1], *some])
        for case, rows, ids in zip(some, answer.rows, answer.greedy or [()] * len(some), strict=True):
            outcomes.append(PromptOutcome(case.prompt, rows, case.want, ids))
    how = {"hidden_size": expected.hidden_size, "dtype": info.dtype, "wire_dtype": wire_dtype(info.dtype)}
    return [judge(chosen, gate=cases[0].gate, **how) for chosen in combinations(outcomes, PROMPTS)]


def _answer(engine, cases):
    info = engine.info
    subject = Subject(NodeId("a" * 32), 1, info.generation, info.layers, info.spec.digest)
    return trio.run(run_probe, engine, request_for(subject, cases))
