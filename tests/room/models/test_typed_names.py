"""The name that was typed is the name that is shown, on every node, and the long name still works."""

import io
import json
import sys
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.cli.shared import background
from meshd.models.download.pull import pull
from meshd.models.names import exact_model, find_model, with_tag
from meshd.models.storage.store import ModelStore
from meshd.models.typed_names import hub_labels, labels, note_typed, read_typed
from tests.models.download.other_programs import give_ollama
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import until

LONG = "bartowski/Llama-3.2-3B-Instruct-GGUF:Q4_K_M"


def test_a_typed_name_is_shown_only_for_the_model_that_it_would_get(tmp_path):
    checkpoint, gguf = "Qwen/Qwen3-4B", "Qwen/Qwen3-4B-GGUF:Q4_K_M"
    note_typed(tmp_path, f"{checkpoint}@int8", "qwen3:4b@int8")
    note_typed(tmp_path, LONG, "gemma3")
    typed = read_typed(tmp_path)
    assert typed == {checkpoint: "qwen3:4b"}
    assert list(labels([checkpoint, f"{checkpoint}@int8"], typed).values()) == ["qwen3:4b", "qwen3:4b@int8"]
    assert labels([checkpoint, gguf], typed)[checkpoint] == checkpoint
    (tmp_path / "typed-names.json").write_bytes(b"\xff[")
    assert read_typed(tmp_path) == {}


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        (f"hf.co/{LONG}", f"hf.co/{LONG}"),
        (f"huggingface.co/{LONG.lower()}", f"huggingface.co/{LONG.lower()}"),
        ("https://hf.co/bartowski/Llama-3.2-3B-Instruct-GGUF/tree/main", "hf.co/bartowski/Llama-3.2-3B-Instruct-GGUF"),
    ],
)
def test_the_hubs_host_is_remembered_for_ollamas_lists_alone(tmp_path, given, shown):
    note_typed(tmp_path, LONG, given)
    note_typed(tmp_path, LONG, LONG)
    typed = read_typed(tmp_path)
    assert (hub_labels([LONG], typed), labels([LONG], typed)) == ({LONG: shown}, {LONG: LONG})


@pytest.mark.parametrize(
    ("listed", "name"), [("Poet", "Poet"), ("poet", "poet"), ("llama3.2-q4_k_m", LONG), ("llama3.2", LONG)]
)
def test_a_name_with_ollamas_tag_means_what_it_means_without(listed, name):
    names = ["Poet", "poet", LONG]
    assert find_model(with_tag(listed), names) == exact_model(with_tag(listed), names) == name


@pytest.mark.daemon
def test_a_typed_name_is_shown_and_means_one_model_at_every_node(tmp_path, monkeypatch, capsys):
    pytest.importorskip("llama_cpp")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    settings = {"STATE_DIR": "one", "HTTP": ":0", "MESH": ":0", "MDNS": "off", "CAPACITY_MB": "1000", "URL": ""}
    for name, value in settings.items():
        monkeypatch.setenv(f"MESHD_{name}", value)
    folder = tmp_path / "home/.lmstudio/models" / LONG.partition(":")[0]
    folder.mkdir(parents=True)
    tiny_gguf(folder / "model-Q4_K_M.gguf", layers=2)
    with monkeypatch.context() as patch:
        patch.setenv("HOME", str(tmp_path / "home"))
        assert pull("llama3.2", ModelStore.under(Path("one")), quantised=True).name == LONG

    def shown(node):
        return [model["id"] for model in node.get("/v1/models")["data"]]

    try:
        assert run(["run", "llama3.2"]) == 0
        assert "llama3.2 is ready" in capsys.readouterr().err
        with background.find(Path("one")).client() as one:
            flags = ["--join", one.get("/status")["mesh"], "--no-room-models", "--model", "hash:2"]
            with background.start(Path("two"), flags).client() as two:
                until(lambda: "llama3.2" in shown(two), "the typed name at the other node")
                for node in (one, two):
                    tags = [model["name"] for model in node.get("/api/tags")["models"]]
                    assert shown(node).index("llama3.2") < shown(node).index(LONG)
                    assert tags.index("llama3.2:latest") < tags.index(LONG)
                    assert node.get("/v1/models/llama3.2")["aliases"] == [LONG]
                    assert node.get(f"/v1/models/{LONG}")["id"] == LONG
                    for name in ("llama3.2", "llama3.2:3b", LONG):
                        body = {"model": name, "prompt": "a", "max_tokens": 1}
                        assert node.post("/v1/completions", body)["model"] == name
                assert run(["show", "llama3.2", "--state-dir", "two", "--json"]) == 0
                facts = json.loads(capsys.readouterr().out)
                assert (facts["source"], facts["full_name"], facts["size_mb"] > 0) == ("the room", LONG, True)
                assert run(["run", LONG]) == 0
                until(lambda: "llama3.2" not in shown(one) + shown(two), "only the long name at both")
                give_ollama(
                    tmp_path / "ollama", "llama3.2", tiny_gguf(tmp_path / "ollamas.gguf", layers=1).read_bytes()
                )
                monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
                assert run(["run", "llama3.2", "--state-dir", "two"]) == 0
                assert [model["name"] for model in one.get("/mesh/models")["models"]] == [LONG]
                assert "llama3.2" not in ModelStore.under(Path("two")).names()
                assert run(["pull", "llama3.2"]) == 0
                assert "the file of Ollama is not taken" in capsys.readouterr().err
    finally:
        for name in ("one", "two"):
            background.stop(tmp_path / name)
