"""Accounts for a worker's KV memory: tracks usage and decides evictions.

Each session, cached prompt and replicated KV cache (*copy* in the code) has an `Account`. All sliding-window
checkpoints share one account. A *live chat* is a cached conversation that is likely to get another turn. Only the
ledger evicts, always in the order of `_order`. Replicated caches move to disk before anything is lost. These invariants
hold after `settle`:

1. All accounts fit in the available space, unless the sessions alone exceed it. Sessions are limited only by the
   budget. Together they count as at least the memory that their stage keeps for them (`PooledStage.reserved_bytes`).
2. Cached prompts fit their own limit.
3. With torch, which copies a replicated cache to resume it, the largest active one fits a second time.

This module does no I/O. Sizes are in bytes and times in seconds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, StrEnum
from itertools import count, takewhile
from typing import Final, cast

from meshd.errors import Busy
from meshd.inference.engine import FAILOVER_GRACE_S
from meshd.inference.misses import EvictionCause
from meshd.inference.worker.stage import PooledStage
from meshd.models.sizes.kv_budget import kv_bytes_after_states
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import LayerRange

IDLE_S: Final = 10.0  # A session may be evicted after this long without a step.
# A cached chat counts as live, meaning likely to continue, for this long after its last use.
LIVE_CHAT_TTL_S: Final = 900.0
LIVE_CHATS: Final = 8  # A chat with only one turn counts as live only while it is among this many latest such chats.
# This many slots for recurrent state checkpoints are kept available for the end of the prompt being prefilled.
_TURN_CHECKPOINTS: Final = 3
# Migrating sessions may buffer this much KV in total, which is not charged to the budget.
MIGRATION_BUFFER_BYTES: Final = 40 << 20


class Use(StrEnum):
    """The category of the KV memory that an account tracks."""

    SESSION = "a running session"
    CACHED = "a cached prompt or conversation"
    CONTINUED = "a cached state of which a running session has most"
    CHECKPOINTS = "the earlier sliding windows of all states in the pool"
    COPY = "a copy of a running session"
    ENDED_COPY = "a copy that gets no more pieces"
    PASSING = "a copy on its way into a session"
    RESTORED_COPY = "a copy whose session runs here now, or whose next turn shares most of it"


class Loss(Enum):
    """The part of an account's memory that an eviction frees."""

    SLACK = "what has left the sliding windows"
    BLOCKS = "the RAM of a copy's tokens, which move to disk"
    RAM = "the RAM of a copy's tokens and snapshots, which move to disk"
    MARKS = "what is kept for marks"
    STATE = "the end of a cached state, or else all"


# `CACHED` lists the memory categories of the prefix cache, and `COPIES` those of replicated KV caches.
CACHED: Final = (Use.CACHED, Use.CONTINUED)
COPIES: Final = (Use.COPY, Use.ENDED_COPY, Use.RESTORED_COPY)


@dataclass(eq=False, slots=True)
class Account:
    """The ledger entry for the memory of one KV state.

    The ledger calls ``give_up(loss, missing_bytes, why)`` to evict memory from this state. ``loss`` selects the part to
    free, ``missing_bytes`` is how much memory is still needed, and ``why`` is what triggered the eviction. The callback
    returns the state's remaining size in bytes, or None if the whole state was freed.
    """

    use: Use
    give_up: Callable[[Loss, int, EvictionCause], int | None]
    used_at: float = 0.0
    session: str = ""
    size_bytes: int = 0
    is_chat: bool = False  # If true, a later request has continued or quoted this cached conversation.
    # If true, the request only quotes a chat, for example to generate its title, so it will have no next turn.
    is_side_request: bool = False


class KvLedger:
    """Tracks the KV memory of one worker, and decides what to evict.

    ``cache_limit`` limits the bytes of cached prompts, and None allows them all free memory. ``borrows`` is set for a
    spare, an engine that runs from disk and uses another engine's memory. ``limit_bytes`` is the memory that the engine
    may take (`Engine.limit_caches`), and may be negative. Sessions may exceed it, and so may live chats if
    ``keeps_chats`` is set. If ``sheds`` is set, the stage frees weights to make up for that. ``ceiling`` is what the
    machine has free (`Engine.set_ceiling`). Only running sessions may exceed it, and the stage then frees weights too.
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
        self.ceiling: Ceiling | None = None
        self.sheds = False
        self.keeps_chats = not borrows
        self.now = 0.0
        self._stage = pool
        self._accounts: dict[Use, dict[Account, None]] = {use: {} for use in Use}
        self._cached: list[Account] | None = None  # The list sorted by age is memoised, because every step needs it.
        self._sums: Counter[Use] = Counter(dict.fromkeys(Use, 0))
        self._checkpoints = Account(Use.CHECKPOINTS, self._drop_checkpoints)
        self._reserved_bytes = 0  # This is the last measurement of `PooledStage.reserved_bytes`.
        # The most recent chat that was evicted after only one turn was last used at this time. It is forgotten whenever
        # a chat gets a second turn.
        self._one_off_at = -math.inf
        if pool is not None:
            pool.before_pass = self._fit_checkpoints

    # --- accounting ---------------------------------------------------------------------------------------------------

    def book(self, account: Account, size_bytes: int, use: Use | None = None) -> None:
        """Add an account, or update its size, category or age. Nothing is evicted until `settle`."""
        self._sums[account.use] -= account.size_bytes
        if use and use is not account.use:
            self._accounts[account.use].pop(account, None)
            account.use = use
        account.size_bytes = size_bytes
        self._sums[account.use] += size_bytes
        self._accounts[account.use][account] = None
        self._cached = None if account.use in CACHED else self._cached

    def release(self, account: Account) -> None:
        """Remove an account from the ledger."""
        self.book(account, 0)
        del self._accounts[account.use][account]

    def confirm_chat(self, account: Account) -> None:
        """Mark a cached state as a multi-turn chat, which also ends a flood of one-off requests."""
        if not account.is_chat:
            account.is_chat = True
            self._one_off_at = -math.inf

    def total(self, *uses: Use) -> int:
        """Return the total bytes of the accounts in these categories."""
        return sum(map(self._sums.__getitem__, uses))

    @property
    def space_bytes(self) -> int:
        """The total bytes available to sessions, cached prompts and replicated KV caches."""
        if self.ceiling is None:
            return self._granted_bytes
        # An engine that sheds weights for its chats sheds more of them, before it evicts those chats.
        most_bytes = self.ceiling.cache_bytes + self._sheddable_bytes * self.sheds
        # A failover, or a spare's own passes, briefly take the caches' margin. That must not cost the latest chat.
        kept_bytes = self._latest_bytes if self.borrows else self._active_bytes
        most_bytes = max(most_bytes, min(kept_bytes, self.ceiling.session_bytes))
        return min(self._granted_bytes, max(most_bytes, self.sessions_bytes))

    @property
    def _latest_bytes(self) -> int:
        """The memory of the running sessions with the chats that they continue, or else of the latest chat."""
        latest_bytes = sum(each.size_bytes for each in self._cached_by_age()[-1:])
        return self._memory_for((self.total(Use.SESSION, Use.CONTINUED) or latest_bytes) + self._unused_bytes)

    @property
    def _active_bytes(self) -> int:
        """The memory of the running sessions with the latest chat, or 0 if that chat has been idle for `IDLE_S`."""
        recent = [each.size_bytes for each in self._cached_by_age()[-1:] if self.now < each.used_at + IDLE_S]
        return self._memory_for(self.total(Use.SESSION) + recent[0] + self._unused_bytes) if recent else 0

    @property
    def sessions_bytes(self) -> int:
        """The memory that the running sessions take, which no eviction can free."""
        return self._memory_for(self.total(Use.SESSION) + self._unused_bytes * bool(self.total(Use.SESSION)))

    @property
    def _sheddable_bytes(self) -> int:
        return self._stage.sheddable_bytes if self._stage else 0

    @property
    def evictable_bytes(self) -> int:
        """The memory that would be freed if only the running sessions stayed."""
        return max(0, self._charged_bytes - self.sessions_bytes)

    def overcharged_bytes(self, unfilled_bytes: int) -> int:
        """Return how much of the charges is neither allocated nor among the sessions' ``unfilled_bytes``."""
        if self._stage is None:
            return 0
        return max(0, self._charged_bytes - self.total(*COPIES) - unfilled_bytes - self._stage.pool_bytes)

    @property
    def forced_shed_bytes(self) -> int:
        """The weights that the stage must shed for the `ceiling`, beyond those that it sheds for its limit."""
        if self.ceiling is None:
            return 0
        most_bytes = self.ceiling.cache_bytes if self.sheds else self.ceiling.session_bytes
        return max(0, self._charged_bytes - most_bytes - self._planned_shed_bytes)

    @property
    def _planned_shed_bytes(self) -> int:
        return max(0, self._charged_bytes - (self.limit_bytes or 0)) if self.sheds else 0

    @property
    def _granted_bytes(self) -> int:
        """The space that the engine has if the machine has enough memory."""
        if self.limit_bytes is None:
            return self.budget_bytes
        kept_bytes = 0
        if self.keeps_chats:
            kept_bytes = min(self.budget_bytes, self._firm_bytes + self.total(Use.CHECKPOINTS))
        elif self.sheds:  # Other chats must not slow a response down, but the latest one is kept for its next turn.
            kept_bytes = self._latest_bytes
        return max(self.limit_bytes, kept_bytes)

    @property
    def free_bytes(self) -> int:
        """The available bytes that are not charged to any account."""
        return self.space_bytes - self._charged_bytes

    @property
    def _charged_bytes(self) -> int:
        states_bytes = self.total(Use.SESSION, *CACHED, Use.CHECKPOINTS) + self._unused_bytes
        return self._memory_for(states_bytes) + self.total(*COPIES)

    @property
    def _unused_bytes(self) -> int:
        """The bytes that the stage keeps for sessions beyond their needs. An idle spare's count as runtime memory."""
        is_idle_spare = self.borrows and not self.total(Use.SESSION, *CACHED)
        return 0 if is_idle_spare else max(0, self._reserved_bytes - self.total(Use.SESSION))

    @property
    def _tokens_bytes(self) -> int:
        """The part of the budget that is left for tokens beside the recurrent states.

        Sessions and cached prompts are charged for a share of those states, but replicated caches are not. A spare's
        states displace its cached weights instead.
        """
        fixed_bytes = self._stage.fixed_bytes if self._stage and not self.borrows else 0
        return max(1, kv_bytes_after_states(self.budget_bytes, fixed_bytes))

    def _memory_for(self, charge_bytes: int) -> int:
        """Return the memory that the recurrent states take together with sessions or prompts of ``charge_bytes``."""
        budget_bytes = max(1, self.budget_bytes)
        return budget_bytes + (charge_bytes - budget_bytes) * self._tokens_bytes // budget_bytes

    @property
    def held_bytes(self) -> int:
        """The bytes that the worker has allocated for KV."""
        return self._charged_bytes + self.total(Use.PASSING)

    @property
    def kept_bytes(self) -> int:
        """The bytes of running sessions and of chats that are likely to continue. KV replication never evicts these."""
        return self.total(Use.SESSION, Use.CONTINUED) + sum(each.size_bytes for each in self._live_chats())

    @property
    def _firm_bytes(self) -> int:
        """The memory that `kept_bytes` take, together with what the stage keeps in addition."""
        return self._memory_for(self.kept_bytes + self._unused_bytes)

    def _of(self, *uses: Use) -> list[Account]:
        """Return the accounts in these categories, least recently used first."""
        return sorted((each for use in uses for each in self._accounts[use]), key=lambda each: each.used_at)

    @property
    def oldest_cached(self) -> Account | None:
        """The account of the least recently used cached state."""
        return next(iter(self._cached_by_age()), None)

    def _cached_by_age(self) -> list[Account]:
        self._cached = self._cached or self._of(Use.CACHED)
        return self._cached

    def _live_chats(self) -> list[Account]:
        """Return the cached chats that are likely to continue.

        First turns are excluded while one-off requests flood the cache. An engine that sheds weights still counts the
        latest, which may just have failed over, and would be slow to prefill again.
        """
        first_turns = int(self.sheds) if self._is_flooded else LIVE_CHATS
        recent = takewhile(lambda each: self.now < each.used_at + LIVE_CHAT_TTL_S, reversed(self._cached_by_age()))
        chats = (each for each in recent if not each.is_side_request)
        ranks = count()
        return [each for each in chats if each.is_chat or next(ranks) < first_turns]

    @property
    def _is_flooded(self) -> bool:
        """Whether the cache is being flooded by one-off requests that never get a second turn."""
        return self.now < self._one_off_at + LIVE_CHAT_TTL_S

    def _protected_chats(self) -> set[Account]:
        """Return the most recent multi-turn chats, up to half of the budget. Single-turn chats are evicted before them.

        This is the protected segment of a segmented LRU cache. Its size limit prevents abandoned chats from keeping new
        ones out of the cache.
        """
        protected: set[Account] = set()
        total_bytes = 0
        for chat in (each for each in self._live_chats() if each.is_chat):
            if total_bytes < self.budget_bytes // 2:
                protected.add(chat)
            total_bytes += chat.size_bytes
        return protected

    def _bytes_left_after_failover(self) -> int:
        """Return the bytes that would remain if the largest replicated session failed over to this worker."""
        copied = () if self.borrows or self._stage else self._accounts[Use.COPY]
        largest_bytes = max((each.size_bytes for each in copied), default=0)
        return self.space_bytes - self._memory_for(self.total(Use.SESSION)) - self.total(Use.COPY) - largest_bytes

    # --- reservations -------------------------------------------------------------------------------------------------

    def reserve_session(self, account: Account, size_bytes: int, since: float, *, failover: bool = False) -> bool:
        """Reserve a total of ``size_bytes`` for a session.

        Return False, without evicting, if active sessions leave too little, or if a new one would exceed the ceiling.

        ``since`` is the time of the conversation's previous turn. ``failover`` marks a failover. Other sessions may be
        failing over too, so replicated KV is then evicted last.
        """
        sessions = self._of(Use.SESSION)
        idle = [each for each in sessions if each.session != account.session and self.now >= each.used_at + IDLE_S]
        missing_bytes = self.total(Use.SESSION) + size_bytes - account.size_bytes - self.budget_bytes
        has_memory = account.size_bytes or self._is_below_ceiling(size_bytes, failover=failover)
        if missing_bytes > sum(each.size_bytes for each in idle) or not has_memory:
            return False
        self.book(account, size_bytes)
        victims = ((each, Loss.STATE) for each in idle)
        self._evict(lambda: self.total(Use.SESSION) - self.budget_bytes, victims, EvictionCause.SESSION)
        self.settle(EvictionCause.SESSION, since, failover=failover)
        return True

    def _is_below_ceiling(self, size_bytes: int, *, failover: bool) -> bool:
        """Return whether the machine has the memory for a new session.

        Weights are shed only for a failover, or for a session that runs alone. A failover or a spare's session that runs
        alone is always admitted, because no other session will free memory for it.
        """
        running_bytes = self.total(Use.SESSION)
        if self.ceiling is None or (not running_bytes and (failover or self.borrows)):
            return True
        most_bytes = self.ceiling.session_bytes + self._sheddable_bytes * (self.sheds or failover or not running_bytes)
        return self._memory_for(running_bytes + size_bytes) <= most_bytes

    def fits_copy(self, more_bytes: int, account: Account) -> bool:
        """Return whether ``more_bytes`` of a replicated KV cache fit without any eviction.

        A passing cache that outgrows its buffer becomes an ordinary one.
        """
        if account.use is Use.PASSING:
            if not self.borrows and self.total(Use.PASSING) + more_bytes <= MIGRATION_BUFFER_BYTES:
                return True
            self.book(account, account.size_bytes, Use.COPY)
        return more_bytes <= min(self.free_bytes, self._bytes_left_after_failover())

    def reserve_copy(self, more_bytes: int) -> bool:
        """Free space for ``more_bytes`` of replicated KV that cannot move to disk, and return whether they fit.

        This never stalls a running request, or evicts a chat that is likely to continue.
        """

        def lacking_bytes() -> int:
            beside_chats = self.space_bytes - self._memory_for(self.kept_bytes) - self.total(Use.COPY)
            return more_bytes - min(beside_chats, self._bytes_left_after_failover())

        self._evict(lacking_bytes, self._order(Use.COPY, gently=True), EvictionCause.COPY)
        if lacking_bytes() > 0:
            return False
        self._make_space(more_bytes, self._order(gently=True), EvictionCause.COPY)
        return more_bytes <= self.free_bytes

    def expect(self, layers: LayerRange, tokens: int) -> None:
        """Grow the stage's pool ahead of an expected session."""
        if self._stage:
            with suppress(Busy):  # The session raises Busy again when it starts.
                self._stage.expect(layers, tokens)

    # --- eviction -----------------------------------------------------------------------------------------------------

    def settle(
        self, why: EvictionCause = EvictionCause.LIMIT, since: float = math.inf, *, failover: bool = False
    ) -> None:
        """Evict until everything fits its memory limit, and update the stage's limits."""
        self._measure_stage()
        if (limit_bytes := self.cache_limit) is not None:
            self._evict(
                lambda: self.total(*CACHED) - limit_bytes, self._order(*CACHED, since=since), EvictionCause.LIMIT
            )
        if self.total(Use.COPY) and not failover:
            self._evict(lambda: -self._bytes_left_after_failover(), self._order(Use.COPY), why)
        self._make_space(0, self._order(since=since, failover=failover), why)
        self._limit_stage(0)
        self.fit_weights()

    def fit_weights(self) -> None:
        """Shed the weights whose memory the KV takes, and load the others again."""
        if self._stage:
            self._stage.shed_weights(self._planned_shed_bytes + self.forced_shed_bytes)

    def _make_space(self, more_bytes: int, order: Iterator[tuple[Account, Loss]], why: EvictionCause) -> None:
        """Free ``more_bytes``, by shrinking the stage's pool if that stalls no session, and by evicting in ``order``."""

        def missing_bytes() -> int:
            if more_bytes >= self.free_bytes and self._stage and self._unused_bytes and not self.total(Use.SESSION):
                self._limit_stage(more_bytes)
                self._stage.shrink()
                self._measure_stage()
            return more_bytes - self.free_bytes

        self._evict(missing_bytes, order, why)

    def _limit_stage(self, more_bytes: int) -> None:
        """Tell the stage which memory it may take, if replicated caches are about to take ``more_bytes``."""
        if self._stage:
            taken_bytes = self._memory_for(self.kept_bytes - self.total(Use.SESSION) + self._reserved_bytes)
            spare_bytes = self.space_bytes - taken_bytes - self.total(Use.COPY) - more_bytes
            self._stage.limit_caches(spare_bytes, self.space_bytes - self.total(*COPIES))

    def fit_stage(self) -> None:
        """Evict until the memory fits that the stage keeps beyond its states' own sizes."""
        self._measure_stage()
        if self._checkpoints.size_bytes or self._unused_bytes:
            self._evict(lambda: -self.free_bytes, self._order(), EvictionCause.SESSION)

    def _fit_checkpoints(self) -> None:
        """Evict cached data until the sliding-window checkpoints fit.

        For a recurrent model, also keep one checkpoint slot available for each chat that is likely to continue.
        """
        self.fit_stage()
        if (pool := self._stage) and pool.checkpoint_places is not None and (chats := len(self._live_chats())):
            for account, loss in self._order(Use.CACHED, gently=True):
                if pool.checkpoint_places < chats + _TURN_CHECKPOINTS:
                    self._take(account, loss, account.size_bytes, EvictionCause.LIMIT)

    def evict_cached(self) -> bool:
        """Evict one cached state to free a resource other than memory, such as a slot. Return False if there is none."""
        for account, loss in self._order(*CACHED):
            self._take(account, loss, account.size_bytes, EvictionCause.SESSION)
            return True
        return False

    def _order(
        self, *uses: Use, since: float = math.inf, gently: bool = False, failover: bool = False
    ) -> Iterator[tuple[Account, Loss]]:
        """Yield eviction candidates in the categories ``uses`` (by default all except sessions), cheapest first.

        ``gently`` stops before active replicated KV caches and live chats. Chats that were used after ``since`` are
        assumed to take turns with the requesting chat. The most recent of them is evicted first, because the oldest
        will be needed next. During a failover (``failover``), active and recently ended replicated KV caches are
        evicted last, because other requests may need them.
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
        orphans = [each for each in ended if failover and self.now < each.used_at + FAILOVER_GRACE_S]
        cheap = sorted((each for each in (*stale, *ended) if each not in orphans), key=lambda each: each.used_at)

        yield from ((each, Loss.STATE) for each in copies if each.use is Use.RESTORED_COPY)
        yield from ((each, Loss.SLACK) for each in (*ended, *running))
        yield from ((each, Loss.RAM) for each in ended)
        yield from ((each, Loss.BLOCKS) for each in running)
        for each in (*side_requests, *cheap):
            yield from [(each, Loss.MARKS)] * (each in ended)
            yield each, Loss.STATE
        yield from ((each, loss) for loss in (Loss.RAM, Loss.MARKS) for each in running)
        if gently:
            return
        # Also protect a chat whose first turn has only just finished, so that it can enter a full cache.
        protected = self._protected_chats() | {each for each in cached[-1:] if each.used_at == self.now}
        chats = sorted((each for each in overdue if each in live), key=lambda each: each in protected)
        latest_first = reversed(cached[len(overdue) :])
        chats += sorted(latest_first, key=lambda each: each.is_chat)
        chats.sort(key=lambda each: each in live)
        yield from ((each, Loss.STATE) for each in accounts if each.use is Use.CONTINUED)
        yield from ((each, Loss.STATE) for each in running if not failover)
        if self._checkpoints in accounts:
            yield from ((self._checkpoints, loss) for loss in (Loss.SLACK, Loss.MARKS, Loss.MARKS))
        yield from ((each, Loss.STATE) for each in chats)
        yield from ((each, Loss.STATE) for each in (*orphans, *running) if failover)

    def _evict(self, missing: Callable[[], int], order: Iterator[tuple[Account, Loss]], why: EvictionCause) -> None:
        while (missing_bytes := missing()) > 0 and (victim := next(order, None)):
            self._take(*victim, missing_bytes, why)

    def _take(self, account: Account, loss: Loss, missing_bytes: int, why: EvictionCause) -> None:
        if account.use in COPIES and not account.size_bytes:  # It has moved to disk, so evicting it would free nothing.
            return
        is_first_turn = account.use is Use.CACHED and not (account.is_chat or account.is_side_request)
        if is_first_turn and why is EvictionCause.SESSION:
            self._one_off_at = max(self._one_off_at, account.used_at)
        missing_charge = -(-missing_bytes * max(1, self.budget_bytes) // self._tokens_bytes)
        if (left_bytes := account.give_up(loss, missing_charge, why)) is None:
            self.release(account)
        else:
            self.book(account, left_bytes)
        if account.use not in COPIES:
            self._measure_stage()

    def _measure_stage(self) -> None:
        """Free the KV of the states that have been dropped, and book the memory that the stage keeps in addition."""
        if self._stage:
            self._stage.reclaim()
            self._reserved_bytes = self._stage.reserved_bytes
            if (size_bytes := self._stage.checkpoint_bytes) != self._checkpoints.size_bytes:
                self.book(self._checkpoints, size_bytes)

    def _drop_checkpoints(self, loss: Loss, _missing_bytes: int, _why: EvictionCause) -> int:
        cast(PooledStage, self._stage).drop_checkpoints(marks=loss is Loss.MARKS)
        return 0  # The returned size is a placeholder, because the caller measures the checkpoints again.
