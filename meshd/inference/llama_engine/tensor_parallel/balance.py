"""Load balancing between leader and partner: the partner's share of one kind of product, and whether sharing it pays. Pure.

The share settles where half of the partner's results are there when the leader ends its own part. That accounts for both devices'
speeds and for the link's delay and bandwidth, without a model of any of them.

Now and then the leader computes a product alone, as the reference. What shared products save against it is their credit, and
sharing pauses when that is used up. So noise does not stop a pair that gains, and one that cannot gain stops after a few
products. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final

SHARES: Final = (0.05, 0.4, 0.9)  # least, first, most
LEAST_GAIN: Final = 0.05  # of the time alone; less is not worth the partner's processor
CREDITS: Final = (4.0, 20.0)  # in products: the first, and the most
PAUSES_S: Final = (1.0, 120.0)  # the pause doubles from the first to the second, until the credit has been full
_REFERENCES: Final = 5
_REFERENCE_EVERY: Final = 32  # shared products
_DETOUR_S: Final = 0.0001  # what leaving the graph costs; the reference pays it too (measured)
_STEP: Final = 0.015
_LONGEST_STEP: Final = 0.06  # one late result says little


class Balance:
    """The partner's share of one kind of product, which follows the measured times.

    ``share`` is the part of its outputs that the partner computes.
    """

    def __init__(self) -> None:
        self.share = SHARES[1]
        self._resumes_at, self._pause_s = -math.inf, 0.0
        self._alone: deque[float] = deque()
        self._credit, self._count = CREDITS[0], 0

    def pays(self, now: float) -> bool:
        return now >= self._resumes_at

    @property
    def alone_s(self) -> float | None:
        """The time of a product that is not shared; None if the next one must measure it."""
        return median(self._alone) if len(self._alone) >= _REFERENCES else None

    def record_alone(self, took_s: float) -> None:
        self._alone.append(max(took_s, 1e-9))

    def record_shared(self, now: float, *, waited_s: float, took_s: float) -> None:
        """Note that a shared product took ``took_s``, of which the leader waited ``waited_s`` for its partner."""
        alone_s = median(self._alone)
        change = -min(_LONGEST_STEP, max(_STEP, waited_s / alone_s / 8)) if waited_s else _STEP
        self.share = min(SHARES[2], max(SHARES[0], self.share + change))
        saved = max(
            -1.0, 1.0 - LEAST_GAIN - (took_s + _DETOUR_S) / alone_s
        )  # a larger loss is this device's own hiccup
        self._credit, self._count = self._credit + saved, self._count + 1
        if self._credit < 0.0:
            self._pause_s = min(PAUSES_S[1], max(PAUSES_S[0], 2 * self._pause_s))
            self._resumes_at, self._credit, self.share = now + self._pause_s, CREDITS[0], SHARES[1]
            self._alone.clear()
        elif self._count % _REFERENCE_EVERY == 0:
            self._alone.popleft()
        if self._credit > CREDITS[1]:
            self._credit, self._pause_s = CREDITS[1], 0.0
