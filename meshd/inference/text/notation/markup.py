"""Compares pieces of a template's markup, and turns them into patterns. Pure.

Markup is compared atom by atom: a whole tag, a word, or one other sign. Whitespace and the values of numbers do not count.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import takewhile
from typing import Final

from meshd.inference.text.tool_formats import ID_SLOT, NAME_SLOT

TAG: Final = re.compile(r"<\|(?:open|close)\|>\w+<\|sep\|>|<[^<>\n]+>|\[/?[A-Z][A-Z_ ]+\]")
_ATOM: Final = re.compile(rf"{TAG.pattern}|```|\w+|\S")
_NUMBER: Final = re.compile(r"\d+")
_PATTERN_PART: Final = re.compile(rf"\d+|[^\s\d\"{NAME_SLOT}{ID_SLOT}{{}}:,>]+>?|\S")
_VARYING: Final = re.compile(rf"{NAME_SLOT}|{ID_SLOT}|(?<![a-zA-Z0-9])[01](?![a-zA-Z0-9])")


def split_start(text: str, other: str) -> tuple[str, str]:
    """Split ``text`` after the beginning that it shares with ``other``."""
    shared = _shared(_ATOM.finditer(text), _ATOM.finditer(other))
    at = shared[-1].end() if shared else 0
    return text[:at], text[at:]


def split_end(text: str, other: str) -> tuple[str, str]:
    """Split ``text`` before the end that it shares with ``other``."""
    shared = _shared(reversed([*_ATOM.finditer(text)]), reversed([*_ATOM.finditer(other)]))
    at = shared[-1].start() if shared else len(text)
    return text[:at], text[at:]


def _shared(ours: Iterable[re.Match[str]], theirs: Iterable[re.Match[str]]) -> list[re.Match[str]]:
    def is_alike(pair: tuple[re.Match[str], re.Match[str]]) -> bool:
        return _NUMBER.sub("0", pair[0][0]) == _NUMBER.sub("0", pair[1][0])

    return [atom for atom, _ in takewhile(is_alike, zip(ours, theirs, strict=False))]


def between(text: str, first: str, second: str) -> str:
    """Return the text after ``first`` and before the next ``second``; "" if one is missing."""
    inner, found, _ = text.partition(first)[2].partition(second)
    return inner if found else ""


def fixed_start(text: str) -> str:
    """Return the beginning of ``text`` that is the same in every call: up to a name, an id or a call's number."""
    return _VARYING.split(text)[0].strip()


def pattern_of(text: str) -> str:
    """Return a pattern for this markup with any whitespace, id and numbers. Quotes may be missing.

    The daemon runs it, and templates are untrusted. So it never backtracks.
    """
    slots = {NAME_SLOT: "(?P=name)", ID_SLOT: r"[\w-]{1,64}+", '"': '"?+'}
    parts = _PATTERN_PART.findall(text)
    return r"\s*+".join(r"\d++" if part.isdecimal() else slots.get(part, re.escape(part)) for part in parts)
