"""A pass on a stand-in GPU: how often it waits for Python, and that one which fails has no result."""

import gc
import sys
from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import EngineFailed  # after the check for the extra
from meshd.inference.llama_engine import library
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.embedder import LlamaEmbedder
from meshd.inference.llama_engine.ggml import function
from meshd.inference.llama_engine.gpu import budget
from meshd.inference.llama_engine.kv.value_types import KV_Q8
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.pooling import probe_inputs
from meshd.inference.worker.stage import Item
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.gguf.architectures import stride_of
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.chain.embeddings.computing import pulled
from tests.chain.embeddings.tiny import bert_gguf
from tests.fakes import gpu
from tests.fakes.gpu import Counts, StandIn
from tests.inference.llama.exactness import copy_of
from tests.models import tiny_gguf as tiny
from tests.models.library_ggufs import DIVIDED, library_ggufs
from tests.models.real_shapes import write_narrow

pytestmark = pytest.mark.gguf

GPU = "Vulkan0"
ROTARY = "meshd.inference.llama_engine.stage._rotary"


@pytest.fixture(scope="module")
def trigger(tmp_path_factory):
    return tmp_path_factory.mktemp("gpu") / "trigger"


@pytest.fixture(scope="module")
def beside_gpu(trigger):
    stand_in = StandIn(fault="complains", trigger=trigger, counts=trigger.with_name("counts"))
    Counts.create(stand_in.counts)
    with gpu.process_beside(gpu.build(trigger.parent), stand_in) as call:
        yield call


@pytest.fixture(autouse=True)
def _healthy(trigger):
    trigger.unlink(missing_ok=True)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return stored(tmp_path_factory.mktemp("model"), 4)


def stored(home, layers):
    return tiny.stored(tiny.tiny_gguf(home / "tiny.gguf", layers=layers, kind="F16"), home / "tiny")


def staged(folder, **settings):
    whole = read_manifest(folder).spec.whole
    return closing(LlamaStage(folder, whole, threads=1, kv_bytes=64 * MB, gpus=[GpuLimit(GPU, 3000)], **settings))


def next_logits(stage, state, token=7):
    return stage.step(stage.layers, [Item(state, state.have, 1, 1, 1, np.array([token]))], logits=True)[0]


def _failing_pass(folder, trigger):
    with staged(folder) as stage:
        state = stage.state(stage.layers)
        next_logits(stage, state)
        trigger.touch()
        with pytest.raises(SystemExit, match=r"on the GPU: out of memory$"):
            next_logits(stage, state)


def test_a_pass_that_logs_an_error_and_reports_success_has_no_result(beside_gpu, folder, trigger):
    beside_gpu(_failing_pass, folder, trigger)


def _prefill(folder, most_pairs, resets):
    whole = read_manifest(folder).spec.whole
    stage = LlamaStage(folder, whole, threads=1, kv_bytes=64 * MB, gpus=[GpuLimit(GPU, 3000, resets=resets)])
    with closing(stage), patch.object(budget, "_MAX_ATTENTION_PAIRS", most_pairs):
        return stage.step(whole, [Item(stage.state(whole), 0, 500, 1, 500, np.arange(500) % 200)], logits=True)[0]


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "qwen35moe"])
def test_batches_shrink_with_depth_and_after_a_lost_device(beside_gpu, trigger, tmp_path, architecture):
    folder = tiny.stored(tiny.tiny_gguf(tmp_path / "m.gguf", architecture, layers=4, kind="F32"), tmp_path / "m")
    counts = Counts.at(trigger.with_name("counts"))
    expected = beside_gpu(_prefill, folder, 1 << 24, 0)
    assert counts.most_pairs > 1 << 16
    for resets, most_pairs in enumerate((1 << 16, 1 << 14)):
        counts.most_pairs = 0
        np.testing.assert_allclose(beside_gpu(_prefill, folder, 1 << 16, resets), expected, atol=0.01 * expected.std())
        assert counts.most_pairs == most_pairs


def _throwing_pass(folder):
    thrown = OSError("[WinError -529697949] Windows Error 0xe06d7363")
    with staged(folder) as stage, patch.object(lib, "llama_process", side_effect=thrown):
        state = stage.state(stage.layers)
        with pytest.raises(SystemExit, match="0xe06d7363"):
            next_logits(stage, state)


def test_an_exception_of_vulkan_ends_the_engine_on_windows_too(beside_gpu, folder):
    beside_gpu(_throwing_pass, folder)


def _unreadable_state(folder):
    def lose_device(*_):
        function("log_internal", None)(4, b"error saving state: vk::Queue::submit: ErrorDeviceLost\n")
        return 0

    with staged(folder) as stage, patch.object(lib, "llama_state_seq_get_data_ext", lose_device):
        context = stage.memory.segments.first.kv.pool.context
        with pytest.raises(SystemExit, match="ErrorDeviceLost"):
            context.read_sequence(0)


def test_a_state_that_cannot_be_read_is_not_taken_for_an_empty_one(beside_gpu, folder):
    beside_gpu(_unreadable_state, folder)


def _failing_embedding(model, trigger):
    inputs = probe_inputs(bytes(40), 1)
    with closing(LlamaEmbedder(model.path, model.embedder, threads=1, gpu=GPU)) as embedder:
        assert embedder.pool(inputs, probing=False)
        trigger.touch()
        with pytest.raises(SystemExit, match="out of memory"):
            embedder.pool(inputs, probing=False)


def test_an_embedding_that_failed_has_no_result(beside_gpu, trigger, tmp_path):
    model = pulled(bert_gguf(tmp_path / "bert.gguf", pooling=1), tmp_path)
    beside_gpu(_failing_embedding, model, trigger)


def _python_calls(folder, rotary):
    """Of all functions, during the second token."""
    events = []
    with staged(folder) as stage, patch(ROTARY, lambda _items: rotary):
        state = stage.state(stage.layers)
        next_logits(stage, state)
        gc.collect()
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        next_logits(stage, state)
        sys.setprofile(None)
    return events.count("call")


def test_a_token_calls_python_as_often_with_40_layers_as_with_4(beside_gpu, folder, tmp_path):
    deep = stored(tmp_path, 40)
    for rotary in (b"", bytes(4)):  # the second is for a token behind a picture
        assert beside_gpu(_python_calls, deep, rotary) == beside_gpu(_python_calls, folder, rotary)


def _with_and_without_the_filter(folder):
    def logits():
        with staged(folder) as stage, patch(ROTARY, lambda items: np.int32(9 * items[0].start).tobytes()):
            state = stage.state(stage.layers)
            return [next_logits(stage, state, token) for token in (7, 8, 9)]

    filtered = logits()
    assert not library.filter_warnings()
    with patch.object(library, "used_features", list):
        assert "the GPU waits" in library.filter_warnings()[0]
        np.testing.assert_array_equal(logits(), filtered)


def test_a_processor_without_kernels_gets_the_same_logits_and_a_warning(beside_gpu, folder):
    beside_gpu(_with_and_without_the_filter, folder)


def _divided_logits(folder, gpus):
    """Of three tokens, each through two stages."""
    spec = read_manifest(folder).spec
    cut = spec.boundaries(stride_of(read_facts(folder).values))[1]
    steps = [np.array([token]) for token in (7, 8, 9)]
    for layers in (LayerRange(0, cut), LayerRange(cut, spec.num_layers)):
        with closing(LlamaStage(folder, layers, threads=1, kv_bytes=64 * MB, gpus=gpus)) as stage:
            state = stage.state(layers)
            items = [Item(state, at, 1, 1, 1, rows) for at, rows in enumerate(steps)]
            steps = [stage.step(layers, [item], logits=True)[0] for item in items]
    return steps


@pytest.mark.soak
@pytest.mark.parametrize("name", DIVIDED)
def test_a_divided_model_gives_the_processors_logits(beside_gpu, tmp_path, name):
    source = library_ggufs(tmp_path, name, layers=6, changed={"context_length": 4096})[name][-1]
    folder = pull(str(source), ModelStore.under(tmp_path), quantised=True).path
    found, truth = (beside_gpu(_divided_logits, folder, gpus) for gpus in ([GpuLimit(GPU, 3000)], []))
    np.testing.assert_allclose(found, truth, atol=1e-6)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["glm-5.2", "kimi-k3.1"])
def test_shards_with_sparse_attention_give_the_cpus_logits(beside_gpu, tmp_path, name):
    folder = tiny.stored(write_narrow(name, tmp_path / "narrow.gguf", 7, kind="F32"), tmp_path / "stored")
    found, truth = (beside_gpu(_divided_logits, folder, gpus) for gpus in ([GpuLimit(GPU, 3000)], []))
    np.testing.assert_allclose(found, truth, atol=1e-6)


def _failing_callback(folder):
    with staged(folder) as stage, patch(ROTARY, lambda _items: bytes(16)):
        state = stage.state(stage.layers)
        with pytest.raises(EngineFailed, match="does not rotate"):
            next_logits(stage, state)


@pytest.mark.slow
def test_an_error_between_two_nodes_fails_the_pass(beside_gpu, folder):
    beside_gpu(_failing_callback, folder)


def _takeovers_in_q8(folder):
    with (
        staged(folder) as plain,
        staged(folder, kv_type=KV_Q8) as on_gpu,
        closing(LlamaStage(folder, plain.layers, threads=1, kv_bytes=64 * MB, kv_type=KV_Q8)) as on_processor,
    ):
        assert on_gpu.arith != plain.arith
        assert on_gpu.layout == on_processor.layout != plain.layout
        for source, target in ((on_gpu, on_processor), (on_processor, on_gpu)):
            state = source.state(source.layers)
            for token in range(10, 15):
                next_logits(source, state, token)
            copy = copy_of(target, state, source)
            np.testing.assert_allclose(next_logits(target, copy), next_logits(source, state), atol=1e-4)


@pytest.mark.slow
def test_a_gpu_and_a_processor_go_on_from_each_others_kv_in_q8(beside_gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(tiny, "WIDTH", 64)  # such heads are rotated
    beside_gpu(_takeovers_in_q8, stored(tmp_path, 2))
