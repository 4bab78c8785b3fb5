"""A schema with a rule that cannot be enforced is answered in every dialect, unless it is strict."""

import enum
import json

import jsonschema
import pydantic
import pytest

from meshd.errors import GrammarFailed
from meshd.inference.engine import Constraint
from meshd.inference.text.grammar import Subgrammar, dropped_rules, response_grammar
from meshd.inference.text.text import HashText
from meshd.inference.text.tool_formats import HERMES
from meshd.inference.worker.decoding.masks import Masks, byte_table, compile_grammar
from tests.api.generation.openai_client import HI
from tests.api.generation.rehearsal import Rehearsal
from tests.api.rig import Rig, client
from tests.chain.room import spec
from tests.fakes.text import ByteText

Colour = enum.StrEnum("Colour", ["red", "blue"])
TAGS = {"type": "array", "items": {"enum": [1, 2]}, "maxItems": 2, "uniqueItems": True}
SCHEMA = {"type": "object", "properties": {"tags": TAGS}, "required": ["tags"]}
TEXT = {"type": "string"}
DIGITS = {**TEXT, "pattern": "^[0-9]+$"}


def of_pydantic(kind):
    return pydantic.TypeAdapter(kind).json_schema()


def compiled(schema):
    return compile_grammar(response_grammar(HERMES, {}, Subgrammar("json", json.dumps(schema), "x")))


def allows(grammar, value):
    ids = (*json.dumps(value).encode(), 0)
    masks = Masks(256, byte_table)
    constraint = Constraint(grammar, eos_ids=(0,))
    return all(masks.allowed("s", constraint, ids[:at], ())[token] for at, token in enumerate(ids))


@pytest.mark.parametrize(
    ("schema", "dropped", "good", "bad"),
    [
        (of_pydantic(set[str]), "uniqueItems", ["a"], [1]),
        (of_pydantic(dict[Colour, int]), "", {"blue": 1}, {"green": 1}),
        (of_pydantic(dict[pydantic.constr(min_length=2), int]), "propertyNames", {"ab": 1}, {"ab": "c"}),
        ({**TEXT, "format": "hostname", "pattern": "^(?=.{1,253}$)[a-z.]+$"}, "pattern", "a.org", "a b"),
        ({"prefixItems": [{**TEXT, "pattern": r"\bx"}, DIGITS], "type": "array"}, "pattern", ["x", "1"], ["x", "y"]),
        ({"properties": {"not": DIGITS, "pattern": {**TEXT, "not": DIGITS}}}, "not", {"not": "1"}, {"not": "a"}),
        ({"properties": {"never": {"not": {}}, "a": TEXT}}, "", {"a": ""}, {"never": 1}),
        ({"oneOf": [{"type": "number"}, {"type": "integer"}]}, "oneOf", 1.5, "a"),
        ({"type": "object", "patternProperties": {"^(?!x)": DIGITS}}, "patternProperties", {"a": "1"}, {"a": 1}),
        ({"type": "number", "multipleOf": 1e-12, "maximum": 5}, "multipleOf", 1, 6),
    ],
)
def test_only_the_rule_that_cannot_be_enforced_is_dropped(schema, dropped, good, bad):
    grammar = compiled(schema)
    assert dropped_rules(grammar) == ((f"schema.{dropped}",) if dropped else ())
    assert allows(grammar, good)
    assert not allows(grammar, bad)


@pytest.mark.parametrize("fault", [{"type": "text"}, {"$ref": "#/no"}, {"type": "integer", "minimum": 2, "maximum": 1}])
def test_a_schema_that_is_wrong_is_still_refused(fault):
    with pytest.raises(GrammarFailed) as caught:
        compiled({**SCHEMA, "properties": {"tags": TAGS, "b": fault}, "required": ["b"]})
    assert "uniqueItems" not in str(caught.value)


def requests(**strict):
    """Return a path and a body for each place of a schema that can be strict."""
    named = {"name": "tag", **strict}
    plain = {"name": "wait"}
    content = {"response_format": {"type": "json_schema", "json_schema": {**named, "schema": SCHEMA}}}
    functions = [{"type": "function", "function": each} for each in (plain, {**named, "parameters": SCHEMA})]
    flat = [{"type": "function", **each["function"]} for each in functions]
    anthropic = [{**plain, "input_schema": {"properties": {}}}, {**named, "input_schema": SCHEMA}]
    return [
        ("/v1/chat/completions", {"messages": HI, **content}),
        ("/v1/chat/completions", {"messages": HI, "tools": functions, "tool_choice": "required", "stream": True}),
        ("/v1/completions", {"prompt": "a", **content}),
        ("/chain", {"messages": HI, **content}),
        ("/chain", {"prompt": "a", "stream": True, **content}),
        ("/v1/responses", {"input": "a", "text": {"format": {"type": "json_schema", **named, "schema": SCHEMA}}}),
        ("/v1/responses", {"input": "a", "tools": flat, "tool_choice": "required"}),
        ("/v1/messages", {"messages": HI, "tools": anthropic, "tool_choice": {"type": "any"}}),
    ]


@pytest.fixture(scope="module")
def http():
    with client(Rig(Rehearsal(), HashText(ByteText()), spec())) as found:
        yield found


@pytest.mark.parametrize(
    ("path", "body"),
    [
        *requests(),
        ("/v1/messages", {"messages": HI, "output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
        ("/api/chat", {"messages": HI, "format": SCHEMA}),
        ("/api/generate", {"prompt": "a", "format": SCHEMA}),
    ],
)
def test_the_answer_names_the_dropped_rule(http, path, body):
    answer = http.post(path, json=body)
    assert answer.status_code == 200, answer.text
    assert answer.headers["x-mesh-ignored"] == "schema.uniqueItems"


def test_the_answer_obeys_the_other_rules(http):
    answer = http.post("/v1/chat/completions", json={"messages": HI, "guided_json": SCHEMA}).json()
    rest = {**SCHEMA, "properties": {"tags": {**TAGS, "uniqueItems": False}}}
    jsonschema.validate(json.loads(answer["choices"][0]["message"]["content"]), rest)


@pytest.mark.parametrize(("path", "body"), requests(strict=True))
def test_a_strict_schema_is_refused(http, path, body):
    answer = http.post(path, json=body)
    assert answer.status_code == 400
    assert "uniqueItems" in answer.text
