"""Which objects of a schema get only their own keys."""

import pytest

from meshd.inference.text.json_schema import enforceable

DOG = {"type": "object", "properties": {"name": {"type": "string"}}}
CLOSED = {**DOG, "additionalProperties": False}


def test_an_object_that_lists_its_keys_gets_no_others():
    schema = {"$defs": {"dog": DOG}, "anyOf": [DOG, {"type": "array", "items": {"allOf": [DOG]}}]}
    assert enforceable(schema) == {
        "$defs": {"dog": CLOSED},
        "anyOf": [CLOSED, {"type": "array", "items": {"allOf": [CLOSED]}}],
    }


@pytest.mark.parametrize(
    "schema",
    [
        {"type": "object"},
        {"type": "object", "properties": {}},
        {**DOG, "additionalProperties": True},
        {**DOG, "required": ["age"]},
        {**DOG, "minProperties": 2},
        {"allOf": [DOG, {"properties": {"age": {}}}]},
        {**DOG, "anyOf": [{"properties": {"age": {}}, "required": ["age"]}]},
        {"$defs": {"dog": DOG}, "allOf": [{"$ref": "#/$defs/dog"}, {"required": ["age"]}]},
    ],
)
def test_an_object_that_needs_other_keys_stays_open(schema):
    assert enforceable(schema) == schema
