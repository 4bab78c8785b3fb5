"""Prefix cache: reuses the KV state of prompts and answers that were computed before. Pure.

An entry holds the state of one `Prefix`, and also serves any other up to where the two part. Its facts name the model digest, the
range, the arithmetic and the tenant, so entries are never shared across these.

A cached state equals a recomputed one bit for bit:

* A position serves only a conversation that computes it with the same kernels (`schedule.py`).
* A block is reused only as a whole, and an answer up to any token.
* Neither rule binds a prefix that is ``row_exact``, as with meshd's own kernels: it reuses every token that is the same.
* This assumes that upstream stages share one arithmetic. In a mixed room their residuals may differ in the last bits.

A chat's next turn replaces the one before. Of prompts with the same whole blocks, only the newest is kept. Eviction is LRU, or
after ``ttl_s`` unused. Independent of tensors, sessions and clocks: states are opaque. Units: bytes, tokens, seconds. Never
raises.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final, Generic, TypeVar

from meshd.inference.schedule import ID_BYTES, Answers, Schedule, same_ids

BLOCK_TOKENS: Final = 32  # the grid of block arithmetic
_FEWEST_SHARED: Final = 16  # less of a block is not worth a copy of the state
MAX_ENTRIES: Final = 1024  # a lookup compares with each

Kept = TypeVar("Kept")


@dataclass(frozen=True, slots=True)
class Prefix:
    """The first ``ids`` (int32) of a conversation. ``facts`` are the tenant and all else that their state depends on."""

    facts: tuple[str, ...] = ()
    ids: bytes = b""
    schedule: Schedule = field(default_factory=Schedule)
    block: int = BLOCK_TOKENS
    row_exact: bool = field(default=False, compare=False)

    @property
    def tokens(self) -> int:
        return len(self.ids) // ID_BYTES

    def computed(self, tokens: int) -> Prefix:
        """Return the part of the prefix that can be cached when only its first ``tokens`` positions were computed."""
        if tokens >= self.tokens:
            return self
        return replace(self, ids=self.ids[: ID_BYTES * self.schedule.floor(tokens, self.block)])

    def shared(self, other: Prefix) -> int:
        """Return the number of leading positions whose KV is identical for this prefix and ``other``."""
        same = same_ids(self.ids, other.ids) if self.facts == other.facts else 0
        if self.row_exact and same >= _FEWEST_SHARED:
            return same
        return same and self.schedule.shared(other.schedule, same, self.block)

    def replaces(self, old: Prefix) -> bool:
        """Whether ``old`` is no longer worth keeping beside this one."""
        asked = old.schedule.prompt_len
        if old.tokens <= asked:
            return self.shared(old) >= (old.tokens - old.tokens % self.block or old.tokens)
        continued = self.schedule.prompt_len > asked and self.facts == old.facts
        return self.shared(old) >= (asked if continued else old.tokens)


def prompt_prefix(facts: tuple[str, ...], ids: bytes, block: int = BLOCK_TOKENS, answers: Answers = ()) -> Prefix:
    """The prefix that is the whole prompt ``ids``."""
    return Prefix(facts, ids, Schedule(len(ids) // ID_BYTES, answers), block)


def usable_tokens(ids: bytes) -> int:
    """Return how many positions may come from the cache: all but the last, which samples the first token."""
    return max(0, len(ids) // ID_BYTES - 1)


def cache_budget(kv_bytes: int, asked_bytes: int | None) -> int:
    """Return the prefix cache's limit in bytes: the whole KV budget, unless the operator asked for less.

    The cache gets only memory that answers leave free.
    """
    return kv_bytes if asked_bytes is None else min(kv_bytes, asked_bytes)


@dataclass(slots=True)
class _Entry(Generic[Kept]):
    state: Kept
    size_bytes: int
    used_at: float


class PrefixCache(Generic[Kept]):
    """LRU cache of states by prefix. ``budget_bytes`` 0 disables it."""

    def __init__(self, budget_bytes: int, ttl_s: float) -> None:
        self.used_bytes = 0
        self.evicted = 0
        self._budget_bytes = budget_bytes
        self._ttl_s = ttl_s
        self._entries: OrderedDict[Prefix, _Entry[Kept]] = OrderedDict()  # in LRU order

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def keeps(self) -> bool:
        """False if the cache is disabled."""
        return self._budget_bytes > 0

    @property
    def oldest_use(self) -> float:
        """The time at which the next entry to be evicted was last used; infinite if the cache is empty."""
        return next((entry.used_at for entry in self._entries.values()), math.inf)

    def resize(self, budget_bytes: int) -> None:
        """Change the budget, and evict what exceeds it."""
        self._budget_bytes = budget_bytes
        self.release(self.used_bytes - budget_bytes)

    def measure(self, size_of: Callable[[Kept], int]) -> None:
        """Take the entries' sizes anew, and evict what then exceeds the budget."""
        for entry in self._entries.values():
            entry.size_bytes = size_of(entry.state)
        self.used_bytes = sum(entry.size_bytes for entry in self._entries.values())
        self.release(self.used_bytes - self._budget_bytes)

    def find(self, prefix: Prefix, now: float) -> tuple[Kept, int] | None:
        """Return the state that has the most positions of ``prefix``, and their number."""
        held = max(reversed(self._entries), key=prefix.shared, default=None)
        if held is None or not (tokens := prefix.shared(held)):
            return None
        return self._use(held, now).state, tokens

    def holds(self, state: Kept) -> bool:
        """Whether a state that `find` returned is still here."""
        return any(entry.state is state for entry in self._entries.values())

    def fitting(self, prefix: Prefix, size_of: Callable[[int], int]) -> Prefix:
        """Return as much of ``prefix`` as the budget holds. ``size_of`` maps tokens to bytes."""
        while prefix.ids and (size_bytes := size_of(prefix.tokens)) > self._budget_bytes:
            prefix = prefix.computed(min(prefix.tokens - 1, prefix.tokens * self._budget_bytes // size_bytes))
        return prefix

    def wants(self, prefix: Prefix, size_bytes: int, now: float) -> bool:
        """False if the prefix is already cached (which counts as a use) or can never fit."""
        if not prefix.ids or size_bytes > self._budget_bytes:
            return False
        held = next((held for held in reversed(self._entries) if prefix.shared(held) == prefix.tokens), None)
        if held is not None:
            self._use(held, now)
        return held is None

    def keep(self, prefix: Prefix, state: Kept, size_bytes: int, now: float) -> None:
        """Store a state that `wants` accepted. Evicts those that it replaces first, then others as needed."""
        for old in [old for old in self._entries if prefix.replaces(old)]:
            self._remove(old)
        self.release(max(self.used_bytes + size_bytes - self._budget_bytes, len(self) >= MAX_ENTRIES))
        self._entries[prefix] = _Entry(state, size_bytes, now)
        self.used_bytes += size_bytes

    def release(self, size_bytes: int) -> int:
        """Evict at least ``size_bytes`` if possible; return the bytes freed."""
        before = self.used_bytes
        while self._entries and before - self.used_bytes < size_bytes:
            self._remove(next(iter(self._entries)))
            self.evicted += 1
        return before - self.used_bytes

    def expire(self, now: float) -> None:
        """Evict entries unused for ``ttl_s``."""
        while self._entries:
            key, oldest = next(iter(self._entries.items()))
            if now < oldest.used_at + self._ttl_s:
                return
            self._remove(key)

    def _use(self, key: Prefix, now: float) -> _Entry[Kept]:
        entry = self._entries[key]
        entry.used_at = now
        self._entries.move_to_end(key)
        return entry

    def _remove(self, key: Prefix) -> None:
        self.used_bytes -= self._entries.pop(key).size_bytes
