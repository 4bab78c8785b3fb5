"""A turn ends with its calls: the generation stops, and no dialect passes on a result that the model invents."""

import pytest

from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import GRANITE, HERMES
from tests.api.dialects.entry import FUNCTION, HI, SCHEMA, saying
from tests.api.rig import client

OSLO, BERN = (f'{{"name": "weather", "arguments": {{"city": "{city}"}}}}' for city in ("Oslo", "Bern"))
CALLS = f"Wait.<tool_call>\n{OSLO}\n</tool_call>\n<tool_call>\n{BERN}\n</tool_call>"
UNCLOSED = CALLS.removesuffix("</tool_call>")
MORE = " It is sunny." * 8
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
    assert len(answer["tokens"]) <= len(text) + 2
    assert (resumed["tokens"], resumed["finish_reason"]) == ([], "tool_calls")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", BODIES)
def test_no_dialect_shows_an_invented_result(route, stream):
    with client(saying(CALLS + MORE, step=500)) as http:
        answer = http.post(route, json={**BODIES[route], "stream": stream}).text
    assert [word for word in ("Oslo", "Bern", "sunny") if word in answer] == ["Oslo", "Bern"]
