"""Converts parsed JSON into dataclasses, and validates it against their type annotations.

msgspec does this for the rest of meshd, but a machine that runs mass-equip may have only the standard library.
"""

from __future__ import annotations

import dataclasses
from types import NoneType, UnionType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

T = TypeVar("T")


def decode(kind: type[T], found: object) -> T:
    """Return ``found`` as the dataclass ``kind``. Unknown keys are ignored, and missing ones need a default.

    Raises ValueError, which names the key but never its value: that may be a secret.
    """
    return cast("T", _value(kind, found, ""))


def _value(kind: Any, found: Any, path: str) -> Any:
    container = get_origin(kind)
    if container is UnionType:
        (inner,) = set(get_args(kind)) - {NoneType}
        return None if found is None else _value(inner, found, path)
    if container in (list, tuple):
        _require(list, found, path)
        return container(_value(get_args(kind)[0], each, f"{path}[{index}]") for index, each in enumerate(found))
    if container is dict:
        _require(dict, found, path)
        return {key: _value(get_args(kind)[1], each, f"{path}[{key!r}]") for key, each in found.items()}
    if dataclasses.is_dataclass(kind):
        return _record(kind, found, path)
    _require(kind, found, path)
    return found


def _record(kind: Any, found: Any, path: str) -> Any:
    _require(dict, found, path)
    kinds = get_type_hints(kind)
    values = {}
    for field in dataclasses.fields(kind):
        place = f"{path}.{field.name}" if path else field.name
        if field.name in found:
            values[field.name] = _value(kinds[field.name], found[field.name], place)
        elif field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            raise ValueError(f"{place} is missing")
    return kind(**values)


def _require(kind: type, found: object, path: str) -> None:
    if type(found) is not kind:
        raise ValueError(f"{path or 'the document'} is {type(found).__name__}, not {kind.__name__}")
