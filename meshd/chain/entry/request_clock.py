"""The clock of one request: when it times out, and whether this process was paused. Times are monotonic seconds."""

from __future__ import annotations

import math
from typing import Final

from meshd.chain.request import GenerationRequest
from meshd.errors import DeadlineExceeded

PAUSED_S: Final = 0.5  # A timer that fires this late indicates that this process was suspended.


class RequestClock:
    """Tracks when a request times out: at its deadline if it has one, otherwise after ``stall_s`` without progress."""

    def __init__(self, request: GenerationRequest, now: float) -> None:
        self.expires = math.inf if request.deadline_s is None else now + request.deadline_s
        self.computed_at = now  # The stall timeout is measured from this time.
        self._request = request
        self._advanced_at = now  # The last token or prefill chunk was completed at this time.
        self._prefill_stall_s = 0.0  # This is the longest wait for a prefill chunk since a failover.
        self._tick_at = math.inf

    @property
    def stall_s(self) -> float:
        return self._request.stall_s

    @property
    def ends_at(self) -> float:
        """The time at which the request times out if it makes no more progress."""
        return self.expires if self._request.deadline_s is not None else self.computed_at + self.stall_s

    def remaining_s(self, now: float) -> float:
        return self.ends_at - now

    def reset_stall_timer(self, now: float) -> None:
        """Reset the stall timeout, because the request made progress or is legitimately waiting."""
        self.computed_at = now

    def next_token(self, now: float) -> None:
        self._advanced_at = now
        self._prefill_stall_s = 0.0

    def next_chunk(self, now: float, *, after_failover: bool) -> None:
        """Record that a prefill chunk was completed."""
        if after_failover:
            self._prefill_stall_s = max(self._prefill_stall_s, now - self._advanced_at)
        self._advanced_at = now

    def failover_stall_ms(self, now: float) -> float:
        """Return the longest wait for a prefill chunk since a failover, or for the token that has just arrived."""
        return max(self._prefill_stall_s, now - self._advanced_at) * 1000.0

    def expect_tick(self, at: float) -> None:
        self._tick_at = at

    def discount_pause(self, now: float) -> float:
        """Return how long this process was suspended before ``now``, or 0, and exclude that time from the stall timeout."""
        if now < self._tick_at + PAUSED_S:
            return 0.0
        self.computed_at = min(now, self.computed_at + now - self._tick_at)
        return now - self._tick_at

    def timeout(self, cause: str, delivered: int, now: float) -> DeadlineExceeded:
        """Return the error for a request whose time is up after ``delivered`` tokens."""
        if now < self.expires:
            return DeadlineExceeded(f"no progress for {now - self.computed_at:.1f} s: {cause}")
        wanted = self._request.max_tokens
        return DeadlineExceeded(f"the request's deadline expired after {delivered} of {wanted} tokens: {cause}")
