"""Collects the prefills shown in a node's status, for all of its models and for forwarded requests."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from meshd.status.documents import ReadingRow, ReadPrompt

MAX_FINISHED_PREFILLS: Final = 8

_Rows = Callable[[], Sequence[ReadingRow]]


class PromptBoard:
    """The running prefills, and the latest finished ones."""

    def __init__(self) -> None:
        self._sources: dict[_Rows, None] = {}  # The dict is used as an ordered set.
        self.last_read = deque[ReadPrompt](maxlen=MAX_FINISHED_PREFILLS)

    def show(self, rows: _Rows) -> None:
        """Register a callback that supplies progress rows for `reading`. Call `hide` to unregister it."""
        self._sources[rows] = None

    def hide(self, rows: _Rows) -> None:
        self._sources.pop(rows, None)

    def reading(self) -> list[ReadingRow]:
        """Return the progress of each running prefill, the oldest first."""
        return [row for rows in self._sources for row in rows()]
