"""Embedders on their way into the store: from folders, the hub and GGUF files; their tokens; and what is refused."""

import json
import struct
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.election.admission.expectations import recorded_model
from meshd.election.admission.qspec import COMPARED, PromptOutcome, judge  # after the check for the extra
from meshd.errors import ContextLengthExceeded, ModelRefused, WeightsDamaged
from meshd.inference.llama_engine.embedder import LlamaEmbedder
from meshd.inference.pooling import probe_inputs
from meshd.inference.text.worker.inputs import longest_first
from meshd.inference.worker.record_qspec import record
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.repair import repair_from_source
from meshd.models.storage.store import ModelStore
from meshd.models.storage.tensor_checks import TensorChecks
from tests.chain.embeddings import tiny
from tests.chain.embeddings.computing import computed, distance, inputs_of, pulled
from tests.models.download.hub_server import Hub

pytestmark = pytest.mark.gguf


@pytest.fixture
def folder(tmp_path):
    return tiny.pipeline(tiny.bert_folder(tmp_path / "tiny"), tiny.MEAN, tiny.NORMALIZE, length=24)


def ids_in(inputs):
    return [list(struct.unpack(f"<{each.tokens}i", each.ids)) for each in inputs]


def test_a_folder_becomes_an_uncut_gguf_that_released_nodes_refuse(folder, tmp_path):
    model = pulled(folder, tmp_path, quantised=False)  # as on a device that has only torch so far
    assert (model.name, model.spec.dtype, model.spec.context, model.stride) == ("tiny", "F16", 24, tiny.LAYERS)
    assert json.loads((model.path / MANIFEST_FILE).read_text())["format"] > 2


def test_the_hub_gives_the_same_model_and_repairs_it(folder, tmp_path):
    local = pulled(folder, tmp_path)
    with Hub(folder).running() as hub:
        model = pulled("org/name", tmp_path / "other", endpoint=hub.endpoint)
        assert model.spec.digest == local.spec.digest
        tensor = model.open().checkpoint.tensors["blk.1.ffn_up.weight"]
        intact = (model.path / tensor.file).read_bytes()
        (model.path / tensor.file).write_bytes(intact[: tensor.start] + bytes(8) + intact[tensor.start + 8 :])
        repair_from_source(model.path, [tensor.name], endpoint=hub.endpoint)
    assert (model.path / tensor.file).read_bytes() == intact


def test_a_repository_with_a_config_and_only_ggufs_gives_a_gguf(folder, tmp_path):
    (folder / "model.safetensors").unlink()
    tiny.bert_gguf(folder / "tiny-F32.gguf", pooling=1)
    with Hub(folder).running() as hub:
        model = pulled("org/name", tmp_path, endpoint=hub.endpoint)
    assert (model.name, model.embedder.task) == ("org/name:F32", "embedding")


def test_a_quantised_folder_stays_close(folder, tmp_path):
    exact, small = pulled(folder, tmp_path), pulled(folder, tmp_path, quantize="Q8_0")
    assert (small.name, small.spec.dtype) == ("tiny:Q8_0", "Q8_0")
    assert 0 < distance(computed(small, tiny.TEXTS), computed(exact, tiny.TEXTS)) < 0.05


@pytest.mark.parametrize("query", [None, "the river"])
def test_a_gguf_computes_what_its_checkpoint_does(query, tmp_path):
    labels = 1 if query else 0
    folder = tiny.bert_folder(tmp_path / "tiny", labels)
    checkpoint = pulled(folder if query else tiny.pipeline(folder, tiny.MEAN, tiny.NORMALIZE), tmp_path)
    file = pulled(tiny.bert_gguf(tmp_path / "file.gguf", labels, pooling=None if query else 1), tmp_path)
    assert file.embedder.task == ("rerank" if query else "embedding")
    assert np.abs(computed(file, tiny.TEXTS, query) - computed(checkpoint, tiny.TEXTS, query)).max() < 0.01


@pytest.mark.slow
@pytest.mark.parametrize("query", [None, "the river", tiny.TEXTS[-1], "abcdefghijkl"])
def test_ids_are_those_of_the_folders_tokenizer_also_where_it_cuts(query, tmp_path):
    model, own = pulled(tiny.bert_folder(tmp_path / "tiny", 1 if query else 0), tmp_path), tiny.tokenizer()
    own.enable_truncation(24)
    texts = [*tiny.TEXTS, "river " * 11_500]
    theirs = [own.encode(query, text) if query else own.encode(text) for text in texts]
    ours = inputs_of(model, texts, query, 24)
    assert ids_in(ours) == [each.ids for each in theirs]
    assert [each.second for each in ours] == [each.type_ids.index(1) if query else 0 for each in theirs]
    with pytest.raises(ContextLengthExceeded, match=r"input\[1\] has more than 24 tokens"):
        inputs_of(model, ["", "river " * 30], query and "a", 24, truncate=False)


def test_a_gguf_gives_the_ids_of_berts_own_tokenizer(tmp_path):
    model = pulled(tiny.bert_gguf(tmp_path / "file.gguf", pooling=1), tmp_path)
    texts = [*tiny.TEXTS[:-1], "강", "x" * 101]  # llama.cpp keeps one letter of the syllable, and spells the long word
    assert ids_in(inputs_of(model, texts)) == [tiny.tokenizer().encode(text).ids for text in texts]


def test_a_text_without_spaces_is_cut_however_long_it_is(folder, tmp_path, monkeypatch):
    for module in ("encoder", "inputs"):
        monkeypatch.setattr(f"meshd.inference.text.worker.{module}.MAX_UNBROKEN_CHARS", 1000)
    model = pulled(folder, tmp_path)
    assert inputs_of(model, ["河" * 2000]) == inputs_of(model, ["河" * 30])


@given(st.integers(0, 30), st.integers(0, 30), st.integers(2, 30))
def test_the_longer_text_of_a_pair_is_cut_as_the_tokenizer_does_it(first, second, room):
    own = tiny.tokenizer()
    own.enable_truncation(room + 3)
    kept = own.encode("a " * first, "b " * second).sequence_ids
    assert longest_first(first, second, room) == (kept.count(0), kept.count(1))


def test_a_default_prompt_goes_before_every_text(folder, tmp_path):
    settings = {"prompts": {"query": "the "}, "default_prompt_name": "query"}
    tiny.write(folder / "config_sentence_transformers.json", settings)
    assert ids_in(inputs_of(pulled(folder, tmp_path), ["river"])) == [tiny.tokenizer().encode("the river").ids]


def test_a_folder_that_was_saved_with_fewer_dimensions_gives_those(folder, tmp_path):
    whole = computed(pulled(folder, tmp_path), tiny.TEXTS)[:, :8]
    tiny.write(folder / "config_sentence_transformers.json", {"truncate_dim": 8})
    short = computed(pulled(folder, tmp_path), tiny.TEXTS)
    assert distance(short, whole / np.linalg.norm(whole, axis=1, keepdims=True)) < 1e-5


def test_a_reranker_whose_gguf_lacks_the_classifier_is_refused(tmp_path):
    with pytest.raises(ModelRefused, match="without its classifier"):
        pulled(tiny.bert_gguf(tmp_path / "file.gguf", pooling=4), tmp_path)


@pytest.mark.parametrize(
    ("file", "change", "words"),
    [
        ("config.json", {"model_type": "deberta-v2"}, "type 'deberta-v2'"),
        ("config.json", {"position_embedding_type": "alibi"}, "position_embedding_type = 'alibi'"),
        ("config.json", {"hidden_act": "relu"}, "hidden_act = 'relu'"),
        ("config.json", {"auto_map": {"AutoModel": "own.Model"}}, "code"),
        ("config.json", {"num_hidden_layers": 3}, "encoder.layer.2"),
        ("1_Pooling/config.json", {"pooling_mode": "median"}, "'median'"),
        ("modules.json", [{"path": "1_Dense", "type": "pylate.models.Dense.Dense"}], "'Dense'"),
        ("modules.json", [{"path": "lost", "type": "Pooling"}], "lost/config.json is missing"),
        ("modules.json", [{"path": "1_CNN", "type": "sentence_transformers.models.CNN"}], "'CNN'"),
        ("modules.json", [{"path": "../tiny", "type": "Pooling"}], "modules.json"),
        ("modules.json", [7], "modules.json"),
        ("sentence_bert_config.json", {"max_seq_length": -1}, "context"),
        ("sentence_bert_config.json", {"max_seq_length": "long"}, "max_seq_length"),
        ("tokenizer.json", {"model": 5}, "tokenizer.json"),
    ],
)
def test_what_would_be_computed_otherwise_is_refused_by_name(file, change, words, folder, tmp_path):
    tiny.write(folder / file, json.loads((folder / file).read_text()) | change if isinstance(change, dict) else change)
    with pytest.raises(ModelRefused, match=words):
        pulled(folder, tmp_path)


@pytest.mark.parametrize("length", ["20", 20.0])
def test_a_length_is_read_however_it_is_written(tmp_path, length):
    folder = tiny.pipeline(tiny.bert_folder(tmp_path / "vectors"), tiny.MEAN, length=length)
    assert pulled(folder, tmp_path).spec.context == 20


def test_a_classifier_of_several_labels_is_no_reranker(tmp_path):
    with pytest.raises(ModelRefused, match="3 labels"):
        pulled(tiny.bert_folder(tmp_path / "tiny", 3), tmp_path)


def test_a_pass_reports_its_progress(folder, tmp_path):
    model, told = pulled(folder, tmp_path), []
    embedder = LlamaEmbedder(model.path, model.embedder, threads=1)
    embedder.on_progress = lambda: told.append(1)
    embedder.pool(probe_inputs(bytes(40), 1), probing=False)
    embedder.close()
    assert len(told) > 10


def test_a_probe_passes_the_model_and_refuses_other_weights(folder, tmp_path, monkeypatch):
    model, rng = pulled(folder, tmp_path), Random(0)
    cases = recorded_model(record(model.path), model.spec).cases(model.spec.whole, "F16", rng)

    def passes():
        embedder = LlamaEmbedder(model.path, model.embedder, threads=1)
        rows = [
            b"".join(embedder.pool([x], probing=True)[0] for x in probe_inputs(case.rows, COMPARED)) for case in cases
        ]
        embedder.close()
        outcomes = [
            PromptOutcome(case.prompt, got, case.want, (0,) * COMPARED) for case, got in zip(cases, rows, strict=True)
        ]
        return judge(outcomes, hidden_size=tiny.WIDTH, dtype="F16", wire_dtype="fp32", gate=cases[0].gate).passed

    assert passes()
    tensor = model.open().checkpoint.tensors["blk.0.attn_v.weight"]
    with (model.path / tensor.file).open("r+b") as file:
        file.seek(tensor.start)
        file.write(bytes(tensor.size_bytes))
    with pytest.raises(WeightsDamaged, match=tensor.name):
        passes()
    monkeypatch.setattr(TensorChecks, "passing", lambda _checks, _tensor, pieces: pieces)
    assert not passes()


@pytest.mark.parametrize(("dropped", "warns"), [((), False), (("pooler",), True), (("pooler", "classifier"), False)])
def test_a_bert_reranker_without_its_pooler_gets_a_warning(tmp_path, monkeypatch, dropped, warns):
    tensors = [tensor for tensor in tiny._bert_tensors(1) if not tensor[1].startswith(dropped)]
    monkeypatch.setattr(tiny, "_bert_tensors", lambda _labels: tensors)
    warnings = []
    file = tiny.bert_gguf(tmp_path / "m.gguf")
    pull(str(file), ModelStore(tmp_path / "store"), hooks=PullHooks(warn=warnings.append), quantised=True)
    assert ("lacks BERT's pooler" in " ".join(warnings)) == warns
