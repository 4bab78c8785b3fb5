"""A turn ends with its calls: the generation stops, and no dialect passes on a result that the model invents."""

import pytest

from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import DESCRIBED, GRANITE, HERMES, SMOLLM3
from meshd.inference.text.tool_parser import MAX_GAP_CHARS, MessageParser, joined
from tests.api.dialects.entry import FUNCTION, HI, SCHEMA, saying
from tests.api.rig import client

OSLO, BERN = (f'{{"name": "weather", "arguments": {{"city": "{city}"}}}}' for city in ("Oslo", "Bern"))
CALLS = f"Wait.<tool_call>\n{OSLO}\n</tool_call>\n<tool_call>\n{BERN}\n</tool_call>"
UNCLOSED = CALLS.removesuffix("</tool_call>")
MORE = "Very-sunny." * 16
BODIES = {
    "/v1/chat/completions": {"messages": HI, "tools": [FUNCTION]},
    "/chain": {"messages": HI, "tools": [FUNCTION]},
    "/api/chat": {"messages": HI, "tools": [FUNCTION]},
    "/v1/messages": {"messages": HI, "max_tokens": 500, "tools": [{"name": "weather", "input_schema": SCHEMA}]},
    "/v1/responses": {"input": "hi", "tools": [{"type": "function", **FUNCTION["function"]}]},
}


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (None, CALLS),
        (None, UNCLOSED),
        (None, UNCLOSED + '{"name": "Oslo", "sky": "sunny"}'),
        (None, f"Wait.<tool_call>[{OSLO}, {BERN}]"),
        (GRANITE, f"Wait.<|tool_call|>[{OSLO}, {BERN}]"),
        (GRANITE, CALLS),
        (HERMES, f"{CALLS}\n<tool_response>"),
    ],
)
def test_the_generation_stops_after_the_last_call(form, text):
    rig = saying(text + MORE, step=5)
    rig.text.template = TemplateFacts(tools=form)
    with client(rig) as http:
        answer = http.post("/chain", json=BODIES["/chain"]).json()
        resumed = http.post(
            "/chain", json={**BODIES["/chain"], "seed": 1, "resume": {"tokens": answer["tokens"]}}
        ).json()
    assert (answer["text"], answer["finish_reason"], len(answer["tool_calls"])) == ("Wait.", "tool_calls", 2)
    shows_result = text.endswith(("}", "<tool_response>"))
    assert len(answer["tokens"]) <= len(text) + 2 + (0 if shows_result else MAX_GAP_CHARS)
    assert (resumed["tokens"], resumed["finish_reason"]) == ([], "tool_calls")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", BODIES)
def test_no_dialect_shows_an_invented_result(route, stream):
    with client(saying(CALLS + MORE, step=500)) as http:
        answer = http.post(route, json={**BODIES[route], "stream": stream}).text
    assert [word for word in ("Oslo", "Bern", "sunny") if word in answer] == ["Oslo", "Bern"]


@pytest.mark.parametrize("form", [DESCRIBED, SMOLLM3, GRANITE])
@pytest.mark.parametrize(
    ("layout", "content", "calls"),
    [
        ("```xml\nCALL\n```\n\n```xml\nCALL\n```", "```xml\n```", 2),
        ("```\nls\n```\nCALL, CALL", "```\nls\n```", 2),
        ("1. CALL\n2. CALL", "1.", 2),
        ("CALL\nAnd Rome:\nCALL\nIt is sunny.", "", 2),
        (f"CALL{'x' * MAX_GAP_CHARS}CALL", "", 2),
        (f"CALL{'x' * MAX_GAP_CHARS}xCALL", "", 1),
        ("CALL\nSo: <tool_response>sunny</tool_response>CALL", "", 1),
        ('CALL\nResult: {"sky": "sunny"}\nCALL', "", 1),
    ],
)
def test_a_call_may_follow_a_short_gap_but_no_result(form, layout, content, calls):
    text = layout.replace("CALL", f"<tool_call>\n{OSLO}\n</tool_call>")
    for pieces in ([text], text):
        parser = MessageParser(form, {"weather": SCHEMA})
        said = joined([*map(parser.push, pieces), parser.push("", last=True)])
        assert (said.content, len(said.calls)) == (content, calls)
