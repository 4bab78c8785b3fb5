"""Rewrites the JSON schema constructs that pydantic and zod emit but llguidance rejects. This module does no I/O.

An object that lists its properties is restricted to them, as in llama.cpp. JSON Schema allows additional properties by
default, and small models invent them until the context is full. A rewritten schema is never more permissive than the
original, so every response stays valid.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

# These values of JSON Schema's "format" keyword are enforced. Other formats are treated as annotations.
_FORMATS: Final = ("date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri")
_UUID4: Final = "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"
# A schema's minimum and maximum values are clamped to this magnitude.
_MAX_NUMERIC_BOUND: Final = 2**53
_SUBSCHEMA_KEYWORDS: Final = (
    "items",
    "prefixItems",
    "additionalItems",
    "additionalProperties",
    "anyOf",
    "oneOf",
    "allOf",
)
_DEFINITION_KEYWORDS: Final = ("$defs", "definitions")
_SCHEMA_MAP_KEYWORDS: Final = ("properties", "patternProperties", *_DEFINITION_KEYWORDS)
# An object schema with one of these keywords is not restricted to the properties that it lists.
_EXTRA_PROPERTY_KEYWORDS: Final = frozenset(
    {"additionalProperties", "patternProperties", "unevaluatedProperties", "minProperties"}
)
# A schema with only these keywords is a simple enumeration without further constraints.
_PLAIN_ENUM: Final = frozenset({"enum", "type", "title", "description"})


def enforceable(schema: Any) -> Any:
    """Return ``schema`` with every subschema rewritten. Malformed parts are left for llguidance to report."""
    return _rewritten(schema, schema, close=True, close_shared=not _combines_anywhere(schema))


def with_subschemas(schema: dict[str, Any], change: Callable[[str, Any], Any]) -> dict[str, Any]:
    """Return a copy of ``schema`` in which each direct subschema is replaced by the result of ``change``.

    ``change`` receives the JSON Schema keyword that contains the subschema, and the subschema itself.
    """

    def changed(key: str, value: Any) -> Any:
        if key in _SCHEMA_MAP_KEYWORDS and isinstance(value, dict):
            return {name: change(key, each) for name, each in value.items()}
        if key in _SUBSCHEMA_KEYWORDS:
            return [change(key, each) for each in value] if isinstance(value, list) else change(key, value)
        return value

    return {key: changed(key, value) for key, value in schema.items()}


def _rewritten(schema: Any, root: Any, *, close: bool, close_shared: bool) -> Any:
    """Return a schema and its subschemas in a form that llguidance accepts.

    With ``close``, objects are restricted to their listed properties, and ``close_shared`` does the same for shared
    definitions. Additional properties stay allowed where several schemas describe one value, and in definitions that
    such schemas may refer to.
    """
    if not isinstance(schema, dict):
        return schema
    # Zod writes never() as {"not": {}}, which is equivalent to the schema `false`.
    if schema.get("not") == {} and schema is not root:
        return False
    close = close and not _combines(schema)
    kept = with_subschemas(
        {key: _value(key, value, root) for key, value in schema.items() if not is_annotation(key, value)},
        lambda key, each: _rewritten(
            each, root, close=close_shared if key in _DEFINITION_KEYWORDS else close, close_shared=close_shared
        ),
    )
    if close and _lists_its_keys(kept):
        kept["additionalProperties"] = False
    if schema.get("format") == "uuid4":
        kept.setdefault("pattern", _UUID4)
    match kept:
        case {"oneOf": _, "discriminator": {"propertyName": str(tag)}}:
            kept.setdefault("required", [tag])  # Without a required discriminator, the alternatives would overlap.
        case {"propertyNames": {"enum": list(names)} as rule} if rule.keys() <= _PLAIN_ENUM and not any(
            key in kept for key in ("properties", "patternProperties")
        ):
            del kept["propertyNames"]
            kept["properties"] = dict.fromkeys(names, kept.get("additionalProperties", {}))
            kept["additionalProperties"] = False
    return kept


def _lists_its_keys(schema: dict[str, Any]) -> bool:
    own, required = schema.get("properties"), schema.get("required", [])
    if (
        not own
        or not isinstance(own, dict)
        or not isinstance(required, list)
        or schema.keys() & _EXTRA_PROPERTY_KEYWORDS
    ):
        return False
    return all(isinstance(name, str) and name in own for name in required)


def _combines(schema: dict[str, Any]) -> bool:
    parts = schema.get("allOf")
    sources = len(schema.keys() & {"$ref", "allOf", "anyOf", "oneOf"})
    sources += bool(schema.keys() & {"properties", "required", "items", *_EXTRA_PROPERTY_KEYWORDS})
    return sources > 1 or (isinstance(parts, list) and len(parts) > 1)


def _combines_anywhere(schema: Any) -> bool:
    if isinstance(schema, dict):
        return _combines(schema) or any(map(_combines_anywhere, schema.values()))
    return isinstance(schema, list) and any(map(_combines_anywhere, schema))


def is_annotation(key: str, value: Any) -> bool:
    """Whether a schema keyword places no restriction on values."""
    no_rules = (("propertyNames", {"type": "string"}), ("uniqueItems", False))
    return (key == "format" and value not in _FORMATS) or (key, value) in no_rules


def _value(key: str, value: Any, root: Any) -> Any:
    if key == "propertyNames":
        return _definition(value, root)
    if key in ("minimum", "exclusiveMinimum") and isinstance(value, int | float):
        return max(value, -_MAX_NUMERIC_BOUND)
    if key in ("maximum", "exclusiveMaximum") and isinstance(value, int | float):
        return min(value, _MAX_NUMERIC_BOUND)
    return value


def _definition(schema: Any, root: Any) -> Any:
    """Resolve ``schema`` if it is just a ``$ref`` to a shared definition. Otherwise return it unchanged."""
    match schema:
        case {"$ref": str(pointer), **rest} if not rest:
            shared, _, name = pointer.removeprefix("#/").partition("/")
            if shared in _DEFINITION_KEYWORDS and isinstance(root.get(shared), dict):
                return root[shared].get(name, schema)
    return schema
