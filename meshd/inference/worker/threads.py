"""Adapts an engine's thread count to CPU contention.

An engine's threads synchronise after every operator. If one thread must wait for a core that another node, model or
program is using, a step can take twenty times as long as with one thread fewer. An engine therefore uses all cores
while they are free, drops as many threads as are waiting for a core, and periodically tries to add one.

Results are bit-identical for any thread count. This module does no I/O, and times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 0.2  # The thread count is reconsidered after this much compute time.
# The CPU counts as contended if this many threads wait for a core on average. The daemon alone causes less.
CONTENTION_THRESHOLD: Final = 0.3
CONTENTION_GRACE_S: Final = (
    0.6  # Threads are dropped only after contention has lasted this long, because tolerating a short burst is cheaper.
)
# After dropping threads, the engine waits between these two times before it tries to add one again.
INITIAL_BACKOFF_S: Final = 1.0
MAX_BACKOFF_S: Final = 30.0
_STABLE_AFTER_S: Final = 3.0  # Adding a thread counts as successful if it is kept for this long.


class ThreadGovernor:
    """Adapts the number of compute threads to CPU contention.

    ``threads`` never exceeds ``most``, and starts one below it in case the machine is busy. ``waited_s`` returns the
    total time that the engine's threads have waited for a core.
    """

    def __init__(self, most: int, waited_s: Callable[[], float]) -> None:
        self.threads = max(1, most - 1)
        self._most = most
        self._waited_s, self._waited_before_s = waited_s, waited_s()
        self._computed_s = self._contended_s = 0.0
        # The engine waits this long before adding a thread again. The wait doubles after each failed attempt.
        self._pause_s = INITIAL_BACKOFF_S
        self._tried_at = self._try_at = self._decided_at = -math.inf

    def record(self, now: float, computed_s: float) -> int:
        """Record a step that took ``computed_s``, and return the thread count to use."""
        self._computed_s += computed_s
        if self._computed_s < WINDOW_S:
            return self.threads
        before_s, self._waited_before_s = self._waited_before_s, self._waited_s()
        waiting = (self._waited_before_s - before_s) / self._computed_s
        # Waiting counts as contention only if it costs more than dropping a thread would.
        is_contended = waiting >= max(CONTENTION_THRESHOLD, 1 / self.threads)
        self._contended_s = self._contended_s + self._computed_s if is_contended else 0.0
        just_tried, self._computed_s = self._tried_at >= self._decided_at, 0.0
        self._decided_at = now
        if self.threads > 1 and self._contended_s > (0.0 if just_tried else CONTENTION_GRACE_S):
            failed = now - self._tried_at < _STABLE_AFTER_S
            self._pause_s = min(2 * self._pause_s, MAX_BACKOFF_S) if failed else INITIAL_BACKOFF_S
            self.threads, self._try_at = max(1, self.threads - max(1, round(waiting))), now + self._pause_s
        elif waiting < CONTENTION_THRESHOLD / 2 and self.threads < self._most and now >= self._try_at:
            self.threads, self._tried_at = self.threads + 1, now
        return self.threads
