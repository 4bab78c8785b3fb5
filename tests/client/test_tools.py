"""The client with tools: a turn with calls and their results, dying entries, and entries of an older version."""

import json

import pytest

from meshd.client import RequestFailed
from meshd.client.answer import Pause
from meshd.errors import StageUnavailable
from meshd.vocabulary import LayerRange
from tests.api.dialects.entry import FUNCTION, saying
from tests.api.rig import served
from tests.client.answers import START, answer, hear, posted
from tests.client.doors import DOORS

CALL = 'Wait.<tool_call>\n{"name": "weather", "arguments": {"city": "Köln"}}\n</tool_call>'
REFUSED = json.dumps({"error": {"code": "unsupported_parameter", "message": "no", "param": "tools"}}).encode()


@pytest.mark.parametrize("door", DOORS)
def test_a_call_that_was_cut_is_whole_in_the_chat_and_its_result_is_answered(door):
    said, third = [], saying("Rain.")
    broken = saying(CALL, error=StageUnavailable([LayerRange(15, 30)]), error_at=CALL.index("ln"))
    with served(broken) as first, served(saying(CALL)) as second, served(third) as last:
        DOORS[door].chat([first, second], said, "Rain?", tools=[FUNCTION])
        (call,) = said[-1]["tool_calls"]
        said.append({"role": "tool", "tool_call_id": call["id"], "content": "wet"})
        DOORS[door].chat([last], said, None, tools=[FUNCTION])
    assert call["function"] == {"name": "weather", "arguments": '{"city": "Köln"}'}
    assert [message["content"] for message in said] == ["Rain?", "Wait.", "wet", "Rain."]
    assert b"wet" in bytes(third.chain.requests[0].prompt)


def test_an_older_entry_is_skipped_and_its_refusal_is_raised_if_no_other_answers():
    one, _ = answer(3, tools=[FUNCTION])
    for url in ("http://e0/chain", "http://e1/chain"):
        assert posted(one).url == url
        one.refused(400, REFUSED, 0.0)
    assert posted(one).url == "http://e2/chain"
    one.lost("refused", 0.0)
    with pytest.raises(RequestFailed) as caught:
        one.next(0.0)
    assert caught.value.param == "tools"


def test_a_begun_answer_waits_for_its_entry_if_the_others_are_older():
    one, _ = answer(2, tools=[FUNCTION])
    posted(one)
    hear(one, START, {"tokens": [1], "text": "a"})
    one.lost("reset", 0.0)
    posted(one)
    one.refused(400, REFUSED, 0.0)
    assert isinstance(one.next(0.0), Pause)
    post = posted(one)
    assert (post.url, post.body["resume"]) == ("http://e0/chain", {"tokens": [1]})
