"""Reduces a JSON schema to the values that it allows, in a form that suits every notation. This module does no I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import unquote

from meshd.inference.text.json_schema import enforceable, is_annotation
from meshd.inference.text.relaxation import UNSUPPORTED_KEYWORDS, relaxed
from meshd.inference.text.tool_arguments import JSON_TYPES

Schema = dict[str, Any]

# A grammar rule remembers at most this many properties of an object, because its parameter has that many bits.
MAX_TRACKED_KEYS: Final = 64
_STRING_KEYWORDS: Final = ("type", "minLength", "maxLength", "pattern", "format")
_NUMBER_KEYWORDS: Final = ("type", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf")
_DROPPED_KEYWORDS: Final = UNSUPPORTED_KEYWORDS | {"patternProperties", "minProperties", "maxProperties"}


@dataclass(eq=False, slots=True)
class ValueShape:
    """The alternatives for one value. ``strings`` and ``numbers`` are schemas that llguidance accepts.

    A shape may contain itself.
    """

    constants: list[str | float | bool | None] = field(default_factory=list)
    strings: list[Schema] = field(default_factory=list)
    numbers: list[Schema] = field(default_factory=list)
    arrays: list[ArrayShape] = field(default_factory=list)
    objects: list[ObjectShape] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ArrayShape:
    """An array whose first items match ``prefix``. Later items match ``items``, or are forbidden if that is None."""

    prefix: list[ValueShape]
    items: ValueShape | None
    min_items: int = 0
    max_items: int | None = None


@dataclass(frozen=True, slots=True)
class ObjectShape:
    """An object whose first ``required`` properties must be present. A shape of None forbids a property.

    ``additional`` is the shape of undeclared properties. Unless the schema ``invites`` them, they may only follow the
    required ones, so that a misspelt key is corrected instead of being kept.
    """

    properties: dict[str, ValueShape | None]
    required: int
    additional: ValueShape | None
    invites: bool = True


ANY_STRING: Final[Schema] = {"type": "string"}
ANY: Final = ValueShape([True, False, None], [ANY_STRING], [{"type": "number"}])
ANY.arrays.append(ArrayShape([], ANY))
ANY.objects.append(ObjectShape({}, 0, ANY))


def argument_shapes(schema: Schema, accepts: Callable[[Any], bool]) -> tuple[list[ObjectShape], set[str]]:
    """Return the alternatives for a tool's arguments, and the schema keywords that they do not enforce.

    ``accepts`` tells whether llguidance can enforce a schema. A malformed or unsatisfiable schema allows any arguments.
    """
    reader = _Reader(schema, accepts)
    try:
        shape = reader.shape(schema)
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        shape = None
    return (shape.objects, reader.dropped) if shape and shape.objects else (ANY.objects, {"properties"})


class _Reader:
    """Converts the subschemas of ``root`` to shapes."""

    def __init__(self, root: Schema, accepts: Callable[[Any], bool]) -> None:
        self.dropped: set[str] = set()
        self._root = root
        self._accepts = accepts
        self._shapes: dict[str, ValueShape | None] = {"true": ANY, "{}": ANY}

    def shape(self, schema: Any) -> ValueShape | None:
        """Return the shape of a subschema, or None if it allows no value."""
        key = json.dumps(schema)
        if key not in self._shapes:
            options = [option for option in self._options(schema) if _types(option) and _constants(option) != []]
            shape = ValueShape()
            self._shapes[key] = shape if options else None
            for option in options:
                self._add(option, shape)
        return self._shapes[key]

    def _options(self, schema: Any) -> list[Schema]:
        """Return the alternatives of a subschema, with its references and combinators resolved."""
        if isinstance(schema, bool) or schema.get("not") == {}:
            return [{}] if schema is True else []
        own = {key: value for key, value in schema.items() if not is_annotation(key, value)}
        if "const" in own:
            own["enum"] = [own.pop("const")]
        if "oneOf" in own and "discriminator" not in own:
            self.dropped.add("oneOf")  # A value may match several of the alternatives.
        groups = [[part] for part in own.pop("allOf", ())] + [own.pop(key) for key in ("anyOf", "oneOf") if key in own]
        if "$ref" in own:
            groups.append([self._referenced(own.pop("$ref"))])
        options = [own]
        for group in groups:
            others = [option for part in group for option in self._options(part)]
            options = [self._intersection(first, second) for first in options for second in others]
        return options

    def _referenced(self, pointer: str) -> Any:
        found: Any = {"#": self._root}
        for step in unquote(pointer).split("/"):
            found = found[int(step) if isinstance(found, list) else step.replace("~1", "/").replace("~0", "~")]
        return found

    def _intersection(self, first: Schema, second: Schema) -> Schema:
        both = first | second
        for key in first.keys() & second.keys():
            ours, theirs = first[key], second[key]
            if key == "type":
                both[key] = sorted(_types(first) & _types(second))
            elif key == "enum":
                both[key] = [value for value in ours if value in theirs]
            elif key == "required":
                both[key] = ours + theirs
            elif key in ("items", "additionalProperties"):
                both[key] = _all_of(ours, theirs)
            elif key.startswith(("min", "exclusiveMin")):
                both[key] = max(ours, theirs)
            elif key.startswith(("max", "exclusiveMax")):
                both[key] = min(ours, theirs)
            elif key in ("pattern", "format", "multipleOf", "prefixItems") and ours != theirs:
                self.dropped.add(key)
        names = first.get("properties", {}) | second.get("properties", {})
        return both | {"properties": {name: _all_of(_property(first, name), _property(second, name)) for name in names}}

    def _add(self, option: Schema, shape: ValueShape) -> None:
        self.dropped |= option.keys() & _DROPPED_KEYWORDS
        if (constants := _constants(option)) is not None:
            for value in constants:
                self._add_constant(value, shape)
            return
        types = _types(option)
        shape.constants += [value for value in (True, False, None) if JSON_TYPES[type(value)] in types]
        if "string" in types:
            shape.strings.append(self._scalar(option | ANY_STRING, _STRING_KEYWORDS))
        if "integer" in types:
            kind = "number" if "number" in types else "integer"
            shape.numbers.append(self._scalar(option | {"type": kind}, _NUMBER_KEYWORDS))
        if "array" in types:
            shape.arrays.append(self._array(option))
        if "object" in types:
            shape.objects.append(self._object(option))

    def _add_constant(self, value: Any, shape: ValueShape) -> None:
        if isinstance(value, list):
            shape.arrays.append(ArrayShape([self._satisfiable({"const": each}) for each in value], None, len(value)))
        elif isinstance(value, dict):
            properties = {name: self.shape({"const": each}) for name, each in value.items()}
            shape.objects.append(ObjectShape(properties, len(value), None))
        else:
            shape.constants.append(value)

    def _satisfiable(self, schema: Any) -> ValueShape:
        if (shape := self.shape(schema)) is None:
            raise ValueError("a required value is unsatisfiable")
        return shape

    def _scalar(self, option: Schema, keywords: tuple[str, ...]) -> Schema:
        schema: Schema = enforceable({key: option[key] for key in keywords if key in option})
        if len(schema) > 1 and not self._accepts(schema):
            schema, dropped = relaxed(schema, self._accepts)
            self.dropped.update(dropped)
            if not self._accepts(schema):
                raise ValueError("a string or a number has malformed limits")
        return schema

    def _array(self, option: Schema) -> ArrayShape:
        prefix, rest = option.get("prefixItems", []), option.get("items", True)
        if isinstance(rest, list):  # Older drafts of JSON Schema write tuples in this way.
            prefix, rest = rest, option.get("additionalItems", True)
        items, least = self.shape(rest), int(option.get("minItems", 0))
        most = int(option["maxItems"]) if "maxItems" in option else None
        if least < 0 or (most is not None and most < least) or (items is None and len(prefix) < least):
            raise ValueError("no array has the required length")
        return ArrayShape([self._satisfiable(each) for each in prefix[:most]], items, least, most)

    def _object(self, option: Schema) -> ObjectShape:
        required = {str(name): self._satisfiable(_property(option, name)) for name in option.get("required", ())}
        if len(required) > MAX_TRACKED_KEYS:
            self.dropped.add("required")
        declared = {name: self.shape(each) for name, each in option.get("properties", {}).items()}
        invites = bool(option.keys() & {"additionalProperties", "patternProperties"})
        return ObjectShape({**required, **declared}, len(required), self.shape(_additional(option)), invites)


def _types(option: Schema) -> set[str]:
    named = option.get("type", JSON_TYPES.values())
    types = {named} if isinstance(named, str) else set(named)
    if not types.issubset(JSON_TYPES.values()):
        raise ValueError("a type is unknown")
    return types | {"integer"} if "number" in types else types


def _constants(option: Schema) -> list[Any] | None:
    """Return the values of an ``enum`` that have an allowed type, or None if the schema has no ``enum``."""
    types = _types(option)
    return [value for value in option["enum"] if JSON_TYPES[type(value)] in types] if "enum" in option else None


def _property(option: Schema, name: str) -> Any:
    return option.get("properties", {}).get(name, _additional(option))


def _additional(option: Mapping[str, Any]) -> Any:
    additional, patterns = option.get("additionalProperties", True), option.get("patternProperties")
    return {"anyOf": [additional, *patterns.values()]} if patterns else additional


def _all_of(first: Any, second: Any) -> Any:
    """Return the intersection of two subschemas. It adds no needless nesting, which a recursive schema would repeat."""
    if first is True or first == second:
        return second
    return first if second is True else {"allOf": [first, second]}
