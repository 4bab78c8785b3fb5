"""Models that the table of architectures does not cover: the library's graphs say whether they are cut or stay whole."""

from __future__ import annotations

import json
from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import BadTensor, ModelRefused  # after the check for the extra
from meshd.inference.llama_engine import architecture_probe
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.record_qspec import record
from meshd.inference.worker.state import most_tokens
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import MANIFEST_FILE, format_of, parse_manifest_untrusted
from meshd.models.formats.qspec import QspecFile
from meshd.models.gguf.reader import open_gguf
from meshd.models.sizes.kv_budget import kv_bytes_for, token_bytes, tokens_held
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.exactness import assert_exact
from tests.models.tiny_gguf import HIDDEN, KV_HEADS, WIDTH, tiny_gguf

pytestmark = pytest.mark.gguf

KV = 2 * KV_HEADS * WIDTH


def pulled(folder, architecture, **more):
    source = tiny_gguf(folder / "tiny.gguf", architecture, **more)
    return source, pull(str(source), ModelStore.under(folder), quantised=True)


@pytest.fixture(scope="module")
def uncut(tmp_path_factory):
    """As in Gemma 4 E2B, its last layers read the cache of earlier ones."""
    return pulled(tmp_path_factory.mktemp("uncut"), "gemma4", shared_kv=3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "stride", "cached", "state"),
    [
        ("gpt2", 1, 2 * HIDDEN, 0),
        ("mamba", 1, 0, 4 * 2 * HIDDEN * (WIDTH + 3)),
        ("minicpm", 3, KV, 0),  # the library scales its residuals by the number of layers
    ],
)
def test_a_model_is_cut_only_where_no_bit_changes(tmp_path, architecture, stride, cached, state):
    source, model = pulled(tmp_path, architecture, layers=3)
    survey = model.manifest.survey
    assert (model.stride, survey.cached, survey.states) == (stride, (cached,) * 3, (state,) * 3)
    weights = sum(tensor.size_bytes for tensor in open_gguf(source).tensors if tensor.name.startswith("blk.0."))
    assert model.spec.layer_bytes[0] == weights + 13 * state
    assert token_bytes(model.spec, model.spec.whole) == pytest.approx(2 * 3 * cached, abs=3)
    assert_exact(source, model.path)


@pytest.mark.slow
def test_a_script_in_the_working_folder_is_not_taken_for_a_package(tmp_path, monkeypatch):
    (tmp_path / "gguf.py").write_text("raise SystemExit('a script of the user')\n")
    monkeypatch.chdir(tmp_path)
    assert pulled(tmp_path, "gpt2", layers=2)[1].manifest.survey is not None


@pytest.mark.slow
def test_a_type_that_only_the_library_knows_is_computed(tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf", kind="Q2_0", layers=2)
    model = pull(str(source), ModelStore.under(tmp_path), quantised=True)
    assert (model.spec.dtype, model.quantisation, model.stride, format_of(model.manifest)) == ("Q2_0", "Q2_0", 1, 3)
    assert_exact(source, model.path)
    assert QspecFile(record(model.path), model.spec).noise
    with pytest.raises(ModelRefused, match="Q2_0, which cannot be converted"):
        pull(str(source), ModelStore.under(tmp_path / "torch"))


def test_layers_that_share_a_cache_stay_together(uncut):
    source, model = uncut
    survey = model.manifest.survey
    assert (model.stride, survey.cached, survey.windowed, survey.span) == (6, (KV, KV, KV, 0, 0, 0), (0, 1), 16)
    assert_exact(source, model.path)
    with pytest.raises(ModelRefused, match="'gemma4' cannot be sharded"):
        LlamaStage(model.path, LayerRange(0, 3), threads=1, kv_bytes=32 * MB)


@pytest.mark.slow
def test_an_uncut_model_is_proven_by_its_last_rows_and_takes_only_ids(uncut):
    _, model = uncut
    qspec = QspecFile(record(model.path), model.spec)
    stage, ids = LlamaStage(model.path, model.spec.whole, threads=1, kv_bytes=32 * MB), np.array(qspec.golden[0].ids)
    wanted = np.frombuffer(qspec.rows(0, 6, len(ids) - 4, len(ids)), np.float32)
    error = np.linalg.norm(stage.forward(stage.layers, ids)[-4:].ravel() - wanted) / np.linalg.norm(wanted)
    assert 0 < error < 2 * qspec.noise[1][-1] < 0.2
    with pytest.raises(BadTensor, match="takes token ids"):
        stage.forward(stage.layers, stage.embed(ids))
    stage.close()


@pytest.mark.parametrize("damage", [{"cached": [1]}, {"stride": 6}, {"windowed": [6]}, {"span": -1}, {"lookup": 3}])
def test_a_survey_has_a_format_that_earlier_versions_refuse_and_is_checked(uncut, damage):
    document = json.loads((uncut[1].path / MANIFEST_FILE).read_text())
    assert document["format"] == 3
    with pytest.raises(ModelRefused, match="damaged"):
        parse_manifest_untrusted(json.dumps(document | {"survey": document["survey"] | damage}).encode())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "why"), [("dream", "diffusion"), ("unheard-of", "newer. Run `meshd install gguf --llama RELEASE`")]
)
def test_what_writes_no_text_token_by_token_is_refused_by_name(tmp_path, architecture, why):
    with pytest.raises(ModelRefused, match=f"'{architecture}' cannot be run: .*{why}"):
        pulled(tmp_path, architecture, layers=1)
    assert not ModelStore.under(tmp_path).names()


@pytest.mark.parametrize(("name", "is_unknown"), [("mamba", False), ("unheard-of", True), ("llama3", True)])
def test_the_library_says_which_architectures_it_lacks(name, is_unknown):
    assert architecture_probe.is_unknown(name) == is_unknown


@pytest.mark.slow
def test_a_model_that_the_pin_lacks_has_a_format_that_released_nodes_refuse(uncut):
    _, model = uncut
    document = json.loads((model.path / MANIFEST_FILE).read_bytes())
    assert not model.manifest.survey.needs_llama
    document["survey"]["needs_llama"] = "b99000"
    manifest = parse_manifest_untrusted(json.dumps(document | {"format": 7}).encode())
    assert (format_of(manifest), manifest.spec, manifest.divided) == (7, model.manifest.spec, model.manifest.divided)


def test_a_listed_hybrid_weighs_what_it_did_and_its_planned_context_counts_its_states(tmp_path):
    _, model = pulled(tmp_path, "qwen35", layers=4)
    spec = LocalModel.stored(model).spec
    assert spec.layer_bytes == model.manifest.spec.layer_bytes
    for tokens in (1500, 20_000):
        budget = kv_bytes_for(spec, spec.whole, tokens)
        with closing(LlamaStage(model.path, spec.whole, threads=1, kv_bytes=budget)) as stage:
            held = most_tokens(stage.state(spec.whole), budget)
        assert tokens <= held == pytest.approx(tokens_held(spec, spec.whole, budget), rel=0.02)
        assert held < 0.95 * tokens_held(model.spec, spec.whole, budget)
