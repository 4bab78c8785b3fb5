"""Random JSON schemas."""

from __future__ import annotations

from random import Random
from typing import Any

NAMES = ("name", "age", "city", "tags", "größe", 'say "hi"', "a/b", "名前")


def random_schema(rng: Random, depth: int = 2) -> dict[str, Any]:
    """An object with values of all kinds, nested up to ``depth``."""
    shared = _value(rng, 0)
    schema = _object(rng, depth)
    if rng.random() < 0.3:
        schema["$defs"], schema["properties"]["shared"] = {"shared": shared}, {"$ref": "#/$defs/shared"}
    return schema


def _object(rng: Random, depth: int) -> dict[str, Any]:
    names = rng.sample(NAMES, rng.randint(1, 3))
    return {
        "type": "object",
        "properties": {name: _value(rng, depth - 1) for name in names},
        "required": [name for name in names if rng.random() < 0.8],
        "additionalProperties": rng.random() < 0.1,
    }


def _value(rng: Random, depth: int) -> dict[str, Any]:
    low = rng.randint(-50, 50)
    kinds: list[dict[str, Any]] = [
        {"type": rng.choice(["string", "integer", "number", "boolean", ["string", "null"]])},
        {"type": "string", "minLength": 2, "maxLength": rng.randint(2, 12)},
        {"type": "string", "pattern": "^[A-Z]{2}-[0-9]{1,3}$"},
        {"type": rng.choice(["integer", "number"]), "minimum": low, "maximum": low + rng.randint(1, 200)},
        {"enum": rng.sample(["red", "grün", "</tool_call>", "a\nb", 3, None, True], 3)},
    ]
    if depth > 0:
        items = {"type": "array", "items": _value(rng, depth - 1), "minItems": rng.randint(0, 2), "maxItems": 3}
        kinds += [_object(rng, depth), items, {"anyOf": [_value(rng, depth - 1), _value(rng, depth - 1)]}]
    return rng.choice(kinds)
