"""A stage that sheds weights frees their memory and gives the same bits, and never computes with a damaged byte."""

import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.library import used_features
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.from_disk import shedding, tensors
from meshd.inference.llama_engine.weights.from_disk.cache import PREFETCH_CHUNKS
from meshd.models.storage import repair_log
from meshd.planning.spare_memory import SHEDDING_BUFFER_BYTES
from meshd.system.disk import READ_BYTES, READERS
from meshd.vocabulary import MB, LayerRange
from tests.household.models import write_chat_model
from tests.inference.llama.weights.damage import BACK, FRONT, flip, logits_of
from tests.models.tiny_gguf import stored, tiny_gguf
from tests.rooms import until

pytestmark = [pytest.mark.gguf, pytest.mark.skipif(sys.platform == "win32", reason="Windows sheds no weights")]


@pytest.fixture(autouse=True)
def tiny_sizes(monkeypatch):
    monkeypatch.setattr(tensors, "READ_BYTES", 8192)
    monkeypatch.setattr(shedding, "SHEDDING_BUFFER_BYTES", 0)


@pytest.fixture(scope="module")
def kernels():
    return kernels_for(used_features())


def reload(stage):
    until(lambda: stage.shed_weights(0) or not stage.shed_bytes, "the weights")


def assert_shedding_changes_no_bit(stages):
    def change(step):
        for stage in stages:
            size_bytes = int(stage.sheddable_bytes * (0.3, 1, 0.5, 0.8, 0, 0)[step])
            stage.shed_weights(size_bytes)
            assert stage.shed_bytes >= size_bytes
            if step == 5:
                reload(stage)

    truth = logits_of(stages)
    assert np.isfinite(truth).all()
    assert all(stage.sheddable_bytes for stage in stages)
    np.testing.assert_array_equal(logits_of(stages, change), truth)
    for stage in stages:
        stage.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "more"),
    [("llama", {"kind": "Q3_K"}), ("qwen3moe", {"kind": "IQ2_XS"}), ("gpt-oss", {"tied": False}), ("qwen35moe", {})],
)
def test_the_bits_stay_while_weights_leave_and_return(tmp_path, kernels, architecture, more):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, **more), tmp_path / "m")
    assert_shedding_changes_no_bit(
        [LlamaStage(folder, part, threads=1, kv_bytes=32 * MB, kernels=kernels) for part in (FRONT, BACK)]
    )


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["latent", "sparse", "compressed"])
def test_the_largest_families_shed_too(tmp_path, kernels, cache):
    folder = stored(write_chat_model(tmp_path / "m.gguf", cache, layers=8, experts=8, expert_width=96), tmp_path / "m")
    parts = LayerRange(0, 4), LayerRange(4, 8)
    assert_shedding_changes_no_bit(
        [LlamaStage(folder, each, threads=1, kv_bytes=64 * MB, kernels=kernels) for each in parts]
    )


def private_bytes():
    return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) << 10


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_experts_go_first_and_their_memory_is_returned(tmp_path, kernels):
    folder = stored(write_chat_model(tmp_path / "m.gguf", "dense", experts=64), tmp_path / "m")
    with closing(LlamaStage(folder, LayerRange(0, 4), threads=1, kv_bytes=32 * MB, kernels=kernels)) as stage:
        before = private_bytes()
        stage.shed_weights(20 * MB)
        assert before - private_bytes() > 18 * MB
        assert all("_exps" in tensor.part.name for tensor, _ in stage._shedder._shed)


@pytest.mark.slow
@pytest.mark.parametrize("use", [lambda stage: logits_of([stage]), reload])
def test_damage_on_the_disk_ends_the_engine_and_is_reported(tmp_path, kernels, use):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    with closing(LlamaStage(folder, FRONT, threads=1, kv_bytes=32 * MB, kernels=kernels)) as stage:
        stage.shed_weights(stage.sheddable_bytes)
        flip(folder, "blk.1.ffn_down.weight")
        with pytest.raises(SystemExit, match=r"blk\.1\.ffn_down"):
            use(stage)
    assert repair_log.read(folder)


def test_the_planner_knows_the_size_of_the_buffers():
    assert SHEDDING_BUFFER_BYTES == (READERS + 2 * PREFETCH_CHUNKS) * READ_BYTES
