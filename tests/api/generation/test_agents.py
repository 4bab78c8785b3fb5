"""Tools, structured output and several choices, with the official client. `Rehearsal` draws under real masks."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Literal

import httpx
import jsonschema
import openai
import pydantic
import pytest

from meshd.inference.text.text import HashText
from tests.api.generation.openai_client import HI, ids, official
from tests.api.generation.rehearsal import Rehearsal
from tests.api.rig import SPEC, Rig, client
from tests.chain.room import spec
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS, ByteText
from tests.schemas import random_schema

ROOMY = replace(SPEC, context=4000)


class Weather(pydantic.BaseModel):
    city: str
    unit: Literal["C", "F"]


TOOL = openai.pydantic_function_tool(Weather)


@pytest.fixture(scope="module")
def api() -> Iterator[openai.OpenAI]:
    with official(Rig(Rehearsal(), HashText(ByteText()), spec())) as found:
        yield found


def test_calls_whole_and_streamed_and_their_results() -> None:
    call = '<tool_call>\n{"name": "Weather", "arguments": {"city": "Köln", "unit": "C"}}\n</tool_call>\n'
    rig = Rig(FakeChain((*ids(call * 2), EOS), step=9), spec=ROOMY)
    ask: dict[str, Any] = {"model": "tiny", "messages": HI, "tools": [TOOL]}
    with official(rig) as api:
        whole = api.chat.completions.parse(**ask).choices[0]
        with api.chat.completions.stream(**ask) as stream:
            assert sum(event.type == "tool_calls.function.arguments.delta" for event in stream) > 4
            streamed = stream.get_final_completion().choices[0]
        for choice in (whole, streamed):
            assert (choice.finish_reason, choice.message.content or None) == ("tool_calls", None)
            assert [each.function.parsed_arguments.city for each in choice.message.tool_calls] == ["Köln"] * 2
            assert len({each.id for each in choice.message.tool_calls}) == 2
        one = api.chat.completions.with_raw_response.create(**ask, parallel_tool_calls=False)
        assert one.headers["x-mesh-ignored"] == "tools.function.strict"
        turn = one.parse().choices[0].message
        (made,) = turn.tool_calls
        assert api.chat.completions.create(**ask, max_tokens=55).choices[0].finish_reason == "length"
        ask["messages"] = [*HI, turn, {"role": "tool", "tool_call_id": made.id, "content": "rain"}]
        assert not api.chat.completions.create(**ask, tool_choice="none").choices[0].message.tool_calls
    assert b'"name": "Weather"' in bytes(rig.chain.requests[0].prompt)
    assert f"{call}user: <tool_response>\nrain" in bytes(rig.chain.requests[-1].prompt).decode()
    assert not any(request.guided for request in rig.chain.requests)


@pytest.mark.parametrize("choice", ["required", {"type": "function", "function": {"name": "Weather"}}])
def test_a_forced_call(api: openai.OpenAI, choice: Any) -> None:
    (answer,) = api.chat.completions.parse(model="", messages=HI, tools=[TOOL], tool_choice=choice, seed=1).choices
    assert answer.finish_reason == "tool_calls"
    (call,) = answer.message.tool_calls
    assert isinstance(call.function.parsed_arguments, Weather)


def test_parse_with_and_without_tools(api: openai.OpenAI) -> None:
    ask: dict[str, Any] = {"model": "", "messages": HI, "response_format": Weather, "seed": 1}
    assert isinstance(api.chat.completions.parse(**ask).choices[0].message.parsed, Weather)
    for avoided, reason in (("<", "stop"), ("{", "tool_calls")):
        more: dict[str, Any] = {"tools": [TOOL], "logit_bias": {str(ord(avoided)): -100}}
        (choice,) = api.chat.completions.parse(**ask, **more).choices
        assert (choice.finish_reason, bool(choice.message.parsed)) == (reason, reason == "stop")


@pytest.mark.slow
@pytest.mark.parametrize("count", [5, pytest.param(200, marks=pytest.mark.soak)])
def test_random_schemas(api: openai.OpenAI, count: int) -> None:
    ended = 0
    for seed in range(count):
        schema = random_schema(Random(seed))
        answer = api.completions.create(
            model="", prompt=list("abcde"), max_tokens=200, seed=seed, extra_body={"guided_json": schema}
        )
        for choice in answer.choices:
            if choice.finish_reason != "length":
                jsonschema.Draft202012Validator(schema).validate(json.loads(choice.text))
                ended += 1
    print(f"{ended} of {5 * count} ended")
    assert ended >= 4 * count


@pytest.mark.parametrize(
    ("body", "pattern"),
    [
        ({"response_format": {"type": "json_object"}}, r"\{.*\}"),
        ({"guided_json": '{"type": "boolean"}'}, "true|false"),
        ({"guided_regex": r"^\d{3}/é$"}, "[0-9]{3}/é"),
        ({"guided_choice": ["a ::= b", 'né"']}, 'a ::= b|né"'),
        ({"structured_outputs": {"grammar": 'root ::= "x" [0-9]', "json": None}}, "x[0-9]"),
        ({"guided_grammar": 'start: "y" /[a-c]/'}, "y[a-c]"),
        ({"guided_regex": "a{1,30}", "min_tokens": 40}, "a{30}"),
        ({"guided_regex": "a+", "min_tokens": 7, "logit_bias": {"0": 100}}, "a{7}"),
        ({"logit_bias": {"65": 100}, "max_tokens": 4}, "AAAA"),
    ],
)
def test_constraints(api: openai.OpenAI, body: dict[str, Any], pattern: str) -> None:
    answer = api.chat.completions.create(model="", messages=HI, seed=1, extra_body=body)
    assert re.fullmatch(pattern, answer.choices[0].message.content)


@pytest.mark.parametrize(
    "body",
    [
        {"guided_json": {"type": "integer", "minimum": 2, "maximum": 1}},
        {"guided_json": {"$ref": "#/nowhere"}},
        {"guided_regex": "("},
        {"guided_grammar": "root ::= missing"},
        {"tool_choice": "required"},
    ],
)
def test_what_cannot_be_enforced_is_refused(api: openai.OpenAI, body: dict[str, Any]) -> None:
    with pytest.raises(openai.BadRequestError) as caught:
        api.chat.completions.create(model="", messages=HI, extra_body=body)
    assert [caught.value.param] == list(body)


def test_lists_of_prompts_and_n(api: openai.OpenAI) -> None:
    ask: dict[str, Any] = {"model": "", "prompt": ["a", [98, 99]], "n": 2, "seed": 1, "max_tokens": 5}
    whole, texts = api.completions.create(**ask), [""] * 4
    for chunk in api.completions.create(**ask, stream=True):
        texts[chunk.choices[0].index] += chunk.choices[0].text
    assert [choice.text for choice in whole.choices] == texts
    assert (len(set(texts)), whole.usage.prompt_tokens, whole.usage.completion_tokens) == (4, 3, 20)


def test_echo_scores_the_prompt_as_it_was_drawn(api: openai.OpenAI) -> None:
    (drawn,) = api.completions.create(model="", prompt="a", max_tokens=70, logprobs=2).choices
    (echo,) = api.completions.create(model="", prompt="a" + drawn.text, max_tokens=0, logprobs=2, echo=True).choices
    assert echo.text == "a" + drawn.text
    assert echo.logprobs.token_logprobs == [None, *drawn.logprobs.token_logprobs]
    assert echo.logprobs.top_logprobs == [None, *drawn.logprobs.top_logprobs]


def test_model_defaults_limits_and_split_characters() -> None:
    rig = Rig(FakeChain((*ids("é"), EOS, *ids("x"))))
    rig.text.sampling = {"temperature": 0.6, "top_k": 20, "repetition_penalty": 1.1, "top_p": 7}
    with client(rig) as http:

        def ask(path: str = "/v1/chat/completions", **body: Any) -> httpx.Response:
            return http.post(path, json={"messages": HI, **body})

        told = ask(logprobs=True).json()["choices"][0]["logprobs"]["content"]
        assert [entry["bytes"] for entry in told] == [[0xC3], [0xA9]]
        assert ask(top_k=-1, max_tokens=-1, ignore_eos=True).json()["choices"][0]["message"]["content"] == "éx"
        assert ask(temperature=0, max_tokens=500, stream=True).headers["x-mesh-max-tokens"] == "80"
        ask("/chain")
    used = [request.sampling for request in rig.chain.requests]
    expected = [(0.6, 20, 1.1), (0.6, 0, 1.1), (0, 0, 1), (0, 0, 1)]
    assert [(each.temperature, each.top_k, each.repetition_penalty) for each in used] == expected


# --- odd input --------------------------------------------------------------------------------------------------------

ODD = [None, True, -7, 10**30, 1.5, "", "\ud800", "x" * 40_000, [], [None], [[]], {}, {"\ud800": {}}]
OBJECT = {"type": "object", "properties": {"a": {"type": "string"}}, "required": ["a"]}
FUNCTION = {"type": "function", "function": {"name": "f", "description": "d", "parameters": OBJECT, "strict": True}}
CALLED = {
    "role": "assistant",
    "tool_calls": [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}],
}
BODIES = [
    {"tools": [FUNCTION], "tool_choice": {"type": "function", "function": {"name": "f"}}},
    {"tools": [{"function": {"name": "f"}}], "parallel_tool_calls": True},
    {"messages": [CALLED, {"role": "tool", "tool_call_id": "1", "name": "f", "content": "x"}]},
    {"response_format": {"type": "json_schema", "json_schema": {"name": "n", "schema": OBJECT}}},
    {"structured_outputs": dict.fromkeys(("json", "regex", "choice", "grammar", "json_object"))},
    {
        "prompt": ["a", [1]],
        "logit_bias": {"1": 1},
        "echo": True,
        "logprobs": 1,
        "stream_options": {"include_usage": True},
    },
    dict.fromkeys(("guided_json", "guided_regex", "guided_choice", "guided_grammar", "json_schema", "grammar")),
    dict.fromkeys(("n", "min_tokens", "ignore_eos", "max_tokens", "temperature", "top_logprobs", "stop", "seed")),
]


def mutants(value: Any) -> Iterator[Any]:
    """``value`` with one of its parts, at any depth, replaced by something odd."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        for odd in (*ODD, *mutants(value[key])):
            changed = value.copy()
            changed[key] = odd
            yield changed


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
def test_odd_input_is_answered_or_refused_by_name(body: dict[str, Any]) -> None:
    path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
    with client(Rig(FakeChain((EOS,)), spec=ROOMY)) as http:
        for odd in mutants(body):
            answer = http.post(path, content=json.dumps({"messages": HI, **odd}))
            assert answer.status_code in (200, 400), ascii(odd)[:500]
            if answer.status_code == 400 and (error := answer.json()["error"])["code"] != "context_length_exceeded":
                assert error["param"].startswith(tuple(body)), error


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Everyday(pydantic.BaseModel):
    format: Path
    key: pydantic.UUID4
    pet: Cat | Dog = pydantic.Field(discriminator="kind")
    flags: dict[Literal["a", "b"], bool]
    count: int = pydantic.Field(ge=-(2**63), lt=2**63)


@pytest.mark.slow
def test_a_forced_call_takes_what_pydantic_writes_and_no_stop_string_cuts_it(api):
    tool = {"type": "function", "function": {"name": "note", "parameters": Everyday.model_json_schema()}}
    only = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [tool]}}
    ask = {"model": "", "messages": HI, "tools": [TOOL, tool], "tool_choice": only, "seed": 1, "stop": ["\n", "pet"]}
    whole = api.chat.completions.create(**ask)
    (call,) = whole.choices[0].message.tool_calls
    Everyday.model_validate_json(call.function.arguments)
    cut = api.chat.completions.create(**ask, max_tokens=whole.usage.completion_tokens - 3).choices[0].message
    assert (cut.content, cut.tool_calls[0].function) == (None, call.function)
