"""Nodes whose disks lose bits: they repair each other, say so, and never answer with another token."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import flip
from tests.models.storage.stores import flip_in
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import PATIENCE_S, meshd, pulled, tried, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

FIRST, SECOND = "blk.1.ffn_up.weight", "blk.0.attn_q.weight"


def test_damage_is_repaired_from_a_neighbour_or_refused_by_name(tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf", layers=2)
    pulled(source, tmp_path)
    source.unlink()
    model, common = ModelStore.under(tmp_path).get("tiny"), ["--threads", "1", "--capacity-mb", "200"]
    question = {"tokens": list(range(10, 40)), "max_tokens": 8, "route": ["n1"]}
    with LocalRoom("tiny", store=tmp_path / "models", common=common) as room:
        room.add("n1", "--layers", "0..2")
        room.store = None
        room.add("n2", "--layers", "0..2")
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            tokens = client.post("/chain", question)["tokens"]
            engine = client.get("/mesh/peers")["self"]["generation"]

            flip_in(model, FIRST)
            flip(model.path / "tokenizer_config.json", 30)
            checked = meshd("verify", "--json", "--state-dir", str(room.nodes["n1"].home))
            assert json.loads(checked.stdout)["models"][0]["damaged"] == [], checked.stderr
            until(lambda: f"{FIRST}; repaired from a neighbour" in str(client.get("/status")["warnings"]), "n1 says so")
            assert "damaged" in [each["code"] for each in client.get("/status")["damage"]]
            until(lambda: client.get("/mesh/peers")["self"]["generation"] > engine, "n1 has a new engine")
            room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
            assert client.post("/chain", question)["tokens"] == tokens
        found = json.loads(meshd("doctor", "--json", "--no-probe", "--url", room.nodes["n1"].url).stdout)
        assert "damaged_model" in [finding["code"] for finding in found["findings"]]

        room.kill("n1")
        room.kill("n2")
        flip_in(model, SECOND)
        room.start("n1")
        with room.client("n1") as client:
            until(lambda: SECOND in str(tried(lambda: client.get("/status")["reason"])), "n1 refuses its layers")
            room.start("n2")
            room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
            assert client.post("/chain", question)["tokens"] == tokens
