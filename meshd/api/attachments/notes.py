"""Placeholder notes that replace the content blocks which a model cannot read. Pure.

A client sends its whole history with every turn, so refusing a block of it would end the session for good.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeVar

from meshd.api.fields import Fields
from meshd.api.http.message import Headers
from meshd.errors import UnsupportedParameter

MEDIA_KIND: Final = re.compile(r"image|audio|video|file|document")
_MAX_NAMES: Final = 16  # in a header

_T = TypeVar("_T")


class Notes:
    """Makes placeholder notes for a request's unreadable content, and lists that content for ``X-Mesh-Ignored``.

    A sound or a file that cannot be read is refused unless the conversation is ``under_way``. A first question is about it,
    and has no history to lose. A malformed block is refused unless it is ``in_history``. Pictures have rules of their own
    (`pictures.py`). ``strict`` notes refuse everything: they are for a route that cannot name what it has left out.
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
    """Return the header ``X-Mesh-Ignored``, if there is anything to name."""
    return (("X-Mesh-Ignored", ", ".join(names)),) if names else ()


def is_under_way(turns: Iterable[Fields]) -> bool:
    """Whether a model has answered before. Calls and results are items without a role in the Responses API."""
    return any(turn.get("role") not in ("system", "developer", "user") for turn in turns)
