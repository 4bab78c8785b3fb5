"""A grammar uses learned control tokens only if every node that may take its answer over knows them."""

import json

import pytest

from meshd.directory import Directory
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import GRANITE, MARKUP
from tests.api.dialects.entry import FUNCTION, HI, saying
from tests.api.rig import client, member
from tests.fakes.chain import N1, N2

TAGS = ("<|inner_prefix|>", "<|inner_suffix|>")
LEARNED = (GRANITE.opener, *TAGS)


def test_tokens_that_released_nodes_lack_are_not_taken_for_granted():
    assert MARKUP.isdisjoint(LEARNED)


@pytest.mark.parametrize(("version", "digest", "used"), [(4, "d1", True), (3, "d1", False), (3, "d2", True)])
def test_a_released_node_of_the_model_keeps_them_out_of_a_forced_call(version, digest, used):
    rig = saying('<|tool_call|>[{"name": "weather", "arguments": {"city": "Oslo"}}]')
    rig.text.template = TemplateFacts(tools=GRANITE, thinks=True, think_tags=TAGS, markup=tuple(enumerate(LEARNED)))
    other = member(N2, "n2", None, digest=digest, capability_version=version)
    rig.directory = Directory(N1).replace([member(N1, "n1", (0, 30), capability_version=4), other])
    with client(rig) as http:
        answer = http.post("/chain", json={"messages": HI, "tools": [FUNCTION], "tool_choice": "required"})
    assert len(answer.json()["tool_calls"]) == 1
    grammar = json.loads(rig.chain.requests[0].constraint.grammar)
    assert ("markup" in grammar) == used
    assert (TAGS[1] in grammar["grammars"][0]["lark_grammar"]) == used
