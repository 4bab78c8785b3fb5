"""Detects path MTU black holes (RFC 2923) by observing ordinary link traffic.

On such a path, handshakes and pings get through, but every connection stalls at its first full-sized segment. A network
outage also stalls a connection, but in that case the replacement connection works. TCP delivers in order, so the reply
to a later ping confirms that a write has arrived.

A stalled bulk connection is not replaced while the main connection works, so it is judged by the length of its stall
instead. This module does no I/O, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from meshd.vocabulary import NodeId

SAFE_BYTES: Final = 1200  # A write up to this size fits IPv6's minimum MTU, so it says nothing about the path.
FULL_SEGMENT_BYTES: Final = 1500  # A write of this size fills at least one Ethernet frame.
# The path to a peer is assumed to drop large packets after this many consecutive connections have stalled on it.
MIN_STALLS: Final = 3
# A path also counts as a black hole if one write stays stalled for this many checks. Checks are counted instead of
# seconds, so that a pause of this process does not count.
MIN_STALLED_CHECKS: Final = 10
RESPONSIVE_S: Final = 3.0  # A peer counts as responsive if any data has arrived from it within this time.
STALL_EXPIRY_S: Final = 600.0


@dataclass(slots=True)
class LargeWrite:
    """A write of more than `SAFE_BYTES`. ``last_ping`` is the nonce of the last ping that was sent before it."""

    size_bytes: int
    at: float
    last_ping: int
    stalled_checks: int = 0  # This counts consecutive checks that saw no progress while the peer was responsive.


@dataclass(slots=True)
class _Stalls:
    count: int = 0
    last_at: float = -math.inf


class BlackHoleDetector:
    """Counts, for each peer, the consecutive connections that stalled at a large write."""

    def __init__(self) -> None:
        self._stalls: dict[NodeId, _Stalls] = {}

    @property
    def peers(self) -> tuple[NodeId, ...]:
        """The peers that large packets do not reach."""
        return tuple(sorted(peer for peer, stalls in self._stalls.items() if stalls.count >= MIN_STALLS))

    def stalled(self, peer: NodeId, write: LargeWrite, *, connected_at: float) -> None:
        """Record that a connection was replaced while ``write`` was unconfirmed.

        Connections that were open together count once, because one outage stalls them all.
        """
        self.expire(write.at)
        stalls = self._stalls.setdefault(peer, _Stalls())
        if connected_at > stalls.last_at:
            stalls.count += 1
            stalls.last_at = write.at

    def check(self, peer: NodeId, write: LargeWrite, *, heard_at: float, now: float) -> None:
        """Record that `write` is still unconfirmed. Call this once a second.

        `heard_at` is the last time that data arrived on any connection to the peer.
        """
        is_responsive = now - heard_at < RESPONSIVE_S
        write.stalled_checks = write.stalled_checks + 1 if is_responsive else 0
        if write.stalled_checks >= MIN_STALLED_CHECKS:
            self._stalls[peer] = _Stalls(MIN_STALLS, now)

    def delivered(self, peer: NodeId, write: LargeWrite) -> None:
        """Record that ``write`` has reached the peer."""
        if write.size_bytes >= FULL_SEGMENT_BYTES:
            self._stalls.pop(peer, None)

    def expire(self, now: float) -> None:
        """Forget the peers whose last stall is older than `STALL_EXPIRY_S`."""
        self._stalls = {peer: stalls for peer, stalls in self._stalls.items() if now < stalls.last_at + STALL_EXPIRY_S}
