"""Compares fragments of a chat template's markup, and converts them to regexes. This module does no I/O.

The unit of comparison (an *atom*) is a whole tag, a word or any other single character. Differences in whitespace and
in the values of numbers are ignored.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import takewhile
from typing import Final

from meshd.inference.text.tool_formats import ID_SLOT, NAME_SLOT

# This matches one markup tag, such as <tool_call> or [TOOL_CALLS].
TAG: Final = re.compile(r"<\|(?:open|close)\|>\w+<\|sep\|>|<[^<>\n]+>|\[/?[A-Z][A-Z_ ]+\]")
# This matches one unit of comparison: a tag, a code fence, a word or any other visible character.
_ATOM: Final = re.compile(rf"{TAG.pattern}|```|\w+|\S")
_NUMBER: Final = re.compile(r"\d+")
# This splits markup into the parts between which `pattern_of` allows whitespace.
_PATTERN_PART: Final = re.compile(rf"\d+|[^\s\d\"{NAME_SLOT}{ID_SLOT}{{}}:,>]+>?|\S")
# This matches the parts of markup that differ between tool calls: the tool name, the call id and the call index.
_VARYING: Final = re.compile(rf"{NAME_SLOT}|{ID_SLOT}|(?<![a-zA-Z0-9])[01](?![a-zA-Z0-9])")


def split_start(text: str, other: str) -> tuple[str, str]:
    """Split ``text`` into the prefix that it has in common with ``other``, and the rest."""
    shared = _shared(_ATOM.finditer(text), _ATOM.finditer(other))
    at = shared[-1].end() if shared else 0
    return text[:at], text[at:]


def split_end(text: str, other: str) -> tuple[str, str]:
    """Split ``text`` just before the suffix that it has in common with ``other``."""
    shared = _shared(reversed([*_ATOM.finditer(text)]), reversed([*_ATOM.finditer(other)]))
    at = shared[-1].start() if shared else len(text)
    return text[:at], text[at:]


def _shared(ours: Iterable[re.Match[str]], theirs: Iterable[re.Match[str]]) -> list[re.Match[str]]:
    def is_alike(pair: tuple[re.Match[str], re.Match[str]]) -> bool:
        return _NUMBER.sub("0", pair[0][0]) == _NUMBER.sub("0", pair[1][0])

    return [atom for atom, _ in takewhile(is_alike, zip(ours, theirs, strict=False))]


def between(text: str, first: str, second: str) -> str:
    """Return the text between ``first`` and the next ``second``, or an empty string if either is missing."""
    inner, found, _ = text.partition(first)[2].partition(second)
    return inner if found else ""


def fixed_start(text: str) -> str:
    """Return the prefix of ``text`` that is the same in every tool call.

    It ends before the first tool name, call id or call index.
    """
    return _VARYING.split(text)[0].strip()


def pattern_of(text: str) -> str:
    """Return a regex for the markup ``text`` that tolerates other whitespace, call ids and numbers, and missing quotes.

    The regex never backtracks, because it is derived from an untrusted template and runs in the daemon.
    """
    slots = {NAME_SLOT: "(?P=name)", ID_SLOT: r"[\w-]{1,64}+", '"': '"?+'}
    parts = _PATTERN_PART.findall(text)
    return r"\s*+".join(r"\d++" if part.isdecimal() else slots.get(part, re.escape(part)) for part in parts)
