"""Keys and values in Q8_0: near those in F16, as exact as they are, and never taken for them."""

import numpy as np
import pytest
from msgspec.structs import replace

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import ModelRefused
from meshd.inference.llama_engine import __main__ as engine
from meshd.inference.llama_engine.kv.value_types import KV_F16, KV_Q8
from meshd.inference.worker.calls.messages import LimitCaches, WorkerConfig
from meshd.inference.worker.sleep import RetainedKv, Sleeper
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB
from tests.inference.llama.exactness import IDS, PROMPT, assert_stages_give, copy_of
from tests.inference.llama.kernels.stages import logits, whole
from tests.models import tiny_gguf as tiny

pytestmark = pytest.mark.gguf

ROTATED = 64  # the library rotates heads whose width is a multiple of this


def model_in(place, architecture="llama", width=ROTATED, **more):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "WIDTH", width)
        return tiny.stored(tiny.tiny_gguf(place / "tiny.gguf", architecture, **more), place / "m")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return model_in(tmp_path_factory.mktemp("llama"), kind="F16")


@pytest.fixture
def load():
    stages = []

    def loaded(folder, **settings):
        config = WorkerConfig(str(folder), read_manifest(folder).spec.whole, **settings)
        stage, facts = engine.load(config, lambda _part: None)
        stages.append(stage)
        return stage, config, facts

    yield loaded
    for stage in stages:
        stage.close()


def after_prompt(stage):
    state = stage.state(stage.layers)
    stage.step(stage.layers, [Item(state, 0, PROMPT, 1, PROMPT, IDS[:PROMPT])], logits=True)
    return state


def assert_near(found, expected):
    assert 0 < np.median(np.abs(found - expected).max(1)) < 0.1 * expected.std()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "width"), [("llama", 32), ("qwen3", 128), ("gpt-oss", 64), ("gemma4", 64), ("qwen35", 64)]
)
def test_a_row_has_the_same_bits_however_it_is_computed(builds, tmp_path, architecture, width):
    folder = model_in(tmp_path, architecture, width, kind="F16", tied=architecture != "gpt-oss")
    with whole(folder, builds[0], kv_type=KV_Q8) as stage, whole(folder, builds[0]) as plain:
        assert stage.inexact == []
        assert stage.layout
        assert stage.windows(stage.layers) == plain.windows(stage.layers)
        truth = logits(stage, 1, prompt_len=0)
        assert_near(truth, logits(plain, PROMPT, PROMPT))
    with whole(folder, builds[-1], threads=3, kv_type=KV_Q8) as stage:
        np.testing.assert_array_equal(logits(stage, 29, prompt_len=40), truth)
    assert_stages_give(truth, folder, kernels=builds[0], kv_type=KV_Q8)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "gemma2"])
def test_the_librarys_kernels_repeat_their_bits_too(tmp_path, architecture):
    folder = model_in(tmp_path, architecture)
    with whole(folder, None, kv_type=KV_Q8) as stage:
        truth = logits(stage, PROMPT, PROMPT)
    assert_stages_give(truth, folder, kv_type=KV_Q8)


def test_the_librarys_kernels_go_on_from_a_copy_of_ours(builds, folder):
    with whole(folder, builds[0], kv_type=KV_Q8) as ours, whole(folder, None, kv_type=KV_Q8) as library:
        state = copy_of(library, after_prompt(ours), source=ours)
        answer = Item(state, PROMPT, 4, 4, PROMPT, IDS[PROMPT:][:4])
        (found,) = library.step(library.layers, [answer], logits=True)
        assert_near(found, logits(ours, PROMPT, PROMPT)[PROMPT:][:4])


@pytest.mark.parametrize("kernels", ["auto", "library"])
def test_the_types_share_no_arithmetic_and_no_copies(load, folder, kernels):
    *_, f16 = load(folder, kernels=kernels)
    *_, q8 = load(folder, kernels=kernels, kv_type="q8")
    assert (f16.kv_type, q8.kv_type) == ("f16", "q8")
    assert q8.arith != f16.arith
    assert q8.layout not in ("", f16.layout)
    assert q8.warnings == f16.warnings


@pytest.mark.parametrize("architecture", ["llama", "gemma2"])
def test_a_token_is_charged_what_it_takes_which_is_about_half(tmp_path, architecture):
    folder = model_in(tmp_path, architecture)
    cells = {}
    for kv_type in (KV_F16, KV_Q8):
        with whole(folder, None, kv_type=kv_type) as stage:
            assert stage.memory.cost.of(1) == sum(size for size, _ in stage.sizes(stage.layers))
            cells[kv_type] = stage.memory.cost.cells_in(256 * MB)
    assert 1.85 < cells[KV_Q8] / cells[KV_F16] < 1.9


@pytest.mark.slow
def test_a_spare_gives_the_same_bits_and_refuses_only_bad_scales_awake_and_asleep(builds, load, folder):
    stage, config, facts = load(folder, kv_type="q8", from_disk=True)
    with whole(folder, builds[0], kv_type=KV_Q8) as in_memory:
        np.testing.assert_array_equal(logits(stage, PROMPT, PROMPT), logits(in_memory, PROMPT, PROMPT))
    rows = stage.read_rows(after_prompt(stage), stage.layers, 0, PROMPT)
    for judge in (stage, Sleeper(stage, config, facts, RetainedKv(0, LimitCaches(None)))._format):
        for scale in (1.0, np.inf, -np.inf, np.nan):
            last = bytes(rows.planes[-1][:-34]) + np.float16(scale).tobytes() + b"\xff" * 32
            assert judge.is_finite(replace(rows, planes=[b"", *rows.planes[1:-1], last])) == np.isfinite(scale)


def test_the_rotations_fit_the_graph_of_many_layers_with_few_tensors(builds, tmp_path):
    with whole(model_in(tmp_path, "phi3", layers=21, heads=2), builds[0], kv_type=KV_Q8) as stage:
        nodes = stage.memory.segments.first.kv.pool.context.nodes
        assert len({source for node in nodes for source in node.src}) > 1031  # all that the library has space for
        assert after_prompt(stage).have == PROMPT


def test_heads_that_are_no_whole_blocks_are_refused(load, tmp_path):
    with pytest.raises(ModelRefused, match="48 values, which is no multiple of 32"):
        load(model_in(tmp_path, width=48), kv_type="q8")
