"""KV replication of caches with an indexer, compressed rows or token ids, whose format is inferred from samples."""

from contextlib import closing
from functools import cache
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import BadTensor
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.value_types import KV_Q8
from meshd.inference.llama_engine.library import Context
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.from_disk.streamer import DiskNotes, WeightStreamer
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.fakes import gpu
from tests.inference.llama.kv.replicas import IDS, PROMPT, Route, assert_replicates
from tests.models.real_shapes import write_narrow

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

COMPRESSED = "deepseek-v4-flash"
WITH_IDS = "qwen3.8-flash-next"
INDEXED = "glm-5.2"
FURTHER = ("deepseek-v4.1-flash", "glm-5.3-flash", "kimi-k3.1", "minimax-m3", "mistral-large4")
GPUS = [GpuLimit("Vulkan0", 3000)]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """Return a function that stores a family's narrow model, whose indexer selects fewer tokens than the prompt has."""

    @cache
    def store(name):
        home = tmp_path_factory.mktemp("narrow")
        source = write_narrow(name, home / "narrow.gguf", layers=8 if name in FURTHER else 4, top_k=64)
        return pull(str(source), ModelStore.under(home), quantised=True).path

    return store


def loaded(folder, **settings):
    return closing(LlamaStage(folder, read_manifest(folder).spec.whole, threads=1, kv_bytes=64 * MB, **settings))


@pytest.mark.parametrize(
    "name",
    [COMPRESSED, WITH_IDS, INDEXED, "kimi-k3", *(pytest.param(name, marks=pytest.mark.soak) for name in FURTHER)],
)
def test_a_session_continues_exactly_on_other_layer_ranges(stored, name):
    assert_replicates(stored(name))


def test_a_quantised_indexer_cache_is_replicated(stored):
    assert_replicates(stored(INDEXED), kv_type=KV_Q8, kernels=choose_kernels("auto", gpu="").kernels)


@pytest.mark.parametrize(("name", "cause"), [(COMPRESSED, "not finite"), (WITH_IDS, "outside the vocabulary")])
def test_invalid_values_never_reach_llama_cpp_and_leave_the_session_usable(stored, name, cause):
    with loaded(stored(name)) as stage:
        source = Route([stage])
        target = Route([stage])
        truth = source.step(0, IDS[:128])
        source.replicate(target, 64)
        target.restore(64)
        state = source.hops[0][1]
        rows = replace(stage.read_rows(state, stage.layers, 64, 128), snapshots=stage.snapshots(state, 128))
        if name == WITH_IDS:
            rows.planes[0][:2] = b"\xff\x3f"
        else:
            rows.snapshots[0][:2] = np.float16("nan").tobytes()
        with pytest.raises(BadTensor, match=cause):
            stage.write_rows(target.hops[0][1], [rows], 128)
        np.testing.assert_array_equal(target.step(64, IDS[64:128]), truth[64:])


def test_a_spare_resumes_a_session_and_exports_it_during_a_pass(stored):
    folder = stored(COMPRESSED)
    disk = WeightStreamer(folder, read_manifest(folder).spec.whole, DiskNotes(), kernels=None, most_held_bytes=MB)
    with loaded(folder) as stage, loaded(folder, disk=disk) as spare:
        source = Route([stage])
        target = Route([spare])
        truth = source.step(0, IDS[:192])
        source.replicate(target, 64)
        target.restore(64)
        exported = []
        spare.between_reads = lambda: exported.append(spare.read_rows(target.hops[0][1], stage.layers, 9, 64))
        np.testing.assert_array_equal(target.step(64, IDS[64:192]), truth[64:])
        assert exported[0] == exported[-1] == stage.read_rows(source.hops[0][1], stage.layers, 9, 64)


@pytest.mark.parametrize("name", [COMPRESSED, WITH_IDS])
def test_exports_between_steps_and_rejected_drafts_scan_no_cells_and_add_up_to_the_session(stored, name):
    with loaded(stored(name)) as stage:
        source = Route([stage])
        target = Route([stage])
        assert stage.layout
        source.step(0, IDS[:PROMPT])
        source.replicate(target, PROMPT)
        end = len(IDS) - 3
        with patch.object(Context, "map_sequence", side_effect=AssertionError):
            for position in range(PROMPT, end):
                source.step(position, np.array([1, 2, 3]), final=position)
                source.step(position, IDS[position : position + 1])
                source.replicate(target, position + 1)
        target.restore(end)
        np.testing.assert_array_equal(target.step(end, IDS[end:]), source.step(end, IDS[end:]))


def test_a_state_that_is_not_understood_disables_replication_with_a_reason(stored, monkeypatch):
    monkeypatch.setattr("meshd.inference.llama_engine.graph.runner.cache_buffers", lambda _nodes: set())
    with loaded(stored(COMPRESSED)) as stage:
        assert not stage.layout
        assert "unknown form" in stage.copier.obstacle


def bytes_read_for_one_token(folder, counts_file):
    """Return how many bytes leave the GPU when one token is exported after a resize, and the size of its planes."""
    counts = gpu.Counts.at(counts_file)
    with loaded(folder, gpus=GPUS) as stage:
        route = Route([stage])
        route.step(0, IDS[:PROMPT])
        for position in range(PROMPT, PROMPT + 3):
            if position == PROMPT + 1:
                stage.memory.segments.first.kv.pool.renew(1)
            route.step(position, IDS[position : position + 1])
            counts.from_gpu = 0
            rows = stage.read_rows(route.hops[0][1], stage.layers, position, position + 1)
        return counts.from_gpu, sum(map(len, rows.planes))


def replicate_on_gpu(folder):
    assert_replicates(folder, gpus=GPUS, tolerance=1e-3)


def test_a_gpu_replicates_and_reads_back_only_the_new_rows(stored, tmp_path):
    counts_file = tmp_path / "counts"
    gpu.Counts.create(counts_file)
    with gpu.process_beside(gpu.build(tmp_path), gpu.StandIn(counts=counts_file)) as call:
        call(replicate_on_gpu, stored(WITH_IDS))
        read_bytes, plane_bytes = call(bytes_read_for_one_token, stored(WITH_IDS), counts_file)
    assert 0 < read_bytes <= plane_bytes
