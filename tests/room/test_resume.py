"""The official clients at a node that passes requests on, while the other nodes are killed."""

import json

import anthropic
import httpx
import ollama
import openai
import pytest

from meshd.cli.local_room import LocalRoom
from tests import rooms

pytestmark = pytest.mark.daemon

HI = [{"role": "user", "content": "hi"}]
SCHEMA = {
    "type": "object",
    "properties": {"city": {"type": "string", "pattern": "^[a-z]{80}$"}},
    "required": ["city"],
    "additionalProperties": False,
}
TOKENS = 120


def by_openai(url, tool):
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]
    more = {"tools": tools, "tool_choice": "required", "max_tokens": 400} if tool else {"max_tokens": TOKENS}
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", timeout=60, max_retries=0) as client:
        ids = set()
        for chunk in client.chat.completions.create(model="hash:30", messages=HI, seed=5, stream=True, **more):
            ids.add((chunk.id, chunk.created))
            delta = chunk.choices[0].delta
            yield delta.tool_calls[0].function.arguments if delta.tool_calls else delta.content or ""
        assert len(ids) == 1


def by_anthropic(url, tool):
    tools = [{"name": "weather", "input_schema": SCHEMA}]
    more = {"tools": tools, "tool_choice": {"type": "any"}, "max_tokens": 400} if tool else {"max_tokens": TOKENS}
    with anthropic.Anthropic(base_url=url, api_key="none", timeout=60, max_retries=0) as client:
        greedy = {"temperature": 0}
        for event in client.messages.create(model="hash:30", messages=HI, extra_body=greedy, stream=True, **more):
            if event.type == "content_block_delta":
                yield event.delta.partial_json if tool else event.delta.text


def by_ollama(url, tool):
    """Ollama's API cannot force a call, and the rehearsal model makes none by itself, so a schema stands in for it."""
    options = {"seed": 5, "num_predict": 400 if tool else TOKENS}
    client = ollama.Client(url, timeout=60, trust_env=False)
    try:
        for chunk in client.chat("hash:30", HI, stream=True, format=SCHEMA if tool else None, options=options):
            yield chunk.message.content or ""
    finally:
        client._client.close()


@pytest.fixture(scope="module")
def room():
    with LocalRoom(rooms.MODEL) as room:
        for name in ("n1", "n2"):
            room.add(name, "--layers", "0..30", *rooms.FLAGS)
        url = room.add("e0", "--capacity-mb", "0").url
        room.wait(nodes=3, replicas=2, timeout_s=rooms.PATIENCE_S)
        httpx.post(f"{url}/admin/drain", trust_env=False).raise_for_status()  # a drained node passes everything on
        yield room


def sees_both(room, name):
    with room.client(name, timeout_s=5) as client:
        return rooms.tried(lambda: client.get("/mesh/hive")["stages"]) == [[0, 30, 2]]


def in_flight(room, name):
    return httpx.get(f"{room.nodes[name].url}/status", trust_env=False).json()["in_flight"]


def survives(room, ask, tool, *, kill_entry):
    for name in ("n1", "n2"):
        room.start(name)
    rooms.until(lambda: all(sees_both(room, name) for name in room.nodes), "every node sees both replicas")
    url = room.nodes["e0"].url
    wanted = "".join(ask(url, tool))
    assert len(json.loads(wanted)["city"]) == 80 if tool else len(wanted) == TOKENS
    rooms.until(lambda: not in_flight(room, "n1") + in_flight(room, "n2"), "the first answer is over")
    pieces, got = ask(url, tool), ""
    while len(got) < 12:
        got += next(pieces)
    (victim,) = [name for name in ("n1", "n2") if bool(in_flight(room, name)) == kill_entry]
    room.kill(victim)
    assert got + "".join(pieces) == wanted


def test_a_tool_call_survives_its_entry(room):
    survives(room, by_openai, tool=True, kill_entry=True)


@pytest.mark.soak
@pytest.mark.parametrize("kill_entry", [True, False], ids=["entry", "other"])
@pytest.mark.parametrize("tool", [False, True], ids=["text", "tool"])
@pytest.mark.parametrize("ask", [by_openai, by_anthropic, by_ollama])
def test_every_client_survives_every_other_node(room, ask, tool, kill_entry):
    survives(room, ask, tool, kill_entry=kill_entry)
