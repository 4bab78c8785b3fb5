"""Stages whose weights stay on the disk give the bits that they give from memory, and never compute with a damaged byte."""

from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import DoesNotFit, ModelRefused
from meshd.inference.llama_engine import stage_plan
from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.library import used_features
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.from_disk import cache, tensors
from meshd.inference.llama_engine.weights.from_disk.streamer import DiskNotes, WeightStreamer
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_facts
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.architectures import PLANNED_STATES, state_bytes
from meshd.models.storage import repair_log
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.kv.cells import in_cells
from tests.inference.llama.weights.damage import BACK, FRONT, IDS, PROMPT, STEPS, flip, logits_of
from tests.models.real_shapes import FAMILIES, files, write_narrow
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """So that a tiny matrix has several, and only some of them are kept."""
    monkeypatch.setattr(tensors, "READ_BYTES", 8192)
    monkeypatch.setattr(cache, "_SPACE_STEP_BYTES", 1)


@pytest.fixture(scope="module")
def kernels():
    return kernels_for(used_features())


def from_disk(folder, layers, kernels, most_held_bytes=MB):
    disk = WeightStreamer(folder, layers, DiskNotes(), kernels=kernels, most_held_bytes=most_held_bytes)
    return LlamaStage(folder, layers, threads=1, kv_bytes=32 * MB, kernels=kernels, disk=disk)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "more", "own"),
    [
        ("llama", {"factors": True}, True),
        ("llama", {"tied": False, "kind": "Q3_K"}, True),
        ("llama", {}, False),
        ("qwen3moe", {}, True),
        ("qwen3moe", {"kind": "IQ2_XS"}, True),
        ("qwen3moe", {"kind": "Q5_1"}, False),
        ("gpt-oss", {"tied": False}, True),
        ("qwen35moe", {}, True),
    ],
)
def test_the_bits_are_those_from_memory_with_any_room(tmp_path, kernels, architecture, more, own):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, **more), tmp_path / "m")
    kernels = kernels if own else None
    loaded = [LlamaStage(folder, part, threads=1, kv_bytes=32 * MB, kernels=kernels) for part in (FRONT, BACK)]
    streamed = [from_disk(folder, part, kernels) for part in (FRONT, BACK)]
    size = sum(tensor.size_bytes for tensor in open_folder(folder).tensors_of(BACK))

    def change_room(step):
        for stage in streamed:
            stage._fit_weights = lambda: None
            stage.disk.cache.resize(int(size * (0.2, 0.7, 0.7, 0, 0.7, 2)[step]))

    truth = logits_of(loaded)
    assert np.isfinite(truth).all()
    np.testing.assert_array_equal(logits_of(streamed, change_room), truth)
    for ours, theirs in zip(streamed, loaded, strict=True):
        assert ours.disk.held_bytes < size / 10
        assert ours.layout == theirs.layout
        assert ours.arith == theirs.arith or theirs.plan.repacked
        ours.close()
        theirs.close()


# These small tables and convolution filters stay in memory.
NOT_MULTIPLIED = ("tid2eid.weight", "_ape.weight", "conv1d.weight")
# These have per-head matrices that are stored as one matrix, and in three dimensions, and a table of n-grams.
USUAL_FAMILIES = {("deepseek-v4-flash", "Q8_0"), ("glm-4.7-flash", "F32"), ("qwen3.8-flash-next", "Q8_0")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind"),
    [
        pytest.param(family, kind, marks=() if (family, kind) in USUAL_FAMILIES else pytest.mark.soak)
        for family in FAMILIES
        for kind in ("Q8_0", "F32")
    ],
)
def test_large_families_hold_no_matrix_and_give_the_bits_from_memory(tmp_path, monkeypatch, kernels, family, kind):
    # With this height, chunks both split a head's matrix and span two.
    monkeypatch.setitem(files._NARROW, "output_rank", 160)
    folder = stored(write_narrow(family, tmp_path / "narrow.gguf", 4, kind=kind, top_k=32), tmp_path / "m")
    whole = LayerRange(0, 4)
    # Weights that llama.cpp repacks, as it does for Q8_0 on ARM, round differently and have another `arith`.
    monkeypatch.setattr(stage_plan, "_repacks", lambda _facts, _mode: False)
    for chosen in (kernels, None):
        loaded = LlamaStage(folder, whole, threads=1, kv_bytes=32 * MB, kernels=chosen)
        streamed = from_disk(folder, whole, chosen)
        matrices = [each.name for each in streamed.disk._held if len(each.shape) > 1 and each.shape[-2] >= 32]
        assert not [name for name in matrices if not name.endswith(NOT_MULTIPLIED)]
        truth = logits_of([loaded])
        assert np.isfinite(truth).all()
        np.testing.assert_array_equal(logits_of([streamed]), truth)
        assert (streamed.arith, streamed.layout) == (loaded.arith, loaded.layout)
        assert streamed.plan.state_bytes >= PLANNED_STATES * state_bytes(read_facts(folder).values, range(4))
        loaded.close()
        streamed.close()


@pytest.mark.slow
def test_a_shard_with_only_the_dense_layers_of_a_sparse_model_runs_from_disk(tmp_path, kernels):
    folder = stored(write_narrow("minimax-m3", tmp_path / "narrow.gguf", 4), tmp_path / "m")
    dense = LayerRange(0, 2)
    loaded = LlamaStage(folder, dense, threads=1, kv_bytes=32 * MB, kernels=kernels)
    streamed = from_disk(folder, dense, kernels)
    np.testing.assert_array_equal(logits_of([streamed]), logits_of([loaded]))
    loaded.close()
    streamed.close()


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "gemma3", "qwen35moe"])
def test_earlier_positions_can_be_exported_within_a_pass(tmp_path, kernels, architecture):
    stage = from_disk(stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m"), FRONT, kernels)
    assert stage.layout
    calm, asked = stage.state(FRONT), stage.state(FRONT)

    def step(state, n):
        return stage.step(FRONT, [Item(state, state.have, n, n, PROMPT, IDS[state.have :][:n])], logits=False)[0]

    def exported(state):
        return b"".join(stage.read_rows(state, FRONT, PROMPT - 4, PROMPT).planes)

    truth = [step(calm, n) for n in STEPS]
    step(asked, PROMPT)
    pieces = set()
    stage.between_reads = lambda: pieces.add(exported(asked))
    for rows in truth[1:]:
        np.testing.assert_array_equal(step(asked, len(rows)), rows)
    assert pieces == {exported(calm)}
    stage.close()


@pytest.mark.parametrize("name", ["blk.1.ffn_down.weight", "token_embd.weight"])
def test_a_bit_that_flips_later_ends_the_worker_and_is_logged_for_repair(tmp_path, kernels, name):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    stage = from_disk(folder, FRONT, kernels)
    flip(folder, name)
    with pytest.raises(SystemExit, match=f"damaged on this disk, in {name}"):
        logits_of([stage])
    stage.close()
    assert {(entry.outcome, entry.names) for entry in repair_log.read(folder)} == {("damaged", (name,))}
    with pytest.raises(ModelRefused, match=name):
        from_disk(folder, FRONT, kernels)


def test_it_wakes_with_the_smallest_pool(tmp_path, kernels):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    with closing(from_disk(folder, FRONT, kernels)) as paged:
        assert paged.memory.segments.first.kv.pool.nbytes == 0
    with in_cells(), closing(from_disk(folder, FRONT, kernels)) as stage:
        assert stage.memory.segments.first.kv.pool.cells == 256


def test_recurrent_states_are_not_lent_out_of_the_cells_of_a_session(tmp_path, kernels):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35moe"), tmp_path / "m")
    with in_cells():
        stage = LlamaStage(folder, FRONT, threads=1, kv_bytes=8 * MB, kernels=kernels)
    stage.limit_caches(0, 0)
    stage.expect(FRONT, 2500)
    assert stage.memory.segments.first.kv.pool.cells >= 2500
    stage.close()


def test_what_must_be_in_memory_is_limited(tmp_path, kernels):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    with pytest.raises(DoesNotFit, match=r"such as blk\.\d\.\w+_norm\.weight, must be in memory"):
        from_disk(folder, FRONT, kernels, most_held_bytes=100)


def test_verification_reports_progress_within_a_large_tensor(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "llama"), tmp_path / "m")
    largest = max(open_folder(folder).tensors_of(FRONT), key=lambda tensor: tensor.size_bytes)
    reports = []
    tensors.CheckedTensors(folder, [largest], {}).prove({largest: 1}, reports.append)
    assert len(reports) > 1
    assert reports == sorted(reports)
    assert reports[-1] == 1
