"""``--draft`` in real daemons: a small model's process guesses, dies and comes back, and no token changes."""

import os
import signal
from pathlib import Path

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom
from tests.models.tiny_gguf import tiny_gguf
from tests.room.test_gguf import pulled
from tests.rooms import PATIENCE_S, children, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

ASK = {"tokens": list(range(3, 40)), "max_tokens": 200, "temperature": 0.7, "seed": 5}


def engines_of(room, name):
    """The processes of a node's engines, in the order of their start."""
    workers = children(room.nodes[name].process.pid)
    return [pid for pid in workers if b"llama_engine" in Path(f"/proc/{pid}/cmdline").read_bytes()]


def test_a_stored_sibling_guesses_without_any_setting(tmp_path):
    store = pulled(tiny_gguf(tmp_path / "SmolLM2-135M-Instruct-Q8_0.gguf", "llama", layers=2))
    pulled(tiny_gguf(tmp_path / "SmolLM2-1.7B-Instruct-Q8_0.gguf", "llama", layers=8))
    with LocalRoom("SmolLM2-1.7B-Instruct-Q8_0", store=store, common=["--threads", "1", "--offline"]) as room:
        room.add("n1", "--layers", "0..4")
        room.add("n2", "--layers", "4..8", "--draft", "off")
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        with room.client("n1") as guessing, room.client("n2") as plain:
            want = plain.post("/chain", ASK)
            assert want["drafts"]["proposed"] == 0
            until(lambda: len(engines_of(room, "n1")) == 2, "the sibling is loaded")
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            assert "draft" not in str(guessing.get("/status")["warnings"])


def test_a_draft_model_is_loaded_again_after_its_death_and_a_missing_one_is_a_warning(tmp_path):
    store = pulled(tiny_gguf(tmp_path / "tiny.gguf", "llama", layers=8))
    with LocalRoom("tiny", store=store, common=["--threads", "1", "--capacity-mb", "400", "--offline"]) as room:
        room.add("n1", "--layers", "0..4", "--draft", "absent")
        room.add("n2", "--layers", "4..8", "--draft", "tiny")
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        with room.client("n1") as plain, room.client("n2") as guessing:
            want = plain.post("/chain", {**ASK, "drafts": False})
            assert want["drafts"] == {"source": "none", "proposed": 0, "accepted": 0}
            until(lambda: "meshd pull absent" in str(plain.get("/status")["warnings"]), "n1 says what it lacks")

            def guessed():
                answer = guessing.post("/chain", ASK)
                assert answer["tokens"] == want["tokens"]
                return answer["drafts"]["source"] == "model" and answer["drafts"]["accepted"] > 0

            until(guessed, "the draft model guesses")
            _, draft = engines_of(room, "n2")
            assert os.getpriority(os.PRIO_PROCESS, draft) == 19
            os.kill(draft, signal.SIGKILL)
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            until(lambda: "draft model tiny: its process has ended" in room.nodes["n2"].log.read_text(), "n2 notices")
            until(guessed, "it guesses again")
