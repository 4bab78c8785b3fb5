"""Real workers: two copies under one name become one model, and a second model comes and goes beside it."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import PATIENCE_S, children, noise, pulled, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]


def test_two_copies_converge_and_the_former_can_be_served_beside_the_rooms(tmp_path):
    stores = {name: ModelStore.under(tmp_path / name) for name in ("n1", "n2")}
    for seed, name in enumerate(stores):
        source = tiny_gguf(tmp_path / "tiny.gguf", seed=seed)
        pulled(source, tmp_path / name)
    own = {name: store.get("tiny").spec.digest for name, store in stores.items()}
    with LocalRoom("tiny", common=["--threads", "1", "--capacity-mb", "400", "--layers", "0..6", "--offline"]) as room:
        for name, store in stores.items():
            room.store = store.root
            room.add(name)
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        (adopted,) = [event for node in room.nodes.values() for event in node.events() if event["ev"] == "adopt"]
        name, kept = adopted["name"], adopted["kept"]
        pid = room.nodes[name].process.pid
        with room.client(name) as client:
            assert any(kept in warning for warning in client.get("/status")["warnings"])
            before = children(pid)
            client.post("/admin/load", {"model": kept})
            until(lambda: client.get("/status")["models"][1]["state"] == "ready", "the second model is ready")
            rooms, former = (
                client.post("/chain", {"prompt": "hi", "max_tokens": 8, "model": m}) for m in ("tiny", kept)
            )
            assert (rooms["digest"], former["digest"]) == (adopted["digest"], own[name])
            assert rooms["tokens"] != former["tokens"]
            client.post("/admin/unload", {"model": kept})
            assert sorted(children(pid)) == sorted(before)
            client.post("/admin/stop", {})
        assert room.nodes[name].process.wait(PATIENCE_S) == 0
        assert noise(room, name) == ""
