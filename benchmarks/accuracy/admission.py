"""Admission: what probes of SmolLM2-135M in Q8_0 and Q4_K_M measure, for sound stages and for each single broken layer."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.smollm2_gguf import smollm2_gguf
from meshd.election.admission.qspec import RecordedModel
from meshd.inference.llama_engine import stage as llama
from meshd.inference.worker.stage import Stage
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB, LayerRange, ModelSpec
from tests.election.admission.smollm2_probe import expectation, probe
from tests.election.admission.stage_engine import StageEngine

PROBES = 6
QUANTISATIONS = ("Q8_0", "Q4_K_M")
BROKEN = LayerRange(10, 20)
RANGES = tuple(LayerRange(*pair) for pair in ((0, 15), (15, 30), (10, 20), (10, 12)))


def run() -> None:
    """A row for each kind of stage and range: errors, how many passed, milliseconds a probe."""
    out = Recorder("admission")
    for kind in QUANTISATIONS:
        model = smollm2_gguf(kind)
        expected, spec = expectation(model.path, model.path)
        with closing(_llama_stage(model.path)) as stage:
            for layers in RANGES:
                _row(out, kind, [StageEngine(stage, spec, layers)] * PROBES, expected, layers)
            _broken(out, kind, stage, spec, expected)


def _broken(out: Recorder, kind: str, stage: Stage, spec: ModelSpec, expected: RecordedModel) -> None:
    for fault in ("skip", "double", "swap"):
        engines = [StageEngine(stage, spec, BROKEN, fault=fault, at=at) for at in _places(fault, BROKEN)]
        _row(out, f"{kind} one layer: {fault}", engines, expected, BROKEN)
    for fault in ("repeat", "stale"):
        _row(out, f"{kind} {fault}", [StageEngine(stage, spec, BROKEN, fault=fault)] * PROBES, expected, BROKEN)


def _llama_stage(folder: Path) -> llama.LlamaStage:
    """All layers, each a slice of its own: whatever part is run, no other layer is computed."""
    whole = read_manifest(folder).spec.whole
    return llama.LlamaStage(folder, whole, threads=1, kv_bytes=256 * MB, cuts=range(1, whole.end))


def _places(fault: str, layers: LayerRange) -> Iterator[int]:
    yield from range(layers.start, layers.end - (fault == "swap"))


def _row(out: Recorder, what: str, engines: list[StageEngine], expected: RecordedModel, layers: LayerRange) -> None:
    began = time.perf_counter()
    found = [probe(engine, expected, seed) for seed, engine in enumerate(engines)]
    errors = sorted(judgement.error for judgement in found)
    out.row(
        stage=what,
        layers=str(layers),
        probes=len(found),
        passed=sum(judgement.passed for judgement in found),
        error_least=errors[0],
        error_median=errors[len(errors) // 2],
        error_most=errors[-1],
        probe_ms=(time.perf_counter() - began) * 1e3 / len(found),
    )
