"""A worker's session table. It uses no tensors or clocks, and a factory creates each state (KV and boundary log).

* A session's first run reserves a total of ``reserve_tokens``. The session then grows by `GROW_TOKENS`, or by the space
  that remains. A failed reservation raises Busy ("full" for growth), and `chain/relay/hops.py` then decides which
  session to preempt.
* The ledger may evict an idle session. This costs only time: the next step gets NeedRows, and the rows are resent.
* A session ends on `drop`, or `SESSION_TIMEOUT_S` after its last run. `drop` caches a chat's prompt and response, or else the
  prompt given to `begin`, and later sessions start from a copy of that state. The complete blocks of an unfinished
  prompt are cached too, so a retry can resume.
* A complete prompt is cached with its last output row, so repeating it (in a retry, or with another seed) computes
  nothing.
* A session has one state per layer range, because a node may appear twice in a route. A run with overlapping layers
  replaces a state.

A state that outgrows its reservation is charged its real size. Units: bytes, tokens, seconds.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Generic

from meshd.errors import Busy, NeedRows
from meshd.inference.misses import NO_CHECKPOINT, NO_MEMORY, EvictionCause, Reuse
from meshd.inference.prefix import Prefix
from meshd.inference.worker.kv.ledger import Account, KvLedger, Loss, Use
from meshd.inference.worker.kv.prefix_cache import CachedState, LastRow, PrefixCache
from meshd.inference.worker.state import StateT, most_tokens
from meshd.links.codec import MAX_POSITION
from meshd.vocabulary import LayerRange, SessionId

# A session's memory reservation grows in steps of this many tokens.
GROW_TOKENS: Final = 256
# A session expires after this long without a step. The timeout is long because a stage that follows a slow stage may
# wait minutes between prefill chunks.
SESSION_TIMEOUT_S: Final = 600.0
# The prompts of at most this many sessions are kept, to serve as prefix cache keys when those sessions end.
MAX_PROMPTS: Final = 1024

_Key = tuple[SessionId, LayerRange]


@dataclass(eq=False, slots=True)
class WorkerSession(Generic[StateT]):
    """One session's KV state in ``layers``.

    ``tokens`` is the length for which memory is reserved, and ``since`` is the time of the chat's previous turn.
    """

    layers: LayerRange
    state: StateT
    tokens: int
    since: float
    account: Account = field(init=False)
    # This holds the cache entry that the session continues, and the number of positions that they share.
    source: tuple[CachedState[StateT], int] | None = None
    last: LastRow | None = None
    # If the state cannot be truncated, this keeps the latest token's position, input and output, in case that step is
    # resent.
    latest: tuple[int, LastRow] | None = None
    # These recurrent states are being exported for KV replication, and are keyed by position.
    snapshots: dict[int, Sequence[bytes | memoryview]] = field(default_factory=dict)
    final: int = MAX_POSITION  # The tokens at and after this position are unverified draft tokens.

    @property
    def nbytes(self) -> int:
        exported = sum(len(snapshot) for layers in self.snapshots.values() for snapshot in layers)
        return self.state.nbytes + (self.last.nbytes if self.last else 0) + exported


class Sessions(Generic[StateT]):
    """The table of a worker's running sessions, together with its prefix cache.

    ``new`` creates an empty KV state, which takes no memory yet. Cached prompts expire after ``ttl_s`` seconds.
    """

    def __init__(self, ledger: KvLedger, *, new: Callable[[LayerRange], StateT], ttl_s: float = math.inf) -> None:
        self.ledger = ledger
        self.prefixes: PrefixCache[StateT] = PrefixCache(ledger, ttl_s)
        self.evicted = 0
        self._new = new
        self._prompts: OrderedDict[_Key, Prefix] = OrderedDict()
        self._table: OrderedDict[_Key, WorkerSession[StateT]] = OrderedDict()  # The table is kept in LRU order.

    def __len__(self) -> int:
        return len(self._table)

    @property
    def unfilled_bytes(self) -> int:
        """The bytes that sessions have reserved for tokens that they have yet to compute."""
        return sum(
            max(0, each.account.size_bytes - each.state.bytes_for(each.state.have)) for each in self._table.values()
        )

    def get(self, session: SessionId, layers: LayerRange) -> WorkerSession[StateT] | None:
        """Return the session's entry for exactly these ``layers``, or None."""
        return self._table.get((session, layers))

    def begin(
        self, session: SessionId, layers: LayerRange, prefix: Prefix, *, most: int, tokens: int, now: float
    ) -> Reuse:
        """Start a session from the prefix cache, and return how many positions were reused, up to ``most``.

        If memory is short, the result is 0 instead of an error, because only the first run may be rejected. An
        identical prompt is restored in full, for use by `recall`.
        """
        if (session, layers) in self._table:
            return Reuse(0)
        self._prompts[session, layers] = prefix
        while len(self._prompts) > MAX_PROMPTS:
            self._prompts.popitem(last=False)
        self.prefixes.note_quotes(prefix)
        _, lost = self.prefixes.history(prefix)
        if (found := self.prefixes.find(prefix)) is None:
            return Reuse(0, lost)
        entry, have = found
        state = entry.state
        last = entry.last if have == prefix.tokens == entry.prefix.schedule.prompt_len else None
        continues = 2 * have > entry.prefix.tokens and entry.account.use is not Use.CONTINUED
        if continues:
            self.prefixes.share(entry, have, max(0, tokens - have))
        try:
            made = self._admit((session, layers), max(tokens, have), now)
            if entry.state is state:
                made.state.copy_from(state, min(have, state.have))
            else:  # The entry was evicted to admit this session, so take over its state instead of copying it.
                made.state = state
                state.truncate(have)
                state.reserve(made.tokens)
        except Busy:
            self._forget((session, layers))
            if continues:
                self.prefixes.share(entry)
            return Reuse(0, NO_MEMORY)
        made.source = (entry, have) if continues else None
        made.last = last if made.state.have == have else None
        self.touch(session, layers, now)
        return Reuse(min(made.state.have, most), lost or (NO_CHECKPOINT if made.state.have < have else ""))

    def recall(self, session: SessionId, layers: LayerRange, position: int) -> LastRow | None:
        """Return the saved input and output at ``position`` if it is the prompt's last token, and otherwise None."""
        found, prefix = self.get(session, layers), self._prompts.get((session, layers))
        if found is None or prefix is None or not position + 1 == prefix.tokens <= found.state.have:
            return None
        return found.last

    def remember(self, session: SessionId, layers: LayerRange, position: int, last: Callable[[], LastRow]) -> None:
        """Save the input and output of a prompt's last token, so that an identical prompt needs no computation.

        The callback ``last`` returns them. Nothing is saved unless ``position`` is the end of a prompt that will be
        cached.
        """
        found, prefix = self.get(session, layers), self._prompts.get((session, layers))
        if found is not None and prefix is not None and position + 1 == prefix.tokens and self.prefixes.keeps:
            found.last = last()

    def open(
        self,
        session: SessionId,
        layers: LayerRange,
        *,
        start: int,
        n: int,
        reserve_tokens: int,
        now: float,
        failover: bool = False,
    ) -> WorkerSession[StateT]:
        """Return the session, truncated to ``start`` tokens and with space for ``n`` more. Raises NeedRows or Busy."""
        found = self.get(session, layers)
        if found is None:
            for key in [key for key in self._table if key[0] == session and key[1].overlaps(layers)]:
                self._forget(key)
        if start > (have := found.state.have if found else 0):
            raise NeedRows(have)
        if found is None:
            found = self._admit((session, layers), max(start + n, reserve_tokens), now, failover=failover)
        elif not start and found.state.have and max(n, reserve_tokens) > found.tokens:
            # An admission check starts a session over with another prompt, which reserves like a first run.
            self._grow(found, max(n, reserve_tokens), now, failover=failover)
        elif start + n > found.tokens:
            self._grow(found, self._with_headroom(found, start + n), now, failover=failover)
        found.account.used_at = now
        self._table.move_to_end((session, layers))
        found.state.truncate(start)
        if found.state.have < start:
            raise NeedRows(found.state.have)
        return found

    def touch(self, session: SessionId, layers: LayerRange, now: float) -> None:
        """Mark the session as recently used, and update its size in the memory ledger."""
        found = self.get(session, layers)
        if found is None:
            return
        found.account.used_at = self.ledger.now = now
        self._table.move_to_end((session, layers))
        self.ledger.book(found.account, max(found.account.size_bytes, found.nbytes))
        if found.source and found.state.have < found.source[1]:
            found.source = found.source[0], found.state.have
            self.prefixes.share(*found.source, found.tokens - found.state.have)

    def drop(
        self, session: SessionId, computed: Mapping[LayerRange, Prefix] | None = None, *, moved: bool = False
    ) -> bool:
        """Free a finished session, and cache the KV of its ``computed`` prefixes, or else of its prompt.

        Returns False for an unknown session. ``moved`` means that the request continues elsewhere.
        """
        prompts = {key[1]: self._prompts.pop(key) for key in list(self._prompts) if key[0] == session}
        ended = {key: found for key, found in self._table.items() if key[0] == session}
        for key, found in ended.items():
            self._forget(key)
            whole = (prompts if computed is None else computed).get(found.layers, Prefix())
            prefix = whole.computed(found.state.have)
            last = found.last if prefix.tokens >= prefix.schedule.prompt_len else None
            with suppress(Busy):
                self.prefixes.keep(prefix, found.state, last, partial(self._new, found.layers))
            if moved:
                self.prefixes.note_move(whole)
            self.ledger.settle(since=found.since)
        return bool(ended)

    def rename(self, old: SessionId, new: SessionId, layers: LayerRange) -> None:
        """Transfer the KV state and the memory reservation of the session ``old`` to the session ``new``."""
        self._forget((new, layers))
        found = self._table[new, layers] = self._table.pop((old, layers))
        found.account.session = new
        found.account.give_up = partial(self._give_up, (new, layers))

    def measure(self) -> None:
        """Recompute the size charged for every session and cached prompt after the KV budget has changed.

        This is needed because the llama.cpp engine scales each state's charge with the budget.
        """
        for found in self._table.values():
            found.source = None
            self.ledger.book(found.account, max(found.state.bytes_for(found.tokens), found.nbytes))
        self.prefixes.measure()

    def never_cache(self, session: SessionId, layers: LayerRange) -> None:
        """Exclude this state from the prefix cache when its session ends."""
        self._prompts.pop((session, layers), None)

    def expire(self, now: float, waiting: Collection[SessionId] = ()) -> list[SessionId]:
        """Remove expired cached prompts, and sessions idle for `SESSION_TIMEOUT_S`. Return the ids of those sessions.

        The sessions in ``waiting`` have a queued step and never expire, however long that step waits.
        """
        self.ledger.now = now
        self.prefixes.expire()
        silent = (key for key, found in self._table.items() if now >= found.account.used_at + SESSION_TIMEOUT_S)
        gone = [key for key in silent if key[0] not in waiting]
        for key in gone:
            self._forget(key)
            self._prompts.pop(key, None)
        return [session for session, _ in gone]

    def _admit(self, key: _Key, tokens: int, now: float, *, failover: bool = False) -> WorkerSession[StateT]:
        session, layers = key
        ledger = self.ledger
        ledger.now = now
        since, _ = self.prefixes.history(self._prompts.get(key, Prefix()))
        made = WorkerSession(layers, self._new(layers), tokens, since)
        made.account = Account(Use.SESSION, partial(self._give_up, key), now, session)
        charge = made.state.bytes_for(tokens)
        if not ledger.reserve_session(made.account, charge, since, failover=failover):
            free_bytes = max(0, ledger.budget_bytes - ledger.total(Use.SESSION))
            if charge <= free_bytes:
                raise Busy(f"no room: {tokens} tokens of {layers} take {charge >> 20} MB, which other programs use")
            raise Busy(
                f"no room: {tokens} tokens of {layers} take {charge >> 20} MB,"
                f" {free_bytes >> 20} of {ledger.budget_bytes >> 20} MB are free"
            )
        made.state.reserve(tokens)
        self._table[key] = made
        return made

    def _with_headroom(self, found: WorkerSession[StateT], tokens: int) -> int:
        """Return the tokens to reserve for a session that has outgrown its reservation and needs ``tokens``."""
        granted = tokens + (found.tokens - tokens) % GROW_TOKENS
        if found.state.bytes_for(granted) > self.ledger.budget_bytes:
            return max(tokens, most_tokens(found.state, self.ledger.budget_bytes))
        return granted

    def _grow(self, found: WorkerSession[StateT], granted: int, now: float, *, failover: bool) -> None:
        ledger = self.ledger
        ledger.now = now
        charge = found.state.bytes_for(granted)
        needs_more = charge > found.account.size_bytes
        if needs_more and not ledger.reserve_session(found.account, charge, found.since, failover=failover):
            raise Busy(f"full: no memory for more than {found.tokens} tokens of this session")
        found.tokens = granted
        found.state.reserve(granted)

    def _forget(self, key: _Key) -> None:
        if key in self._table:
            self.ledger.release(self._remove(key).account)

    def _give_up(self, key: _Key, *_: Loss | int | EvictionCause) -> None:
        self._remove(key)
        self.evicted += 1

    def _remove(self, key: _Key) -> WorkerSession[StateT]:
        found = self._table.pop(key)
        if found.source:
            self.prefixes.share(found.source[0])
        return found
