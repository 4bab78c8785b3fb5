"""Decides what fraction of a matmul the tensor-parallel partner computes, and whether splitting helps.

The fraction converges to the point where the partner finishes before the leader half of the time. That accounts for
both devices' speeds and for the link's latency and bandwidth, without modelling any of them.

The leader periodically computes a matmul alone as a baseline. Time saved against the baseline accumulates as credit,
and splitting pauses when the credit runs out. Noise therefore does not stop a useful pairing, while a useless one stops
after a few matmuls. The module does no I/O, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final

# The tensor-parallel partner computes a fraction of each matmul. The tuple gives its minimum, initial and maximum.
SHARES: Final = (0.05, 0.4, 0.9)
MIN_GAIN: Final = 0.05  # Splitting must save this fraction of the baseline time to justify using the partner's CPU.
# The time saved by splitting matmuls accumulates as credit, and splitting pauses when the credit falls below zero. The
# tuple gives the initial and maximum credit, as multiples of one unsplit matmul's time.
CREDITS: Final = (4.0, 20.0)
# When splitting matmuls does not pay off, it pauses for a time within these bounds. The pause doubles each time, and
# resets when the credit reaches its maximum.
PAUSES_S: Final = (1.0, 120.0)
# The baseline is the median time of this many unsplit matmuls.
_BASELINE_SAMPLES: Final = 5
_BASELINE_INTERVAL: Final = 32  # A new baseline is measured after this many split matmuls.
# Running a matmul outside the ggml graph adds this measured overhead. It is charged to splitting, because the baseline
# is also timed outside the graph and would otherwise hide it.
_GRAPH_EXIT_OVERHEAD_S: Final = 0.0001
# The partner's fraction grows by this much after each matmul for which the leader did not have to wait.
_FRACTION_STEP: Final = 0.015
# The partner's fraction drops by at most this much per step, because one late result may be noise.
_MAX_FRACTION_STEP: Final = 0.06


class Balance:
    """Adapts the partner's fraction of one kind of matmul to measured timings.

    ``share`` is the fraction of the outputs that the partner computes.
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
        """The baseline time of an unsplit matmul, or None if another measurement is needed."""
        return median(self._alone) if len(self._alone) >= _BASELINE_SAMPLES else None

    def record_alone(self, took_s: float) -> None:
        self._alone.append(max(took_s, 1e-9))

    def record_shared(self, now: float, *, waited_s: float, took_s: float) -> None:
        """Record that a split matmul took ``took_s``, of which the leader spent ``waited_s`` waiting for the partner."""
        alone_s = median(self._alone)
        change = -min(_MAX_FRACTION_STEP, max(_FRACTION_STEP, waited_s / alone_s / 8)) if waited_s else _FRACTION_STEP
        self.share = min(SHARES[2], max(SHARES[0], self.share + change))
        # A slow matmul costs at most one unit of credit, because a longer delay means that this device itself stalled.
        saved = max(-1.0, 1.0 - MIN_GAIN - (took_s + _GRAPH_EXIT_OVERHEAD_S) / alone_s)
        self._credit, self._count = self._credit + saved, self._count + 1
        if self._credit < 0.0:
            self._pause_s = min(PAUSES_S[1], max(PAUSES_S[0], 2 * self._pause_s))
            self._resumes_at, self._credit, self.share = now + self._pause_s, CREDITS[0], SHARES[1]
            self._alone.clear()
        elif self._count % _BASELINE_INTERVAL == 0:
            self._alone.popleft()
        if self._credit > CREDITS[1]:
            self._credit, self._pause_s = CREDITS[1], 0.0
