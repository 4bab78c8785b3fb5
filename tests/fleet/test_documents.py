"""`mass-equip` reads a node's documents as the command line does, and names what is wrong with other JSON."""

import json
from types import SimpleNamespace

import pytest

from meshd.cli import run
from meshd.errors import LocalError
from meshd.fleet.device import main
from meshd.fleet.documents.answers import LogExcerpt, ScriptResult
from meshd.fleet.documents.node import NodeReading
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.outcome import Outcome
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import CommandResult
from meshd.status.documents import HiveDocument, PeersDocument, StatusDocument, to_json
from meshd.status.model import ModelState
from meshd.status.reader import read
from tests.api.rig import Rig, served
from tests.fleet.documents import device_facts, node_reading, seen_peer, seen_status, surveyed
from tests.status.golden_files import GOLDEN


def assert_same(seen, typed, names):
    for name in names.split():
        assert getattr(seen, name) == json.loads(json.dumps(to_json(getattr(typed, name)))), name


@pytest.mark.parametrize("version", ["released", "today"])
@pytest.mark.parametrize("path", sorted(GOLDEN.glob("*.json")), ids=lambda path: path.stem)
def test_both_readings_agree(path, version):
    sent = json.loads(path.read_text())
    status = read(StatusDocument, sent["/status"])
    peers = read(PeersDocument, sent["/mesh/peers"])
    hive = read(HiveDocument, sent["/mesh/hive"])
    found = {"status": sent["/status"], "hive": sent["/mesh/hive"], **sent["/mesh/peers"]}
    if version == "today":
        found = json.loads(json.dumps({"status": to_json(status), "hive": to_json(hive), **to_json(peers)}))
    node = NodeReading.read({"pid": 1, **found}).node

    assert_same(node.status, status, "node_id name version model layers mesh_ids")
    assert node.status.judged == status.judged
    for seen, typed in zip(node.status.models, status.models, strict=True):
        assert_same(seen, typed, "model layers state")
        assert seen.is_pulling == bool(typed.pull)
    assert_same(node.hive, hive, "model digest status min_replicas missing idle can_answer")
    assert node.hive.is_loading == bool(hive.loading)
    for seen, typed in zip([node.me, *node.peers], peers.everybody, strict=True):
        assert_same(seen, typed, "node_id state epoch mesh http engine layers admitted is_alive is_present")
        assert seen.is_loading == bool(typed.loading)
        assert seen.is_idle == any(model.state == ModelState.IDLE for model in typed.models[:1])
        for stage, model in zip(seen.stages, [model for model in typed.models if model.layers], strict=True):
            assert_same(stage, model, "model digest layers")


def test_a_node_that_is_not_yet_among_its_peers_has_not_answered():
    found = NodeReading.read(node_reading() | {"self": None, "silent": ""})
    assert (found.node, found.silent) == (None, "meshd is starting")


def test_other_json_fails_the_device(tmp_path):
    asker = SimpleNamespace(ask=lambda *_, **__: node_reading() | {"hive": {}})
    (worker,) = Fleet([Device("one")], lambda _: asker, Ledger(tmp_path)).workers
    with pytest.raises(DeviceFailed, match=r"does not answer as meshd does.*'model'"):
        worker.read_node()


@pytest.mark.parametrize(
    ("answer", "fault"),
    [
        ({}, "facts is missing"),
        ({"facts": []}, "facts is list, not dict"),
        (surveyed(ram_mb=True), "facts.ram_mb is bool, not int"),
        (surveyed(macs=["a", None]), "facts.macs[1] is NoneType, not str"),
        (surveyed(environment={"dated": "today"}), "facts.environment.dated is str, not int"),
    ],
)
def test_a_wrong_answer_of_the_agent_is_named_by_its_key(tmp_path, answer, fault):
    asker = SimpleNamespace(ask=lambda *_, **__: answer)
    (worker,) = Fleet([Device("one")], lambda _: asker, Ledger(tmp_path)).workers
    with pytest.raises(DeviceFailed) as failed:
        worker.read_facts()
    assert str(failed.value) == f"its answer to facts cannot be read: {fault}"


@pytest.mark.parametrize("more", [{}, {"extra": "gguf", "packages": "p", "dated": 5, "cuda": False}, {"later": []}])
def test_an_environment_of_any_release_is_read(more):
    software = device_facts(environment={"version": "0.1.0", "engine": True, "warning": ""} | more).software
    assert (software.version, software.engine, software.extra) == ("0.1.0", True, more.get("extra", ""))


@pytest.mark.parametrize("damaged", ['{"new": "mesh', "[]", '{"new": 1}'])
def test_a_stored_rotation_is_read_or_named_as_damaged(tmp_path, damaged):
    (tmp_path / "rotation.json").write_text('{"new": "mesh-key-v1:B"}')
    assert Ledger(tmp_path).pending_key == "mesh-key-v1:B"
    (tmp_path / "rotation.json").write_text(damaged)
    with pytest.raises(LocalError, match=r"rotation\.json is damaged"):
        _ = Ledger(tmp_path).pending_key


def test_an_outcome_has_the_keys_of_what_was_found_out():
    plain = Outcome(Device("one")).json()
    assert plain.keys() == {"host", "ok", "error", "changes", "warnings"}
    full = Outcome(
        Device("one"),
        node_id="a",
        status=seen_status(),
        stamp="",
        hive="healthy",
        script=ScriptResult("", 0),
        log=LogExcerpt([], ""),
    )
    full.note_service(device_facts())
    keys = "node_id name state reason layers version model models service privilege stamp hive output exit_status lines cursor"
    assert full.json().keys() - plain.keys() == set(keys.split())


def test_a_device_that_is_too_small_is_told_from_a_room_that_cannot_be_asked(monkeypatch):
    def elect(done):
        monkeypatch.setattr(main, "run", lambda _words: done)
        return main.answers({"do": "elect", "seed": "http://one", "capacity_mb": 1}, None)

    assert elect(CommandResult(3, '{"layers": [0, 4]}\n'))["layers"] == [0, 4]
    assert elect(CommandResult(1, '{"layers": null}\nmeshd: 3 MB short\n')) == {
        "layers": None,
        "reason": "meshd: 3 MB short",
    }
    with pytest.raises(InstallFailed, match="no answer"):
        elect(CommandResult(1, "meshd: no answer from too small.local\n"))


def test_elect_tells_a_program_that_a_device_is_too_small(capsys):
    with served(Rig()) as url:
        assert run(["elect", "--seed", url, "--json", "--capacity-mb", "0"]) == 1
    said = capsys.readouterr()
    assert json.loads(said.out) == {"layers": None, "why": "small", "capacity_mb": 0}
    assert "too small for one layer" in said.err


def test_a_peer_with_a_name_in_its_certificate_is_known_by_its_address():
    direct = "https://192.168.1.2:8090"
    assert seen_peer(http="https://desk.example.org:8090", http_direct=direct).http == direct
    assert seen_peer(http=direct).http == direct
