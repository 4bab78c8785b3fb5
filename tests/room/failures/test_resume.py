"""The official clients at a node that passes requests on, while the other nodes are killed or frozen."""

import json
from itertools import cycle

import anthropic
import ollama
import openai
import pytest

from meshd.cli.local_room import LocalRoom
from meshd.client import Client, RequestFailed
from tests import rooms
from tests.room.failures.forwarding import entry, filled, holders, in_flight, passing_on

pytestmark = pytest.mark.daemon

HI = [{"role": "user", "content": "Tell me a long story about a lighthouse."}]
SCHEMA = {
    "type": "object",
    "properties": {"city": {"type": "string", "pattern": "^[a-z]{80}$"}},
    "required": ["city"],
    "additionalProperties": False,
}
TOKENS = 120


def by_openai(url, model, tool):
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]
    more = {"tools": tools, "tool_choice": "required", "max_tokens": 400} if tool else {"max_tokens": TOKENS}
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", timeout=60, max_retries=0) as client:
        ids = set()
        for chunk in client.chat.completions.create(model=model, messages=HI, seed=5, stream=True, **more):
            ids.add((chunk.id, chunk.created))
            delta = chunk.choices[0].delta
            yield delta.tool_calls[0].function.arguments if delta.tool_calls else delta.content or ""
        assert len(ids) == 1


def by_responses(url, model, tool):
    tools = [{"type": "function", "name": "weather", "parameters": SCHEMA}]
    more = {"tools": tools, "tool_choice": "required"} if tool else {}
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", timeout=60, max_retries=0) as client:
        most = 400 if tool else TOKENS
        with client.responses.stream(model=model, input=HI, temperature=0, max_output_tokens=most, **more) as events:
            yield from (event.delta for event in events if event.type.endswith(".delta"))


def by_meshd(urls, model, tool):
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]
    more = {"tools": tools, "tool_choice": "required"} if tool else {"max_tokens": TOKENS}
    with Client(urls) as client:
        for piece in client.stream(model=model, messages=HI, temperature=1, seed=5, **more):
            yield piece.text + "".join(call["function"]["arguments"] for call in piece.tool_calls)


def by_anthropic(url, model, tool):
    tools = [{"name": "weather", "input_schema": SCHEMA}]
    more = {"tools": tools, "tool_choice": {"type": "any"}, "max_tokens": 400} if tool else {"max_tokens": TOKENS}
    with anthropic.Anthropic(base_url=url, api_key="none", timeout=60, max_retries=0) as client:
        greedy = {"temperature": 0}
        for event in client.messages.create(model=model, messages=HI, extra_body=greedy, stream=True, **more):
            if event.type == "content_block_delta":
                yield event.delta.partial_json if tool else event.delta.text


def by_ollama(url, model, tool):
    """Ollama's API cannot force a call, and the rehearsal model makes none by itself, so a schema stands in for it."""
    options = {"seed": 5, "num_predict": 400 if tool else TOKENS}
    client = ollama.Client(url, timeout=60, trust_env=False)
    try:
        for chunk in client.chat(model, HI, stream=True, format=SCHEMA if tool else None, options=options):
            yield chunk.message.content or ""
    finally:
        client._client.close()


CLIENTS = [by_openai, by_responses, by_anthropic, by_ollama, by_meshd]


@pytest.fixture(scope="module")
def room():
    with LocalRoom(rooms.MODEL) as room:
        yield passing_on(filled(room, ["0..30"] * 2, *rooms.FLAGS))


def sees_all(room, name):
    with room.client(name, timeout_s=5) as client:
        stages = rooms.tried(lambda: client.get("/mesh/hive")["stages"])
    return stages and {replicas for _, _, replicas in stages} == {2}


def other(room):
    return next(name for name in holders(room) if name != entry(room))


def computing(room):
    """The node that computes the latest answer of ``e0``."""
    *_, route = (event for event in room.nodes["e0"].events() if event["ev"] == "route")
    return route["signature"].partition("|")[2].partition("[")[0]


def survives(room, ask, tool, victim, *, strike=LocalRoom.kill, at=None):
    for name in holders(room):
        room.thaw(name)
        room.start(name)
    rooms.until(lambda: all(sees_all(room, name) for name in room.nodes), "every node sees both replicas")
    asked = at or room.nodes["e0"].url, room.model.partition(",")[0], tool
    wanted = "".join(ask(*asked))
    assert len(json.loads(wanted)["city"]) == 80 if tool else len(wanted) >= TOKENS
    rooms.until(lambda: not any(in_flight(room, name) for name in holders(room)), "the first answer is over")
    pieces, got = ask(*asked), ""
    while len(got) < 12:
        got += next(pieces)
    strike(room, victim(room))
    assert got + "".join(pieces) == wanted


def test_a_schema_is_resumed_with_the_same_tokens_and_only_with_tokens_that_fit_it(room):
    body = {"messages": HI, "json_schema": SCHEMA, "temperature": 1, "seed": 5}
    with room.client("n1") as first, room.client("n2") as second:
        tokens = first.post("/chain", {**body, "max_tokens": 24})["tokens"]
        assert (
            second.post("/chain", {**body, "max_tokens": 24, "resume": {"tokens": tokens[:14]}})["tokens"]
            == tokens[14:]
        )
        with pytest.raises(RequestFailed) as caught:
            second.post("/chain", {**body, "resume": {"tokens": list(b"no JSON")}})
    assert caught.value.http_status == 400


def test_a_tool_call_survives_its_entry(room):
    survives(room, by_openai, True, entry)


def test_the_python_client_resumes_a_tool_call_at_another_entry(room):
    survives(room, by_meshd, True, entry, at=[room.nodes[name].url for name in holders(room)])


@pytest.mark.soak
@pytest.mark.parametrize("victim", [entry, other])
@pytest.mark.parametrize("tool", [False, True], ids=["text", "tool"])
@pytest.mark.parametrize("ask", CLIENTS)
def test_every_client_survives_every_other_node(room, ask, tool, victim):
    survives(room, ask, tool, victim)


@pytest.mark.soak
@pytest.mark.parametrize("ask", CLIENTS)
def test_a_tool_call_survives_a_frozen_entry(room, ask):
    survives(room, ask, True, entry, strike=LocalRoom.freeze)


@pytest.mark.soak
@pytest.mark.parametrize("forwards", [False, True], ids=["owns", "forwards"])
def test_every_client_survives_each_node_of_a_split_model(forwards):
    with LocalRoom(rooms.MODEL) as room:
        filled(room, rooms.HALVES * 2, *rooms.FLAGS)
        victims = [lambda _, name=name: name for name in holders(room)]
        if forwards:
            passing_on(room)
            victims = [entry, *victims]
        for ask, tool, victim in zip(cycle(CLIENTS), cycle([True, False]), victims):
            survives(room, ask, tool, victim)


@pytest.mark.soak
@pytest.mark.model
@pytest.mark.torch
def test_a_real_model_survives_behind_a_node_without_an_engine(smollm2_store, tmp_path, monkeypatch):
    """As the manual has it: ``e0`` knows no model and gets the tokenizer from the room. Drained, it passes requests on."""
    with LocalRoom("smollm2-135m", store=smollm2_store, common=["--threads", "1"]) as room:
        for name in ("n1", "n2"):
            room.add(name, "--layers", "0..30", "--capacity-mb", "1500")
        monkeypatch.setenv("PYTHONPATH", rooms.without(tmp_path / "bare", "torch", "transformers", "llama_cpp"))
        room.store, room.model = None, ""
        room.add("e0", "--no-install-engine")
        monkeypatch.delenv("PYTHONPATH")
        room.model = "smollm2-135m"
        room.wait(nodes=3, replicas=2, timeout_s=rooms.PATIENCE_S)
        survives(room, by_openai, True, computing)
        passing_on(room)
        survives(room, by_anthropic, True, entry)
        survives(room, by_ollama, False, entry)
