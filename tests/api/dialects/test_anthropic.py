"""Anthropic's client against /v1/messages."""

from contextlib import contextmanager

import anthropic
import pytest

from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.errors import Busy, NotReady
from tests.api.dialects.entry import CITIES, FUNCTION, HI, RESULTS, SCHEMA, TURN, Entry, saying
from tests.api.rig import PLAIN_HTTP, served

KEY = "k" * 20
CACHED = {"cache_control": {"type": "ephemeral"}}
TOOL = {"name": "weather", "description": "Look.", "input_schema": SCHEMA, **CACHED}


@contextmanager
def connected(rig, key=KEY):
    guards = Guards(Access((ApiKey.of(KEY, Right.INFER),), trust_loopback=False))
    with (
        served(rig, guards=guards) as url,
        anthropic.DefaultHttpxClient(**PLAIN_HTTP) as http,
        anthropic.Anthropic(base_url=url, api_key=key, max_retries=0, http_client=http) as api,
    ):
        yield api


@pytest.fixture(params=["whole", "stream"])
def ask(request):
    def run(api, **fields):
        fields = {"model": "tiny", "max_tokens": 200, "messages": HI} | fields
        if request.param == "whole":
            return anthropic.types.Message.model_validate(api.messages.create(**fields).to_dict())
        with api.messages.stream(**fields) as stream:
            return stream.get_final_message()

    return run


def test_text_and_its_token_count(ask):
    rig, system = saying("Grüß dich"), [{"type": "text", "text": "Be brief.", **CACHED}]
    with connected(rig) as api:
        message = ask(api, system=system, metadata={"user_id": "u"}, thinking={"type": "adaptive"})
        counted = api.messages.count_tokens(model="tiny", system=system, messages=HI)
        assert ask(api, max_tokens=2).stop_reason == "max_tokens"
        stopped = ask(api, stop_sequences=["Gr"])
        assert (stopped.content[0].text, stopped.stop_reason, stopped.stop_sequence) == ("", "stop_sequence", "Gr")
        assert [model.display_name for model in api.models.list()] == ["tiny"]
    assert (message.content[0].text, message.stop_reason, message.usage.output_tokens) == ("Grüß dich", "end_turn", 12)
    prompt = bytes(rig.chain.requests[0].prompt)
    assert prompt == b"system: Be brief.\nuser: hi\nassistant: "
    assert counted.input_tokens == message.usage.input_tokens + message.usage.cache_read_input_tokens == len(prompt)


def test_a_turn_with_calls_returns_to_the_entry_unchanged(ask):
    entry = Entry()
    with connected(entry.rig()) as api:
        message = ask(api, tools=[TOOL], tool_choice={"type": "any", "disable_parallel_tool_use": True})
        assert [entry.body[name] for name in ("tools", "tool_choice", "parallel_tool_calls")] == [
            [FUNCTION],
            "required",
            False,
        ]
        assert (message.stop_reason, [block.input for block in message.content[2:]]) == ("tool_use", CITIES)
        results = [{"type": "tool_result", "tool_use_id": block.id, "content": "rain"} for block in message.content[2:]]
        ask(
            api, messages=[*HI, {"role": "assistant", "content": message.content}, {"role": "user", "content": results}]
        )
    assert entry.body["messages"] == [*HI, TURN, *RESULTS]


def test_a_schema_and_a_stop_sequence(ask):
    entry = Entry({"content": "{}"}, {"finish_reason": "stop", "stop_reason": "END"})
    with connected(entry.rig()) as api:
        message = ask(api, stop_sequences=["END"], output_config={"format": {"type": "json_schema", "schema": SCHEMA}})
    assert entry.body["response_format"]["json_schema"]["schema"] == SCHEMA
    assert (message.stop_reason, message.stop_sequence) == ("stop_sequence", "END")


@pytest.mark.parametrize(
    ("key", "fields", "failure", "kind", "text"),
    [
        ("wrong", {}, {}, "authentication_error", "key"),
        (KEY, {"model": "other"}, {}, "not_found_error", "other"),
        (KEY, {"system": "x" * 5000}, {}, "invalid_request_error", "prompt is too long"),
        (KEY, {"tools": [{"type": "web_search_20250305", "name": "s"}]}, {}, "invalid_request_error", "cannot search"),
        (KEY, {}, {"error": Busy("full")}, "rate_limit_error", "full"),
        (KEY, {}, {"error": NotReady("gone"), "error_at": 2}, "overloaded_error", "gone"),
    ],
)
def test_errors(ask, *, key, fields, failure, kind, text):
    with (
        connected(saying("Hello", **failure), key) as api,
        pytest.raises(anthropic.APIStatusError, match=text) as caught,
    ):
        ask(api, **fields)
    assert (caught.value.body["type"], caught.value.body["error"]["type"]) == ("error", kind)


def test_the_billing_line_stays_out_of_the_prompt(ask):
    rig, texts = saying("Hi"), ("x-anthropic-billing-header: cc_version=2.1; cch=1a2b3;", "Be brief.")
    with connected(rig) as api:
        ask(api, system=[{"type": "text", "text": text} for text in texts])
    assert bytes(rig.chain.requests[0].prompt) == b"system: Be brief.\nuser: hi\nassistant: "


def test_a_model_has_its_context():
    with connected(saying("")) as api:
        assert api.models.retrieve("tiny").max_input_tokens == 4000
