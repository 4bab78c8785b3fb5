"""Rewrites what pydantic and zod put into JSON schemas and llguidance refuses. Pure.

An object that lists its properties gets only those, as in llama.cpp: JSON Schema allows any other by default, and small models
invent them until the context ends. A rewritten schema is never wider than the original, so every answer stays valid.
"""

from __future__ import annotations

from typing import Any, Final

_FORMATS: Final = ("date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri")
_UUID4: Final = "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"
_LARGEST: Final = 2**53
_NESTED: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
_SHARED: Final = ("$defs", "definitions")
_NAMED: Final = ("properties", "patternProperties", *_SHARED)
_OTHER_KEYS: Final = frozenset({"additionalProperties", "patternProperties", "unevaluatedProperties", "minProperties"})


def enforceable(schema: Any) -> Any:
    """Return ``schema`` with every subschema rewritten. Malformed parts are left for the library to name."""
    return _rewritten(schema, close=True, close_shared=not _combines_anywhere(schema))


def _rewritten(schema: Any, *, close: bool, close_shared: bool) -> Any:
    """Return a schema and its subschemas in a form that llguidance accepts.

    Objects stay open where several schemas describe one value, and in definitions that such a place may refer to.
    """
    if isinstance(schema, list):
        return [_rewritten(each, close=close, close_shared=close_shared) for each in schema]
    if not isinstance(schema, dict):
        return schema
    close = close and not _combines(schema)
    kept = {
        key: _value(key, value, close=close_shared if key in _SHARED else close, close_shared=close_shared)
        for key, value in schema.items()
        if not _is_annotation(key, value)
    }
    if close and _lists_its_keys(kept):
        kept["additionalProperties"] = False
    if schema.get("format") == "uuid4":
        kept.setdefault("pattern", _UUID4)
    match kept:
        case {"oneOf": _, "discriminator": {"propertyName": str(tag)}}:
            kept.setdefault("required", [tag])  # without their tags the alternatives overlap
        case {"propertyNames": {"enum": list(names)} as rule} if rule.keys() <= {"enum", "type"} and not any(
            key in kept for key in ("properties", "patternProperties")
        ):
            del kept["propertyNames"]
            kept["properties"] = dict.fromkeys(names, kept.get("additionalProperties", {}))
            kept["additionalProperties"] = False
    return kept


def _lists_its_keys(schema: dict[str, Any]) -> bool:
    own, required = schema.get("properties"), schema.get("required", [])
    if not own or not isinstance(own, dict) or not isinstance(required, list) or schema.keys() & _OTHER_KEYS:
        return False
    return all(isinstance(name, str) and name in own for name in required)


def _combines(schema: dict[str, Any]) -> bool:
    parts = schema.get("allOf")
    sources = len(schema.keys() & {"$ref", "allOf", "anyOf", "oneOf"})
    sources += bool(schema.keys() & {"properties", "required", "items", *_OTHER_KEYS})
    return sources > 1 or (isinstance(parts, list) and len(parts) > 1)


def _combines_anywhere(schema: Any) -> bool:
    if isinstance(schema, dict):
        return _combines(schema) or any(map(_combines_anywhere, schema.values()))
    return isinstance(schema, list) and any(map(_combines_anywhere, schema))


def _is_annotation(key: str, value: Any) -> bool:
    """True for a keyword that rules out no value."""
    no_rules = (("propertyNames", {"type": "string"}), ("uniqueItems", False))
    return (key == "format" and value not in _FORMATS) or (key, value) in no_rules


def _value(key: str, value: Any, *, close: bool, close_shared: bool) -> Any:
    if key in _NAMED and isinstance(value, dict):
        return {name: _rewritten(each, close=close, close_shared=close_shared) for name, each in value.items()}
    if key in ("minimum", "exclusiveMinimum") and isinstance(value, int | float):
        return max(value, -_LARGEST)
    if key in ("maximum", "exclusiveMaximum") and isinstance(value, int | float):
        return min(value, _LARGEST)
    return _rewritten(value, close=close, close_shared=close_shared) if key in _NESTED else value
