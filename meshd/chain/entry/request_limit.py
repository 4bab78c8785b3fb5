"""Admission control on the entry node: limits concurrent requests, and assigns their queue priority.

A *tenant* is an API key, and the room's owner is "". A running or waiting request holds a slot. When all slots are
taken, a tenant below its fair share is still admitted. No request is aborted for that; the stages make the
lowest-priority request wait (`hops.py`).

A *rank* is a time in microseconds, and the lowest goes first. It is based on the arrival time by the entry node's wall
clock, so all stages agree on the order. Clock skew affects only fairness. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from meshd.errors import Busy

# This is the tenant name for requests from the room's owner.
OWNER: Final = ""
HEAD_START_S: Final = 600.0
"""The owner's requests are queued as if they had arrived this many seconds earlier.

A request whose API key already has a request running is queued as if it had arrived this much later. A busy API key
therefore cannot block other keys, and is not starved either.
"""


def has_slot(held: Counter[str], tenant: str, slots: int) -> bool:
    """Return whether a tenant may start another request. ``held`` counts the slots that each tenant has taken."""
    share = max(1, slots // len({tenant, *held}))
    is_owed_one = held[tenant] < share and (tenant == OWNER or held.total() < 2 * slots)
    return held.total() < slots or is_owed_one


class RequestLimit:
    """Limits an entry node to ``most`` concurrent requests. With None, it only ranks them."""

    def __init__(self, most: int | None) -> None:
        self._most = most
        self._held: Counter[str] = Counter()
        self._arrival_us = 0

    def __len__(self) -> int:
        return self._held.total()

    def take(self, tenant: str, wall_s: float) -> int:
        """Admit a request, and return its rank in the queues of the stages. Raises Busy."""
        held = self._held[tenant]
        if self._most is not None and not has_slot(self._held, tenant, self._most):
            raise Busy(
                f"{len(self)} requests are running or queued on this node "
                "(--max-sessions); try another node, or retry later"
            )
        self._held[tenant] += 1
        self._arrival_us = max(self._arrival_us + 1, int(wall_s * 1e6))
        later = 0 if tenant == OWNER else 2 if held else 1
        return self._arrival_us + int(later * HEAD_START_S * 1e6)

    def leave(self, tenant: str) -> None:
        """Release the slot of a tenant's request that has ended."""
        self._held -= Counter([tenant])
