"""Random weights hide what trained ones show. `make test-trained` has more models, and more cases."""

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage  # after the check for the extra
from meshd.vocabulary import MB
from tests.election.admission.smollm2_probe import every_choice, expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.models.tiny_gguf import stored
from tests.models.trained_gemma import gemma_file

pytestmark = [pytest.mark.gguf, pytest.mark.slow]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return stored(gemma_file(), tmp_path_factory.mktemp("gemma") / "m")


def test_it_passes_every_probe_and_a_stage_without_one_layer_does_not(folder, monkeypatch):
    monkeypatch.setattr("meshd.system.device.cores", lambda **_: 1)
    expected, spec = expectation(folder, folder)
    stage = LlamaStage(folder, spec.whole, threads=1, kv_bytes=64 * MB, kernels=choose_kernels("auto", "").kernels)
    judgements = every_choice(StageEngine(stage, spec, spec.whole), expected)
    assert (len(judgements), {each.reason for each in judgements}) == (495, {""})
    assert max(each.error for each in judgements) < expected.gate(spec.whole) / 1.5 < 0.08
    assert not probe(StageEngine(stage, spec, spec.whole, fault="skip", at=9), expected, seed=1).passed
    stage.close()
