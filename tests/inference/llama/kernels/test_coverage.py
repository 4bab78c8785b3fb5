"""A stage advertises exact arithmetic only while meshd's kernels compute every graph that it runs."""

from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine import __main__ as engine
from meshd.inference.llama_engine.kernels.operators import ATTENTION
from meshd.inference.llama_engine.kernels.translate import SliceKernels
from meshd.inference.llama_engine.stage import ExactnessLost
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.inference.worker.stage import Item
from meshd.vocabulary import LayerRange
from tests.inference.llama.kernels.stages import whole
from tests.inference.llama.kv.cells import in_cells
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.usefixtures("builds")]


@pytest.fixture
def folder(tmp_path):
    return stored(tiny_gguf(tmp_path / "tiny.gguf", layers=2), tmp_path / "m")


def limit_attention(monkeypatch, is_too_large):
    def kernel_for(own, node, plain=SliceKernels.kernel_for):
        kernel = plain(own, node)
        return None if kernel == ATTENTION and is_too_large(node) else kernel

    monkeypatch.setattr(SliceKernels, "kernel_for", kernel_for)


def prefill(stage, tokens):
    item = Item(stage.state(stage.layers), 0, tokens, 1, tokens, np.full(tokens, 5))
    return stage.step(stage.layers, [item], logits=True)[0]


def test_a_kernel_that_only_prefill_lacks_is_noticed_at_load_time(builds, folder, monkeypatch):
    limit_attention(monkeypatch, lambda node: node.ne[2] > 32)
    with whole(folder, builds[0]) as stage:
        assert stage.inexact == ["FLASH_ATTN_EXT"]


def test_a_kernel_that_only_long_contexts_lack_restarts_the_engine_as_inexact(folder, monkeypatch):
    """The graph of a paged cache is the same at every context length, so this needs llama.cpp's cells."""
    limit_attention(monkeypatch, lambda node: node.source(3).ne[0] > 512)
    config = WorkerConfig(str(folder), LayerRange(0, 2), threads=1)
    with in_cells():
        stage, before = engine.load(config, lambda _: None)
    (unpaged,) = before.warnings
    assert ("cannot be paged" in unpaged, before.row_exact) == (True, True)
    with closing(stage), pytest.raises(ExactnessLost, match="no kernel for this model's FLASH_ATTN_EXT"):
        prefill(stage, 600)

    with in_cells():
        stage, after = engine.load(config, lambda _: None)
    with closing(stage):
        assert np.isfinite(prefill(stage, 600)).all()
    assert after.arith != before.arith
    assert not after.row_exact
    (inexact,) = set(after.warnings) - {unpaged}
    assert "at some context lengths" in inexact
