"""With float weights, the rounding of a q8 cache is most of a stage's error."""

from contextlib import closing
from dataclasses import replace

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.value_types import KV_Q8
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.vocabulary import MB
from tests.election.admission.smollm2_probe import expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf


@pytest.mark.slow
def test_only_a_stage_with_q8_may_round_so_and_its_faults_are_caught(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", kind="F16", layers=4), tmp_path / "m")
    expected, spec = expectation(folder, folder)
    kernels = choose_kernels("auto", "").kernels
    with closing(LlamaStage(folder, spec.whole, threads=1, kv_bytes=32 * MB, kernels=kernels, kv_type=KV_Q8)) as stage:

        def passes(kv_type, fault=""):
            engine = StageEngine(stage, spec, spec.whole, fault=fault, at=2)
            engine.info = replace(engine.info, kv_type=kv_type)
            return probe(engine, expected, seed=1).passed

        assert passes("q8")
        assert not passes("f16")
        assert not any(passes("q8", fault) for fault in ("skip", "stale", "repeat"))
