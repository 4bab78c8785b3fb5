"""Timer coalescing for periodic work.

Waking a process costs more than most checks that it then makes. Periodic work therefore runs at multiples of its period
on the event loop's clock, so that all periods that are multiples of `TICK_S` share their wake-ups.

A frequent poll that runs in a thread should keep a timer of its own. On a tick, its thread would contend for the GIL
with all the other work, at the cost of a context switch for each system call.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

TICK_S: Final = 0.5
# A loop keeps its full rate for this long after a change, because one change usually leads to further ones. This also
# covers file systems whose timestamps are too coarse to show a second change.
ACTIVE_S: Final = 10.0
# This fraction of a period keeps a rounding error from yielding the same tick twice.
_ROUNDING: Final = 1e-6


def next_tick(period_s: float, origin: float = 0.0) -> float:
    """Return the next time that is a multiple of ``period_s`` after ``origin``. It may be much less than one period away."""
    return origin + (math.floor((trio.current_time() - origin) / period_s + _ROUNDING) + 1) * period_s


async def tick(period_s: float) -> None:
    """Sleep until the next multiple of ``period_s``."""
    await trio.sleep_until(next_tick(period_s))


class Rounds:
    """Paces a reconciliation loop, so that it recomputes only while something changes.

    ``inputs`` returns a cheap summary of what the loop depends on, and ``is_busy`` whether it has unfinished work. A
    settled loop still gets a round every ``resync_s``, for its long timeouts and for anything that the summary misses.
    """

    def __init__(
        self, resync_s: float, *, inputs: Callable[[], object] = tuple, is_busy: Callable[[], bool] = bool
    ) -> None:
        self._resync_s = resync_s
        self._inputs = inputs
        self._is_busy = is_busy
        self._seen: object = None
        self._active_until = math.inf
        self._woken = trio.Event()

    def wake(self) -> None:
        """Start a round at once, or as soon as the current one has ended."""
        self._woken.set()

    async def wait(self, period_s: float) -> None:
        """Wait until the next round is due. Rounds are ``period_s`` apart until the loop has settled."""
        resync_at = next_tick(self._resync_s)
        while True:
            is_active = trio.current_time() < self._active_until
            with trio.move_on_at(next_tick(period_s if is_active else max(period_s, TICK_S))):
                await self._woken.wait()
            now = trio.current_time()
            inputs = self._inputs()
            if self._woken.is_set() or inputs != self._seen:
                self._woken = trio.Event()
                self._seen = inputs
                self._active_until = now + ACTIVE_S
            elif self._is_busy():
                # One more round follows the last busy one, and sees the result of the work.
                self._active_until = max(self._active_until, now + 1.5 * period_s)
            if now < self._active_until or now >= resync_at:
                return
