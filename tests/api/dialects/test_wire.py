"""What clients hide: odd input, keep-alives, shutdowns, damaged answers, and the tokenizer's endpoints."""

import json
from contextlib import suppress
from dataclasses import replace

import httpx
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.api.app import App
from meshd.api.http import sse
from meshd.api.http.connection import HttpLimits
from meshd.api.http.message import Request
from meshd.errors import BadFrame, CallerError
from meshd.inference.text.text import TemplateFacts
from tests.api.dialects.entry import FUNCTION, HI, SCHEMA, TURN, Entry, saying
from tests.api.forwarding import Client
from tests.api.rig import PLAIN_HTTP, SPEC, Rig, client, served
from tests.fakes.text import ByteText

TEXT = [{"type": "text", "text": "hi"}]
COMMON = {"model": "tiny", "stream": False}
SAMPLING = {"temperature": 0.5, "top_p": 0.5, "top_k": 3, "seed": 1}
OPTIONS = SAMPLING | {"num_predict": 3, "stop": ["x"], "repeat_penalty": 1.1, "min_p": 0.1, "mirostat": 0}
OLLAMA = COMMON | {
    "options": OPTIONS,
    "format": "",
    "think": False,
    "keep_alive": 0,
    "logprobs": False,
    "top_logprobs": 0,
}
FORMAT = {"format": {"type": "json_schema", "schema": SCHEMA}}
ANTHROPIC = COMMON | {
    "system": TEXT,
    "messages": [
        *HI,
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "Hm."},
                {"type": "tool_use", "id": "a", "name": "f", "input": {}},
            ],
        },
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": TEXT, "is_error": True}]},
    ],
    "tools": [{"type": "custom", "name": "f", "description": "d", "input_schema": SCHEMA, "strict": False}],
    "tool_choice": {"type": "auto", "disable_parallel_tool_use": False},
    "thinking": {"type": "enabled", "budget_tokens": 1024},
    "metadata": {},
}
RESPONSES = COMMON | {
    "instructions": "s",
    "input": [
        {"type": "message", "role": "user", "content": TEXT},
        {"type": "reasoning", "summary": [], "content": TEXT},
        {"type": "function_call", "call_id": "a", "name": "f", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "a", "output": "o"},
    ],
    "tools": [
        {"type": "function", **FUNCTION["function"]},
        {"type": "namespace", "name": "n", "tools": [{"type": "custom", "name": "c", "format": {"definition": "d"}}]},
    ],
    "tool_choice": "auto",
    "reasoning": {"effort": "low"},
    **dict.fromkeys(("max_output_tokens", "top_logprobs", "parallel_tool_calls", "include", "truncation", "metadata")),
    **dict.fromkeys(("store", "previous_response_id", "conversation", "background", "chat_template_kwargs")),
}
OLLAMA_TURNS = [
    {"role": "user", "content": "hi", "images": []},
    {"role": "assistant", "thinking": "Hm.", "tool_calls": [{"id": "a", "function": {"name": "f", "arguments": {}}}]},
    {"role": "tool", "content": "o", "tool_name": "f", "tool_call_id": "a"},
]
REQUESTS = [
    ("/v1/messages", ANTHROPIC | SAMPLING | {"max_tokens": 3, "stop_sequences": ["x"]}),
    ("/v1/messages", {"messages": HI, "output_config": FORMAT | {"effort": "low"}}),
    ("/v1/messages/count_tokens", ANTHROPIC),
    ("/v1/responses", RESPONSES | SAMPLING),
    ("/v1/responses", {"input": "hi", "text": FORMAT}),
    ("/api/chat", OLLAMA | {"messages": OLLAMA_TURNS, "tools": [FUNCTION]}),
    ("/api/generate", OLLAMA | {"prompt": "hi"} | dict.fromkeys(("system", "suffix", "template", "context", "images"))),
    ("/api/generate", OLLAMA | {"prompt": "<s>", "raw": True}),
    ("/api/show", {"model": "tiny", "verbose": True}),
    ("/tokenize", COMMON | {"prompt": "hi", "add_special_tokens": True, "messages": None}),
    ("/tokenize", {"content": "hi", "add_special": True, "parse_special": True}),
    ("/detokenize", COMMON | {"tokens": [65]}),
]
ODD = [
    None,
    True,
    0,
    -7,
    1.5,
    10**30,
    float("inf"),
    "",
    "x",
    "\ud800",
    "x" * 40_000,
    [],
    [None],
    [{}],
    [0] * 4097,
    {},
    {"type": []},
]
STREAMS = {
    "/v1/messages": {"messages": HI, "stream": True},
    "/v1/responses": {"input": "hi", "stream": True},
    "/api/chat": {"messages": HI},
}


def variants(value):
    """``value`` with itself or one thing inside it replaced by each odd value."""
    yield from ODD
    if isinstance(value, dict):
        yield from (value | {name: odd} for name in value for odd in variants(value[name]))
    elif isinstance(value, list):
        yield from ([*value[:at], odd, *value[at + 1 :]] for at, item in enumerate(value) for odd in variants(item))


async def post(app, path, body):
    request = Request("POST", path, body=json.dumps(body).replace("Infinity", "1e999").encode(), client="127.0.0.1")
    try:
        response = await app.plan(request, None).answer(request, Client())
    except CallerError as error:
        return error.status, error.message
    return (200, "") if response is None else (response.status, response.body.decode())


@pytest.mark.slow
@pytest.mark.parametrize(("path", "body"), REQUESTS, ids=[path for path, _ in REQUESTS])
def test_odd_input_is_answered_or_refused_by_name(path, body):
    async def main():
        app, wrong = App(saying("").node()), set()
        status, text = await post(app, path, body)
        assert status == 200, text
        for name, value in body.items():
            for odd in variants(value):
                status, text = await post(app, path, body | {name: odd})
                named = name in text or "a context of" in text
                if status != 200 and not (named and status in ((400, 404) if name == "model" else (400,))):
                    wrong.add(f"{name}: {status} {text}")
        assert not wrong, "\n".join(sorted(wrong))

    trio.run(main)


@pytest.mark.parametrize(
    ("path", "beat", "last"),
    [
        ("/v1/messages", "event: ping", '{"type":"error","error":{"type":"overloaded_error"'),
        ("/v1/responses", "event: response.in_progress", "event: error"),
        ("/api/chat", '"content":""},"done":false}', '{"error":"this node is shutting down'),
    ],
)
def test_keep_alives_and_a_shutdown_keep_the_dialect(path, beat, last, monkeypatch):
    monkeypatch.setattr(sse, "QUIET_S", 0.01)
    with httpx.Client(**PLAIN_HTTP) as http:
        with served(saying("Hello", hold_at=0), limits=HttpLimits(grace_s=0.01)) as url:
            answer = http.send(http.build_request("POST", url + path, json=STREAMS[path]), stream=True)
            lines = answer.iter_lines()
            for _ in range(3):
                assert beat in next(line for line in lines if beat in line or line.startswith(":"))
        assert last in "".join(lines)
    assert ("ndjson" in answer.headers["content-type"]) == (path == "/api/chat")


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(list(STREAMS)), st.data())
def test_a_damaged_stream_is_a_bad_frame_at_worst(path, data):
    events = Entry().stream().split(sse.KEEP_ALIVE)
    chunk = {"choices": [{"delta": TURN, "finish_reason": "stop"}], "usage": {"prompt_tokens": 1}, "error": None}
    odd = st.sampled_from(list(variants(chunk))).map(sse.frame)
    parts = data.draw(st.lists(st.sampled_from(events) | odd | st.binary(max_size=8), max_size=6))

    async def entry(_request, writer, **_):
        await writer.start(200, sse.SSE_HEADERS)
        await writer.send(b"".join(parts) + sse.DONE)

    with suppress(BadFrame):
        trio.run(post, App(Rig(text=None, pass_on=entry).node()), path, STREAMS[path])


def test_tokenize_and_detokenize():
    class WithBegin(ByteText):
        async def encode(self, text, **_):
            return [256, *await super().encode(text)]

    with client(Rig(text=WithBegin())) as http:
        assert http.post("/tokenize", json={"prompt": "é"}).json() == {
            "tokens": [256, 195, 169],
            "count": 3,
            "max_model_len": 100,
        }
        for body in ({"prompt": "é", "add_special_tokens": False}, {"content": "é"}):
            assert http.post("/tokenize", json=body).json()["tokens"] == [195, 169]
        assert http.post("/detokenize", json={"tokens": [256, 195, 169]}).json() == {"prompt": "é", "content": "é"}
        assert http.post("/detokenize", json={"tokens": [1] * 801}).status_code == 400


def test_a_model_is_listed_with_its_context_and_hub_name():
    with client(Rig(spec=replace(SPEC, name="smollm2-135m"))) as http:
        (model,) = http.get("/v1/models").json()["data"]
        assert http.get(f"/v1/models/{model['aliases'][0]}").json() == model
    assert (model["max_model_len"], model["aliases"]) == (100, ["HuggingFaceTB/SmolLM2-135M-Instruct"])
    assert model["created"] > 0


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/responses"])
def test_settings_of_a_chat_completion_reach_the_entry(path):
    entry, extra = Entry(), {"frequency_penalty": 1, "stop": ["x"], "guided_choice": ["a"], "enable_thinking": False}
    trio.run(post, App(entry.rig().node()), path, STREAMS[path] | extra)
    assert {name: entry.body.get(name) for name in extra} == extra


@pytest.mark.parametrize(("limit", "cut"), [(None, False), (-1, False), (5000, True)])
def test_only_a_limit_that_was_given_is_reported_as_cut(limit, cut):
    with client(saying("Hi")) as http:
        answer = http.post("/api/chat", json={"messages": HI, "options": {"num_predict": limit}})
    assert (answer.status_code, "x-mesh-max-tokens" in answer.headers) == (200, cut)


@pytest.mark.parametrize("path", ["/chain", "/v1/chat/completions", *STREAMS])
def test_the_billing_line_is_dropped_however_a_gateway_passes_it_on(path):
    line = "x-anthropic-billing-header: cc_version=2.1.3f; cc_entrypoint=sdk-cli; cch=1a2b3;"
    texts = [line, "Be brief."]
    blocks = [{"type": "text", "text": text} for text in texts]
    rig = saying("Hi")
    with client(rig) as http:
        for contents in (texts, [blocks], *([gap.join(texts)] for gap in ("", " ", "\n", "\r\n\r\n"))):
            turns = [*({"role": "system", "content": each} for each in contents), {"role": "user", "content": line}]
            http.post(path, json={"input" if path == "/v1/responses" else "messages": turns}).raise_for_status()
            assert bytes(rig.chain.requests[-1].prompt).decode() == f"system: Be brief.\nuser: {line}\nassistant: "


@pytest.mark.parametrize(
    ("path", "search", "kind"),
    [("/v1/responses", "tool_search", "function"), ("/v1/messages", "tool_search_tool_bm25_20251119", "custom")],
)
def test_deferred_tools_are_shown_in_place_of_a_hosted_search(path, search, kind):
    entry = Entry()
    tools = [{"type": search}, {"type": kind, "name": "f", "defer_loading": True}]
    with client(entry.rig()) as http:
        answer = http.post(path, json=STREAMS[path] | {"tools": tools, "stream": False})
    assert answer.headers["x-mesh-ignored"] == "tools.tool_search"
    assert [tool["function"]["name"] for tool in entry.body["tools"]] == ["f"]


@pytest.mark.parametrize(
    ("facts", "able"),
    [
        (TemplateFacts(), ["tools"]),
        (TemplateFacts(thinks=True), ["tools", "thinking"]),
        (TemplateFacts(fault="it has no template", infills=True), ["insert"]),
    ],
)
def test_the_shown_template_has_a_sign_for_each_capability_and_may_be_sent_back(facts, able):
    with client(replace(saying("Hi"), text=ByteText(facts))) as http:
        shown = http.post("/api/show", json={"name": "tiny"}).json()
        template = shown["template"]
        assert http.post("/api/generate", json={"prompt": "hi", "template": template}).status_code == 200
    signs = {"tools": "tools" in template.lower(), "insert": ".Suffix" in template, "thinking": ".Think" in template}
    assert list(filter(signs.get, signs)) == able == shown["capabilities"][1:]
