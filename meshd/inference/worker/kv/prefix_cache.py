"""The prefix cache, which reuses the KV state of earlier prompts and responses.

A chat's next turn replaces its previous one. If prompts have the same complete blocks, only the newest is kept. The
memory ledger (`ledger.py`) decides what to evict, and the cache records the reason. This module does no I/O. Sizes are
in bytes or tokens, and times in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Generic, cast

from meshd.errors import Busy
from meshd.inference.misses import EvictionCause
from meshd.inference.prefix import Prefix
from meshd.inference.worker.kv.ledger import LIVE_CHAT_TTL_S, Account, KvLedger, Loss, Use
from meshd.inference.worker.kv.quotes import quotes
from meshd.inference.worker.state import RetiringState, SharingState, ShrinkingState, StateT, most_tokens

MAX_ENTRIES: Final = 1024  # The cache holds at most this many entries, because a lookup scans all of them.
# If shrinking a cached state needs a reallocation, at least an eighth of the state is evicted at a time.
_MIN_SHRINK_DIVISOR: Final = 8
# The token ids of this many evicted entries are remembered, so that a later cache miss can be explained.
_MAX_EVICTED: Final = 64
# A new prompt is checked for text quoted from this many of the newest entries, to recognise side requests such as title
# generation.
_QUOTABLE_ENTRIES: Final = 16


@dataclass(frozen=True, slots=True)
class LastRow:
    """The cached input and output of a prompt's last token. If ``drawn`` is true, the output is logits for sampling."""

    row: Any
    output: Any
    drawn: bool
    nbytes: int


@dataclass(eq=False, slots=True)
class CachedState(Generic[StateT]):
    """A prefix cache entry, which holds the KV ``state`` of ``prefix``.

    ``whole`` is the prefix before any eviction, and ``lost`` is the reason why the rest was evicted. ``last`` holds the
    rows of the prompt's last position. ``empty`` creates an empty state for the same layers.
    """

    whole: Prefix
    prefix: Prefix
    state: StateT
    last: LastRow | None
    empty: Callable[[], StateT]
    lost: str = ""
    # Cache warming may prefill the last response again, as the chat template will render it. This then keeps the tokens
    # as they were generated.
    generated: Prefix | None = None
    account: Account = field(init=False)

    @property
    def last_bytes(self) -> int:
        return self.last.nbytes if self.last else 0


class PrefixCache(Generic[StateT]):
    """A worker's cached KV states, looked up by prefix. An entry expires after ``ttl_s`` without use."""

    def __init__(self, ledger: KvLedger, ttl_s: float) -> None:
        self._ledger = ledger
        self._ttl_s = ttl_s
        self._entries: list[CachedState[StateT]] = []  # Both lists are ordered newest first.
        self._evicted: list[CachedState[StateT]] = []

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def keeps(self) -> bool:
        """Whether the prefix cache is enabled."""
        return self._ledger.cache_limit != 0

    def find(self, prefix: Prefix) -> tuple[CachedState[StateT], int] | None:
        """Return the entry with the longest match for ``prefix``, and the length of the match."""
        best = max(self._entries, key=lambda entry: prefix.shared(entry.prefix), default=None)
        return (best, tokens) if best and (tokens := prefix.shared(best.prefix)) else None

    def history(self, prefix: Prefix) -> tuple[float, str]:
        """Return when the chat that ``prefix`` continues was last used, and why any of its KV was evicted.

        The time is infinity for a new chat, and the reason is empty if nothing that ``prefix`` could reuse was evicted.
        """
        best = max((*self._entries, *self._evicted), key=lambda entry: prefix.shared(entry.whole), default=None)
        if best is None:
            return math.inf, ""
        shared = prefix.shared(best.whole)
        since = best.account.used_at if 2 * shared > best.whole.tokens else math.inf
        return since, best.lost if prefix.shared(best.prefix) < shared else ""

    def note_quotes(self, prompt: Prefix) -> None:
        """Protect the cached chats whose text appears in ``prompt`` from early eviction.

        Otherwise a side request, such as one that generates a chat's title, could evict the chat that it is about.
        """
        for entry in self._quoted_by(prompt):
            self._ledger.confirm_chat(entry.account)

    def _quoted_by(self, prefix: Prefix) -> list[CachedState[StateT]]:
        chats = (entry for entry in self._entries[:_QUOTABLE_ENTRIES] if not entry.account.is_side_request)
        return [entry for entry in chats if quotes(prefix, entry.generated or entry.whole)]

    def share(self, entry: CachedState[StateT], tokens: int = 0, more: int = 0) -> None:
        """Record that a session reuses the first ``tokens`` tokens of a cache entry, and will append ``more`` tokens.

        The memory that they share is counted only for the session.
        """
        if entry.prefix.ids:
            state: object = entry.state
            size_bytes = entry.state.nbytes
            if tokens and isinstance(state, SharingState):
                size_bytes = state.bytes_beside(tokens, more)
            self._ledger.book(entry.account, size_bytes + entry.last_bytes, Use.CONTINUED if tokens else Use.CACHED)

    def keep(self, prefix: Prefix, state: StateT, last: LastRow | None, empty: Callable[[], StateT]) -> None:
        """Cache a finished session's state, and remove the entries that it supersedes.

        The caller must then call `KvLedger.settle` to enforce the memory limits.
        """
        if not (self.keeps and prefix.ids):
            return
        if held := next((entry for entry in self._entries if prefix.shares(entry.prefix, prefix.tokens)), None):
            self._date(held, self._ledger.now)
            return
        spare_bytes = self._ledger.free_bytes - state.nbytes - empty().bytes_for(prefix.tokens)
        # Compact the state, because a session's buffers are sized for its longest possible response.
        if spare_bytes >= 0:
            state = _truncated(state, prefix.tokens, empty)
        else:
            state.truncate(prefix.tokens)
        if not (prefix := prefix.computed(state.have)).ids:
            return
        earlier = [old for old in self._entries if prefix.replaces(old.prefix)]
        earlier += [old for old in self._evicted if prefix.replaces(old.whole)]
        for old in earlier:
            self._close(old, EvictionCause.SESSION)
        self._evicted = [old for old in self._evicted if old not in earlier]
        if len(self) >= MAX_ENTRIES:
            self._ledger.evict_cached()
        entry = CachedState(prefix, prefix, state, last, empty)
        if isinstance(kept := cast(object, state), RetiringState):
            kept.retire()
        entry.account = Account(Use.CACHED, partial(self._give_up, entry), self._ledger.now)
        self._classify(entry, earlier)
        self._entries.insert(0, entry)
        self.share(entry)

    def _classify(self, entry: CachedState[StateT], earlier: Sequence[CachedState[StateT]]) -> None:
        """Classify a new cache entry as a multi-turn chat, as a side request such as title generation, or as neither.

        ``earlier`` lists the entries that it replaces.
        """
        schedule = entry.whole.schedule
        account = entry.account
        # Cache warming prefills a response again, as the chat template will render it in the next prompt. That does not
        # count as a new turn.
        ends_with_response = bool(schedule.answers) and schedule.answers[-1][1] + 1 == schedule.prompt_len
        is_first_chat_turn = not schedule.answers and entry.whole.tokens > schedule.prompt_len
        if earlier and ends_with_response:
            entry.generated = earlier[0].whole
            account.is_chat = earlier[0].account.is_chat
            account.is_side_request = earlier[0].account.is_side_request
        elif earlier:
            self._ledger.confirm_chat(earlier[0].account)
            account.is_chat = True
        elif is_first_chat_turn:
            account.is_side_request = bool(self._quoted_by(entry.whole))

    def note_move(self, prefix: Prefix) -> None:
        """Record that the request with ``prefix`` has moved to another engine.

        Earlier turns of the same chat are marked as stale, because the chat is unlikely to continue here.
        """
        earlier = [each for each in self._entries if prefix.tokens > each.whole.tokens and prefix.replaces(each.prefix)]
        for entry in earlier:
            self._date(entry, min(entry.account.used_at, self._ledger.now - LIVE_CHAT_TTL_S))

    def _date(self, entry: CachedState[StateT], used_at: float) -> None:
        entry.account.used_at = used_at
        self._ledger.book(entry.account, entry.account.size_bytes)

    def measure(self) -> None:
        """Measure the size of every entry again."""
        for entry in self._entries:
            self.share(entry)

    def expire(self) -> None:
        """Drop the entries that were unused for ``ttl_s``."""
        while (oldest := self._ledger.oldest_cached) and self._ledger.now >= oldest.used_at + self._ttl_s:
            self._close(next(entry for entry in self._entries if entry.account is oldest), EvictionCause.AGE)

    def _give_up(self, entry: CachedState[StateT], _loss: Loss, missing_bytes: int, why: EvictionCause) -> int | None:
        """Evict ``missing_bytes`` from the end of an entry. An entry that a running session continues is evicted entirely."""
        state: object = entry.state
        least_bytes = entry.account.size_bytes // _MIN_SHRINK_DIVISOR if isinstance(state, ShrinkingState) else 0
        left_bytes = entry.account.size_bytes - max(missing_bytes, least_bytes)
        prefix = entry.prefix.computed(min(most_tokens(entry.empty(), left_bytes), entry.prefix.tokens - 1))
        if prefix.ids and entry.account.use is not Use.CONTINUED:
            with suppress(Busy):
                entry.state = _truncated(entry.state, prefix.tokens, entry.empty)
                entry.prefix = prefix.computed(entry.state.have)
                entry.last = None
                entry.lost = why
                if entry.prefix.ids and entry.state.nbytes <= left_bytes:
                    return entry.state.nbytes
        self._remove(entry, why)
        return None

    def _close(self, entry: CachedState[StateT], why: EvictionCause) -> None:
        if entry.prefix.ids:
            self._ledger.release(entry.account)
            self._remove(entry, why)

    def _remove(self, entry: CachedState[StateT], why: EvictionCause) -> None:
        self._entries.remove(entry)
        entry.prefix = Prefix()
        entry.state = entry.empty()
        entry.last = None
        entry.lost = why
        self._evicted = [entry, *self._evicted[: _MAX_EVICTED - 1]]


def _truncated(state: StateT, tokens: int, empty: Callable[[], StateT]) -> StateT:
    """Consume ``state``, and return a compact state with its first ``tokens``.

    The result is shorter if the state cannot be truncated at that position. Raises Busy.
    """
    if isinstance(given := cast(object, state), ShrinkingState):
        given.shrink(tokens)
        return state
    made = empty()
    made.copy_from(state, tokens)
    return made
