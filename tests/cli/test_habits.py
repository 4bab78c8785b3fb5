"""What a newcomer types by habit, from other commands or from Ollama, with real nodes."""

import json

import pytest

from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage.store import ModelStore
from tests.cli.models import running
from tests.models.checkpoints import CONFIG, write_model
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


def test_cp_shares_the_files_and_replaces_no_model(meshd, tmp_path):
    store = ModelStore.under(tmp_path / "one")
    for name, theta in (("poet", 1e4), ("other", 1e5)):
        write_model(tmp_path / name, config={**CONFIG, "rope_theta": theta})
        pull(str(tmp_path / name), store, hooks=PullHooks(record=lambda _folder: None))
    before = store.digests()
    for _ in range(2):
        assert meshd("cp", "poet", "bard:latest").out == "copied poet to bard\n"
    assert "other is another model" in meshd("cp", "poet", "other", status=1).err
    assert "did you mean poet" in meshd("cp", "poat", "new", status=1).err
    assert store.digests() == {**before, "bard": before["poet"]}
    meshd("rm", "poet")
    assert store.get("bard").open()
