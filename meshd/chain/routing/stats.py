"""Route statistics: one bandit arm per route, keyed by node ids and layer ranges.

``tps`` is the end-to-end tokens/s of finished requests, and ``mass`` is the sample count, halved every ``half_life_s``.
An arm's ``tps`` survives decay and topology changes, and is used until it is measured again; only its status changes.
Storage is bounded by `MAX_ARMS` and `IDLE_EXPIRY_S`. Dumps store ages, because monotonic clocks do not survive a restart.

The speed is a mean weighted by the decayed mass, in which a new sample counts for at least a quarter. A plain
ten-minute mean would need hundreds of requests to notice that a device has slowed down.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

# A route's statistics are deleted when it has not been used for this long.
IDLE_EXPIRY_S: Final = 86_400.0
# Statistics are kept for at most this many routes (the arms of the bandit).
MAX_ARMS: Final = 512
# A route's measured speed counts as outdated once its decayed sample count falls below this value.
MIN_SAMPLE_WEIGHT: Final = 0.5
_MAX_HISTORY_WEIGHT: Final = 3.0  # The existing average weighs at most this many samples against a new one.
# This topology epoch marks a route that has not been measured since the daemon started.
_NO_EPOCH: Final = -1


@dataclass(slots=True)
class Arm:
    """The speed and failure statistics of one route, which is one arm of the multi-armed bandit.

    ``mass`` and ``failures`` are decaying counts of samples and failures, last updated at the time ``at``. ``epoch`` is
    the topology epoch in which the last sample was taken.
    """

    at: float
    tps: float | None = None
    mass: float = 0.0
    failures: float = 0.0
    samples: int = 0
    epoch: int = _NO_EPOCH


@dataclass(frozen=True, slots=True)
class ArmView:
    """A snapshot of one route's statistics.

    ``status`` is "proven" (recently measured), "unsampled", "stale" (measured in another topology) or "decayed".
    """

    tps: float | None
    mass: float
    samples: int
    success: float  # A value of 1 means that the route has never failed.
    status: str
    reporters: int = 0  # This counts the peers whose reports gave ``tps``, and is 0 for a local measurement.


class ArmStats:
    """The statistics of all routes (the bandit's arms) of all models."""

    def __init__(self, *, half_life_s: float, min_sample_tokens: int) -> None:
        self._half_life_s = half_life_s
        self._min_sample_tokens = min_sample_tokens
        self._arms: dict[str, Arm] = {}

    def record(self, key: str, *, tokens: int, seconds: float, epoch: int, now: float) -> bool:
        """Record a finished request. Return False if it was too short to measure speed."""
        if tokens < self._min_sample_tokens or not math.isfinite(seconds) or seconds <= 0.0:
            return False
        arm = self._touch(key, now)
        speed = tokens / seconds
        if arm.tps is None or arm.mass == 0.0:
            arm.tps = speed
        else:
            # Measurements from an earlier topology count as at most one sample.
            weight = min(arm.mass, 1.0 if arm.epoch != epoch else _MAX_HISTORY_WEIGHT)
            arm.tps += (speed - arm.tps) / (1.0 + weight)
        arm.mass += 1.0
        arm.samples += 1
        arm.epoch = epoch
        return True

    def fail(self, key: str, now: float) -> None:
        """Count a request that this route did not finish."""
        self._touch(key, now).failures += 1.0

    def view(self, key: str, *, epoch: int, now: float) -> ArmView:
        arm = self._arms.get(key)
        if arm is None:
            return ArmView(None, 0.0, 0, 1.0, "unsampled")
        fade = self._decay(arm, now)
        mass = arm.mass * fade
        success = (1.0 + mass) / (1.0 + mass + arm.failures * fade)
        if arm.tps is None:
            status = "unsampled"
        elif arm.epoch != epoch:
            status = "stale"
        else:
            status = "proven" if mass >= MIN_SAMPLE_WEIGHT else "decayed"
        return ArmView(arm.tps, mass, arm.samples, success, status)

    def measured(self) -> list[tuple[str, Arm]]:
        """Return the routes measured since start-up. Loaded ones are excluded, because their age omits the downtime."""
        return [(key, arm) for key, arm in self._arms.items() if arm.epoch != _NO_EPOCH]

    def dump(self, now: float) -> dict[str, Any]:
        """Return the statistics as plain data for the state folder."""
        self._prune(now)
        return {
            key: {
                "age_s": max(0.0, now - arm.at),
                "tps": arm.tps,
                "mass": arm.mass,
                "failures": arm.failures,
                "samples": arm.samples,
            }
            for key, arm in self._arms.items()
        }

    def load(self, data: object, now: float) -> None:
        """Load saved route statistics and mark them as stale. Damaged entries are skipped so that start-up cannot fail."""
        entries: Iterable[tuple[object, object]] = data.items() if isinstance(data, Mapping) else ()
        for key, entry in entries:
            if not isinstance(key, str) or not isinstance(entry, Mapping):
                continue
            age_s, mass, failures = (_finite(entry.get(name)) for name in ("age_s", "mass", "failures"))
            samples, tps = entry.get("samples"), entry.get("tps")
            speed = None if tps is None else _finite(tps)
            if age_s is None or mass is None or failures is None or not isinstance(samples, int):
                continue
            if tps is not None and not speed:
                continue
            self._arms[key] = Arm(now - age_s, speed, mass, failures, max(0, samples))
        self._prune(now)

    def _touch(self, key: str, now: float) -> Arm:
        arm = self._arms.get(key)
        if arm is None:
            self._prune(now)
            arm = self._arms[key] = Arm(now)
        fade = self._decay(arm, now)
        arm.mass *= fade
        arm.failures *= fade
        arm.at = max(arm.at, now)
        return arm

    def _decay(self, arm: Arm, now: float) -> float:
        return float(0.5 ** (max(0.0, now - arm.at) / self._half_life_s))

    def _prune(self, now: float) -> None:
        for key in [key for key, arm in self._arms.items() if now - arm.at >= IDLE_EXPIRY_S]:
            del self._arms[key]
        excess = len(self._arms) - MAX_ARMS + 1
        if excess > 0:
            for key in sorted(self._arms, key=lambda key: self._arms[key].at)[:excess]:
                del self._arms[key]


class Topology:
    """The topology epoch of one model, which advances when a verified replica joins, leaves or changes its layers.

    Load and suspicion do not advance it. A suspected node counts only once it is declared failed.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self._seen: frozenset[object] | None = None

    def observe(self, holders: Iterable[object]) -> int:
        """Return the epoch, advancing it if ``holders`` (one hashable value per verified replica) has changed."""
        seen = frozenset(holders)
        if self._seen is not None and seen != self._seen:
            self.epoch += 1
        self._seen = seen
        return self.epoch


def _finite(value: object) -> float | None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or value < 0:
        return None
    return float(value)
