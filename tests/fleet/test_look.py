"""`mass-equip` reads a node's documents as the command line does."""

import json
from types import SimpleNamespace

import pytest

from meshd.cli import run
from meshd.fleet.device import main
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.look import DeviceLook
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import Done
from meshd.status.documents import HiveDocument, PeersDocument, StatusDocument, to_json
from meshd.status.model import ModelState
from meshd.status.reader import read
from tests.api.rig import Rig, served
from tests.fleet.looks import look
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
    node = DeviceLook.read({"pid": 1, **found}).node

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
    found = DeviceLook.read(look() | {"self": None, "silent": ""})
    assert (found.node, found.silent) == (None, "meshd is starting")


def test_other_json_fails_the_device(tmp_path):
    asker = SimpleNamespace(ask=lambda *_, **__: look() | {"hive": {}})
    (worker,) = Fleet([Device("one")], lambda _: asker, Ledger(tmp_path)).workers
    with pytest.raises(DeviceFailed, match=r"does not answer as meshd does.*'model'"):
        worker.look()


def test_a_device_that_is_too_small_is_told_from_a_room_that_cannot_be_asked(monkeypatch):
    def elect(done):
        monkeypatch.setattr(main, "run", lambda _words: done)
        return main.answers({"do": "elect", "seed": "http://one", "capacity_mb": 1}, None)

    assert elect(Done(3, '{"layers": [0, 4]}\n'))["layers"] == [0, 4]
    assert elect(Done(1, '{"layers": null}\nmeshd: 3 MB short\n')) == {"layers": None, "reason": "meshd: 3 MB short"}
    with pytest.raises(InstallFailed, match="no answer"):
        elect(Done(1, "meshd: no answer from too small.local\n"))


def test_elect_tells_a_program_that_a_device_is_too_small(capsys):
    with served(Rig()) as url:
        assert run(["elect", "--seed", url, "--json", "--capacity-mb", "0"]) == 1
    said = capsys.readouterr()
    assert json.loads(said.out) == {"layers": None, "why": "small", "capacity_mb": 0}
    assert "too small for one layer" in said.err
