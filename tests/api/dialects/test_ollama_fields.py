"""Field names, special values and durations of Ollama's API. tests/devices/test_ollama.py compares them with the real server."""

import json
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from meshd.api.app import App
from meshd.api.dispatch import Dispatcher
from meshd.api.http.message import Request
from meshd.api.room.model_lookup import ModelLookup
from meshd.chain.request import Timings
from meshd.models.presets import Parameters, Preset
from tests.api.dialects.conversations import OLLAMA, asked
from tests.api.dialects.entry import HI, Entry, saying
from tests.api.forwarding import Client
from tests.api.rig import client

GENERATE = "/api/generate"


@pytest.mark.parametrize("spell", [str.title, str.upper])
def test_the_case_of_a_field_name_does_not_matter(spell):
    body = {"model": "tiny", "prompt": "hi", "system": "S", "stream": False, "options": {"num_predict": 2}}
    rig = saying("Hello")
    with client(rig) as http:
        response = http.post(GENERATE, json={spell(name): value for name, value in body.items()})
        assert (response.json()["response"], response.headers.get("x-mesh-ignored")) == ("He", None)
        assert http.post("/api/show", json={spell("model"): "tiny"}).status_code == 200
        for path in (GENERATE, OLLAMA, "/api/embed", "/api/embeddings"):
            assert http.post(path, json={spell("model"): "other"}).status_code == 404
            assert "keep_alive" in http.post(path, json={spell("keep_alive"): "soon"}).json()["error"]
    assert bytes(rig.chain.requests[0].prompt) == b"system: S\nuser: hi\nassistant: "


def test_nested_names_are_matched_too_and_the_clients_own_names_keep_their_case():
    schema = {"Type": "object", "Properties": {"Type": {"AnyOf": [{"Type": "string", "Enum": None}]}}}
    called = {"Role": "assistant", "Tool_Calls": [{"Function": {"Name": "F", "Arguments": {"Type": "a"}}}]}
    body = {"Messages": [{"Role": "user", "Content": "hi"}, called], "Format": {"properties": {"Name": {}}}}
    entry = Entry()
    response, _ = asked(OLLAMA, body | {"Tools": [{"Function": {"Name": "F", "Parameters": schema}}]}, entry.rig())
    assert entry.body["tools"][0]["function"]["parameters"] == {
        "type": "object",
        "properties": {"Type": {"anyOf": [{"type": "string"}]}},
    }
    assert entry.body["messages"][1]["tool_calls"][0]["function"] == {"name": "F", "arguments": '{"Type": "a"}'}
    assert entry.body["response_format"]["json_schema"]["schema"] == body["Format"]
    assert [call["function"]["index"] for call in response.json()["message"]["tool_calls"]] == [0, 1]


def test_the_last_spelling_that_is_not_null_wins():
    assert asked(GENERATE, {"raw": True, "prompt": "a", "Prompt": "b", "PROMPT": None})[1] == "b"


@pytest.mark.parametrize(
    ("path", "body", "ignored"),
    [
        (GENERATE, {}, None),
        (GENERATE, {"system": "", "raw": False, "template": ""}, None),
        (GENERATE, {"promt": "hi"}, "promt"),
        (GENERATE, {"messages": HI}, "messages"),
        (OLLAMA, {"prompt": "hi"}, "prompt"),
        (OLLAMA, {"messages": HI, "KeepAlive": 5}, "KeepAlive"),
        (OLLAMA, {"messages": HI, "options": {"Temperature": 0}}, "options.Temperature"),
        (OLLAMA, {"messages": [{"role": "user", "Text": "hi"}] * 2}, "messages.Text"),
        ("/api/show", {"stream": None, "name": "", "system": "S"}, "system"),
    ],
)
def test_a_field_without_effect_is_named(path, body, ignored):
    response, _ = asked(path, body)
    assert response.raise_for_status().headers.get("x-mesh-ignored") == ignored


@pytest.mark.parametrize(
    ("path", "body"), [(OLLAMA, {"messages": HI}), (GENERATE, {"prompt": "a", "raw": True})], ids=["chat", "raw"]
)
@pytest.mark.parametrize(("limit", "count"), [(None, 3), (-1, 21), (-2, 21), (0, 21), (2**63 - 1, 21), (5.9, 5)])
def test_num_predict_overrides_the_modelfile_only_if_it_is_given(path, body, limit, count, monkeypatch):
    monkeypatch.setattr(ModelLookup, "preset", AsyncMock(return_value=Preset(parameters=Parameters(max_tokens=3))))
    response, _ = asked(path, body | {"options": {"num_predict": limit, "top_k": 2.5}}, saying("x" * 20))
    assert (response.json().get("eval_count"), response.headers.get("x-mesh-ignored")) == (count, None)


def test_a_word_that_is_no_effort_is_refused():
    assert asked(OLLAMA, {"messages": HI, "think": "false"})[0].json()["error"].startswith("think must be")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("load_s", [2, 30], ids=["short", "with keep-alives"])
def test_the_wait_for_the_model_counts_as_neither_prefill_nor_decode(stream, load_s, monkeypatch):
    rig = saying("Hello", hold_at=2, timings=Timings(1000.0, 4000.0, 2.0))

    async def load(_dispatcher, model, *_):
        await trio.sleep(load_s)
        return model

    async def finish():
        await trio.sleep(load_s + 4)
        rig.chain.release.set()

    async def main():
        request = Request("POST", OLLAMA, body=json.dumps({"messages": HI, "stream": stream}).encode())
        request = replace(request, client="127.0.0.1")
        writer = Client()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(finish)
            response = await App(rig.node()).plan(request, None).answer(request, writer)
        return json.loads(writer.got.splitlines()[-1] if stream else response.body)

    monkeypatch.setattr(Dispatcher, "_ready", load)
    last = trio.run(main, clock=MockClock(autojump_threshold=0))
    seconds = [last[f"{phase}_duration"] / 1e9 for phase in ("load", "prompt_eval", "eval", "total")]
    assert seconds == pytest.approx([load_s, 1, 3, load_s + 4])
