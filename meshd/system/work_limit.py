"""A timeout for another process that is based on its CPU time, so that slow or busy devices do not trigger it."""

from __future__ import annotations

from collections.abc import Callable


class WorkLimit:
    """A timeout that expires when a process has used ``limit_s`` of CPU time, or none at all for ``limit_s``.

    A frozen or spinning process therefore times out after about ``limit_s``, while one that is only short of CPU gets
    longer. ``used_s`` returns the process's CPU time, as `system.processor_s` does.
    """

    def __init__(self, limit_s: float, used_s: Callable[[], float], now: float) -> None:
        self._limit_s = limit_s
        self._used_s = used_s
        self._first_s = used_s()
        self._last_s = self._first_s
        self._began = now
        self._computed_at = now

    def is_over(self, now: float) -> bool:
        """Return whether the process has exceeded the limit. Call this several times per ``limit_s``."""
        used_s = self._used_s()
        if used_s > self._last_s:
            self._last_s = used_s
            self._computed_at = now
        # CPU time is capped at wall time, so that several threads count as one.
        computed_s = min(self._last_s - self._first_s, now - self._began)
        still_s = now - self._computed_at
        return max(computed_s, still_s) >= self._limit_s
