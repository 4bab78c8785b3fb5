"""The ledger of a worker's KV memory: who has how much, who gives way, and how large the engine's pool may be. Pure.

Sessions, cached prompts and copies each have an `Account`, and their earlier sliding windows share one.
Only the ledger evicts, in one order (`_order`). After `settle`:

1. All accounts fit the space, unless the sessions alone exceed it. Only the budget limits those.
2. Cached prompts fit their own limit. Those that are no live chats also stay out of the part that is set aside for copies.
3. Copies fit beside the pool, which holds sessions and cached prompts, and keeps its memory when they go.
4. The largest running copy could become a session beside all running copies. Otherwise it would be of no use.

Units: bytes and seconds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from itertools import takewhile
from typing import Final, cast

from meshd.errors import Busy
from meshd.inference.misses import EvictionCause
from meshd.inference.worker.kv.pool_limit import PoolDemand, PoolLimit
from meshd.inference.worker.stage import PooledStage
from meshd.planning.node_memory import LEAST_GROWTH, NO_RESERVE
from meshd.vocabulary import LayerRange

IDLE_S: Final = 10.0  # a session without a step for so long may be evicted
LIVE_S: Final = 900.0  # a chat is live for so long, and so long memory stays set aside for copies
LIVE_CHATS: Final = 8  # A first turn is live only while it is among this many latest chats.
_TURN_CHECKPOINTS: Final = 3  # of recurrent state, around the end of a running prompt
_ORPHAN_S: Final = 60.0  # a copy that has ended since may wait for its own takeover
PASSING_BYTES: Final = 40 << 20  # in all; these are buffers, and no part of the space
_PART: Final = 8  # copies get the space in such parts, and old prompts leave a pool so, which is then rarely compacted
_POOL_SLACK: Final = (1.25, 1.5)  # the least that a pool gets beside copies, and what it gets anew, for each byte in it


class Use(Enum):
    """What an account is for."""

    SESSION = "a running session"
    CACHED = "a cached prompt or conversation"
    CONTINUED = "a cached state of which a running session has most"
    CHECKPOINTS = "the earlier sliding windows of all states in the pool"
    COPY = "a copy of a running session"
    ENDED_COPY = "a copy that gets no more pieces"
    PASSING = "a copy on its way into a session"
    RESTORED_COPY = "a copy whose session runs here now"


class Loss(Enum):
    """What an account is asked to give up."""

    SLACK = "what has left the sliding windows"
    MARKS = "what is kept for marks"
    STATE = "the end of a cached state, or else all"


CACHED: Final = (Use.CACHED, Use.CONTINUED)
COPIES: Final = (Use.COPY, Use.ENDED_COPY, Use.RESTORED_COPY)


@dataclass(eq=False, slots=True)
class Account:
    """The memory of one state. ``give_up(loss, missing_bytes, why)`` returns the bytes that stay, or None if it is gone."""

    use: Use
    give_up: Callable[[Loss, int, EvictionCause], int | None]
    used_at: float = 0.0
    session: str = ""
    size_bytes: int = 0
    is_chat: bool = False  # A later request has continued or quoted this cached state, or an earlier turn of it.
    is_side_request: bool = False  # It quotes a chat, for example to get a title for it, so it will have no next turn.


class KvLedger:
    """The accounts of one worker. ``cache_limit`` is the most bytes of cached prompts; None leaves them all free memory.

    A spare ``borrows`` its space from another engine, and is too short of memory for the fourth rule. Of that space, the
    other still has ``occupied_bytes``. ``limit_bytes`` and ``reserve`` are those of `Engine.limit_caches` too.
    """

    def __init__(
        self,
        budget_bytes: int,
        *,
        cache_limit: int | None = None,
        pool: PooledStage | None = None,
        borrows: bool = False,
    ) -> None:
        self.budget_bytes = budget_bytes
        self.cache_limit = cache_limit
        self.borrows = borrows
        self.limit_bytes: int | None = None
        self.occupied_bytes = 0
        self.reserve = NO_RESERVE
        self.now = 0.0
        self._pool = pool
        self._accounts: dict[Use, dict[Account, None]] = {use: {} for use in Use}
        self._cached: list[Account] | None = None  # sorted, since every step needs that
        self._sums: Counter[Use] = Counter()
        self._checkpoints = Account(Use.CHECKPOINTS, self._drop_checkpoints)
        self._standby_bytes = 0  # set aside for copies
        self._copied_at = -math.inf
        self._one_off_at = -math.inf  # the last use of the latest evicted chat that never returned
        self._one_off_bytes = 0  # Such chats have lost this much since a first turn was last continued.
        self._shrink_is_due = False
        self._pool_limit = PoolLimit(budget_bytes, LIVE_S) if pool and not borrows else None
        self._applied_limit_bytes = budget_bytes
        if pool is not None:
            pool.before_pass = self._fit_checkpoints

    # --- the books ----------------------------------------------------------------------------------------------------

    def book(self, account: Account, size_bytes: int, use: Use | None = None) -> None:
        """Open an account, or note its new size, use or time. Nothing is evicted before `settle`."""
        self._sums[account.use] -= account.size_bytes
        if use and use is not account.use:
            self._accounts[account.use].pop(account, None)
            account.use = use
        account.size_bytes = size_bytes
        self._sums[account.use] += size_bytes
        self._accounts[account.use][account] = None
        self._cached = None if account.use in CACHED else self._cached

    def release(self, account: Account) -> None:
        """Close an account."""
        self.book(account, 0)
        del self._accounts[account.use][account]

    def confirm_chat(self, account: Account) -> None:
        """Note that a cached state belongs to a chat. If it is a first turn, other first turns may get a second one too."""
        if not account.is_chat:
            account.is_chat = True
            self._one_off_bytes = 0

    def total(self, *uses: Use) -> int:
        """Return the bytes of all accounts of these uses."""
        return sum(self._sums[use] for use in uses)

    @property
    def space_bytes(self) -> int:
        """The bytes up to which cached prompts and copies may fill the memory, with the sessions. A spare gets no live chat's."""
        space_bytes = self.budget_bytes if self.limit_bytes is None else self.limit_bytes
        if self._pool_limit:
            space_bytes = min(self.budget_bytes, self._pool_limit.limit_bytes)
        elif reserved_bytes := self.reserve.beside(self.total(Use.SESSION)):
            space_bytes = min(space_bytes, self.budget_bytes - reserved_bytes)
        if self.borrows or space_bytes >= self.budget_bytes:
            return space_bytes
        return max(space_bytes, min(self.budget_bytes, self.kept_bytes + self.total(Use.CHECKPOINTS)))

    @property
    def free_bytes(self) -> int:
        """The bytes of the space that no account has."""
        return self.space_bytes - self._sums.total() + self.total(Use.PASSING)

    @property
    def held_bytes(self) -> int:
        """The memory that the worker has taken for KV."""
        return self._pool.pool_bytes + self.total(*COPIES) if self._pool else self._sums.total()

    @property
    def kept_bytes(self) -> int:
        """The bytes of sessions and live chats, which no copy may take."""
        return self.total(Use.SESSION, Use.CONTINUED) + sum(each.size_bytes for each in self._live_chats())

    @property
    def claimed_bytes(self) -> int:
        """The memory that the spares of this node must leave to this worker."""
        if self._pool_limit:
            return self._pool_limit.claimed_bytes
        return min(self.held_bytes, int(LEAST_GROWTH * self.kept_bytes))

    @property
    def copy_space_bytes(self) -> int:
        """The bytes that copies may still take if nothing is evicted."""
        return min(self.free_bytes, self._beside_pool())

    @property
    def pool_crowds_copies(self) -> bool:
        """Whether a spare's pool, which may grow to twice what its states need, would push copies out."""
        pool_bytes = min(self.budget_bytes, 2 * self.total(Use.SESSION, *CACHED))
        is_short = pool_bytes + self.total(*COPIES) > self.space_bytes - self.occupied_bytes
        return self.borrows and self._pool is not None and is_short

    def _of(self, *uses: Use) -> list[Account]:
        """Return the accounts of these uses, the longest unused first."""
        return sorted((each for use in uses for each in self._accounts[use]), key=lambda each: each.used_at)

    @property
    def oldest_cached(self) -> Account | None:
        """The cached state that has been unused for longest."""
        return next(iter(self._cached_by_age()), None)

    def _cached_by_age(self) -> list[Account]:
        self._cached = self._cached or self._of(Use.CACHED)
        return self._cached

    def _live_chats(self) -> list[Account]:
        """Return the chats that are likely to go on. Where single requests flood the cache, a first turn is not."""
        first_turns = 0 if self._is_flooded else LIVE_CHATS
        recent = takewhile(lambda each: self.now < each.used_at + LIVE_S, reversed(self._cached_by_age()))
        chats = (each for each in recent if not each.is_side_request)
        return [each for rank, each in enumerate(chats) if each.is_chat or rank < first_turns]

    @property
    def _is_flooded(self) -> bool:
        """Whether recent first turns were mostly one-off requests."""
        # A spare causes evictions while the budget is far from full, so a few of them prove nothing.
        tolerated_bytes = 0 if self.reserve == NO_RESERVE else self.budget_bytes // _PART
        return self.now < self._one_off_at + LIVE_S and self._one_off_bytes > tolerated_bytes

    def _protected_chats(self) -> set[Account]:
        """Return the confirmed chats that outlast first turns: the latest ones, until they fill half of the budget.

        This is the protected segment of a segmented LRU cache. Its bound keeps abandoned chats from shutting new ones out.
        """
        protected: set[Account] = set()
        total_bytes = 0
        for chat in (each for each in self._live_chats() if each.is_chat):
            if total_bytes < self.budget_bytes // 2:
                protected.add(chat)
            total_bytes += chat.size_bytes
        return protected

    def _beside_pool(self) -> int:
        """Return the bytes that the pool and the copies leave. A spare's first, small pool is paid for with its runtime."""
        is_paid = self.borrows and not self.total(Use.SESSION, *CACHED)
        pool_bytes = self._pool.pool_bytes if self._pool and not is_paid else 0
        occupied_bytes = self.occupied_bytes if self.borrows and pool_bytes and self.total(Use.SESSION) else 0
        return self.space_bytes - occupied_bytes - pool_bytes - self.total(*COPIES)

    def _beside_takeover(self) -> int:
        """Return the bytes that would be left after the takeover of the largest running copy."""
        largest_bytes = 0 if self.borrows else max((each.size_bytes for each in self._of(Use.COPY)), default=0)
        return self.space_bytes - self.total(Use.SESSION, Use.COPY) - largest_bytes

    # --- reservations -------------------------------------------------------------------------------------------------

    def reserve_session(self, account: Account, size_bytes: int, since: float, *, takeover: bool = False) -> bool:
        """Give a session ``size_bytes`` in all. False, with nothing evicted, if the other running sessions leave less.

        Its conversation had its last turn at ``since``. A ``takeover`` may be one of several, so their copies go last.
        """
        sessions = self._of(Use.SESSION)
        idle = [each for each in sessions if each.session != account.session and self.now >= each.used_at + IDLE_S]
        missing_bytes = self.total(Use.SESSION) + size_bytes - account.size_bytes - self.budget_bytes
        if missing_bytes > sum(each.size_bytes for each in idle):
            return False
        is_new = not account.size_bytes
        self.book(account, size_bytes)
        victims = ((each, Loss.STATE) for each in idle)
        self._evict(lambda: self.total(Use.SESSION) - self.budget_bytes, victims, EvictionCause.SESSION)
        self.settle(EvictionCause.SESSION, since, takeover=takeover, before_prefill=is_new)
        return True

    def reserve_copy(self, more_bytes: int, account: Account | None = None) -> bool:
        """Make space for ``more_bytes`` of a running copy; return whether they fit. No live chat goes, and no answer waits."""
        if account and account.use is Use.PASSING:
            if not self.borrows and self.total(Use.PASSING) + more_bytes <= PASSING_BYTES:
                return True
            self.book(account, account.size_bytes, Use.COPY)
        self._copied_at = self.now

        def lacking_bytes() -> int:
            beside_chats = self.space_bytes - self.kept_bytes - self.total(Use.COPY)
            return more_bytes - min(beside_chats, self._beside_takeover())

        self._evict(lacking_bytes, self._order(Use.COPY, gently=True), EvictionCause.COPY)
        if lacking_bytes() > 0:
            return False
        self._set_aside(self.total(Use.COPY) + more_bytes)
        if self._pool and self._beside_pool() < more_bytes:
            excess_bytes = self._pool.pool_bytes + self._standby_bytes - self.space_bytes
            is_oversized = 2 * excess_bytes > self.space_bytes // _PART
            self._shrink_is_due |= is_oversized or self.borrows
            self.rest()
        self._evict(lambda: more_bytes - self._beside_pool(), self._order(*COPIES, gently=True), EvictionCause.COPY)
        if self._beside_pool() >= more_bytes:
            self._evict(lambda: more_bytes - self.free_bytes, self._order(gently=True), EvictionCause.COPY)
        return more_bytes <= self.copy_space_bytes

    def expect(self, layers: LayerRange, tokens: int, *, in_spare_time: bool = False) -> None:
        """Let the pool grow now for a session that will come. ``in_spare_time``: only if that harms no session or copy."""
        grown_bytes = _POOL_SLACK[1] * (self.total(*CACHED) + _POOL_SLACK[0] * self.total(Use.COPY))
        is_harmless = not self.total(Use.SESSION) and grown_bytes + self.total(Use.COPY) <= self.space_bytes
        if self._pool and (is_harmless or not in_spare_time):
            with suppress(Busy):  # the session then finds out
                self._pool.expect(layers, tokens)

    def rest(self) -> None:
        """Shrink a pool that is over its limit or was in the way of a copy, unless a session would wait for that."""
        if self._pool is None or self.total(Use.SESSION):
            return
        self._pool.shrink_to_limit()
        if self._shrink_is_due:
            self._shrink_is_due = False
            self.settle(EvictionCause.COPY)
            with suppress(Busy):  # the copy is then refused
                self._pool.shrink()

    def _set_aside(self, running_bytes: int) -> None:
        """Set more memory aside if running copies need it: enough for them to double, so that the pool's limit rarely moves."""
        enough = [size for size in self._standby_sizes(_POOL_SLACK[1]) if size >= running_bytes]
        if enough and running_bytes > self._standby_bytes and not self.borrows:
            self._standby_bytes = next((size for size in enough if size >= 2 * running_bytes), enough[-1])

    def _standby_sizes(self, slack: float) -> list[int]:
        """Return the sizes that may be set aside, smallest first. They leave the pool ``slack`` times what it must keep."""
        most_bytes = self.space_bytes - slack * self.kept_bytes
        return [size for part in (_PART, 4, 2) if (size := self.space_bytes // part) <= most_bytes]

    # --- eviction -----------------------------------------------------------------------------------------------------

    def settle(
        self,
        why: EvictionCause = EvictionCause.LIMIT,
        since: float = math.inf,
        *,
        takeover: bool = False,
        before_prefill: bool = False,
    ) -> None:
        """Evict until the rules hold, and tell the pool its limits.

        While sessions run, the pool shrinks for a spare only ``before_prefill``, which stalls them anyway.
        """
        self._measure_checkpoints()
        if self._pool and self._pool_limit:
            may_fall = before_prefill or not self.total(Use.SESSION)
            self._pool_limit.update(self._demand_on(self._pool), self.now, may_fall=may_fall)
        if self._standby_bytes:
            sizes = self._standby_sizes(_POOL_SLACK[0]) if self.now < self._copied_at + LIVE_S else []
            self._standby_bytes = min(self._standby_bytes, max(sizes, default=0))
        if (limit_bytes := self.cache_limit) is not None:
            self._evict(
                lambda: self.total(*CACHED) - limit_bytes, self._order(*CACHED, since=since), EvictionCause.LIMIT
            )
        if self.total(Use.COPY) and not takeover:
            self._evict(lambda: -self._beside_takeover(), self._order(Use.COPY), why)
        if self._over_pool_limit() > 0 and self._pool:
            stale = self._order(*CACHED, since=since, gently=True)
            self._evict(lambda: self._over_pool_limit() + self.space_bytes // _PART, stale, why)
        self._evict(lambda: -self.free_bytes, self._order(since=since, takeover=takeover), why)
        if self._pool:
            self._limit_pool(self._pool)
            self.fit_copies()

    def _demand_on(self, pool: PooledStage) -> PoolDemand:
        return PoolDemand(
            budget_bytes=self.budget_bytes,
            fixed_bytes=pool.fixed_bytes,
            kept_bytes=self.kept_bytes + self.total(Use.CHECKPOINTS),
            session_sizes=tuple(each.size_bytes for each in self._accounts[Use.SESSION]),
            vacant_bytes=self.budget_bytes if self.limit_bytes is None else self.limit_bytes,
            reserve=self.reserve,
        )

    def _limit_pool(self, pool: PooledStage) -> None:
        """Tell the pool its limits, and shrink it if they have fallen."""
        vacant_bytes = self.space_bytes - self.occupied_bytes
        limit_bytes = vacant_bytes
        if self.borrows:
            needed_bytes = int(LEAST_GROWTH * self.total(Use.SESSION))
            limit_bytes = max(self._demand_on(pool).capacity_of(vacant_bytes), needed_bytes)
        pool.limit_caches(limit_bytes, self._standby_bytes, vacant_bytes - self.total(*COPIES))
        has_fallen = limit_bytes < self._applied_limit_bytes
        self._applied_limit_bytes = limit_bytes
        if has_fallen:
            pool.shrink_to_limit()

    def fit_copies(self) -> None:
        """Evict the copies that do not fit beside the pool. This touches no state in it, so it may be called as that grows."""
        self._evict(lambda: -self._beside_pool(), self._order(*COPIES), EvictionCause.SESSION)

    def _fit_checkpoints(self) -> None:
        """Make space for the earlier windows, and leave each live chat a place for a recurrent checkpoint."""
        self._measure_checkpoints()
        if self._checkpoints.size_bytes:
            self._evict(lambda: -self.free_bytes, self._order(), EvictionCause.SESSION)
        if (pool := self._pool) and pool.checkpoint_places is not None and (chats := len(self._live_chats())):
            for account, loss in self._order(Use.CACHED, gently=True):
                if pool.checkpoint_places < chats + _TURN_CHECKPOINTS:
                    self._take(account, loss, account.size_bytes, EvictionCause.LIMIT)

    def evict_cached(self) -> bool:
        """Evict a cached state for something other than its bytes, such as its place in the engine. False if there is none."""
        for account, loss in self._order(*CACHED):
            self._take(account, loss, account.size_bytes, EvictionCause.SESSION)
            return True
        return False

    def _over_pool_limit(self) -> int:
        return self.total(Use.SESSION, *CACHED) + self._standby_bytes - self.space_bytes

    def _order(
        self, *uses: Use, since: float = math.inf, gently: bool = False, takeover: bool = False
    ) -> Iterator[tuple[Account, Loss]]:
        """Yield what the accounts of ``uses``, or all but sessions, give up, the cheapest loss first.

        ``gently`` ends before running copies and live chats. A state that was used after ``since`` takes turns with the chat
        that asks. Of those the latest goes first, because the oldest is the next to speak. In a ``takeover``, copies that run or
        have just ended go last, since other answers may need theirs.
        """
        accounts = self._of(*(uses or (*CACHED, *COPIES, Use.CHECKPOINTS)))
        live = set(self._live_chats())
        copies = [each for each in accounts if each.use in COPIES]
        running = [each for each in reversed(copies) if each.use is Use.COPY]
        ended = [each for each in copies if each.use is Use.ENDED_COPY]
        side_requests = [each for each in accounts if each.use is Use.CACHED and each.is_side_request]
        cached = [each for each in accounts if each.use is Use.CACHED and not each.is_side_request]
        overdue = [each for each in cached if each.used_at < since]
        stale = [each for each in overdue if each not in live]
        orphans = [each for each in ended if takeover and self.now < each.used_at + _ORPHAN_S]
        cheap = sorted((each for each in (*stale, *ended) if each not in orphans), key=lambda each: each.used_at)

        yield from ((each, Loss.STATE) for each in copies if each.use is Use.RESTORED_COPY)
        yield from ((each, Loss.SLACK) for each in (*ended, *running))
        for each in (*side_requests, *cheap):
            yield from [(each, Loss.MARKS)] * (each in ended)
            yield each, Loss.STATE
        yield from ((each, Loss.MARKS) for each in running)
        if gently:
            return
        # A first turn that has only just ended must be able to enter a full cache.
        protected = self._protected_chats() | {each for each in cached[-1:] if each.used_at == self.now}
        chats = sorted((each for each in overdue if each in live), key=lambda each: each in protected)
        latest_first = reversed(cached[len(overdue) :])
        chats += sorted(latest_first, key=lambda each: each.is_chat)
        chats.sort(key=lambda each: each in live)
        yield from ((each, Loss.STATE) for each in accounts if each.use is Use.CONTINUED)
        yield from ((each, Loss.STATE) for each in running if not takeover)
        if self._checkpoints in accounts:
            yield from ((self._checkpoints, loss) for loss in (Loss.SLACK, Loss.MARKS, Loss.MARKS))
        yield from ((each, Loss.STATE) for each in chats)
        yield from ((each, Loss.STATE) for each in (*orphans, *running) if takeover)

    def _evict(self, missing: Callable[[], int], order: Iterator[tuple[Account, Loss]], why: EvictionCause) -> None:
        while (missing_bytes := missing()) > 0 and (victim := next(order, None)):
            self._take(*victim, missing_bytes, why)

    def _take(self, account: Account, loss: Loss, missing_bytes: int, why: EvictionCause) -> None:
        is_first_turn = account.use is Use.CACHED and not (account.is_chat or account.is_side_request)
        if is_first_turn and why is EvictionCause.SESSION:
            self._count_one_off(account, min(missing_bytes, account.size_bytes))
        if (left_bytes := account.give_up(loss, missing_bytes, why)) is None:
            self.release(account)
        else:
            self.book(account, left_bytes)
        if account.use not in COPIES:
            self._measure_checkpoints()

    def _count_one_off(self, account: Account, lost_bytes: int) -> None:
        """Count the eviction of a recent first turn as evidence that one-off requests flood the cache."""
        if self.now >= account.used_at + LIVE_S:
            return
        if self.now >= self._one_off_at + LIVE_S:
            self._one_off_bytes = 0
        was_flooded = self._is_flooded
        self._one_off_at = max(self._one_off_at, account.used_at)
        self._one_off_bytes += lost_bytes
        if self._pool_limit and self._is_flooded and not was_flooded:
            self._pool_limit.forget_chats()

    def _measure_checkpoints(self) -> None:
        if self._pool and (size_bytes := self._pool.checkpoint_bytes) != self._checkpoints.size_bytes:
            self.book(self._checkpoints, size_bytes)

    def _drop_checkpoints(self, loss: Loss, _missing_bytes: int, _why: EvictionCause) -> int:
        cast(PooledStage, self._pool).drop_checkpoints(marks=loss is Loss.MARKS)
        return 0  # they are measured again
