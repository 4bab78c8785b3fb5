"""Placeholder notes that replace the content blocks that a model cannot read. This module does no I/O.

Clients resend the whole history with every turn, so rejecting a block in the history would break the conversation
permanently.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeVar

from meshd.api.fields import Fields
from meshd.api.http.message import Headers
from meshd.errors import UnsupportedParameter

# This matches the types of content blocks that carry media or files.
MEDIA_KIND: Final = re.compile(r"image|audio|video|file|document")
_MAX_NAMES: Final = 16  # The X-Mesh-Ignored header lists at most this many kinds of content.

_T = TypeVar("_T")


class Notes:
    """Creates placeholders for a request's unreadable content, and lists that content for ``X-Mesh-Ignored``.

    - ``under_way`` means that the conversation already has a model turn. Until then, unreadable audio or files are
      rejected, because a first request is about its attachment and has no history to lose.
    - ``in_history`` is true while an earlier turn is parsed. Only then is a malformed block tolerated.
    - ``strict`` rejects all unreadable content, for routes that cannot report omissions.

    Images have their own rules (see `images.py`).
    """

    def __init__(self, *, under_way: bool = False, strict: bool = False) -> None:
        self.under_way = under_way
        self.strict = strict
        self.in_history = False
        self._names: dict[str, None] = {}

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._names)

    def each_turn(self, turns: Sequence[_T]) -> Iterator[tuple[int, _T]]:
        """Enumerate the turns, and keep ``in_history`` true for all but the last."""
        for at, turn in enumerate(turns):
            self.in_history = self.under_way and not self.strict and at < len(turns) - 1
            yield at, turn

    def name(self, ignored: str) -> None:
        """Record the name of content that is left out of the prompt, for ``X-Mesh-Ignored``."""
        if len(self._names) < _MAX_NAMES:
            self._names[ignored] = None

    def for_kind(self, kind: str, param: str, why: str = "this model reads only text") -> str:
        """Return the placeholder text for the unreadable block at ``param``. Raises UnsupportedParameter."""
        if self.strict or (not self.under_way and MEDIA_KIND.search(kind)):
            raise UnsupportedParameter(f"{param}: this {kind} cannot be read: {why}", param=param)
        self.name(f"content.{kind}")
        return f"[{kind} left out: {why}]"


def ignored_headers(names: Sequence[str]) -> Headers:
    """Return the ``X-Mesh-Ignored`` header, or no headers if ``names`` is empty."""
    return (("X-Mesh-Ignored", ", ".join(names)),) if names else ()


def is_under_way(turns: Iterable[Fields]) -> bool:
    """Return whether the conversation already has a model turn.

    Items without a role count too, because they are tool calls and results in the Responses API.
    """
    return any(turn.get("role") not in ("system", "developer", "user") for turn in turns)
