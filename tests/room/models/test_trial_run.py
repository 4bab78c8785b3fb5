"""A room whose model has had no trial run yet."""

import math
import struct

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import fetch
from meshd.errors import ModelRefused
from meshd.models.download.pull import pull
from meshd.models.files import FileLock
from meshd.models.formats.qspec import notes_of
from meshd.models.gguf.reader import open_gguf
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import FLAGS, PATIENCE_S, ended, meshd, tried, until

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
        until(lambda: "layers 0..4 are verified" in room.nodes["n1"].log.read_text(), "n1 has proven itself")
        assert not {"qspec", "unproven"} & {event["ev"] for event in room.nodes["n2"].events()}
        assert store.downloads.all() == []


def with_nan(path):
    norm = next(tensor for tensor in open_gguf(path).tensors if tensor.name == "blk.1.attn_norm.weight")
    with path.open("r+b") as file:
        file.seek(norm.start)
        file.write(struct.pack("<f", math.nan))
    return path


def test_an_export_with_a_nan_is_reported_after_a_restart_and_never_replaces_a_working_one(tmp_path, monkeypatch):
    def has_failed():
        with room.client("n1") as client:
            return any("has failed its trial run" in warning for warning in client.get("/status")["warnings"])

    monkeypatch.setattr("meshd.models.formats.qspec._SLOW_BYTES", 1)
    store = ModelStore.under(tmp_path)
    file = tmp_path / "tiny.gguf"
    pull(str(with_nan(tiny_gguf(file, layers=2))), store, quantised=True)
    with LocalRoom("tiny", store=store.root, common=FLAGS) as room:
        room.add("n1")
        until(lambda: tried(has_failed), "the trial run has failed")
        assert ended(room, "n1") == 0
        room.nodes["n1"].log.write_text("")
        room.start("n1")
        until(lambda: tried(has_failed), "the restarted node knows the verdict")
        assert "trial run begins" not in room.nodes["n1"].log.read_text()
        doctor = meshd("doctor", "--url", room.nodes["n1"].url, "--json")
        assert (doctor.returncode, "unproven_model" in doctor.stdout) == (3, True)

        working = fetch(str(tiny_gguf(file, layers=2)), store, reuse=True, for_answer=True)
        with pytest.raises(ModelRefused, match="not finite"):
            fetch(str(with_nan(tiny_gguf(file, layers=2, seed=2))), store, reuse=True, for_answer=True)
        room.wait(timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            assert client.post("/chain", QUESTION)["digest"] == working.spec.digest
