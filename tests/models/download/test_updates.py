"""A second pull takes what the source has now, or says that it could not look."""

import shutil
import socket
from dataclasses import replace

import pytest

from meshd.errors import LocalError, ModelRefused
from meshd.models.download.pull import PullHooks, PullOptions, PullRoom, pull
from meshd.models.download.updates import Update
from meshd.models.download.variant import Variant
from meshd.models.formats.manifest import write_manifest
from meshd.models.storage import backup
from tests.models.download.other_programs import gguf, give_cache, give_ollama, home, hub, preset_of, put, store
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["gguf", "home", "hub", "store"]
NEXT = "f" * 40


@pytest.fixture
def said():
    return []


@pytest.fixture
def again(home, store, said):
    """`meshd pull`."""

    def pull_again(name, *, room=None, variant=None, update=Update.ANYWHERE, endpoint=None):
        options = PullOptions(variant=variant, update=update)
        hooks = PullHooks(warn=said.append)
        return pull(name, store, options, hooks=hooks, room=PullRoom(digests=room), quantised=True, endpoint=endpoint)

    return pull_again


@pytest.fixture(scope="module")
def newer(tmp_path_factory):
    return tiny_gguf(tmp_path_factory.mktemp("newer") / "name-Q8_0.gguf", layers=2, seed=2)


@pytest.mark.parametrize("name", ["guide", "someone/guide:7b", "llama3.2"])
def test_a_model_that_was_created_again_in_ollama_is_taken(home, store, again, gguf, *, newer, name):
    give_ollama(home / "ollama", name, gguf.read_bytes(), system=b"first")
    first = again(name)
    room = {name: first.spec.digest}
    give_ollama(home / "ollama", name, gguf.read_bytes(), system=b"second")
    assert again(name, room=room) == first
    assert preset_of(store, name).system == "second"
    give_ollama(home / "ollama", name, newer.read_bytes())
    assert again(name, room=room).spec.digest != first.spec.digest
    assert (store.names(), preset_of(store, name).system) == ([name, f"{name}-{first.spec.digest[:8]}"], "")


def test_a_damaged_successor_leaves_the_stored_model(home, store, again, gguf, newer):
    give_ollama(home / "ollama", "guide", gguf.read_bytes())
    first = again("guide")
    give_ollama(home / "ollama", "guide", newer.read_bytes()).write_bytes(gguf.read_bytes())
    with pytest.raises(ModelRefused, match="is damaged"):
        again("guide")
    assert store.get("guide") == first


def test_the_users_own_file_is_not_replaced_by_a_namesake_in_ollama(home, again, said, gguf, newer):
    own = again(str(put(home / "guide.gguf", gguf.read_bytes())))
    give_ollama(home / "ollama", "guide", newer.read_bytes())
    assert again("guide") == own
    assert "no copy of the one that Ollama has" in said[-1]


def test_a_model_whose_source_has_gone_stays(home, again, said, gguf):
    give_ollama(home / "ollama", "guide", gguf.read_bytes())
    first = again("guide")
    shutil.rmtree(home)
    assert again("guide") == first
    assert "could not look for a newer guide" in said[-1]


def test_a_new_file_of_lm_studio_is_taken(home, hub, again, said, *, gguf, newer):
    file = put(home / ".lmstudio/models/org/name" / gguf.name, gguf.read_bytes())
    first = again("org/name:Q8_0")
    assert (again("org/name:Q8_0"), len(said)) == (first, 1)
    shutil.copy(newer, file)
    assert again("org/name:Q8_0").spec.digest != first.spec.digest
    assert not hub.asked


@pytest.mark.parametrize("update", [Update.ANYWHERE, Update.ONLY])
def test_a_new_commit_is_taken_only_if_it_changes_the_model(hub, store, again, gguf, *, newer, update):
    shutil.copy(gguf, hub.folder)
    first = again("org/name:Q8_0", variant=Variant(template="{{ messages[0].content }}"))
    hub.revisions |= {"main": NEXT, "former": first.manifest.revision}
    put(hub.folder / "README.md", b"new")
    hub.asked.clear()
    assert again("org/name:Q8_0", update=update) == first
    assert not hub.fetched(gguf.name)
    shutil.copy(newer, hub.folder)
    second = again("org/name:Q8_0", update=update)
    assert (store.get("org/name:Q8_0"), second.manifest.revision) == (second, NEXT)
    assert second.manifest.tensors != first.manifest.tensors
    assert (second.path / "chat_template.jinja").read_text() == "{{ messages[0].content }}"


@pytest.mark.parametrize("stored_by", ["this version", "an earlier version", "the hub's cache"])
def test_a_checkpoint_gets_a_file_that_has_come_since(home, hub, again, stored_by):
    if stored_by == "the hub's cache":
        give_cache(home, hub.folder.iterdir())
    first = again("org/name")
    if stored_by == "an earlier version":
        with backup.changing(first.path):
            write_manifest(first.path, replace(first.manifest, origin=None))
    assert again("org/name").spec == first.spec
    hub.revisions["main"] = NEXT
    put(hub.folder / "chat_template.jinja", b"{{ messages[0].content }}")
    assert (again("org/name").path / "chat_template.jinja").is_file()


def test_a_chosen_revision_stays(hub, again, said):
    hub.revisions["v1"] = NEXT
    first = again("org/name@v1")
    assert again("org/name") == first
    assert "stays at its revision v1" in said[-1]


@pytest.mark.parametrize("typed", ["org/name", "org/name:Q8_0"])
def test_offline_it_says_so_and_keeps_working(hub, again, said, gguf, typed):
    (hub.folder / "config.json").unlink()
    shutil.copy(gguf, hub.folder)
    first = again(typed)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        offline = f"http://127.0.0.1:{closed.getsockname()[1]}"
        assert again(typed, endpoint=offline) == first
        assert "could not look for a newer org/name:Q8_0" in said[-1]
        with pytest.raises(LocalError, match="cannot be reached"):
            again("org/name@main", endpoint=offline)
