"""The gate, its notices and its question to the hub; and that no weights are deleted around it."""

import ast
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.models.download.pull import pull
from meshd.models.eviction import notices
from meshd.models.eviction.gate import LayerFile, evictions, total_bytes
from meshd.models.eviction.hub_check import is_at_hub
from meshd.models.formats.manifest import write_manifest
from tests.models.download.other_programs import gguf, home, hub, store
from tests.source_tree import modules, nodes

__all__ = ["gguf", "home", "hub", "store"]
FILE = "layer-00000.safetensors"

layer_files = st.builds(
    LayerFile, st.uuids(), st.integers(1, 100), st.booleans(), st.booleans(), st.sampled_from(["", "pi"]), st.booleans()
)


@pytest.mark.slow
@given(st.lists(layer_files, max_size=12), st.integers(0, 600))
def test_a_full_disk_loses_no_more_than_it_must_and_nothing_for_good(files, short_bytes):
    going = evictions(files, short_bytes)
    near = {file for file in files if not file.is_in_use and (file.promised_by or not file.is_finished)}
    may_go = near | {file for file in files if not file.is_in_use and file.is_at_hub}
    assert set(going) <= may_go == set(evictions(files, None))
    assert total_bytes(going) >= short_bytes if total_bytes(may_go) >= short_bytes else not going
    assert not going or total_bytes(going[:-1]) < short_bytes
    assert set(going) <= near or near <= set(going)


@pytest.mark.slow
@given(st.lists(st.sampled_from("abc"), min_size=2, max_size=4), st.lists(st.integers(0, 3), min_size=12, max_size=40))
def test_in_whatever_order_nodes_evict_one_copy_stays(disks, turns):
    """Nodes with the same letter share a store. Each asks the next one, again and again."""

    def evict(own, other, token):
        while True:
            yield notices.post(own, [FILE], token)
            is_same = notices.is_posted(other, [FILE], token)
            yield None if is_same else notices.take_down(other, [FILE])
            file = LayerFile(own / FILE, 1, promised_by="other" if not is_same and (other / FILE).exists() else "")
            yield
            yield list(notices.carry_out(own, evictions([file], 1), token))

    with tempfile.TemporaryDirectory() as root:
        folders = [Path(root, disk) for disk in disks]
        for folder in folders:
            folder.mkdir(exist_ok=True)
            (folder / FILE).touch()
        evicting = [evict(folder, folders[at - 1], f"{at:016x}") for at, folder in enumerate(folders)]
        for turn in turns:
            next(evicting[turn % len(disks)])
        assert any((folder / FILE).exists() for folder in folders)


@pytest.mark.parametrize("has_etags", [True, False])
def test_the_hub_counts_only_while_it_has_the_file(home, hub, store, gguf, has_etags):
    shutil.copy(gguf, hub.folder)
    model = pull("org/name:Q8_0", store, quantised=True)
    if not has_etags:
        write_manifest(model.path, replace(model.manifest, origin=None))
    assert is_at_hub(model.path)
    (hub.folder / gguf.name).unlink()
    assert not is_at_hub(model.path)


def callers(name):
    """The functions of meshd that use a function or method of that name."""
    return {
        f"{module.removeprefix('meshd.')}.{function.name}"
        for module, path in modules()
        if name in path.read_text(encoding="utf-8")
        for function in nodes(path)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        if any(name in (getattr(node, "id", None), getattr(node, "attr", None)) for node in ast.walk(function))
    }


# `tests/test_deletions.py` holds that no other way leads to a stored model's weights.
DELETERS = {
    "what the gate has let go": "eviction.notices.carry_out",
    "a whole folder, see below": "storage.store._discard",
    "an unfinished download": """
        storage.downloads._delete storage.downloads.discard spread.share.check gguf.layer_copy._write""",
    "no weights of the model": """
        eviction.notices.take_down formats.forms.take_form storage.spare_files.unmark_spare storage.store._served
        storage.store.remove_slices download.shared_progress.turn storage.downloads._delete_stale_progress
        storage.claims.claimed storage.claims.cross_machine_lock storage.trial_verdict.clear
        download.early_trial._record""",
}
FOLDER_DELETERS = {
    "a person has deleted the model, or the gate has let a replaced one go": """
        storage.store._unregister storage.store._sweep""",
    "a new model that could not be named": "storage.store.install",
    "its successor has all its weights": "storage.store._dissolve",
    "no weights": "storage.store.sweep storage.store._put_back",
}


@pytest.mark.parametrize(("deletion", "allowed"), [("delete_own", DELETERS), ("_discard", FOLDER_DELETERS)])
def test_nothing_deletes_weights_around_the_gate(deletion, allowed):
    near_the_store = {name for name in callers(deletion) if name.startswith(("models.", "hosting.", "node.", "cli."))}
    assert near_the_store == {f"models.{name}" for names in allowed.values() for name in names.split()}


def test_only_the_evictor_carries_out_what_the_gate_decides():
    assert callers("carry_out") == {"models.eviction.service._delete"}
    assert "models.eviction.service._evict" in callers("evictions")


def test_a_replaced_model_is_given_up_only_on_a_ground_of_the_gate():
    assert callers("_unregister") == {
        f"models.storage.store.{name}" for name in ("remove", "_remove_downloads", "give_up")
    }
    near_the_store = {
        name for name in callers("give_up") if name.startswith(("models.download.pull", "hosting.lifecycle"))
    }
    assert near_the_store == {
        "models.download.pull._give_up_replaced",
        "hosting.lifecycle.store_writer._delete_replaced",
    }
