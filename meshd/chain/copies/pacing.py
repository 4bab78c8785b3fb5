"""Congestion control that lets KV replication use spare bandwidth without delaying requests.

The approach follows LEDBAT (RFC 6817). A sender emits one fragment every `SEND_INTERVAL_S`. The queueing delay is the
minimum round-trip time (RTT) of a round minus the base RTT; using the minimum filters out jitter and busy CPUs.
Fragments shrink while the delay exceeds `TARGET_DELAY_S`. Otherwise they grow, slowly after a backoff and then faster. Beyond
`FULL_FRAGMENT_BYTES` the interval shrinks instead, because processing a larger fragment would look like queueing delay.

A saturated CPU also looks like a queue, and would throttle replication until it starves. The pacer therefore has a
floor, like LEDBAT's minimum window. Fragments keep a size that the link has been seen to carry within `TARGET_DELAY_S`,
and one such fragment may be in flight whatever the delay. This module does no I/O.
"""

from __future__ import annotations

import math
from typing import Final

from meshd.chain.copies.messages import MAX_FRAGMENT_BYTES

# Fragments of replicated KV cache are normally sent to a peer at this interval.
SEND_INTERVAL_S: Final = 0.008
# The sender slows down when the link's queueing delay exceeds this value.
TARGET_DELAY_S: Final = 0.004
MIN_FRAGMENT_BYTES: Final = 1 << 10
# Fragments grow to at most this size. Higher rates are reached by sending them more often.
FULL_FRAGMENT_BYTES: Final = MAX_FRAGMENT_BYTES // 2
_MAX_BYTES_PER_INTERVAL: Final = 8 * FULL_FRAGMENT_BYTES
# The lower limit on a fragment's size grows with the link's bandwidth, up to this value.
_MAX_FLOOR_FRAGMENT_BYTES: Final = 64 << 10
# The minimum send rate is this fraction of the link's measured bandwidth.
_FLOOR_BANDWIDTH_FRACTION: Final = 0.25
_ACKS_PER_ROUND: Final = 4  # The rate is adjusted after this many acknowledgements.
# The send rate is multiplied by this factor when the link is congested.
_BACKOFF_FACTOR: Final = 0.6
# Each consecutive round without congestion adds this much to the factor by which the send rate grows.
_GROWTH_STEP: Final = 0.01
# The link's minimum round-trip time is forgotten after one to two of these periods, because network paths change.
_BASE_RTT_PERIOD_S: Final = 30.0


class Pacer:
    """Adapts the size of the fragments for one peer to the delay of their acknowledgements. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._interval_bytes = 2 * MIN_FRAGMENT_BYTES
        self._gain = 1.0  # The rate doubles each round at first (slow start).
        self._bases = [math.inf, math.inf]
        # The list holds the link's peak throughput, in bytes per second, for the previous and the current period.
        self._capacities = [0.0, 0.0]
        self._base_until = self._changed_at = -math.inf
        self._round: list[float] = []

    @property
    def bytes_per_s(self) -> float:
        return self._interval_bytes / SEND_INTERVAL_S

    @property
    def min_bytes_per_s(self) -> float:
        """The rate that is allowed despite congestion, provided that only one fragment is in flight."""
        return _FLOOR_BANDWIDTH_FRACTION * max(self._capacities)

    @property
    def fragment_bytes(self) -> int:
        floor_bytes = min(_MAX_FLOOR_FRAGMENT_BYTES, int(max(self._capacities) * TARGET_DELAY_S))
        return min(max(self._interval_bytes, floor_bytes), FULL_FRAGMENT_BYTES)

    def carried(self, size: int, sent_at: float, now: float) -> None:
        """Update the lower bound on the link's bandwidth from an acknowledged fragment of ``size`` bytes."""
        if now > sent_at:
            self._capacities[1] = max(self._capacities[1], size / (now - sent_at))

    def acked(self, size: int, sent_at: float, now: float) -> None:
        """Adjust the send rate when the peer acknowledges a full fragment of ``size`` bytes that was sent at ``sent_at``."""
        if now >= self._base_until:
            self._bases, self._base_until = [self._bases[1], math.inf], now + _BASE_RTT_PERIOD_S
            self._capacities = [self._capacities[1], 0.0]
            # Halve the send rate to drain the link's queue, so that the new minimum round-trip time excludes any delay
            # that this sender causes.
            self._resize(0.5, now)
        self._bases[1] = min(self._bases[1], now - sent_at)
        self.carried(size, sent_at, now)
        if sent_at < self._changed_at:
            return
        self._round.append(now - sent_at)
        if len(self._round) == _ACKS_PER_ROUND:
            congested = min(self._round) - min(self._bases) > TARGET_DELAY_S
            self._gain = 0.0 if congested else min(1.0, self._gain + _GROWTH_STEP)
            self._resize(_BACKOFF_FACTOR if congested else 1.0 + self._gain, now)

    def _resize(self, factor: float, now: float) -> None:
        self._interval_bytes = min(_MAX_BYTES_PER_INTERVAL, max(MIN_FRAGMENT_BYTES, int(self._interval_bytes * factor)))
        self._round, self._changed_at = [], now


class RateLimit:
    """The bandwidth limit (``--copy-mbit``) for KV cache replication to all peers together."""

    def __init__(self, mbit: float | None) -> None:
        self.bytes_per_s = math.inf if mbit is None else mbit * 125_000
        self._free_at = -math.inf

    def book(self, size: int, now: float) -> float:
        """Charge ``size`` bytes to the bandwidth limit, and return the earliest time at which the next send may start."""
        self._free_at = max(self._free_at, now) + size / self.bytes_per_s
        return self._free_at
