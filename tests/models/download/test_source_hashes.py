"""No file is stored that lacks the hash which its source states."""

import hashlib
import json
import shutil
import time
import zlib
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import LocalError, ModelRefused
from meshd.models.download.pull import PullHooks, pull
from meshd.models.download.source_hashes import Excerpt, FileCheck
from meshd.models.gguf.reader import open_gguf
from meshd.models.storage.store import ModelStore
from tests.models.download.hub_server import flipped, git_hash
from tests.models.download.other_programs import gguf, give_cache, give_ollama, home, hub, put, store
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["gguf", "home", "hub", "store"]


def damage(file, at=-40):
    file.write_bytes(flipped(file.read_bytes(), at))


@given(st.binary(min_size=1, max_size=40), st.data())
def test_a_check_passes_only_the_stated_file_and_its_true_excerpts(content, data):
    places = st.integers(0, len(content))
    start, end = sorted((data.draw(places), data.draw(places)))
    cuts = [0, *sorted(data.draw(st.lists(places))), len(content)]
    wrong = flipped(content, data.draw(st.integers(0, len(content) - 1)))
    stated = data.draw(st.sampled_from([hashlib.sha256(content).hexdigest(), git_hash(content)]))
    for whole, partly in ((content, content), (wrong, wrong), (content, wrong)):
        check = FileCheck(stated, len(content), [Excerpt(start, end, zlib.crc32(partly[start:end]))])
        for first, last in pairwise(cuts):
            check.update(whole[first:last])
        assert check.passed == (whole == content and partly[start:end] == content[start:end])


@pytest.mark.parametrize("kind", ["model", "system", "params"])
def test_a_damaged_blob_of_ollama_is_refused_by_name(home, store, gguf, kind):
    layers = {"model": gguf.read_bytes(), "system": b"You guide ships.", "params": b'{"temperature": 0.25}'}
    give_ollama(home / "ollama", "guide", layers["model"], system=layers["system"], params=layers["params"])
    file = home / f"ollama/blobs/sha256-{hashlib.sha256(layers[kind]).hexdigest()}"
    damage(file, -2)
    with pytest.raises(ModelRefused, match=f"{file.name} is damaged"):
        pull("guide", store, quantised=True)
    assert not store.names()


def test_a_link_to_a_damaged_blob_is_refused(home, store, gguf):
    damage(file := give_ollama(home / "ollama", "guide", gguf.read_bytes()))
    (home / "mine.gguf").symlink_to(file)
    with pytest.raises(ModelRefused, match=r"mine\.gguf is damaged"):
        pull(str(home / "mine.gguf"), store, quantised=True)


@pytest.mark.parametrize(
    ("file", "typed"), [("model.safetensors", "org/name"), ("config.json", "org/name"), ("", "org/name:Q8_0")]
)
def test_what_is_damaged_in_the_hubs_cache_is_fetched_anew(home, hub, store, gguf, *, file, typed):
    if not file:
        shutil.copy(gguf, hub.folder)
    sound = pull(typed, ModelStore(home / "other"), quantised=True).spec.digest
    give_cache(home, hub.folder.iterdir())
    damage(next(home.glob(f".cache/**/snapshots/*/{file or gguf.name}")), -4)
    said = []
    assert pull(typed, store, hooks=PullHooks(warn=said.append), quantised=True).spec.digest == sound
    assert f"{file or gguf.name} is damaged" in "".join(said)


def test_a_file_of_lm_studio_has_the_hash_of_its_download(home, hub, store, gguf):
    shutil.copy(gguf, hub.folder)
    file = put(home / ".lmstudio/models/org/name" / gguf.name, gguf.read_bytes())
    request = {"savePath": str(file), "sha256": hashlib.sha256(gguf.read_bytes()).hexdigest()}
    jobs = {"jobs": [{"tasks": [{"request": {}}, {"request": request}]}]}
    put(home / ".lmstudio/.internal/download-jobs-info.json", json.dumps(jobs).encode())
    sound = pull("org/name:Q8_0", ModelStore(home / "other"), quantised=True).spec.digest
    assert not hub.asked
    damage(file)
    assert pull("org/name:Q8_0", store, quantised=True).spec.digest == sound


def test_a_folder_that_the_hubs_client_has_filled_is_checked_unless_it_was_edited(hub, store):
    weights = hub.folder / "model.safetensors"
    record = hub.folder / ".cache/huggingface/download/model.safetensors.metadata"
    stated = hashlib.sha256(weights.read_bytes()).hexdigest()
    damage(weights, -4)
    put(record, f"commit\n{stated}\n{time.time()}\n".encode())
    with pytest.raises(ModelRefused, match=r"model\.safetensors is damaged"):
        pull(str(hub.folder), store)
    put(record, f"commit\n{stated}\n{time.time() - 3600}\n".encode())
    assert pull(str(hub.folder), store)


def test_a_small_file_has_the_hash_of_git(home, hub, store):
    hub.git_etags = True
    hub.flips = [("tokenizer.json", 30)]
    with pytest.raises(LocalError, match=r"tokenizer\.json arrived corrupted"):
        pull("org/name", store)
    assert pull("org/name", store)


def test_a_header_that_came_wrong_is_found_by_the_whole_file(home, hub, store, gguf):
    shutil.copy(gguf, hub.folder)
    hub.flips = [(gguf.name, gguf.read_bytes().index(b"m.content"))]
    with pytest.raises(LocalError, match="arrived corrupted"):
        pull("org/name:Q8_0", store, quantised=True)


def test_a_draft_head_that_came_wrong_is_not_stored(home, hub, store):
    file = tiny_gguf(hub.folder / "name-Q8_0.gguf", "qwen35", layers=4, draft_head="within")
    at = next(tensor.start for tensor in open_gguf(file).tensors if "eh_proj" in tensor.name) + 9
    hub.flips = [(file.name, at)] * 3  # the two reads of the header have this small file whole
    with pytest.raises(LocalError, match="arrived corrupted"):
        pull("org/name:Q8_0", store, quantised=True)
    tiny_gguf(file, "qwen35", layers=4)
    head = tiny_gguf(hub.folder / "mtp-name-Q8_0.gguf", "qwen35", layers=4, draft_head="alone")
    hub.rot = head.name
    said = []
    assert pull("org/name:Q8_0", store, hooks=PullHooks(warn=said.append), quantised=True).manifest.draft_head is None
    assert f"{head.name} arrived corrupted" in said[-1]
