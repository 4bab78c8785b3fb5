"""A request with ``tool_choice: auto`` gets a lazy grammar, and still runs if it cannot have one."""

import pytest

from meshd.directory import Directory
from meshd.errors import EngineFailed, GrammarFailed
from meshd.inference.text.text import TemplateFacts
from meshd.vocabulary import CAPABILITY_VERSION
from tests.api.dialects.entry import FUNCTION, HI, saying
from tests.api.rig import client, member
from tests.fakes.chain import N1, N2
from tests.inference.text.lazy_checks import rejected

STRICT = "tools.function.strict"
CALL = '<tool_call>{"name": "weather", "arguments": {"city": 3}}'


def ask(rig, version=CAPABILITY_VERSION, route="/v1/chat/completions", **function):
    """Return the request's constraint, and what the response reports as ignored. A peer has ``version``."""
    own = member(N1, "n1", (0, 30), capability_version=CAPABILITY_VERSION)
    rig.directory = Directory(N1).replace([own, member(N2, "n2", (0, 30), capability_version=version)])
    tool = {**FUNCTION, "function": {**FUNCTION["function"], "strict": True, **function}}
    with client(rig) as http:
        response = http.post(route, json={"messages": HI, "tools": [tool]})
    assert response.status_code == 200
    return rig.chain.requests[0].constraint, response.headers.get("x-mesh-ignored")


@pytest.mark.parametrize("route", ["/chain", "/v1/chat/completions"])
def test_calls_are_checked_after_the_reasoning(route):
    rig = saying("Hi")
    rig.text.template, rig.text.opening = TemplateFacts(thinks=True), "<think>"
    constraint, ignored = ask(rig, route=route)
    assert rejected(constraint, f"{CALL}?</think>{CALL}") == "3}}"
    assert not constraint.needs_mask
    assert ignored is None


@pytest.mark.parametrize(("version", "is_sent"), [(0, False), (3, False), (4, True), (5, True)])
def test_strict_is_reported_beside_an_older_node(version, is_sent):
    constraint, ignored = ask(saying("Hi"), version)
    assert (constraint is not None, ignored) == (is_sent, STRICT)


def test_an_unenforceable_rule_is_reported():
    _, ignored = ask(saying("Hi"), parameters={"properties": {"days": {"uniqueItems": True}}})
    assert ignored == f"schema.uniqueItems, {STRICT}"


@pytest.mark.parametrize("error", [GrammarFailed, EngineFailed])
def test_a_request_runs_without_a_grammar_that_fails(error):
    async def fail(_grammar):
        raise error("no")

    rig = saying("Hi")
    rig.text.grammar = fail
    assert ask(rig) == (None, f"tools.function.parameters, {STRICT}")
