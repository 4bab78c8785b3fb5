"""The clock of the tests that need real time, because they have sockets, threads or processes."""

from __future__ import annotations

import time

import trio

_LONGEST_SLEEP_S = 0.02  # above the cushion of any `wait_all_tasks_blocked`, which needs a longer sleep than its own
_LONGEST_STEP_S = 0.002


class StallFreeClock(trio.abc.Clock):
    """Real time, without the spells in which this process stood still.

    On a busy machine a process may get no processor for a second. Both ends of a test stand still then, and yet a deadline of the
    product would pass. Here such a stall counts for a few milliseconds. Waiting counts in full, so deadlines do still come.
    """

    def __init__(self) -> None:
        self._now = self._read_at = time.perf_counter()
        self._sleep_s = 0.0

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        real = time.perf_counter()
        self._now += min(real - self._read_at, self._sleep_s + _LONGEST_STEP_S)
        self._read_at, self._sleep_s = real, 0.0
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        self._sleep_s = max(0.0, min(deadline - self.current_time(), _LONGEST_SLEEP_S))
        return self._sleep_s
