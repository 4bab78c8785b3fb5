"""A room whose model has had no trial run yet."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.models.download.pull import pull
from meshd.models.files import FileLock
from meshd.models.formats.qspec import notes_of
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import FLAGS, PATIENCE_S, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

QUESTION = {"prompt": "ab", "max_tokens": 4, "temperature": 0}


def test_a_lone_device_answers_and_others_wait_for_the_proof(tmp_path):
    store = ModelStore.under(tmp_path)
    model = pull(str(tiny_gguf(tmp_path / "tiny.gguf", layers=4)), store, quantised=True)
    with LocalRoom("tiny", store=store.root, common=FLAGS) as room:
        with store.qspec_draft(model.spec) as draft, FileLock(notes_of(draft).with_suffix(".lock")).held(1):
            room.add("n1")  # its recorder waits for the lock
            room.wait(timeout_s=PATIENCE_S)
            with room.client("n1") as client:
                alone = client.post("/chain", QUESTION)["tokens"]
            room.store = None
            room.add("n2", "--layers", "0..4")
            until(lambda: any(event["ev"] == "listening" for event in room.nodes["n2"].events()), "n2 listens")
            with room.client("n2") as client:
                until(lambda: client.get("/status")["state"] == "proving", "n2 has loaded its layers", PATIENCE_S)
                assert [peer["admitted"] for peer in client.get("/mesh/peers")["peers"]] == [None]
                assert client.get("/mesh/hive")["trial"] == 0
                assert client.get("/status")["ready_in_s"]["tiny"] > 0
            assert not model.qspec.exists()
        room.wait(replicas=2, timeout_s=PATIENCE_S)
        with room.client("n2") as client:
            assert client.post("/chain", QUESTION)["tokens"] == alone
            assert "ready_in_s" not in client.get("/status")
        until(lambda: "layers 0..4 are proven" in room.nodes["n1"].log.read_text(), "n1 has proven itself")
        assert not {"qspec", "unproven"} & {event["ev"] for event in room.nodes["n2"].events()}
        assert store.downloads.all() == []
