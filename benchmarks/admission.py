"""Admission: what probes of SmolLM2-135M measure for honest stages and for every single broken layer, as a checkpoint computed by
torch and as GGUF files computed by llama.cpp. ``ADMISSION_RUNS`` (torch,gguf) says which."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # before torch

from benchmarks import Recorder
from benchmarks._smollm2_gguf import smollm2_gguf
from meshd.config import default_state_dir
from meshd.election.admission.qspec import RecordedModel
from meshd.inference.llama_engine import stage as llama
from meshd.inference.worker.stage import Stage
from meshd.models.catalog import BUILT_IN
from meshd.models.manifest import read_manifest
from meshd.models.store import ModelStore
from meshd.vocabulary import MB, LayerRange, ModelSpec
from tests.election.admission.smollm2_probe import expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.election.admission.torch_stages import spoil, stage_of

RANGES = tuple(
    LayerRange(*pair) for pair in ((0, 30), (0, 15), (15, 30), (7, 22), (10, 20), (0, 1), (29, 30), (10, 12))
)
HONEST: dict[str, dict[str, Any]] = {
    "bf16": {},
    "bf16 prepacked": {"prepack": "on"},
    "bf16 two threads": {"threads": 2},
    "bf16 not deterministic": {"deterministic": False},
    "fp32": {"dtype": "fp32", "deterministic": False},
    "int8": {"dtype": "int8"},
}
PROBES = 6
QUANTISATIONS = ("Q8_0", "Q4_K_M")
GGUF_RANGES = tuple(LayerRange(*pair) for pair in ((0, 15), (15, 30), (10, 20), (10, 12)))


def run() -> None:
    """A row for each kind of stage and range: errors, how many passed, milliseconds a probe."""
    for name in os.environ.get("ADMISSION_RUNS", "torch,gguf").split(","):
        {"torch": _torch, "gguf": _gguf}[name]()


def _torch() -> None:
    model = ModelStore.under(Path(os.environ.get("MESHD_STATE_DIR") or default_state_dir())).get(BUILT_IN)
    out = Recorder("admission")
    with tempfile.TemporaryDirectory() as scratch:
        expected, spec = expectation(model.path, Path(scratch))
    for name, how in HONEST.items():
        stage = stage_of(model.path, **{"threads": 1, **how})
        for layers in RANGES:
            _row(out, name, [StageEngine(stage, spec, layers)] * PROBES, expected, layers)
    _broken(out, "", stage_of(model.path, threads=1), spec, expected)
    _other_revision(out, model.path, spec, expected)


def _gguf() -> None:
    """Each file as itself, and given out as the other."""
    out = Recorder("admission")
    models = {kind: smollm2_gguf(kind) for kind in QUANTISATIONS}
    for kind, model in models.items():
        expected, spec = expectation(model.path, model.path)
        with closing(_llama_stage(model.path)) as stage:
            _gguf_rows(out, kind, stage, spec, expected)
            _broken(out, f"{kind} ", stage, spec, expected, ranges=GGUF_RANGES[2:3], faults=("repeat", "stale"))
        for other in QUANTISATIONS:
            if other != kind:
                with closing(_llama_stage(models[other].path)) as stage:
                    _gguf_rows(out, f"{other} as {kind}", stage, spec, expected)


def _gguf_rows(out: Recorder, what: str, stage: Stage, spec: ModelSpec, expected: RecordedModel) -> None:
    for layers in GGUF_RANGES:
        _row(out, what, [StageEngine(stage, spec, layers)] * PROBES, expected, layers)


def _broken(
    out: Recorder,
    what: str,
    stage: Stage,
    spec: ModelSpec,
    expected: RecordedModel,
    *,
    ranges: Sequence[LayerRange] = RANGES[:5],
    faults: Sequence[str] = ("shift", "stale"),
) -> None:
    for layers in ranges:
        for fault in ("skip", "double", "swap"):
            engines = [StageEngine(stage, spec, layers, fault=fault, at=at) for at in _places(fault, layers)]
            _row(out, f"{what}one layer: {fault}", engines, expected, layers)
        for fault in faults:
            _row(out, f"{what}{fault}", [StageEngine(stage, spec, layers, fault=fault)] * PROBES, expected, layers)


def _llama_stage(folder: Path) -> llama.LlamaStage:
    """All layers, each a slice of its own: whatever part is run, no other layer is computed."""
    whole = read_manifest(folder).spec.whole
    return llama.LlamaStage(folder, whole, threads=1, kv_bytes=256 * MB, cuts=range(1, whole.end))


def _places(fault: str, layers: LayerRange) -> Iterator[int]:
    yield from range(layers.start, layers.end - (fault == "swap"))


def _other_revision(out: Recorder, folder: Path, spec: ModelSpec, expected: RecordedModel) -> None:
    for share in (0.03, 0.1):
        stage = stage_of(folder, "fp32", threads=1, deterministic=False)
        for layer in range(spec.num_layers):
            spoil(stage, layer, share, seed=layer)
        for layers in RANGES[:5]:
            engines = [StageEngine(stage, spec, layers)] * PROBES
            _row(out, f"all weights moved by {share:.0%}", engines, expected, layers)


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
