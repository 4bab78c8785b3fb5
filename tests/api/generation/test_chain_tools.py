"""``/chain`` with tools and schemas: the request and the answer of a chat completion, and a resume at any token."""

import json

import pytest

from meshd.inference.text.text import TemplateFacts
from tests.api.dialects.entry import FUNCTION, HI, RESULTS, SCHEMA, TURN, saying
from tests.api.rig import client, events_of

CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "Köln"}}\n</tool_call>'
FORMAT = {"type": "json_schema", "json_schema": {"schema": SCHEMA}}
CASES = {
    "calls": ({"tools": [FUNCTION]}, f"<think>Hm.</think>Wait.{CALL}{CALL}"),
    "forced": ({"tools": [FUNCTION], "tool_choice": "required", "stop": ["K"]}, CALL),
    "results": ({"tools": [FUNCTION], "messages": [*HI, TURN, *RESULTS]}, "Rain <tool"),
    "tags": ({"tools": [FUNCTION]}, "<function=weather><parameter=city>Oslo</parameter></function>"),
    "schema": ({"response_format": FORMAT}, '<think>Hm.</think>{"city": "Köln"}'),
}


def thinking(text, **more):
    rig = saying(text, **more)
    rig.text.template = TemplateFacts(thinks=True)
    return rig


def streamed(http, **body):
    _, *pieces, whole = map(json.loads, events_of(http.post("/chain", json={**body, "stream": True}).text))
    return pieces, whole


def functions(message):
    return [call["function"] for call in message.get("tool_calls", ())]


@pytest.mark.parametrize("case", CASES)
def test_the_request_and_the_answer_are_those_of_a_chat_completion(case):
    more, text = CASES[case]
    rig, body = thinking(text), {"messages": HI, "temperature": 0, "seed": 1, **more}
    with client(rig) as http:
        (choice,) = http.post("/v1/chat/completions", json=body).json()["choices"]
        answer = http.post("/chain", json=body).json()
    assert rig.chain.requests[0] == rig.chain.requests[1]
    message = choice["message"]
    assert (answer["text"], answer["finish_reason"]) == (message["content"] or "", choice["finish_reason"])
    assert answer.get("reasoning_content") == message.get("reasoning_content")
    assert functions(answer) == functions(message)
    assert bool(functions(answer)) == (case in ("calls", "forced", "tags"))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["calls", "results", "tags", "schema"])
def test_a_resume_goes_on_with_the_same_events_wherever_it_is_cut(case):
    more, text = CASES[case]
    body = {"messages": HI, "seed": 1, **more}
    with client(thinking(text, step=3)) as http:
        pieces, whole = streamed(http, **body)
        for cut in range(sum(bool(piece["tokens"]) for piece in pieces) + 1):
            had = [token for piece in pieces[:cut] for token in piece["tokens"]]
            rest, end = streamed(http, resume={"tokens": had}, **body)
            assert pieces[:cut] + rest == pieces, cut
            for name in ("tool_calls", "reasoning_content", "finish_reason"):
                assert end.get(name) == whole.get(name), cut


def test_the_calls_of_each_turn_have_ids_of_their_own():
    with client(saying(CALL * 2)) as http:
        turns = [{"messages": said, "tools": [FUNCTION], "seed": 1} for said in (HI, [*HI, TURN, *RESULTS])]
        calls = [call for body in turns for call in http.post("/chain", json=body).json()["tool_calls"]]
    assert len({call["id"] for call in calls}) == 4


def test_a_raw_prompt_takes_a_schema():
    rig = saying("yes")
    with client(rig) as http:
        body = {"prompt": "hi", "guided_choice": ["yes", "no"]}
        assert http.post("/chain", json=body).json()["text"] == "yes"
        http.post("/v1/completions", json=body)
    assert rig.chain.requests[0].constraint == rig.chain.requests[1].constraint is not None


@pytest.mark.parametrize(
    ("body", "param"),
    [
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": [FUNCTION, FUNCTION]}, "tools"),
        ({"json_schema": 5}, "json_schema"),
        ({"json_schema": SCHEMA, "prefill_assistant": True, "messages": [{"role": "assistant"}]}, "prefill_assistant"),
    ],
)
def test_what_cannot_be_obeyed_is_refused_by_name(body, param):
    with client(saying("yes")) as http:
        answer = http.post("/chain", json={"messages": HI, **body})
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, param)
