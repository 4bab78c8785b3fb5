"""A time limit for another process, which a slow or busy device does not shorten."""

from __future__ import annotations

from collections.abc import Callable


class WorkLimit:
    """A timeout for another process, which expires when it uses too much processor time or uses none for too long.

    The process may compute for ``limit_s``, however long the device takes for that, and may stand still for as long.

    So one that is frozen or spins is given up after about ``limit_s``, and one that is only slow is waited for.
    ``used_s`` returns its processor time, as `system.processor_s` does.
    """

    def __init__(self, limit_s: float, used_s: Callable[[], float], now: float) -> None:
        self._limit_s = limit_s
        self._used_s = used_s
        self._first_s = used_s()
        self._last_s = self._first_s
        self._began = now
        self._computed_at = now

    def is_over(self, now: float) -> bool:
        """Whether the process has exceeded the limit. Ask it several times within ``limit_s``."""
        used_s = self._used_s()
        if used_s > self._last_s:
            self._last_s = used_s
            self._computed_at = now
        computed_s = min(self._last_s - self._first_s, now - self._began)  # several threads count as one
        still_s = now - self._computed_at
        return max(computed_s, still_s) >= self._limit_s
