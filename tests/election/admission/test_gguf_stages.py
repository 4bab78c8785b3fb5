"""Probes of layers that llama.cpp computes: honest stages pass, broken ones never do.

On a tiny model with random weights; ``python -m benchmarks admission`` tries every layer of a trained one.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.election.admission.qspec import RecordedModel  # after the check for the extra
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.tolerance import Noise
from meshd.inference.worker import record_qspec
from meshd.models.formats.qspec import QspecFile
from meshd.models.sizes.offload import GpuLimit
from meshd.vocabulary import MB, LayerRange, ModelSpec
from tests.election.admission.smollm2_probe import every_choice, expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

RANGES = (LayerRange(0, 6), LayerRange(0, 3), LayerRange(3, 6), LayerRange(1, 5))
PLACED = [
    (fault, layers, at)
    for layers in RANGES
    for fault in ("skip", "double", "swap")
    for at in (layers.start, layers.end - 2)
]
BROKEN = [*PLACED, *((fault, layers, 0) for layers in RANGES for fault in ("repeat", "stale"))]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("gguf")
    return stored(tiny_gguf(folder / "tiny.gguf"), folder / "m")


@pytest.fixture(scope="module")
def expected(model: Path) -> tuple[RecordedModel, ModelSpec]:
    return expectation(model, model)


@pytest.fixture(scope="module", params=["cpu", pytest.param("gpu", marks=pytest.mark.gpu)])
def stage(model, request):
    gpus = [GpuLimit(request.getfixturevalue("gpu_build").name, 1000)] if request.param == "gpu" else ()
    stage = LlamaStage(model, LayerRange(0, 6), threads=1, kv_bytes=32 * MB, cuts=(3,), gpus=gpus)
    yield stage
    stage.close()


def test_all_parts_of_an_honest_stage_pass(stage: LlamaStage, expected: tuple[RecordedModel, ModelSpec]) -> None:
    for seed, layers in enumerate(RANGES):
        judgement = probe(StageEngine(stage, expected[1], layers), expected[0], seed)
        assert judgement.passed, judgement.reason


@pytest.mark.slow
def test_a_model_that_multiplies_every_rounding_passes_its_own_probes(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen3moe", calm=3.0), tmp_path / "m")
    noisy, spec = expectation(folder, folder)
    stage = LlamaStage(folder, spec.whole, threads=1, kv_bytes=32 * MB)
    for layers in (spec.whole, LayerRange(3, spec.num_layers)):
        assert {each.reason for each in every_choice(StageEngine(stage, spec, layers), noisy)} == {""}
    stage.close()


def test_the_gate_of_a_later_range_follows_from_its_own_drift(model, expected):
    recorded, spec = expected
    qspec = QspecFile(model / "qspec.safetensors", spec)
    assert {start: len(drift) for start, drift in qspec.later_drift.items()} == {1: 5, 3: 3, 4: 2}
    stage = LlamaStage(model, spec.whole, threads=1, kv_bytes=32 * MB)
    layers = LayerRange(3, 6)
    worst = max(each.error for each in every_choice(StageEngine(stage, spec, layers), recorded))
    stage.close()
    assert 1.5 * worst <= recorded.gate(layers) <= 2 * qspec.later_drift[3][-1] < 2 * qspec.noise[1][-1]
    assert recorded.gate(layers) < Noise(*qspec.noise).gate(layers)


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "layers", "at"), BROKEN)
def test_a_broken_stage_is_refused(
    stage: LlamaStage, expected: tuple[RecordedModel, ModelSpec], fault: str, layers: LayerRange, at: int
) -> None:
    assert not probe(StageEngine(stage, expected[1], layers, fault=fault, at=at), expected[0], seed=at).passed


def test_another_quantisation_is_refused(tmp_path: Path, expected: tuple[RecordedModel, ModelSpec]) -> None:
    """The same weights, in 4 bits instead of 8."""
    other = stored(tiny_gguf(tmp_path / "tiny.gguf", kind="Q4_0"), tmp_path / "m")
    stage = LlamaStage(other, LayerRange(0, 6), threads=1, kv_bytes=32 * MB)
    for seed, layers in enumerate(RANGES):
        assert not probe(StageEngine(stage, expected[1], layers), expected[0], seed).passed
    stage.close()


def test_the_gate_follows_the_noise_of_the_range(tmp_path, stage, expected):
    """One layer in 5 bits is nearer to the qspec than a gate for whole models could tell."""
    other = LlamaStage(
        stored(tiny_gguf(tmp_path / "tiny.gguf", kind="Q5_0"), tmp_path / "m"),
        LayerRange(0, 6),
        threads=1,
        kv_bytes=32 * MB,
    )
    for layer in range(1, 6):
        layers = LayerRange(layer, layer + 1)
        assert probe(StageEngine(stage, expected[1], layers), expected[0], layer).passed
        judgement = probe(StageEngine(other, expected[1], layers), expected[0], layer)
        assert not judgement.passed
        assert judgement.error < 0.08
    other.close()


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["gemma3", "gpt-oss"])
def test_shared_passes_give_the_gates_of_a_probes_own_passes(tmp_path, monkeypatch, architecture):
    def one_by_one(stage, layers, prompts):
        return [record_qspec._run_as_verification(stage, layers, rows) for rows in prompts]

    monkeypatch.setattr("meshd.system.device.cores", lambda **_: 1)
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=2, tied=False), tmp_path / "m")
    shared, spec = expectation(folder, tmp_path)
    monkeypatch.setattr(record_qspec, "_served", one_by_one)
    alone, _ = expectation(folder, folder)
    for layers in (spec.whole, LayerRange(1, 2)):
        assert shared.gate(layers) == pytest.approx(alone.gate(layers), rel=0.1)


@pytest.mark.slow
def test_a_hybrid_models_prompts_are_batched_without_changing_its_qspec(tmp_path, monkeypatch):
    passes = []
    run_pass = LlamaStage._run
    monkeypatch.setattr(LlamaStage, "_run", lambda *given, **how: passes.append(1) or run_pass(*given, **how))
    monkeypatch.setattr("meshd.system.device.cores", lambda **_: 1)
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35moe", layers=4, tied=False), tmp_path / "m")
    batched, spec = expectation(folder, tmp_path)
    batched_passes = len(passes)
    passes.clear()
    monkeypatch.setattr("meshd.inference.llama_engine.recording._size_passes", lambda _stage: None)
    alone, _ = expectation(folder, folder)
    assert batched_passes < len(passes) / 5
    for layers in (spec.whole, LayerRange(1, 2), LayerRange(2, 4)):
        assert batched.gate(layers) == pytest.approx(alone.gate(layers), rel=0.1)
    files = [QspecFile(each / "qspec.safetensors", spec) for each in (tmp_path, folder)]
    for number, prompt in enumerate(files[0].golden):
        got, wanted = (np.frombuffer(file.rows(number, 4, 0, len(prompt.ids)), np.float32) for file in files)
        assert np.linalg.norm(got - wanted) <= 1e-4 * np.linalg.norm(wanted)
