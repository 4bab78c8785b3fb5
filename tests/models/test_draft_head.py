"""A pull brings the model's own draft head along, and keeps it beside the digest."""

import json
from dataclasses import replace

import pytest

from meshd.models.download import draft_head_sources
from meshd.models.download.variant import Variant
from meshd.models.formats.manifest import MANIFEST_FILE, read_manifest, write_manifest
from meshd.models.formats.sidecars import DRAFT_HEAD
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.sources.source import PullContext
from meshd.models.storage import backup
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.models.download.hub_server import Hub
from tests.models.draft_heads import has_head, pulled, write
from tests.models.real_shapes import write_narrow
from tests.models.tiny_assistant import tiny_assistant


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture
def file(tmp_path):
    (tmp_path / "files").mkdir()
    return tmp_path / "files" / "Tiny-1B-Q8_0.gguf"


def test_the_block_within_a_file_is_stored_bit_for_bit_and_another_name_keeps_it(file, store):
    model, told = pulled(write(file, "within"), store, reuse=True)
    block = {each.name: b"".join(each.pieces()) for each in open_gguf(file).tensors if each.name.startswith("blk.4.")}
    kept = {f"blk.4.{each.name}": b"".join(each.pieces()) for each in open_gguf(model.path / DRAFT_HEAD.file).tensors}
    assert (kept, told) == (block, "")
    assert not block.keys() & model.manifest.tensors.keys()
    assert has_head(model)
    assert has_head(pulled(file, store, variant=Variant(name="other"), reuse=True)[0])


def test_one_beside_the_file_is_added_without_changing_the_digest(file, store):
    plain, told = pulled(write(file), store)
    assert "look for a repository with MTP" in told
    write(file.with_name("mtp-Tiny-1B-Q8_0.gguf"), "alone")
    model, _ = pulled(file, store)
    assert plain.manifest.draft_head is None
    assert has_head(model)
    assert replace(model.manifest, draft_head=None) == plain.manifest


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: write(path, "alone", "qwen3next"), "belongs to another model"),
        (lambda path: write(path, "alone", layers=8), "no draft head for a model of this size"),
        (lambda path: path.write_bytes(b"<html>"), "a web page"),
    ],
)
def test_one_that_does_not_fit_is_left_out_with_the_cause(file, store, make, why):
    make(file.with_name("mtp-Tiny-1B-Q8_0.gguf"))
    write(file.with_name("mtp-Other-1B-Q8_0.gguf"), "alone")
    model, told = pulled(write(file), store)
    assert model.manifest.draft_head is None
    assert why in told


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"embedding_length_out": 512},
        {"attention__head_count_kv": 1},
        {"attention__head_count": 3},
        {"attention__key_length_swa": 64},
        {"nextn_predict_layers": 1},
    ],
)
def test_gemmas_assistant_is_taken_only_if_it_fits_the_models_cache(file, store, changed):
    tiny_assistant(file.with_name("mtp-Tiny-1B.gguf"), **changed)
    model, told = pulled(write(file, architecture="gemma4", layers=6), store)
    assert (model.manifest.draft_head is None) == bool(changed) == ("no draft head for a model of this size" in told)


@pytest.mark.slow
@pytest.mark.parametrize("within", [True, False])
def test_a_model_from_the_hub_gets_it_by_a_new_pull_and_the_last_layer_fetches_it_again(file, store, within):
    pytest.importorskip("huggingface_hub")
    write(file, "within" if within else "")
    if not within:
        write(file.with_name("mtp-Tiny-1B-Q8_0.gguf"), "alone")
    with Hub(file.parent).running() as hub:
        model, _ = pulled("org/name", store, endpoint=hub.endpoint)
        head = model.path / DRAFT_HEAD.file
        head.unlink()
        with backup.changing(model.path):  # as an earlier version has stored it
            write_manifest(model.path, replace(model.manifest, draft_head=None))
        assert pulled(model.name, store, endpoint=hub.endpoint)[0].manifest == model.manifest
        head.unlink()
        pulled(model.name, store, endpoint=hub.endpoint, layers=LayerRange(0, 3))
        assert not head.exists()
        pulled(model.name, store, endpoint=hub.endpoint, layers=LayerRange(3, 4))
    assert has_head(model)
    assert pulled(model.name, store, endpoint=hub.endpoint)[0].manifest == model.manifest  # without the hub


def write_separate_head(family, path, rename=lambda name: name, keys=()):
    """Write the head of a family's model of four layers as an ``mtp-`` file. A tensor without a new name is left out."""
    whole = open_gguf(write_narrow(family, path.parent.parent / "whole.gguf", 4, head=True))
    tensors = [each for each in whole.tensors if not each.name.startswith(("blk.0.", "blk.1.", "blk.2.", "blk.3."))]
    parts = [
        Part(rename(each.name), TYPES[each.kind], each.shape, each.pieces) for each in tensors if rename(each.name)
    ]
    metadata = {key: (whole.types[key], value) for key, value in whole.metadata.items()}
    write_gguf(path, metadata | dict(keys), parts, lambda _: None)


@pytest.mark.slow
@pytest.mark.gguf
def test_a_stored_model_gets_a_surveyed_head_under_a_key_that_earlier_releases_ignore(file, store):
    plain, told = pulled(write_narrow("mimo-v2.5", file, 4), store)
    assert (plain.manifest.draft_head, told) == (None, "")
    write_separate_head("mimo-v2.5", file.with_name("mtp-Tiny-1B-Q8_0.gguf"))
    model, told = pulled(file, store)
    assert has_head(model), told
    assert replace(model.manifest, draft_head=None) == plain.manifest
    assert read_manifest(model.path).draft_head.surveyed
    assert "draft_head" not in json.loads((model.path / MANIFEST_FILE).read_text())
    names = {each.name for each in open_gguf(model.path / DRAFT_HEAD.file).tensors}
    assert {name for name in names if not name.startswith("blk.4.")} == {"token_embd.weight"}


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize(
    ("rename", "why"),
    [
        (lambda name: "" if name.endswith("nextn.enorm.weight") else name, "blk.4.nextn.enorm.weight"),
        (lambda name: "" if name.endswith("ffn_gate.weight") else name, "requires dense FFN"),
        (lambda name: "" if name == "token_embd.weight" else name, "no embedding table"),
    ],
)
def test_a_head_that_llama_cpp_refuses_or_aborts_on_is_left_out_with_the_cause(file, store, rename, why):
    write_separate_head("mimo-v2.5", file.with_name("mtp-Tiny-1B-Q8_0.gguf"), rename)
    model, told = pulled(write_narrow("mimo-v2.5", file, 4), store)
    assert model.manifest.draft_head is None
    assert why in told


@pytest.mark.slow
@pytest.mark.gguf
def test_the_embedding_table_within_a_heads_block_is_stored_as_its_only_one(file, store):
    renamed = {"token_embd.weight": "blk.4.nextn.embed_tokens.weight"}
    write_separate_head("glm-4.7-flash", file.with_name("mtp-Tiny-1B.gguf"), lambda name: renamed.get(name, name))
    model, _ = pulled(write_narrow("glm-4.7-flash", file, 4), store)
    names = [each.name for each in open_gguf(model.path / DRAFT_HEAD.file).tensors]
    assert [name for name in names if "emb" in name] == ["token_embd.weight"]


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize("count", [("STRING", "three"), ("INT32", -1), ("UINT32", 0)])
def test_a_head_whose_metadata_declares_none_is_left_out(file, store, count):
    write_separate_head("mimo-v2.5", file.with_name("mtp-Tiny-1B.gguf"), keys={"mimo2.nextn_predict_layers": count})
    model, told = pulled(write_narrow("mimo-v2.5", file, 4), store)
    assert model.manifest.draft_head is None
    assert f"'mimo2.nextn_predict_layers' is {count[1]!r}" in told


@pytest.mark.slow
@pytest.mark.gguf
def test_only_the_head_of_a_surveyed_model_is_downloaded_from_a_published_file(file, store, monkeypatch):
    pytest.importorskip("huggingface_hub")
    model, _ = pulled(write_narrow("glm-5.3-flash", file.parent.parent / "glm-5.3-flash.gguf", 4), store)
    write_narrow("glm-5.3-flash", file, 4, head=True)
    monkeypatch.setattr(draft_head_sources, "head_repository", lambda _name: "org/name")
    told = []
    with Hub(file.parent).running() as hub:
        context = PullContext(store, lambda *_: None, told.append, endpoint=hub.endpoint)
        draft_head_sources.add_published_head(model, context)
    added = store.get(model.name)
    assert has_head(added), told
    assert added.manifest.draft_head.surveyed
    assert added.spec.digest == model.spec.digest
