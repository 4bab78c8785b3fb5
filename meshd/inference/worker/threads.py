"""How many threads an engine computes with. Pure.

An engine's threads wait for each other after every operator. If one of them has to wait for a core, because another node, model
or program is using it, a step can take twenty times as long as with one thread less. So an engine takes all cores while it gets
them, gives up as many threads as wait for a core, and tries one more from time to time.

No bit of a result depends on the number of threads. Times are seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 0.2  # of computing, between decisions
CROWDED: Final = 0.3  # threads that wait for a core, on average; the daemon alone causes less
PATIENCE_S: Final = 0.6  # a shorter burst of another program costs less than a pause with fewer threads
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 30.0
_PROVEN_S: Final = 3.0  # a try has not failed if it lasts so long


class ThreadGovernor:
    """Adapts the number of threads to how busy the cores are.

    ``threads`` is at most ``most``. It begins with one less, because the machine may be busy.

    ``waited_s`` tells how long the engine's threads have waited for a core so far.
    """

    def __init__(self, most: int, waited_s: Callable[[], float]) -> None:
        self.threads = max(1, most - 1)
        self._most = most
        self._waited_s, self._waited_before_s = waited_s, waited_s()
        self._computed_s = self._crowded_s = 0.0
        self._pause_s = FIRST_PAUSE_S  # after a retreat, before the next try; it doubles while tries fail
        self._tried_at = self._try_at = self._decided_at = -math.inf

    def record(self, now: float, computed_s: float) -> int:
        """Count a step that took ``computed_s``. Returns ``threads``."""
        self._computed_s += computed_s
        if self._computed_s < WINDOW_S:
            return self.threads
        before_s, self._waited_before_s = self._waited_before_s, self._waited_s()
        waiting = (self._waited_before_s - before_s) / self._computed_s
        is_crowded = waiting >= max(CROWDED, 1 / self.threads)  # else giving up a thread would cost more than the wait
        self._crowded_s = self._crowded_s + self._computed_s if is_crowded else 0.0
        just_tried, self._computed_s = self._tried_at >= self._decided_at, 0.0
        self._decided_at = now
        if self.threads > 1 and self._crowded_s > (0.0 if just_tried else PATIENCE_S):
            failed = now - self._tried_at < _PROVEN_S
            self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S) if failed else FIRST_PAUSE_S
            self.threads, self._try_at = max(1, self.threads - max(1, round(waiting))), now + self._pause_s
        elif waiting < CROWDED / 2 and self.threads < self._most and now >= self._try_at:
            self.threads, self._tried_at = self.threads + 1, now
        return self.threads
