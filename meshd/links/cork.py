"""Write coalescing: the messages that one read causes leave in one write for each connection.

The tokens of one pass then cross every socket together. They share its system calls, its TLS record and the receiver's wake-up,
and reach an engine as the batch that they were.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager, nullcontext
from typing import Final


class Cork(threading.local):
    """A context that holds flushes back until it ends. Nothing within it may await."""

    def __init__(self) -> None:
        self._depth = 0
        self._flushes: dict[Callable[[], None], None] = {}  # an ordered set

    def around(self, arrivals: Sized) -> AbstractContextManager[None]:
        """Return the context in which to handle the ``arrivals`` of one read. What a single one causes leaves at once."""
        return self if len(arrivals) > 1 else nullcontext()

    def holds(self, flush: Callable[[], None]) -> bool:
        """Whether ``flush`` must wait. If so, it is called once when the context ends."""
        if self._depth:
            self._flushes[flush] = None
        return self._depth > 0

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            flushes = self._flushes
            self._flushes = {}
            for flush in flushes:
                flush()


CORK: Final = Cork()
