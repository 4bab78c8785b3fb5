"""Exponential backoff for nodes that cannot be dialled. This module does no I/O.

An inbound link, a datagram or a new address resets the backoff, so that it never lasts longer than the outage.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from meshd.vocabulary import Endpoint, NodeId

INITIAL_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 8.0
# Connection history is kept for at most this many nodes.
MAX_NODES: Final = 4096


@dataclass(frozen=True, slots=True)
class Failure:
    """A node's backoff state: the number of consecutive failed dials, and the earliest time for a retry."""

    addresses: tuple[Endpoint, ...]
    times: int
    until: float
    reason: str


class Backoff:
    """Exponential backoff of failed dials, per node; the oldest records are forgotten above `MAX_NODES`."""

    def __init__(self) -> None:
        self._failures: dict[NodeId, Failure] = {}

    def blocks(self, node_id: NodeId, addresses: Sequence[Endpoint], now: float) -> Failure | None:
        """Return the recorded failure if these addresses are still in backoff, or None if they may be dialled."""
        failure = self._failures.get(node_id)
        if failure is None or now >= failure.until or failure.addresses != tuple(addresses):
            return None
        return failure

    def failed(self, node_id: NodeId, addresses: Sequence[Endpoint], reason: str, now: float) -> None:
        """Record a failed dial, and double the wait before the next."""
        last = self._failures.pop(node_id, None)
        times = last.times + 1 if last is not None and last.addresses == tuple(addresses) else 1
        wait_s = min(INITIAL_BACKOFF_S * 2 ** min(times - 1, 16), MAX_BACKOFF_S)
        self._failures[node_id] = Failure(tuple(addresses), times, now + wait_s, reason)
        if len(self._failures) > MAX_NODES:
            del self._failures[next(iter(self._failures))]

    def heard(self, node_id: NodeId) -> None:
        """Reset the node's backoff."""
        self._failures.pop(node_id, None)
