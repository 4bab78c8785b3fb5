"""Admission control at an entry: limits concurrent requests, and ranks each for the queues of the stages. Pure.

A *tenant* is an API key; the room's owner is "". A place is held while a request runs or waits. When all are taken, a tenant
below its fair share still gets in. No answer is ended for that: the stages make the last in rank wait (`hops.py`).

A *rank* is a time in microseconds, and the lowest goes first. It is the request's arrival by the entry's wall clock, so all
stages agree on the order. Clocks that differ make that order less fair, and nothing else.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from meshd.errors import Busy

OWNER: Final = ""
HEAD_START_S: Final = 600.0
"""The owner's requests rank this much earlier, and those of a key that has one under way this much later. So a busy key cannot
hold up the others, and is not starved by them either."""


class RequestLimit:
    """Limits an entry to ``most`` requests at a time, each of which takes a place."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._held: Counter[str] = Counter()
        self._arrival_us = 0

    def __len__(self) -> int:
        return self._held.total()

    def take(self, tenant: str, wall_s: float) -> int:
        """Admit a request, and return its rank in the queues of the stages. Raises Busy."""
        held, share = self._held[tenant], max(1, self._most // len({tenant, *self._held}))
        beyond = held < share and (tenant == OWNER or len(self) < 2 * self._most)
        if len(self) >= self._most and not beyond:
            raise Busy(f"{len(self)} requests run or wait at this node (--max-sessions); try another or later")
        self._held[tenant] += 1
        self._arrival_us = max(self._arrival_us + 1, int(wall_s * 1e6))
        later = 0 if tenant == OWNER else 2 if held else 1
        return self._arrival_us + int(later * HEAD_START_S * 1e6)

    def leave(self, tenant: str) -> None:
        """Release the slot of a tenant's request that has ended."""
        self._held -= Counter([tenant])
