"""What a newcomer types by habit, from other commands or from Ollama, with real nodes."""

import json

import pytest

from meshd.chain.prefix_cache import disk
from meshd.chain.transcript import Transcript
from meshd.models.download.pull import PullHooks, pull
from meshd.models.presets import NO_PRESET, Preset, preset_in, read_presets, set_preset
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.cli.models import running
from tests.models.checkpoints import CONFIG, write_model
from tests.models.storage.stores import install
from tests.rooms import until

pytestmark = pytest.mark.daemon
meshd = running.meshd


def test_every_command_names_its_node_by_the_state_folder(meshd):
    meshd("run", "hash:4", "--state-dir", "two")
    for command in (
        "peers",
        "hive",
        "routes",
        "status",
        "wait",
        "ask hi",
        "chat",
        "dashboard --print",
        "drain",
        "resume",
    ):
        meshd(*command.split(), "--state-dir", "two")
    for command in ("peers", "doctor", "bench", "elect", "ask hi"):
        assert "no node runs in none" in meshd(*command.split(), "--state-dir", "none", status=1).err
    assert "a node is given as --state-dir" in meshd("verify", "--url", "pi:8090", status=2).err
    name = meshd("status", "--json", "--state-dir", "two")["name"]
    assert "is a device, not a model. To remove" in meshd("rm", name, "--state-dir", "two", status=1).err
    for command in ("remove", "leave"):
        assert "To remove a device, run `meshd leave` on it" in meshd(command, "old2", status=2).err


def test_ollamas_flags_of_run(meshd):
    schema = json.dumps({"enum": ["yes", "no"]})
    assert json.loads(meshd("run", "hash:4", "why?", "--format", schema).out) in ("yes", "no")
    assert meshd("run", "hash:4", "why?", "--format", "json").out.startswith("{")
    assert "json, or a JSON schema" in meshd("run", "hash:4", "--format", "yaml", status=2).err
    assert "--keepalive: 'soon' is not a time" in meshd("run", "hash:4", "--keepalive", "soon", status=2).err
    answer = meshd("run", "hash:4", "why?", "--keepalive", "0").out
    until(lambda: meshd("list", "--json")[0]["room"] == "idle", "the only model is unloaded")
    meshd("cp", "hash:4", "mine")
    assert meshd("ask", "why?", "--model", "mine").out == answer


@pytest.mark.parametrize(
    ("name", "capacity_mb", "proposal"),
    [
        ("llama3", 1500, "did you mean llama3.2:1b?"),
        ("llama3", 4000, "did you mean llama3.2?"),
        ("llama3.2:2b", 1500, "The room has the memory for llama3.2:1b\n"),
        ("llama3", 300, "did you mean llama3.2:1b? The room is too small"),
    ],
)
def test_a_proposal_fits_the_room(meshd, monkeypatch, name, capacity_mb, proposal):
    monkeypatch.setenv("MESHD_CAPACITY_MB", str(capacity_mb))
    assert proposal in meshd("run", name, status=2).err


def test_rm_erases_the_cached_prompts_of_a_model_with_its_last_name(meshd, tmp_path):
    def cache(digest):
        with disk.SpanWriter(tmp_path / "one" / disk.FOLDER) as writer:
            return writer.finish(disk.Span(digest, "", LayerRange(0, 4), Transcript(), 0, 0, 0), 0.0).path

    store = ModelStore.under(tmp_path / "one")
    poet, other = install(store, "poet"), install(store, "other", rope_theta=5.0)
    store.prefer("bard", poet.spec.digest)
    files = [cache(model.spec.digest) for model in (poet, store.get("poet@int8"), other)]
    meshd("rm", "poet")
    assert all(file.exists() for file in files)
    meshd("rm", "bard")
    assert [file.exists() for file in files] == [False, False, True]


def test_cp_shares_the_files_and_replaces_no_model(meshd, tmp_path):
    store = ModelStore.under(tmp_path / "one")
    for name, theta in (("poet", 1e4), ("other", 1e5)):
        write_model(tmp_path / name, config={**CONFIG, "rope_theta": theta})
        pull(str(tmp_path / name), store, hooks=PullHooks(record=lambda _folder: None))
    before = store.digests()
    for _ in range(2):
        assert meshd("cp", "poet", "bard:latest").out == "copied poet to bard\n"
    assert meshd("cp", "poet", "Bard").out == "copied poet to bard\n"
    assert "are the same name" in meshd("cp", "poet", "Poet", status=1).err
    assert "other is another model" in meshd("cp", "poet", "other", status=1).err
    assert "did you mean poet" in meshd("cp", "poat", "new", status=1).err
    assert store.digests() == {**before, "bard": before["poet"]}
    meshd("rm", "poet")
    assert store.get("bard").open()


def test_cp_without_a_node_copies_the_preset_of_its_source(meshd, tmp_path):
    store = ModelStore.under(tmp_path / "one")
    digest = pull(str(write_model(tmp_path / "poet")), store).spec.digest
    rhymes = Preset(system="Rhyme.")
    meshd("cp", "poet", "plain")
    set_preset(store, "poet", digest, rhymes)
    for source, preset in (("Poet:latest", rhymes), ("plain", NO_PRESET), ("poet", rhymes), (digest[:12], NO_PRESET)):
        meshd("cp", source, "bard")
        assert preset_in(read_presets(store), "bard", digest) == preset
        meshd("rm", "bard")


def test_plan_does_not_tell_a_device_without_layers_to_free_memory(meshd, monkeypatch):
    monkeypatch.setenv("MESHD_CAPACITY_MB", "0")
    said = meshd("plan", "hash:4", status=1).err
    assert "set to hold no layers" in said
    assert "short" not in said
