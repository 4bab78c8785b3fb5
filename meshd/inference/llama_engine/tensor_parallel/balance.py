"""Load balancing between leader and partner: the partner's share of one kind of product, and whether sharing it pays. Pure.

The share settles where the partner's result arrives just as the leader ends its own part. That accounts for both devices' speeds
and for the link's delay and bandwidth, without a model of any of them. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from typing import Final

SHARES: Final = (0.05, 0.4, 0.9)  # least, first, most
TRIAL: Final = 24  # products between two verdicts
LEAST_GAIN: Final = 0.05  # of the time alone; less is not worth the partner's processor
PAUSES_S: Final = (1.0, 60.0)  # after a verdict against sharing; the pause doubles from the first to the second
_MORE: Final = 0.01
_LESS: Final = 0.05  # at most: one late result says little
_ON_TIME: Final = 0.03  # of the time alone


class Balance:
    """One kind of product. ``share`` is the part of its outputs that the partner computes."""

    def __init__(self) -> None:
        self.share = SHARES[1]
        self._resumes_at, self._pause_s = -math.inf, 0.0
        self._count, self._alone_s, self._took_s = 0, 0.0, 0.0

    def pays(self, now: float) -> bool:
        return now >= self._resumes_at

    def record(self, now: float, *, alone_s: float, waited_s: float, took_s: float) -> None:
        """A shared product took ``took_s``, of which the leader waited ``waited_s``. It would have taken ``alone_s``."""
        late = waited_s / max(alone_s, 1e-9)
        change = _MORE if late <= _ON_TIME else -min(_LESS, late / 4)
        self.share = min(SHARES[2], max(SHARES[0], self.share + change))
        self._count, self._alone_s, self._took_s = self._count + 1, self._alone_s + alone_s, self._took_s + took_s
        if self._count < TRIAL:
            return
        if self._took_s > (1.0 - LEAST_GAIN) * self._alone_s:
            self._pause_s = min(PAUSES_S[1], max(PAUSES_S[0], 2 * self._pause_s))
            self._resumes_at = now + self._pause_s
        else:
            self._pause_s = 0.0
        self._count, self._alone_s, self._took_s = 0, 0.0, 0.0
