"""Validates JSON request bodies: checks each value's type and bounds, and names the parameter in each error.

``null`` always means "not given". Booleans, numbers and strings are not coerced. NaN and infinities are rejected. This
module does no I/O.
"""

from __future__ import annotations

import itertools
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, TypeVar, cast

from meshd.errors import CallerError

MAX_DEPTH: Final = 64
"""The maximum nesting depth of a JSON body.

It is far above any real request, and far below Python's recursion limit even on a deep stack.
"""

_TOO_DEEP: Final = f"the body is nested too deeply: at most {MAX_DEPTH} lists and objects may lie inside one another"


# Each JSON value costs time and memory to parse, so brackets, commas and quotes are counted before parsing. They also
# count inside strings, even when escaped, because a string may hold JSON that is parsed later (a tool call's
# arguments).
MAX_BRACKETS: Final = 1 << 16
MAX_COMMAS: Final = 1 << 19
MAX_QUOTES: Final = 1 << 19
# Each row has the characters, their name, their maximum count, and the estimated bytes of memory per occurrence.
_PUNCTUATION_LIMITS: Final = (
    (b"[{", "opening brackets", MAX_BRACKETS, 128),
    (b",", "commas", MAX_COMMAS, 32),
    (b'"', "quotation marks", MAX_QUOTES, 16),
)
# This matches the Unicode escapes for an opening bracket or brace, a quotation mark and a comma.
ESCAPED_PUNCTUATION: Final = re.compile(rb"\\u00(?:[57][bB]|2[2cC])")
MAX_FIELDS: Final = 1 << 14  # One JSON object may have at most this many fields.
# A body may contain at most this many floats. They have their own limit, because serialising a float costs as much as
# serialising twenty token ids.
MAX_FLOATS: Final = 1 << 14
# An integer may have at most this many digits, because parsing takes quadratic time. The limit is still above the range
# of a float.
_MAX_DIGITS: Final = 400
# This table maps every digit to 0, so that a substring search can find long runs of digits.
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789", b"0" * 9)
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
# This pattern matches an escaped surrogate, a raw one, or a UTF-16 body, which may contain one.
_POSSIBLE_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]|\xed[\xa0-\xbf]|\0")

_T = TypeVar("_T")


def parsed_bytes(body: bytes) -> int:
    """Estimate the memory that a body takes once it is parsed. Raises CallerError if it holds too many values."""
    total, plain = 2 * len(body), body.replace(b"\0", b"")  # UTF-16 has zero bytes between ASCII characters.
    escaped = plain.lower() if ESCAPED_PUNCTUATION.search(plain) else b""
    for marks, name, most, each in _PUNCTUATION_LIMITS:
        count = sum(body.count(mark) + escaped.count(b"\\u%04x" % mark) for mark in marks)
        if count > most:
            raise CallerError(f"the body holds too many values: it has {count} {name}, and at most {most} are allowed")
        total += count * each
    return total


def read_json(body: bytes) -> Fields:
    """Parse a request body that must be a JSON object. Raises CallerError."""
    if len(body) > MAX_BRACKETS:
        parsed_bytes(body)
    long_digits = b"0" * _MAX_DIGITS in body.translate(_DIGITS_AS_ZEROS, b"\0")
    fraction, integer = partial(_fraction, itertools.count(1)), _short_integer if long_digits else None
    try:
        document = json.loads(body, parse_constant=_no_constant, parse_float=fraction, parse_int=integer)
    except RecursionError:
        raise CallerError(_TOO_DEEP) from None
    except ValueError as error:
        raise CallerError(f"the body is not JSON: {error}") from None
    if not isinstance(document, dict):
        raise CallerError("the body must be a JSON object")
    _check_shape(document)
    return Fields(well_formed(document) if _POSSIBLE_SURROGATE.search(body) else document)


def well_formed(value: _T) -> _T:
    """Replace lone surrogates in a JSON value with U+FFFD. JavaScript produces them when it truncates a string."""
    text, replaced = _SURROGATE.subn("\ufffd", json.dumps(value, ensure_ascii=False))
    return cast(_T, json.loads(text)) if replaced else value


def _fraction(counter: Iterator[int], text: str) -> float:
    if next(counter) > MAX_FLOATS:
        raise CallerError(f"the body holds too many values: at most {MAX_FLOATS} numbers may be fractions")
    return float(text)


def _short_integer(digits: str) -> int:
    if len(digits) > _MAX_DIGITS + 1:
        raise CallerError(f"the body holds a number of {len(digits)} digits; at most {_MAX_DIGITS} are allowed")
    return int(digits)


def _check_shape(document: object) -> None:
    """Raise CallerError if the parsed JSON is nested too deeply to serialise, or an object has too many fields."""
    level, containers = [document], {list, dict}
    for _ in range(MAX_DEPTH):
        nesting = (items for items in map(_items, filter(None, level)) if not containers.isdisjoint(map(type, items)))
        level = [inner for items in nesting for inner in items if type(inner) in containers]
        if not level:
            return
    raise CallerError(_TOO_DEEP)


def _items(container: object) -> Iterable[object]:
    if isinstance(container, dict):
        if len(container) > MAX_FIELDS:
            raise CallerError(f"the body holds an object of {len(container)} fields; at most {MAX_FIELDS} are allowed")
        return container.values()
    return container if isinstance(container, list) else ()


def _no_constant(name: str) -> float:
    raise ValueError(f"{name} is not a JSON number")


def shown(value: object) -> str:
    """Format a value as JSON, truncated for use in an error message."""
    try:
        text = json.dumps(value, ensure_ascii=True)
    except ValueError:
        text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def int_if_whole(value: Any) -> Any:
    """Return a number such as 40.0 as an integer, and any other value as it is. JSON does not tell the two apart."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def checked_text(value: object, param: str) -> str:
    """Return ``value`` if it is a string, else raise CallerError."""
    if not isinstance(value, str):
        raise CallerError(f"{param} must be a string, not {shown(value)}", param=param)
    return value


class Fields:
    """A JSON object with validating accessors. ``asked`` records the names of the fields that were read."""

    def __init__(self, document: Mapping[str, Any], prefix: str = "") -> None:
        self._document = document
        self._prefix = prefix
        self.asked = set[str]()

    @property
    def document(self) -> Mapping[str, Any]:
        """The underlying JSON object, without validation."""
        return self._document

    def get(self, name: str) -> Any:
        """Return a field's raw value, or None if it is absent."""
        self.asked.add(name)
        return self._document.get(name)

    def given(self, name: str) -> bool:
        return self.get(name) is not None

    def replaced(self, changes: Mapping[str, Any]) -> Fields:
        """Return a copy of the JSON object with ``changes`` applied."""
        return Fields({**self._document, **changes}, self._prefix)

    def encoded(self) -> bytes:
        """Encode the object as a JSON request body.

        Unlike `dump_json`, this preserves infinite numbers, so that the receiver rejects them.
        """
        return json.dumps(self._document, ensure_ascii=False, separators=(",", ":")).encode()

    def param(self, name: str) -> str:
        """Return a field's full path in the request, for error messages."""
        return self._prefix + name

    def text(self, name: str, default: str = "") -> str:
        value = self.get(name)
        return default if value is None else checked_text(value, self.param(name))

    def flag(self, name: str, default: bool = False) -> bool:
        value = self.get(name)
        if value is None:
            return default
        if not isinstance(value, bool):
            raise CallerError(f"{self.param(name)} must be true or false, not {shown(value)}", param=self.param(name))
        return value

    def integer(self, name: str, default: int, low: int, high: int) -> int:
        value = int_if_whole(self.get(name))
        if value is None:
            return default
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise CallerError(
                f"{self.param(name)} must be a whole number from {low} to {high}, not {shown(value)}",
                param=self.param(name),
            )
        return value

    def number(self, name: str, default: float, low: float, high: float) -> float:
        value = self.get(name)
        if value is None:
            return default
        fits = isinstance(value, int | float) and not isinstance(value, bool) and low <= value <= high
        if not fits or not math.isfinite(value):
            raise CallerError(
                f"{self.param(name)} must be a number from {low:g} to {high:g}, not {shown(value)}",
                param=self.param(name),
            )
        return float(value)

    def clamped(self, name: str, low: float, high: float) -> Fields:
        """Return an object that contains only the field ``name``, clamped to the bounds if it is a finite number."""
        value = self.get(name)
        if type(value) in (int, float) and abs(value) != math.inf:
            value = min(max(value, low), high)
        return Fields({name: value}, self._prefix)

    def choice(self, name: str, options: tuple[str, ...]) -> str | None:
        value = self.get(name)
        if value is not None and value not in options:
            names = " or ".join(options)
            raise CallerError(f"{self.param(name)} must be {names}, not {shown(value)}", param=self.param(name))
        return value if isinstance(value, str) else None

    def strings(self, name: str, most: int) -> tuple[str, ...]:
        """Return a field's list of strings. A single string is accepted as a one-item list."""
        value = self.get(name)
        if value is None:
            return ()
        items = [value] if isinstance(value, str) else value
        if not isinstance(items, list) or len(items) > most:
            raise CallerError(f"{self.param(name)} must be a list of at most {most} strings", param=self.param(name))
        return tuple(checked_text(item, self.param(name)) for item in items)

    def ids(self, name: str, vocab_size: int) -> tuple[int, ...] | None:
        """Return a field's token ids, checked against the vocabulary, or None if the field is absent."""
        value = self.get(name)
        return None if value is None else token_ids(value, self.param(name), vocab_size)

    def objects(self, name: str, most: int) -> list[Fields]:
        """Return a field's list of objects, or an empty list if the field is absent."""
        items, param = self.get(name) if self.given(name) else [], self.param(name)
        if not isinstance(items, list) or len(items) > most or not all(isinstance(item, dict) for item in items):
            raise CallerError(f"{param} must be a list of at most {most} objects, not {shown(items)}", param=param)
        return [Fields(item, prefix=f"{param}[{index}].") for index, item in enumerate(items)]

    def object(self, name: str) -> Fields:
        """Return a nested object, or an empty object if the field is absent."""
        value = self.get(name)
        if value is None:
            value = {}
        if not isinstance(value, dict):
            raise CallerError(f"{self.param(name)} must be an object, not {shown(value)}", param=self.param(name))
        return Fields(value, prefix=self.param(name) + ".")


def token_ids(value: object, param: str, vocab_size: int) -> tuple[int, ...]:
    """Return a list of token ids, checked against the vocabulary."""
    if not isinstance(value, list):
        raise CallerError(f"{param} must be a list of token ids, not {shown(value)}", param=param)
    # This fast path avoids a Python-level loop.
    if set(map(type, value)) == {int} and min(value) >= 0 and max(value) < vocab_size:
        return tuple(value)
    for index, item in enumerate(value):
        if isinstance(item, bool) or not isinstance(item, int):
            raise CallerError(f"{param}[{index}] must be a token id, not {shown(item)}", param=param)
        if not 0 <= item < vocab_size:
            raise CallerError(
                f"{param}[{index}] is {shown(item)}; the vocabulary ends before {vocab_size}", param=param
            )
    return tuple(value)
