"""The Quick start beside a GPU that cannot compute. `make test-gpu` has all kinds of them."""

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from tests.fakes import gpu  # after the check for the extra
from tests.fakes.gpu import StandIn
from tests.models.tiny_gguf import tiny_gguf
from tests.quick_start import Newcomer

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]


def test_the_processor_answers_and_one_line_says_why(tmp_path):
    """The larger GPU fails its trial, the smaller one only with the model."""
    gpus = StandIn(8000, fault="refuses"), StandIn(4000, fault="aborts", only_models=True)
    with Newcomer(tmp_path, gpu.variables(gpu.build(tmp_path), *gpus)) as user:
        line = user.gets_an_answer_from_the_processor(tiny_gguf(tmp_path / "tiny.gguf", seed=4))
    assert "Vulkan0 (Stand-in GPU) does not compute: Shared memory size too small" in line
    assert "Vulkan1 (Stand-in GPU) failed: the engine worker died while loading layers 0..6" in line
