"""A source that changes during its import is refused, and the store stays as it was."""

import os
import time
from functools import partial

import pytest

from meshd.errors import MeshdError, ModelRefused
from meshd.models import source_watch
from meshd.models.download.huggingface import hub as hub_client
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.download.variant import Variant
from meshd.models.gguf import reader
from meshd.models.storage.store import ModelStore
from tests.chain.vision.tiny import tiny_projector
from tests.models.checkpoints import write_model
from tests.models.download.other_programs import gguf, give_cache, give_ollama, home, hub, put, store
from tests.models.gguf.parts import split
from tests.models.quantizable import checkpoint
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["gguf", "home", "hub", "store"]
pytestmark = pytest.mark.usefixtures("home")


def retrained(path):
    """Return a file's bytes with other weights near its end."""
    data = bytearray(path.read_bytes())
    data[-39] ^= 1
    return bytes(data)


def replace(path):
    put(path.with_name("next"), retrained(path)).replace(path)


def rewrite(path):
    """Overwrite a file in place and restore its mtime, as ``rsync --inplace --times`` may."""
    before = path.stat()
    data = retrained(path)
    with path.open("r+b") as file:
        file.write(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def truncate(path):
    os.truncate(path, 100)


def before_first_read(monkeypatch, path, action):
    """Call ``action`` once, when the header of ``path`` has been read and its first tensor is about to be."""
    pieces = reader.GgufTensor.pieces
    pending = {path.resolve(): action}

    def read(tensor):
        pending.pop(tensor.file.resolve(), lambda: None)()
        return pieces(tensor)

    monkeypatch.setattr(reader.GgufTensor, "pieces", read)


def make_source(kind, home, gguf):
    """Write a source. Return its name, the arguments of its pull, and one of its files."""
    file = put(home / "mine.gguf", gguf.read_bytes())
    name = file
    arguments = {"quantised": kind != "converted"}
    match kind:
        case "split":
            name, *_, file = split(file, home / "parts", 8)
        case "folder" | "quantised":
            name = checkpoint(home / "folder", files=2)
            file = name / "model-00002-of-00002.safetensors"
            arguments["options"] = PullOptions(quantize="Q8_0" if kind == "quantised" else None)
        case "projector":
            file = tiny_projector(home / "mmproj-mine.gguf")
        case "given projector":
            file = tiny_projector(home / "eyes.gguf")
            arguments["options"] = PullOptions(variant=Variant(mmproj=file))
        case "draft head":
            tiny_gguf(name, "qwen35", layers=4)
            file = tiny_gguf(home / "mtp-mine.gguf", "qwen35", layers=4, draft_head="alone")
        case "ollama":
            name = "mine:7b"
            file = give_ollama(home / "ollama", name, gguf.read_bytes())
        case "hub cache":
            give_cache(home, write_model(home / "folder").iterdir())
            name = home / ".cache/huggingface/hub/models--org--name"
            file = next(name.glob("snapshots/*/model.safetensors")).resolve()
    return str(name), arguments, file


every_source = pytest.mark.parametrize(
    "kind",
    [
        *("file", "converted", "split", "folder", "quantised", "projector", "given projector"),
        *(pytest.param("draft head", marks=[pytest.mark.gguf, pytest.mark.slow]), "ollama", "hub cache"),
    ],
)


@pytest.mark.parametrize("change", [replace, rewrite, truncate, os.remove])
@every_source
def test_a_source_that_changes_is_refused(kind, change, *, home, gguf, store, monkeypatch):
    name, arguments, file = make_source(kind, home, gguf)
    before_first_read(monkeypatch, file, partial(change, file))
    with pytest.raises(ModelRefused, match="changed during the import"):
        pull(name, store, **arguments)
    assert store.names() == store.downloads.all() == []


@pytest.mark.parametrize("is_large", [False, True])
@every_source
def test_chmod_during_an_import_is_harmless(kind, is_large, *, home, gguf, store, monkeypatch):
    def chmod_and_read(tensor):
        file.chmod(0o600)
        return pieces(tensor)

    name, arguments, file = make_source(kind, home, gguf)
    right = pull(name, ModelStore(home / "undisturbed"), **arguments).manifest
    pieces = reader.GgufTensor.pieces
    monkeypatch.setattr(reader.GgufTensor, "pieces", chmod_and_read)
    if is_large:
        monkeypatch.setattr(source_watch, "_SMALL_FILE_BYTES", 0)
    found = pull(name, store, **arguments).manifest
    assert (found.spec, found.projector, found.draft_head) == (right.spec, right.projector, right.draft_head)
    assert store.downloads.all() == []


def test_a_large_file_that_is_rewritten_with_its_old_mtime_is_read_again(home, store, monkeypatch):
    monkeypatch.setattr(source_watch, "_SMALL_FILE_BYTES", 0)
    folder = write_model(home / "mine", files=2)
    first, second = sorted(folder.glob("*.safetensors"))
    before_first_read(monkeypatch, second, partial(rewrite, first))
    assert pull(str(folder), store).spec.digest == pull(str(folder), ModelStore(home / "fresh")).spec.digest


@pytest.mark.parametrize("name", ["config.json", "chat_template.jinja", "model-00001-of-00002.safetensors"])
def test_a_file_that_changes_after_it_was_copied_is_noticed(name, tmp_path, store, monkeypatch):
    folder = write_model(tmp_path / "mine", files=2)
    before_first_read(monkeypatch, folder / "model-00002-of-00002.safetensors", partial(put, folder / name, b"{}"))
    with pytest.raises(ModelRefused, match=f"{name} changed"):
        pull(str(folder), store)


@pytest.mark.parametrize("name", ["trainer_state.json", "checkpoint-500/model.safetensors", "._model.safetensors"])
def test_other_files_in_the_folder_may_change(name, tmp_path, store, monkeypatch):
    folder = write_model(tmp_path / "mine")
    other = put(folder / name, b"1")
    before_first_read(monkeypatch, folder / "model.safetensors", partial(put, other, b"22"))
    assert pull(str(folder), store).name == "mine"


@pytest.mark.parametrize("kind", ["file", "quantised"])
def test_an_interrupted_import_does_not_resume_with_another_version(kind, home, gguf, store, monkeypatch):
    def interrupt(_folder):
        raise KeyboardInterrupt

    monkeypatch.setattr("meshd.models.quantize.writer._SAVE_PROGRESS_BYTES", 1)
    name, arguments, file = make_source(kind, home, gguf)
    with pytest.raises(KeyboardInterrupt):
        pull(name, store, hooks=PullHooks(record=interrupt), **arguments)
    rewrite(file.with_name(file.name.replace("00002-of", "00001-of")))
    fresh = pull(name, ModelStore(home / "fresh"), **arguments)
    assert pull(name, store, **arguments).spec.digest == fresh.spec.digest


def test_a_file_that_was_swapped_before_the_copy_is_not_taken_for_the_stored_one(home, gguf, store):
    def swap(*_):
        put(file, retrained(file.rename(home / "first")))

    file = put(home / "mine.gguf", gguf.read_bytes())
    run = partial(pull, str(file), store, PullOptions(reuse=True), quantised=True)
    second = run(hooks=PullHooks(accept=swap))
    (home / "first").replace(file)
    assert run().spec.digest != second.spec.digest


@pytest.mark.parametrize("change", [rewrite, truncate])
def test_a_cached_file_that_changes_during_a_download_is_refused(change, *, tmp_path, home, hub, store, monkeypatch):
    read_range = hub_client._read_range

    def read(path, start, end):
        change(path)
        return read_range(path, start, end)

    give_cache(home, [tmp_path / "hub/model.safetensors"])
    monkeypatch.setattr(hub_client, "_read_range", read)
    with pytest.raises(MeshdError, match="arrived corrupted"):
        pull("org/name@main", store, endpoint=hub.endpoint)
    assert store.names() == []


def test_a_file_that_is_truncated_while_its_header_is_parsed_is_refused(home, gguf, monkeypatch):
    read = reader._Header.read

    def truncate_and_read(header, path, size):
        os.truncate(path, 0)
        return read(header, path, size)

    monkeypatch.setattr(reader._Header, "read", truncate_and_read)
    with pytest.raises(ModelRefused, match="it is empty"):
        reader.open_gguf(put(home / "mine.gguf", gguf.read_bytes()))


@pytest.mark.parametrize(("age_s", "waits_s"), [(1, [1.0]), (3, []), (-3600, [])])
def test_a_new_file_with_coarse_timestamps_is_read_only_once_a_write_would_show(age_s, waits_s, home, monkeypatch):
    now_s = int(time.time())
    slept = []
    file = put(home / "mine.gguf", b"")
    os.utime(file, (now_s, now_s - age_s))
    monkeypatch.setattr(source_watch, "time_ns", lambda: now_s * 10**9)
    monkeypatch.setattr(source_watch, "sleep", slept.append)
    source_watch.SourceWatch().add(file)
    assert slept == waits_s


def test_an_export_that_lacks_a_shard_does_not_replace_a_complete_model(tmp_path, store):
    folder = write_model(tmp_path / "mine", files=4)
    digest = pull(str(folder), store).spec.digest
    (folder / "model-00003-of-00004.safetensors").unlink()
    with pytest.raises(ModelRefused, match=r"lacks model-00003-of-00004\.safetensors"):
        pull(str(folder), store)
    assert store.digests() == {"mine": digest}
