"""Shared route statistics: speeds reported by peers, used where this node has no current measurement.

An entry node reports only its own measurements, and each report replaces its previous one. Merging is therefore
idempotent and order-independent, and no sample is counted twice. The effect of a false report is bounded:

1. A route's speed is the median over reporters, each of which has one vote regardless of its claimed weight.
2. A current local measurement overrides all reports. An outdated one clamps them to within a factor of `MAX_DEVIATION_FACTOR`.
3. Reports about a route are used for `MAX_UNMEASURED_REQUESTS` requests. After that, the route is explored as if there were none.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Final

from meshd.chain.routing.stats import MAX_ARMS, MIN_SAMPLE_WEIGHT, Arm, ArmView
from meshd.vocabulary import NodeId

# Peers' reports about a route are trusted for this many requests, after which this node measures it itself.
MAX_UNMEASURED_REQUESTS: Final = 32
# A speed reported by peers is clamped to within this factor of this node's own outdated measurement.
MAX_DEVIATION_FACTOR: Final = 4.0
# The sample weight that a peer claims is capped at this value, so that its report expires after at most three
# half-lives.
MAX_WEIGHT: Final = 4.0
# Route statistics are kept from at most this many peers.
MAX_REPORTERS: Final = 32
MAX_SAMPLES: Final = 64  # One report carries at most this many routes.
ROUTE_HASH_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class RouteSample:
    """One node's measurement of a route's speed, in tokens per second.

    ``route`` is the route's `route_hash`. ``weight`` is the exponentially decayed number of samples, which was last
    updated ``age_s`` seconds ago.
    """

    route: bytes
    tps: float
    weight: float
    age_s: float


def route_hash(key: str) -> bytes:
    """Return a short hash of a route's statistics key."""
    return hashlib.sha256(key.encode()).digest()[:ROUTE_HASH_BYTES]


def report_of(arms: Iterable[tuple[str, Arm]], now: float) -> list[RouteSample]:
    """Return the measurements of the most recently used routes."""
    latest = sorted(arms, key=lambda pair: -pair[1].at)[:MAX_SAMPLES]
    return [RouteSample(route_hash(key), arm.tps, arm.mass, max(0.0, now - arm.at)) for key, arm in latest if arm.tps]


class PeerRouteStats:
    """The latest route statistics from each peer, and the number of requests that have relied on them."""

    def __init__(self, half_life_s: float) -> None:
        self._half_life_s = half_life_s
        self._reports: dict[NodeId, tuple[float, dict[bytes, RouteSample]]] = {}
        self._spent: dict[str, int] = {}

    def merge(self, reporter: NodeId, samples: Iterable[RouteSample], now: float) -> None:
        """Replace the route statistics stored for ``reporter``. If ``samples`` is empty, they are deleted."""
        self._reports.pop(reporter, None)
        if by_route := {sample.route: sample for sample in samples}:
            self._reports[reporter] = now, by_route
        if len(self._reports) > MAX_REPORTERS:
            del self._reports[next(iter(self._reports))]

    def view(self, key: str, own: ArmView, now: float) -> ArmView:
        """Return a route's statistics, using the speed that peers report if this node has no current measurement."""
        if not self._reports or own.status == "proven" or self._spent.get(key, 0) >= MAX_UNMEASURED_REQUESTS:
            return own
        votes = self._votes(route_hash(key), now)
        if not votes:
            return own
        tps = median_low(votes)
        if own.tps is not None:
            tps = min(max(tps, own.tps / MAX_DEVIATION_FACTOR), own.tps * MAX_DEVIATION_FACTOR)
        return replace(own, tps=tps, status="proven", reporters=len(votes))

    def spend(self, keys: Iterable[str]) -> None:
        """Count a request whose route choice relied on peers' reports about these routes."""
        for key in keys:
            self._spent[key] = self._spent.pop(key, 0) + 1
            if len(self._spent) > MAX_ARMS:
                del self._spent[next(iter(self._spent))]

    def renew(self, key: str) -> None:
        """Reset the count of requests that relied on peers' reports of a route, after this node has measured it."""
        self._spent.pop(key, None)

    def _votes(self, route: bytes, now: float) -> list[float]:
        return [
            sample.tps
            for received_at, samples in self._reports.values()
            if (sample := samples.get(route)) is not None
            and self._weight(sample, now - received_at) >= MIN_SAMPLE_WEIGHT
        ]

    def _weight(self, sample: RouteSample, held_s: float) -> float:
        return float(min(sample.weight, MAX_WEIGHT) * 0.5 ** ((sample.age_s + max(0.0, held_s)) / self._half_life_s))
