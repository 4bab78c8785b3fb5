"""OpenAI's client against /v1/responses. It validates every document and event."""

import json
from contextlib import contextmanager

import openai
import pytest
from pydantic import BaseModel

from meshd.api.dialects.recent_items import RecentItems
from meshd.errors import NotReady
from tests.api.dialects.entry import CITIES, FUNCTION, HI, RESULTS, TURN, Entry, call, saying
from tests.api.keys import GUEST, OTHER, guards
from tests.api.rig import PLAIN_HTTP, client, served
from tests.rooms import until


@contextmanager
def connected(rig):
    with (
        served(rig) as url,
        openai.DefaultHttpxClient(**PLAIN_HTTP) as http,
        openai.OpenAI(
            base_url=url, api_key="none", max_retries=0, http_client=http, _strict_response_validation=True
        ) as api,
    ):
        yield api


@pytest.fixture(params=["whole", "stream"])
def ask(request):
    def run(api, **fields):
        fields = {"model": "tiny", "input": "hi"} | fields
        if request.param == "whole":
            return api.responses.create(**fields)
        events = list(api.responses.create(**fields, stream=True))
        response = events[-1].response
        assert [event.sequence_number for event in events] == list(range(len(events)))
        assert [event.item for event in events if event.type == "response.output_item.done"] == response.output
        assert (
            "".join(event.delta for event in events if event.type == "response.output_text.delta")
            == response.output_text
        )
        return response

    return run


def test_text(ask):
    rig = saying("Hello")
    with connected(rig) as api:
        response = ask(api, instructions="Be brief.", store=False, include=["reasoning.encrypted_content"])
        cut = ask(api, max_output_tokens=2, top_logprobs=1)
    assert (response.output_text, response.status, response.usage.output_tokens) == ("Hello", "completed", 6)
    assert bytes(rig.chain.requests[0].prompt) == b"system: Be brief.\nuser: hi\nassistant: "
    assert (cut.status, cut.incomplete_details.reason) == ("incomplete", "max_output_tokens")
    assert [each.token for each in cut.output[0].content[0].logprobs] == ["H", "e"]


def test_a_turn_with_calls_returns_to_the_entry_unchanged(ask):
    entry = Entry()
    with connected(entry.rig()) as api:
        output = ask(
            api,
            tools=[{"type": "function", **FUNCTION["function"]}],
            tool_choice={"type": "function", "name": "weather"},
        ).output
        assert (entry.body["tools"], entry.body["tool_choice"]["function"]) == ([FUNCTION], {"name": "weather"})
        results = [{"type": "function_call_output", "call_id": item.call_id, "output": "rain"} for item in output[2:]]
        ask(api, input=[*HI, *output, *results])
    assert entry.body["messages"] == [*HI, TURN, *RESULTS]


def test_a_custom_tool_in_a_namespace(ask):
    entry = Entry({"role": "assistant", "content": "", "tool_calls": [call("a", {"input": "x\ny"}, "files__patch")]})
    tools = [{"type": "namespace", "name": "files", "description": "", "tools": [{"type": "custom", "name": "patch"}]}]
    with connected(entry.rig()) as api:
        (item,) = ask(api, tools=tools).output
        assert (item.type, item.namespace, item.name, item.input) == ("custom_tool_call", "files", "patch", "x\ny")
        ask(api, input=[item, {"type": "custom_tool_call_output", "call_id": "a", "output": "rain"}])
    assert entry.body["messages"] == [entry.turn, RESULTS[0]]


def test_tools_that_the_client_searches_or_adds_become_functions(ask):
    searching = {"role": "assistant", "content": "", "tool_calls": [call("a", {"query": "rain"}, "tool_search")]}
    added = {"type": "additional_tools", "role": "developer", "tools": [{"type": "tool_search", "execution": "client"}]}
    sky = {"type": "namespace", "name": "sky", "tools": [{"type": "function", **FUNCTION["function"]}]}
    found = {"type": "tool_search_output", "call_id": "a", "execution": "client", "tools": [sky]}
    entry = Entry(searching)
    with connected(entry.rig()) as api:
        (search,) = ask(api, input=[added, *HI]).output
        assert (search.type, search.execution, search.arguments) == ("tool_search_call", "client", {"query": "rain"})
        entry.turn = {"tool_calls": [call("b", CITIES[0], "sky__weather")]}
        (used,) = ask(api, input=[added, *HI, search, found, search, found]).output
    assert (used.type, used.namespace, used.name) == ("function_call", "sky", "weather")
    assert [tool["function"]["name"] for tool in entry.body["tools"]] == ["tool_search", "sky__weather"]
    result = {"role": "tool", "tool_call_id": "a", "content": "These tools are available now: sky__weather"}
    assert entry.body["messages"] == [*HI, searching, result, searching, result]


@pytest.mark.slow
def test_the_stream_helper_parses_structured_output():
    class Place(BaseModel):
        city: str

    entry = Entry({"reasoning_content": "Hm.", "content": json.dumps(CITIES[0])}, {"finish_reason": "stop"})
    with connected(entry.rig()) as api, api.responses.stream(model="tiny", input="hi", text_format=Place) as stream:
        assert stream.get_final_response().output_parsed == Place(city="Köln")
    assert entry.body["response_format"]["json_schema"]["schema"]["required"] == ["city"]


def test_state_is_refused_and_web_search_is_named_as_ignored():
    with connected(saying("Hello")) as api:
        with pytest.raises(openai.BadRequestError, match="previous_response_id"):
            api.responses.create(input="hi", previous_response_id="resp_1")
        raw = api.responses.with_raw_response.create(input="hi", tools=[{"type": "web_search"}])
    assert raw.headers["x-mesh-ignored"] == "tools.web_search"


def test_a_failure_in_mid_answer(ask):
    with (
        connected(saying("Hello", error=NotReady("gone"), error_at=2)) as api,
        pytest.raises(openai.APIError, match="gone"),
    ):
        ask(api)


def referring_to(*ids):
    return [*HI, *({"type": "item_reference", "id": each} for each in ids), *HI]


def test_references_give_the_same_prompt_as_whole_items(ask):
    entry = Entry()
    with connected(entry.rig()) as api:
        output = ask(api).output
        assert {item.type for item in output} == {"reasoning", "message", "function_call"}
        ask(api, input=[*HI, *output, *HI])
        whole = entry.body
        ask(api, input=referring_to(*(item.id for item in output)))
        assert entry.body == whole
        ask(api, input=[*HI, *({"id": item.id} for item in output), *HI])
        assert entry.body == whole


def test_items_are_kept_per_key_and_not_with_store_false():
    with client(saying("Hello"), guards=guards(["mesh-ask-1", "mesh-ask-2"])) as http:

        def post(key, **body):
            return http.post("/v1/responses", json=body, headers=key)

        kept, unkept = (post(GUEST, input="hi", store=store).json()["output"][0]["id"] for store in (None, False))
        assert post(GUEST, input=referring_to(kept)).status_code == 200
        assert post(GUEST, input=referring_to(kept, kept)).json()["error"]["param"] == "input[2].id"
        for key, item_id in ((OTHER, kept), (GUEST, unkept)):
            refused = post(key, input=referring_to(item_id))
            assert (refused.status_code, "store: false" in refused.text) == (400, True)


def test_an_item_of_a_stopped_stream_can_be_referred_to():
    rig = saying("Hello", hold_at=1)
    with connected(rig) as api:
        with api.responses.create(input="hi", stream=True) as events:
            item_id = next(event.item_id for event in events if event.type == "response.output_text.delta")
        until(lambda: not rig.chain.running, "the request is cancelled")
        rig.chain.hold_at = None
        api.responses.create(input=referring_to(item_id))
    assert b"assistant: H\n" in bytes(rig.chain.requests[-1].prompt)


def test_a_busy_key_evicts_only_its_own_unused_items():
    recent = RecentItems(max_bytes=5500)
    recent.keep("quiet", {"id": "old", "content": "x" * 1000})
    for number in range(20):
        recent.keep("busy", {"id": str(number), "content": "x" * 1000})
        assert recent.find("busy", "0")
    recent.keep("busy", {"id": "huge", "content": "x" * 6000})
    assert [number for number in range(20) if recent.find("busy", str(number))] == [0, 18, 19]
    assert recent.find("quiet", "old")
