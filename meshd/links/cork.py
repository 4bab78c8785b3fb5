"""Write coalescing: all messages triggered by one read are sent in a single write per connection.

The tokens of one forward pass therefore share system calls, a TLS record and the receiver's wake-up, and reach the next
engine as one batch.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager, nullcontext
from typing import Final


class Cork(threading.local):
    """A context manager that defers flushes until it exits. Code inside it must not await."""

    def __init__(self) -> None:
        self._depth = 0
        self._flushes: dict[Callable[[], None], None] = {}  # The dict serves as an ordered set.

    def around(self, arrivals: Sized) -> AbstractContextManager[None]:
        """Return a context manager that batches the writes made while the received messages ``arrivals`` are handled.

        Writes are batched only if more than one message has arrived.
        """
        return self if len(arrivals) > 1 else nullcontext()

    def holds(self, flush: Callable[[], None]) -> bool:
        """Return whether `flush` is deferred. If so, it is called once when the context exits."""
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
