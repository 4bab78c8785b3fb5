"""Models that Ollama, LM Studio and the hub's cache hold are pulled without a download, and stay as they are."""

import json
import shutil
from dataclasses import replace

import pytest

from meshd.errors import ModelRefused
from meshd.models import catalog
from meshd.models.download.other_stores import find_elsewhere, found_models
from meshd.models.download.pull import PullHooks, PullOptions, PullRoom, pull
from meshd.models.names import is_name_shadowed
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.models.download.hub_server import COMMIT
from tests.models.download.other_programs import gguf, give_cache, give_ollama, home, hub, put, store
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["gguf", "home", "hub", "store"]


def contents(folder):
    return {path: path.is_file() and (path.stat().st_mtime_ns, path.read_bytes()) for path in folder.rglob("*")}


@pytest.mark.parametrize(
    ("held", "typed", "stored"),
    [
        ("llama3.2", "llama3.2", "llama3.2"),
        ("llama3.2", "llama3.2:3b", "llama3.2:3b"),
        ("someone/unlisted:7b", "someone/unlisted:7b", "someone/unlisted:7b"),
        ("unlisted", "unlisted:latest", "unlisted"),
    ],
)
def test_a_model_of_ollama_is_copied_and_left_as_it_is(home, hub, store, gguf, *, held, typed, stored):
    give_ollama(home / "ollama", held, gguf.read_bytes())
    before, said = contents(home), []
    model = pull(typed, store, hooks=PullHooks(warn=said.append), quantised=True)
    assert (model.name, store.get(typed)) == (stored, model)
    assert "copied from Ollama" in said[0]
    assert pull(typed, store, quantised=True) == model
    store.remove(typed)
    assert contents(home) == before
    assert not hub.asked


def test_the_copy_outlives_ollamas_and_never_gets_layers_of_the_hubs_model(home, hub, store, gguf):
    give_ollama(home / "ollama", "llama3.2", gguf.read_bytes())
    model = pull("llama3.2", store, quantised=True)
    shutil.rmtree(home)
    assert pull("llama3.2", store, quantised=True) == model
    max(model.path.glob("*.safetensors"), key=lambda file: file.stat().st_size).unlink()
    with pytest.raises(ModelRefused, match="start a device that has layers"):
        pull("llama3.2", store, PullOptions(layers=LayerRange(0, 2)), quantised=True)
    assert not hub.asked


def test_the_rooms_model_of_the_hub_wins_over_ollamas_file(home, hub, store, gguf, *, tmp_path, monkeypatch):
    monkeypatch.setattr(
        catalog, "CATALOG", (replace(catalog.listed("gemma3"), repository="org/name", quantisation="Q8_0"),)
    )
    shutil.copy(gguf, hub.folder)
    rooms = pull("gemma3", ModelStore(tmp_path / "other"), quantised=True)
    give_ollama(home / "ollama", "gemma3", tiny_gguf(tmp_path / "ollamas.gguf", layers=1).read_bytes())
    model = pull("gemma3", store, room=PullRoom(digests={rooms.name: rooms.spec.digest}), quantised=True)
    assert (model.name, model.spec.digest) == ("org/name:Q8_0", rooms.spec.digest)


def test_a_name_that_the_room_has_from_ollama_is_pulled_only_from_an_equal_file(home, hub, store, gguf, tmp_path):
    room = {"llama3.2": pull(str(gguf), ModelStore(tmp_path / "other"), quantised=True).spec.digest}
    for other in (None, tiny_gguf(tmp_path / "ollamas.gguf", layers=1)):
        if other:
            give_ollama(home / "ollama", "llama3.2", other.read_bytes())
        with pytest.raises(ModelRefused, match="takes it from the other devices"):
            pull("llama3.2:3b", store, room=PullRoom(digests=room), quantised=True)
    assert not store.names()
    give_ollama(home / "ollama", "llama3.2", gguf.read_bytes())
    pull("llama3.2:3b", store, room=PullRoom(digests=room), quantised=True)
    assert store.digests() == room
    assert not hub.asked


def test_a_file_that_was_imported_before_the_device_joined_gives_way_to_the_rooms_model():
    assert is_name_shadowed("llama3.2", ["bartowski/Llama-3.2-3B-Instruct-GGUF:Q4_K_M"])
    assert is_name_shadowed("llama3.2:3b", ["llama3.2"])
    assert not is_name_shadowed("llama3.2", ["llama3.2", "bartowski/Llama-3.2-3B-Instruct-GGUF:Q4_K_M"])
    assert not is_name_shadowed("llama3.2", ["llama3.2:1b"])
    assert not is_name_shadowed("smollm2-135m", ["HuggingFaceTB/SmolLM2-135M-Instruct:Q4_K_M"])


@pytest.mark.parametrize(
    ("file", "typed", "stored"),
    [
        ("org/name/name-Q8_0.gguf", "org/name", "org/name:Q8_0"),
        ("org/name/name-Q8_0.gguf", "hf.co/org/name:q8_0", "org/name:Q8_0"),
        ("org/name/name-Q8_0.gguf", "org/name:Q4_K_M", None),
        ("org/name/name-Q8_0.gguf", "org/name@main", None),
        ("org/name/name-Q8_0.gguf.part", "org/name", None),
        ("org/name/name-Q8_0-00001-of-00002.gguf", "org/name", None),
        ("org/name/mmproj-F16.gguf", "org/name", None),
        ("Qwen/Qwen3-4B-GGUF/Qwen3-4B-Q4_K_M.gguf", "qwen3:4b", "Qwen/Qwen3-4B-GGUF:Q4_K_M"),
        ("lmstudio-community/gemma-3-4b-it-GGUF/gemma-3-4b-it-Q8_0.gguf", "gemma3", "gemma3"),
        ("lmstudio-community/gemma-3-4b-it-GGUF/gemma-3-4b-it-Q8_0.gguf", "gemma3:4b-q4_0", None),
        ("someone/gemma-3-4b-it-tuned-GGUF/model-Q4_K_M.gguf", "gemma3", None),
    ],
)
def test_a_file_of_lm_studio_is_taken_only_for_its_own_names(home, file, typed, stored):
    put(home / ".lmstudio/settings.json", json.dumps({"downloadsFolder": str(home / "disk")}).encode())
    put(home / "disk" / file, b"GGUF")
    assert getattr(find_elsewhere(typed, quantised=True), "name", None) == stored


def test_what_is_unfinished_or_damaged_counts_as_absent(home):
    root = home / "ollama"
    give_ollama(root, "whole", b"whole")
    give_ollama(root, "cut", b"cut").write_bytes(b"c")
    give_ollama(root, "gone", b"gone").unlink()
    for number, text in enumerate([b"", b"[]", b'{"layers": 3}', b'{"layers": [{"mediaType": 1}]}', b"\xff"]):
        put(root / f"manifests/host/library/bad/{number}", text)
    put(home / ".lmstudio/settings.json", b"{")
    put(home / ".cache/huggingface/hub/models--org--name/snapshots/a/config.json", b"{}")
    assert [model.name for model in found_models()] == ["whole"]


def test_a_file_that_cannot_be_used_is_named_and_the_hub_is_asked(home, hub, store, gguf, monkeypatch):
    monkeypatch.setattr(
        catalog, "CATALOG", (replace(catalog.listed("gemma3"), repository="org/name", quantisation="Q8_0"),)
    )
    shutil.copy(gguf, hub.folder)
    for name in ("gemma3", "unlisted"):
        give_ollama(home / "ollama", name, b"of Ollama's own engine")
    said = []
    assert pull("gemma3", store, hooks=PullHooks(warn=said.append), quantised=True).name == "org/name:Q8_0"
    assert "the gemma3 of Ollama cannot be used" in said[1]
    with pytest.raises(ModelRefused, match="the unlisted of Ollama cannot be used"):
        pull("unlisted", store, quantised=True)


@pytest.mark.parametrize("lacking", ["", "tokenizer_config.json"])
def test_a_cached_checkpoint_gets_the_hubs_digest_without_its_weights(home, hub, store, tmp_path, lacking):
    put(hub.folder / "tokenizer_config.json", b"{}")
    digest = pull("org/name", ModelStore(tmp_path / "other")).spec.digest
    give_cache(home, [file for file in hub.folder.iterdir() if file.name != lacking])
    hub.asked.clear()
    before, model = contents(home), pull("org/name", store)
    assert (model.name, model.spec.digest, model.manifest.revision) == ("org/name", digest, COMMIT)
    assert not hub.fetched("model.safetensors")
    assert contents(home) == before


def test_the_cache_needs_no_hub(home, hub, store, gguf):
    give_cache(home, [*hub.folder.iterdir(), gguf])
    hub.refuses = 503
    assert [pull(name, store, quantised=True).name for name in ("org/name", "org/name:Q8_0")] == store.names()


@pytest.mark.parametrize("beside", ["mmproj-F16.gguf", "._mmproj-F16.gguf", "__MACOSX/mmproj-F16.gguf"])
def test_only_a_real_projector_makes_a_model_see(home, gguf, beside):
    folder = put(home / ".lmstudio/models/org/name" / gguf.name, gguf.read_bytes()).parent
    put(folder / beside, b"")
    (found,) = found_models()
    assert ("vision" in found.can) == (beside == "mmproj-F16.gguf")
