"""Finds the text of control tokens in a string. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Final

# A quick pre-check searches for this many leading characters of each control token.
_BEGINNING_CHARS: Final = 3


class ControlPattern:
    """A regex that matches any of ``tokens``.

    Thousands of tokens are slow to compile, so compilation is deferred until a text contains the start of a token.
    """

    def __init__(self, tokens: Collection[str]) -> None:
        self._tokens = tokens
        self._beginnings = _any_of({token[:_BEGINNING_CHARS] for token in tokens})

    def split_by(self, splitter: str, text: str) -> str:
        """Return ``text`` with ``splitter`` inserted after the first character of each control token in it."""
        if not self._beginnings.search(text):
            return text
        return self._whole.sub(lambda found: found[0][:1] + splitter + found[0][1:], text)

    @cached_property
    def _whole(self) -> re.Pattern[str]:
        return _any_of(self._tokens)


def _any_of(texts: Iterable[str]) -> re.Pattern[str]:
    # Longer alternatives come first, because one text may be a prefix of another.
    longest_first = sorted(texts, key=len, reverse=True)
    return re.compile("|".join(map(re.escape, longest_first)) or r"(?!)")
