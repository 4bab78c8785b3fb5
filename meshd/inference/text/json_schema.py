"""Rewrites what pydantic and zod put into JSON schemas and llguidance refuses. Pure.

A rewritten schema is never wider than the original, so every answer stays valid.
"""

from __future__ import annotations

from typing import Any, Final

_FORMATS: Final = ("date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri")
_UUID4: Final = "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"
_LARGEST: Final = 2**53
_NESTED: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
_NAMED: Final = ("properties", "patternProperties", "$defs", "definitions")


def enforceable(schema: Any) -> Any:
    """Return ``schema`` with every subschema rewritten. Malformed parts are left for the library to name."""
    if isinstance(schema, list):
        return [enforceable(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    kept = {key: _value(key, value) for key, value in schema.items() if not _is_annotation(key, value)}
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


def _is_annotation(key: str, value: Any) -> bool:
    """True for a keyword that rules out no value."""
    no_rules = (("propertyNames", {"type": "string"}), ("uniqueItems", False))
    return (key == "format" and value not in _FORMATS) or (key, value) in no_rules


def _value(key: str, value: Any) -> Any:
    if key in _NAMED and isinstance(value, dict):
        return {name: enforceable(each) for name, each in value.items()}
    if key in ("minimum", "exclusiveMinimum") and isinstance(value, int | float):
        return max(value, -_LARGEST)
    if key in ("maximum", "exclusiveMaximum") and isinstance(value, int | float):
        return min(value, _LARGEST)
    return enforceable(value) if key in _NESTED else value
