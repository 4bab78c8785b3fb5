"""Defines the key of a prefix cache entry: the tokens that its KV was computed from, and how it was computed.

One `Prefix` can be reused for another up to the point where they diverge. Its ``facts`` hold the model digest, the
layer range, the arithmetic and the tenant, so KV is never shared if any of these differs. This module does no I/O.

A cached state is bit-identical to a recomputed one:

* A position is reused only by a conversation that would compute it with the same kernels (`schedule.py`).
* A prefill block is reused only as a whole, while a response can be reused up to any token.
* Neither rule applies to a ``row_exact`` prefix, as with meshd's own kernels, which reuses every matching token.
* This assumes that all upstream stages round identically. Otherwise their outputs may differ in the last bits.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final

from meshd.inference.schedule import ID_BYTES, Answers, Schedule, same_ids

BLOCK_TOKENS: Final = 32  # Prefill blocks are aligned to multiples of this size.
# This many tokens at the end of a prompt may differ in the chat's next turn. They may open a reasoning block, which the
# chat template omits from the history.
_REWRITTEN_TOKENS: Final = 4
# A match that ends inside a prefill block is reused only if it has at least this many tokens. A shorter one is not
# worth copying the KV state.
_MIN_SHARED_TOKENS: Final = 16


@dataclass(frozen=True, slots=True)
class Prefix:
    """A prefix cache key, which holds the leading token ``ids`` (int32) of a conversation.

    ``facts`` holds the tenant and everything else that the tokens' KV depends on.
    """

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
        if self.row_exact and same >= _MIN_SHARED_TOKENS:
            return same
        return same and self.schedule.shared(other.schedule, same, self.block)

    def shares(self, other: Prefix, tokens: int) -> bool:
        """Whether `shared` is at least ``tokens``. One comparison rules out most of a cache's entries."""
        return self.ids.startswith(memoryview(other.ids)[: ID_BYTES * tokens]) and self.shared(other) >= tokens

    def replaces(self, old: Prefix) -> bool:
        """Whether this prefix makes the cache entry ``old`` redundant."""
        asked = old.schedule.prompt_len
        if old.tokens <= asked:
            reusable = old.tokens if old.tokens < self.block else old.tokens - old.tokens % self.block
            return self.shares(old, reusable)
        # A longer prompt replaces ``old`` if it is the next turn of the same chat, that is, if it begins with the old
        # prompt.
        if self.schedule.prompt_len > asked and self.facts == old.facts:
            has_same_opening = any(start == asked for start, _ in self.schedule.answers)
            return same_ids(self.ids, old.ids) >= asked - (0 if has_same_opening else _REWRITTEN_TOKENS)
        return self.shares(old, old.tokens)


def prompt_prefix(facts: tuple[str, ...], ids: bytes, block: int = BLOCK_TOKENS, answers: Answers = ()) -> Prefix:
    """Return the prefix that covers the whole prompt ``ids``."""
    return Prefix(facts, ids, Schedule(len(ids) // ID_BYTES, answers), block)


def usable_tokens(ids: bytes) -> int:
    """Return how many tokens of the prompt ``ids`` may come from the prefix cache.

    The last token is excluded, because it must be computed to sample the first token of the response.
    """
    return max(0, len(ids) // ID_BYTES - 1)
