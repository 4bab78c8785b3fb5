"""Prefix cache: reuses the KV state of prompts that were computed before. Pure.

An entry holds one prompt's state and also serves each prefix of whole 32-position blocks. ``chain_of`` derives one key per block
and one for the whole prompt. A key covers all earlier ids, the model digest, the range, the arithmetic and the tenant, so entries
are never shared across these.

A cached state equals a recomputed one bit for bit:

* Only prompt positions are cached. Answer positions are computed row by row and round differently.
* A full block does not depend on what follows it. A partial block is reused only for the identical prompt.
* This assumes that upstream stages share one arithmetic. In a mixed room their residuals may differ in the last bits.

Of prompts with the same whole blocks, only the newest is kept. A longer prompt replaces those it extends. Eviction is LRU, or
after ``ttl_s`` unused. Independent of tensors, sessions and clocks: states are opaque. Units: bytes, tokens, seconds. Never
raises.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

BLOCK_TOKENS: Final = 32  # the grid of block arithmetic
ID_BYTES: Final = 4

Kept = TypeVar("Kept")


@dataclass(frozen=True, slots=True)
class PrefixKeys:
    """The keys of a prompt of ``tokens``: one per block of it, the last of which need not be full."""

    keys: tuple[bytes, ...] = ()
    tokens: int = 0
    block: int = BLOCK_TOKENS

    def tokens_at(self, index: int) -> int:
        """Return the prefix length of key ``index``."""
        return min((index + 1) * self.block, self.tokens)

    def computed(self, tokens: int) -> PrefixKeys:
        """The part of a prompt to keep when its first ``tokens`` positions were computed: all of it, or its whole blocks."""
        if tokens >= self.tokens:
            return self
        blocks = tokens // self.block
        return PrefixKeys(self.keys[:blocks], blocks * self.block, self.block)

    @property
    def full(self) -> tuple[bytes, ...]:
        """The keys of whole blocks."""
        return self.keys[: self.tokens // self.block]


def chain_of(facts: tuple[str, ...], ids: bytes, block: int = BLOCK_TOKENS) -> PrefixKeys:
    """Return the cache keys of ``ids`` (int32). ``facts`` are the tenant and all else that the rows depend on."""
    digest = hashlib.sha256(repr(facts).encode())
    keys = []
    step = block * ID_BYTES
    for at in range(0, len(ids), step):
        digest.update(ids[at : at + step])
        keys.append(digest.digest())
    return PrefixKeys(tuple(keys), len(ids) // ID_BYTES, block)


def usable_tokens(ids: bytes) -> int:
    """Return how many positions may come from the cache: all but the last, which samples the first token."""
    return max(0, len(ids) // ID_BYTES - 1)


def cache_budget(kv_bytes: int, asked_bytes: int | None, *, standby: bool) -> int:
    """The most of a KV budget that the cache may take while sessions leave it free. Unless the operator asked for a size, that is
    all of it, or half on a ``standby``, which also keeps the copies of other nodes' sessions."""
    if asked_bytes is not None:
        return min(kv_bytes, asked_bytes)
    return kv_bytes // 2 if standby else kv_bytes


@dataclass(slots=True)
class _Entry(Generic[Kept]):
    chain: PrefixKeys
    state: Kept
    size_bytes: int
    used_at: float


class PrefixCache(Generic[Kept]):
    """LRU cache of states by prompt. ``budget_bytes`` 0 disables it."""

    def __init__(self, budget_bytes: int, ttl_s: float) -> None:
        self.used_bytes = 0
        self.evicted = 0
        self._budget_bytes = budget_bytes
        self._ttl_s = ttl_s
        self._entries: OrderedDict[bytes, _Entry[Kept]] = OrderedDict()  # by last key, in LRU order
        self._holders: dict[bytes, dict[bytes, None]] = {}  # prefix key -> entries that contain it
        self._full: dict[bytes, bytes] = {}  # the last whole block of an entry -> the entry

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def keeps(self) -> bool:
        """False if the cache is disabled."""
        return self._budget_bytes > 0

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

    def find(self, chain: PrefixKeys, now: float) -> tuple[Kept, int] | None:
        """Return the state with the longest prefix of ``chain``, and that prefix's length."""
        for index in reversed(range(len(chain.keys))):
            holders = self._holders.get(chain.keys[index])
            if holders:
                entry = self._use(next(reversed(holders)), now)
                return entry.state, chain.tokens_at(index)
        return None

    def holds(self, state: Kept) -> bool:
        """Whether a state that `find` returned is still here."""
        return any(entry.state is state for entry in self._entries.values())

    def fitting(self, chain: PrefixKeys, size_of: Callable[[int], int]) -> PrefixKeys:
        """Return the longest prefix of ``chain`` within the budget. ``size_of`` maps tokens to bytes."""
        while chain.keys and (size_bytes := size_of(chain.tokens)) > self._budget_bytes:
            chain = chain.computed(min(chain.tokens - 1, chain.tokens * self._budget_bytes // size_bytes))
        return chain

    def wants(self, chain: PrefixKeys, size_bytes: int, now: float) -> bool:
        """False if the prompt is already cached (which counts as a use) or can never fit."""
        if not chain.keys or size_bytes > self._budget_bytes:
            return False
        holders = self._holders.get(chain.keys[-1])
        if holders:
            self._use(next(reversed(holders)), now)
        return not holders

    def keep(self, chain: PrefixKeys, state: Kept, size_bytes: int, now: float) -> None:
        """Store a state that `wants` accepted. Evicts its own prefixes first, then others as needed."""
        for key in chain.full:
            if key in self._full:
                self._remove(self._full[key])
        self.release(self.used_bytes + size_bytes - self._budget_bytes)
        last = chain.keys[-1]
        self._entries[last] = _Entry(chain, state, size_bytes, now)
        self.used_bytes += size_bytes
        for key in chain.keys:
            self._holders.setdefault(key, {})[last] = None
        if chain.full:
            self._full[chain.full[-1]] = last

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

    def _use(self, key: bytes, now: float) -> _Entry[Kept]:
        entry = self._entries[key]
        entry.used_at = now
        self._entries.move_to_end(key)
        return entry

    def _remove(self, last: bytes) -> None:
        entry = self._entries.pop(last)
        self.used_bytes -= entry.size_bytes
        if entry.chain.full:
            del self._full[entry.chain.full[-1]]
        for key in entry.chain.keys:
            holders = self._holders[key]
            del holders[last]
            if not holders:
                del self._holders[key]
