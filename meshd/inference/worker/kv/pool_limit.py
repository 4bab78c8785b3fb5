"""Decides how much of a worker's KV budget its pool may use when the node also has spares.

Spares are engines that run from disk and share this budget. Resizing the pool stalls every request, and the spares'
demand changes with each request. The limit therefore follows recent peaks, and moves only in large steps. Memory goes
to these uses, in this order:

1. running sessions, and cached chats that are likely to continue (live chats);
2. the spares' replicated KV caches of running sessions, if they fit;
3. space for the live chats to double;
4. the spares' other replicated KV caches;
5. other cached prompts.

This module does no I/O. Sizes are in bytes and times in seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from meshd.planning.node_memory import CopyReserve

# If possible, the KV pool's size limit leaves space for sessions and recent chats to grow by this factor.
_CHAT_HEADROOM: Final = 2
# The KV pool's size limit leaves enough memory outside the pool to replicate sessions that are this many times as long
# as the recent ones.
_COPY_HEADROOM: Final = 1.5
# The limit rises by at least the factor `_MIN_RISE`, and falls by at least the fraction `_MIN_FALL` of the budget. A
# smaller change is made only if a recent chat or an active replication needs it.
_MIN_RISE: Final = 1.5
_MIN_FALL: Final = 0.125


@dataclass(frozen=True, slots=True)
class PoolDemand:
    """The current demands on a KV budget.

    ``kept_bytes`` is used by sessions and by chats that are likely to continue. ``vacant_bytes`` is the budget that
    remains after the replicated KV caches of the engines that run from disk. ``fixed_bytes`` is the part of the pool
    that holds recurrent states, which cannot shrink.
    """

    budget_bytes: int
    fixed_bytes: int
    kept_bytes: int
    session_sizes: tuple[int, ...]
    vacant_bytes: int
    reserve: CopyReserve

    def capacity_of(self, memory_bytes: int) -> int:
        """Convert a KV pool's size in memory to its capacity, in the bytes that sessions are charged against the
        budget.

        The two differ because the pool's ``fixed_bytes`` hold recurrent states instead of tokens.
        """
        share = (memory_bytes - self.fixed_bytes) / max(1, self.budget_bytes - self.fixed_bytes)
        return int(self.budget_bytes * min(1.0, max(0.0, share)))

    def memory_for(self, charge_bytes: int) -> int:
        """Return the size in memory of a KV pool that holds ``charge_bytes`` of the KV budget."""
        return self.fixed_bytes + charge_bytes * (self.budget_bytes - self.fixed_bytes) // max(1, self.budget_bytes)

    def capacity_after_replication(self, sessions_bytes: float) -> int:
        """Return the pool capacity that remains after reserving memory to replicate ``sessions_bytes`` of sessions."""
        return self.capacity_of(self.budget_bytes - self.reserve.beside(int(sessions_bytes)))


@dataclass(slots=True)
class _Peak:
    """A high-water mark that expires after ``hold_s``."""

    hold_s: float
    value: int = 0
    expires_at: float = -math.inf

    def observe(self, value: int, now: float) -> None:
        if value >= self.value or now >= self.expires_at:
            self.value = value
            self.expires_at = now + self.hold_s


class PoolLimit:
    """Tracks the size limit of a KV pool (``limit_bytes``). Each peak in demand is remembered for ``hold_s``.

    ``claimed_bytes`` is the memory that the pool will not release or may soon need, and which spares must not use.
    ``prevents_replication`` is set if a full pool would leave too little to replicate the longest recent session.
    """

    def __init__(self, budget_bytes: int, hold_s: float) -> None:
        self.limit_bytes = budget_bytes
        self.claimed_bytes = 0
        self.prevents_replication = False
        self._kept = _Peak(hold_s)
        self._all_sessions = _Peak(hold_s)
        self._largest_session = _Peak(hold_s)

    def forget_chats(self) -> None:
        """Reset the recorded peak size of recent chats, because they have turned out to be one-off requests."""
        self._kept.value = 0

    def update(self, demand: PoolDemand, now: float, *, may_fall: bool) -> None:
        """Update the KV pool's limit if ``demand`` has changed enough to justify a resize."""
        # Anything above the budget is about to be evicted, for example after a failover has reduced the budget.
        self._kept.observe(min(demand.kept_bytes, demand.budget_bytes), now)
        if demand.session_sizes:
            self._all_sessions.observe(sum(demand.session_sizes), now)
            self._largest_session.observe(max(demand.session_sizes), now)
        kept_bytes = self._kept.value
        choices = (self._all_sessions.value, self._largest_session.value)
        copied_bytes = next((size for size in choices if demand.capacity_after_replication(size) >= kept_bytes), 0)
        most_bytes = demand.capacity_after_replication(copied_bytes)
        # By default, divide the spare memory equally between chats and replicated KV. Chats get more only if
        # replication keeps its headroom and no recent session was too long to replicate, since shorter ones may follow
        # such a session.
        ceiling_bytes = (kept_bytes + most_bytes) // 2
        self.prevents_replication = bool(demand.reserve.ratio) and self._largest_session.value > copied_bytes
        if not self.prevents_replication:
            ceiling_bytes = max(ceiling_bytes, demand.capacity_after_replication(_COPY_HEADROOM * copied_bytes))
        ceiling_bytes = min(ceiling_bytes, demand.budget_bytes)
        floor_bytes = min(_CHAT_HEADROOM * kept_bytes, ceiling_bytes)

        step_bytes = int(_MIN_FALL * demand.budget_bytes)
        vacant_bytes = demand.capacity_of(demand.vacant_bytes)
        margin_bytes = step_bytes if vacant_bytes < demand.budget_bytes else 0
        target_bytes = min(max(floor_bytes, vacant_bytes - margin_bytes), ceiling_bytes)

        limit_bytes = min(self.limit_bytes, demand.budget_bytes)
        is_too_low = limit_bytes < kept_bytes or target_bytes >= min(_MIN_RISE * limit_bytes, demand.budget_bytes)
        displaces_held_replicas = limit_bytes > vacant_bytes and limit_bytes >= target_bytes + step_bytes
        is_too_high = limit_bytes > most_bytes or displaces_held_replicas
        self.limit_bytes = target_bytes if is_too_low or (is_too_high and may_fall) else limit_bytes

        could_fall = self.limit_bytes >= floor_bytes + step_bytes
        self.claimed_bytes = demand.memory_for(floor_bytes if could_fall else max(floor_bytes, self.limit_bytes))
