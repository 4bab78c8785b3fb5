"""``--draft`` in real daemons: a small model is loaded, dies and comes back, and no token changes.

Whether its guesses come in time depends on idle cores, so what they gain is tested in virtual time (`tests/chain`).
"""

import contextlib
import json
import os
import signal
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli import run
from meshd.cli.local_room import LocalRoom
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import PATIENCE_S, children, pulled, tried, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

ASK = {"tokens": list(range(3, 40)), "max_tokens": 60, "temperature": 0.7, "seed": 5}


def draft_process(node):
    """The id of the process of a node's loaded draft model, which alone has the lowest priority; else None."""
    for pid in children(node.process.pid):
        with contextlib.suppress(ProcessLookupError):
            if os.getpriority(os.PRIO_PROCESS, pid) == 19:
                return pid
    return None


def has_loaded(node):
    return any("draft model" in line and line.endswith(": loaded") for line in node.log.read_text().splitlines())


def engines(node):
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in children(node.process.pid)}
    return [pid for pid, command in commands.items() if b"llama_engine\0" in command]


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
            until(lambda: has_loaded(room.nodes["n1"]), "the sibling is loaded")
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            assert "draft" not in str(guessing.get("/status")["warnings"])


def test_a_lone_node_guesses_in_its_engine_and_apart_once_that_has_crashed(tmp_path):
    store = pulled(tiny_gguf(tmp_path / "tiny.gguf", "llama", layers=8))
    with LocalRoom("tiny", store=store, common=["--threads", "1", "--offline"]) as room:
        node = room.add("n1", "--draft", "tiny")
        room.wait(timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            want = client.post("/chain", {**ASK, "drafts": False})["tokens"]
            (engine,) = engines(node)
            until(lambda: "draft model tiny: loaded" in node.log.read_text(), "the draft model is loaded")
            assert client.post("/chain", ASK)["tokens"] == want
            assert engines(node) == [engine]
            os.kill(engine, signal.SIGKILL)
            until(lambda: draft_process(node), "it is loaded apart")
            assert until(partial(tried, partial(client.post, "/chain", ASK)), "an answer")["tokens"] == want


def test_a_draft_model_is_loaded_again_after_its_death_and_a_missing_one_is_a_warning(tmp_path):
    store = pulled(tiny_gguf(tmp_path / "tiny.gguf", "llama", layers=8))
    with LocalRoom("tiny", store=store, common=["--threads", "1", "--capacity-mb", "400", "--offline"]) as room:
        room.add("n1", "--layers", "0..4", "--draft", "absent")
        stage = room.add("n2", "--layers", "4..8", "--draft", "tiny", "--spare-disk-mb", "0")
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        with room.client("n1") as plain, room.client("n2") as guessing:
            want = plain.post("/chain", {**ASK, "drafts": False})
            assert want["drafts"] == {"source": "none", "proposed": 0, "accepted": 0}
            until(lambda: "meshd pull absent" in str(plain.get("/status")["warnings"]), "n1 says what it lacks")

            until(lambda: has_loaded(stage), "the draft model is loaded")
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            (shared,) = engines(stage)
            os.kill(shared, signal.SIGKILL)
            first = until(lambda: draft_process(stage), "it is loaded apart")
            room.wait(nodes=2, timeout_s=PATIENCE_S)
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            os.kill(first, signal.SIGKILL)
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]
            until(lambda: draft_process(room.nodes["n2"]) not in (None, first), "it is loaded again")
            assert guessing.post("/chain", ASK)["tokens"] == want["tokens"]


def test_an_entry_without_memory_has_a_stage_fetch_its_draft_model_and_guess(tmp_path):
    tiny_gguf(tmp_path / "small.gguf", "llama", layers=2)
    store = pulled(tiny_gguf(tmp_path / "tiny.gguf", "llama", layers=4))
    pulled(tmp_path / "small.gguf")
    with LocalRoom("tiny", common=["--threads", "1", "--offline"]) as room:
        room.add("phone", "--capacity-mb", "0", "--draft", "small", "--models-dir", str(store))
        room.add("n1", "--layers", "0..2")
        room.add("n2", "--layers", "2..4", "--draft", "off")
        room.wait(nodes=3, timeout_s=PATIENCE_S)
        with room.client("phone") as client:
            want = client.post("/chain", {**ASK, "drafts": False})["tokens"]

            def is_guessed():
                assert client.post("/chain", ASK)["tokens"] == want
                return has_loaded(room.nodes["n1"]) and "draft" not in str(client.get("/status")["warnings"])

            until(is_guessed, "n1 guesses for the phone")
            assert not has_loaded(room.nodes["phone"])


def test_a_plan_counts_the_stored_sibling(tmp_path, capsys):
    store = pulled(tiny_gguf(tmp_path / "SmolLM2-135M-Instruct-Q8_0.gguf", "llama", layers=2))
    pulled(tiny_gguf(tmp_path / "SmolLM2-1.7B-Instruct-Q8_0.gguf", "llama", layers=2))
    (tmp_path / "meshd.toml").write_text(f"models_dir = {json.dumps(str(store))}", encoding="utf-8")

    def counted(nodes, *more):
        capsys.readouterr()
        assert (
            run(["plan", "SmolLM2-1.7B-Instruct-Q8_0", "--state-dir", str(tmp_path), "--json", "--nodes", nodes, *more])
            == 0
        )
        return [node["draft_mb"] > 0 for node in json.loads(capsys.readouterr().out)["nodes"]]

    assert counted("900,20") == [True, False]
    assert counted("900,20", "--draft", "off") == [False, False]
    assert counted("900") == [True]
