"""Finds the text of control tokens in a string. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Final

_BEGINNING_CHARS: Final = 3


class ControlPattern:
    """A regex that matches any of ``tokens``.

    Thousands of tokens are slow to compile, so compilation is deferred until a text contains the start of a token.
    """

    def __init__(self, tokens: Collection[str]) -> None:
        self._tokens = tokens
        self._beginnings = _any_of({token[:_BEGINNING_CHARS] for token in tokens})

    def split_by(self, splitter: str, text: str) -> str:
        """Return ``text`` with ``splitter`` behind the first character of each token."""
        if not self._beginnings.search(text):
            return text
        return self._whole.sub(lambda found: found[0][:1] + splitter + found[0][1:], text)

    @cached_property
    def _whole(self) -> re.Pattern[str]:
        return _any_of(self._tokens)


def _any_of(texts: Iterable[str]) -> re.Pattern[str]:
    longest_first = sorted(texts, key=len, reverse=True)  # One text may be a prefix of another.
    return re.compile("|".join(map(re.escape, longest_first)) or r"(?!)")
