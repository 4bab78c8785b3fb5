"""A Modelfile of Ollama in a room of real daemons: in every dialect, at every node, and after an update from an app."""

import json

import httpx
import pytest

from meshd.cli.local_room import LocalRoom
from tests.models.download.other_programs import give_ollama
from tests.models.tiny_gguf import tiny_gguf
from tests.room.models.steps import FLAGS, on
from tests.rooms import PATIENCE_S, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

QUESTION = [{"role": "user", "content": "Q"}]
EXAMPLES = [{"role": "user", "content": "u"}, {"role": "assistant", "content": "a"}]


def post(node, path, **body):
    response = httpx.post(f"{node.url}{path}", json=body, timeout=PATIENCE_S)
    assert response.is_success, response.text
    return response.json()


def prompt(node, model, messages=QUESTION):
    tokens = post(node, "/tokenize", model=model, messages=messages)["tokens"]
    return post(node, "/detokenize", model=model, tokens=tokens)["content"]


def test_a_modelfile_counts_in_the_whole_room_and_an_app_updates_it(tmp_path, monkeypatch):
    ollama = tmp_path / "ollama"
    monkeypatch.setenv("OLLAMA_MODELS", str(ollama))
    weights = tiny_gguf(tmp_path / "model.gguf", layers=2, endless=True).read_bytes()
    give_ollama(ollama, "plain", weights)
    give_ollama(ollama, "guide", weights, system=b"SS", messages=EXAMPLES, params={"num_predict": 3, "temperature": 0})
    with LocalRoom("", common=FLAGS) as room:
        n1, n2 = room.add("n1"), room.add("n2", "--models-dir", str(tmp_path / "disk"))
        until(lambda: '"listening"' in n2.log.read_text() and '"join"' in n1.log.read_text(), "they have met")
        on(n1, "run", "plain")
        assert "guide is ready" in on(n1, "run", "guide").stderr
        assert (prompt(n2, "guide"), prompt(n2, "plain")) == ("SSuaQ", "Q")
        assert prompt(n2, "guide", [{"role": "system", "content": "own"}, *QUESTION]) == "ownuaQ"

        asked = {"model": "guide", "stream": False}
        chat = post(n2, "/v1/chat/completions", **asked, messages=QUESTION)["usage"]
        size = chat["prompt_tokens"]
        assert (size, chat["completion_tokens"]) == (post(n2, "/tokenize", **asked, messages=QUESTION)["count"], 3)
        for done in (post(n1, "/api/chat", **asked, messages=QUESTION), post(n2, "/api/generate", **asked, prompt="Q")):
            assert (done["prompt_eval_count"], done["eval_count"]) == (size, 3)
        assert post(n2, "/v1/responses", **asked, input="Q")["usage"]["total_tokens"] == size + 3
        assert post(n2, "/v1/messages", **asked, messages=QUESTION, max_tokens=5)["usage"]["output_tokens"] == 5
        assert post(n2, "/api/show", **asked)["system"] == "SS"

        newer = tiny_gguf(tmp_path / "model.gguf", layers=2, seed=2).read_bytes()
        give_ollama(ollama, "guide", newer, system=b"new", template=b"{{ .Prompt }}")
        former = httpx.get(f"{n2.url}/v1/models/guide").json()["digest"]
        lines = httpx.post(f"{n1.url}/api/pull", json={"model": "guide"}, timeout=PATIENCE_S).text.splitlines()
        assert json.loads(lines[-1]) == {"status": "success"}
        assert any("TEMPLATE" in line for line in lines)
        assert post(n2, "/chain", model="guide", messages=QUESTION, deadline_ms=300_000)["digest"] != former
        assert (prompt(n2, "guide"), prompt(n2, "plain")) == ("newQ", "Q")
        until(
            lambda: b"new" in (tmp_path / "disk/presets.json").read_bytes(), "it outlasts the device that imported it"
        )
