"""Removes the rules of a JSON schema that cannot be enforced, and keeps all others. This module does no I/O.

Whether llguidance accepts a rule depends on its value and on the rules around it. The schema is therefore first tested
without any doubtful rule, and the rules are then restored by bisection.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Final

from meshd.inference.text.json_schema import with_subschemas

UNSUPPORTED_KEYWORDS: Final = frozenset(  # llguidance supports none of these keywords.
    {
        *("uniqueItems", "contains", "minContains", "maxContains", "unevaluatedItems", "not", "if", "then", "else"),
        *("propertyNames", "dependencies", "dependentRequired", "dependentSchemas", "unevaluatedProperties"),
        *("$dynamicRef", "$dynamicAnchor", "$recursiveRef", "$recursiveAnchor"),
    }
)
_NUMERIC_KEYWORDS: Final = (
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"),
    *("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"),
)
# llguidance supports these keywords only in some cases. Each maps to the type of a well-formed value.
_PARTLY_SUPPORTED_KEYWORDS: Final[dict[str, Any]] = {
    **dict.fromkeys(_NUMERIC_KEYWORDS, int | float),
    "pattern": str,
    "patternProperties": dict,
    # `relaxed` tries to keep "oneOf" last, because llguidance may need other rules to see that its alternatives are
    # disjoint.
    "oneOf": list,
}

_Rule = tuple[str, str]
"""One rule of a JSON schema: its keyword, and its value serialised as JSON."""


def relaxed(schema: Any, accepts: Callable[[Any], bool]) -> tuple[Any, list[str]]:
    """Return ``schema`` without the rules that llguidance rejects, and the keywords of those rules.

    A schema that is invalid for another reason stays invalid.
    """
    rules = sorted(_rules(schema), key=lambda rule: (rule[0] == "oneOf", rule))
    dropped = set(rules)

    def put_back(group: Sequence[_Rule]) -> None:
        if accepts(_without(schema, dropped.difference(group))):
            dropped.difference_update(group)
        elif len(group) > 1:
            put_back(group[: len(group) // 2])
            put_back(group[len(group) // 2 :])

    if accepts(_without(schema, dropped)):
        put_back([rule for rule in rules if rule[0] not in UNSUPPORTED_KEYWORDS])
    return _without(schema, dropped), sorted({keyword for keyword, _ in dropped})


def _own_rules(schema: dict[str, Any]) -> set[_Rule]:
    return {
        (keyword, json.dumps(value))
        for keyword, value in schema.items()
        if keyword in UNSUPPORTED_KEYWORDS or isinstance(value, _PARTLY_SUPPORTED_KEYWORDS.get(keyword, ()))
    }


def _rules(schema: Any) -> set[_Rule]:
    if not isinstance(schema, dict):
        return set()
    rules = _own_rules(schema)
    with_subschemas(schema, lambda _, each: rules.update(_rules(each)))
    return rules


def _without(schema: Any, dropped: set[_Rule]) -> Any:
    if not isinstance(schema, dict):
        return schema
    kept = with_subschemas(schema, lambda _, each: _without(each, dropped))
    lost = {keyword: kept.pop(keyword) for keyword, _ in _own_rules(schema) & dropped}
    if "oneOf" in lost:
        kept["allOf"] = [*kept.get("allOf", ()), {"anyOf": lost["oneOf"]}]
    if "patternProperties" in lost:
        values = [*lost["patternProperties"].values(), kept.get("additionalProperties", False)]
        kept["additionalProperties"] = {"anyOf": values}
    return kept
