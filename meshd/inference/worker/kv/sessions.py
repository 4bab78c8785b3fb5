"""A worker's KV cache manager: the session table, reservations against one budget, and eviction.

Independent of tensors and clocks. A given factory makes each session's state (KV and boundary log, one object).

Rules:

* A session's first run reserves ``reserve_tokens`` in all. It then grows by `GROW_TOKENS`, or by what is left. A refusal
  raises Busy ("full" for growth); the chain then decides which session gives way (`chain/relay/hops.py`).
* When space is needed, sessions idle for `IDLE_S` are evicted in LRU order. This costs only time: the next step gets NeedRows,
  and the rows are re-sent.
* A session ends on `drop`, or `SILENT_S` after its last run. `drop` caches a chat's prompt and answer, or else the prompt
  given to `begin` (`prefix_cache`), and later sessions start from a copy. An unfinished prompt's whole blocks are cached, so a
  retry resumes there.
* The prefix cache uses only free memory. It is evicted before any session is evicted or refused.
* A complete prompt is cached with its last output. A repeat (a retry, another seed) with the same row computes nothing.
* A session has one state for each range: a node may be two hops of a route. A run of overlapping layers replaces a state.

Invariant: charges stay within the budget unless a state outgrows its reservation, when it is charged its real size. Units: bytes,
tokens, seconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Generic, Protocol, TypeVar, runtime_checkable

from meshd.errors import Busy, NeedRows
from meshd.inference.worker.kv.prefix_cache import Prefix, PrefixCache
from meshd.links.codec import MAX_POSITION
from meshd.planning.node_memory import NO_RESERVE, CopyReserve
from meshd.vocabulary import LayerRange, SessionId

GROW_TOKENS: Final = 256
IDLE_S: Final = 10.0
SILENT_S: Final = 600.0  # a stage behind a slow one waits for minutes between two chunks of a prompt
_RELEASED_PART: Final = (
    8  # a full cache gives up this part of the budget at once, or a pool would be compacted for each session
)
MAX_PROMPTS: Final = 1024  # sessions whose prompt is remembered


class State(Protocol):
    """A session's KV cache in a stage, for positions ``[0, have)``."""

    @property
    def have(self) -> int: ...

    @property
    def nbytes(self) -> int: ...

    def truncate(self, n: int) -> None:
        """Forget positions from ``n`` on, or more where a state cannot be cut there."""
        ...

    def reserve(self, tokens: int) -> None:
        """Make the next buffers at least this long."""
        ...

    def bytes_for(self, tokens: int) -> int:
        """Return the size in bytes at that length."""
        ...

    def copy_from(self, source: Any, tokens: int) -> None:
        """Copy the first ``tokens`` positions of a state of the same kind into this empty one, or fewer where a
        state cannot be cut there. Raises Busy."""
        ...


@runtime_checkable
class MarkableState(Protocol):
    """A `State` that cannot go back to every position (`inference/marks.py`)."""

    def mark(self, evict: Callable[[], bool] = bool, /) -> None:
        """Keep a lasting checkpoint of the present position, if there is space. ``evict`` may make some."""
        ...


def most_tokens(empty: State, budget_bytes: int) -> int:
    """Return the largest number of tokens at which a state like ``empty`` fits ``budget_bytes``."""
    return bisect_right(range(1, MAX_POSITION + 1), budget_bytes, key=empty.bytes_for)


_Key = tuple[SessionId, LayerRange]
StateT = TypeVar("StateT", bound=State)


@dataclass(frozen=True, slots=True)
class LastRow:
    """A prompt's last position: the row that came in and the one that went out (``drawn``: logits to draw from)."""

    row: Any
    output: Any
    drawn: bool
    nbytes: int


@dataclass(frozen=True, slots=True)
class Prompt(Generic[StateT]):
    """A prefix cache entry. ``last`` is of the position before ``prompt_len``."""

    state: StateT
    last: LastRow | None
    prompt_len: int


@dataclass(slots=True)
class WorkerSession(Generic[StateT]):
    """One session's state over ``layers``; ``tokens`` is what is granted."""

    layers: LayerRange
    state: StateT
    tokens: int
    charge_bytes: int
    last_used: float
    last: LastRow | None = None
    latest: tuple[int, LastRow] | None = None  # of a state that cannot be truncated: its last position
    snapshots: dict[int, Sequence[bytes | memoryview]] = field(default_factory=dict)  # being exported, by position
    final: int = MAX_POSITION  # positions from here on hold guesses

    @property
    def nbytes(self) -> int:
        exported = sum(len(snapshot) for layers in self.snapshots.values() for snapshot in layers)
        return self.state.nbytes + (self.last.nbytes if self.last else 0) + exported


class Sessions(Generic[StateT]):
    """The session table. ``new`` makes an empty state, which takes no memory yet."""

    def __init__(
        self,
        budget_bytes: int,
        *,
        new: Callable[[LayerRange], StateT],
        prefixes: PrefixCache[Prompt[StateT]] | None = None,
    ) -> None:
        self.prefixes: PrefixCache[Prompt[StateT]] = PrefixCache(0, 0.0) if prefixes is None else prefixes
        self._prompts: OrderedDict[_Key, Prefix] = OrderedDict()
        self.budget_bytes = budget_bytes
        self._space_bytes: int | None = None
        self._reserve = NO_RESERVE
        self.occupied_bytes = 0  # of the space, by another engine
        self.used_bytes = 0
        self.evicted = 0
        self._new = new
        self._table: OrderedDict[_Key, WorkerSession[StateT]] = OrderedDict()  # in LRU order

    def __len__(self) -> int:
        return len(self._table)

    def get(self, session: SessionId, layers: LayerRange) -> WorkerSession[StateT] | None:
        """The session's state over exactly these layers, if it is here."""
        return self._table.get((session, layers))

    def begin(
        self, session: SessionId, layers: LayerRange, prefix: Prefix, *, most: int, tokens: int, now: float
    ) -> int:
        """Start a session from the prefix cache; return the positions reused, at most ``most``.

        Returns 0 if memory is short: only the first run can be refused. An identical prompt is restored in full, for `recall`.
        """
        if (session, layers) in self._table:
            return 0
        self._prompts[session, layers] = prefix
        while len(self._prompts) > MAX_PROMPTS:
            self._prompts.popitem(last=False)
        found = self.prefixes.find(prefix, now)
        if found is None:
            return 0
        kept, have = found
        try:
            made = self._admit(session, layers, max(tokens, have), now)
            if self.prefixes.holds(kept):
                made.state.copy_from(kept.state, have)
            else:  # it was evicted for this session, so there is no space for both
                made.state = kept.state
                made.state.truncate(have)
                made.state.reserve(made.tokens)
        except Busy:
            self._forget((session, layers))
            return 0
        have = made.state.have
        made.last = kept.last if have == prefix.tokens == kept.prompt_len else None
        self.touch(session, layers, now)
        return min(have, most)

    def is_prefilling(self, session: SessionId, layers: LayerRange) -> bool:
        """Whether a session has begun, and still lacks some of its prompt."""
        found = self.get(session, layers)
        prefix = self._prompts.get((session, layers))
        return prefix is not None and (found is None or found.state.have < prefix.tokens)

    def recall(self, session: SessionId, layers: LayerRange, position: int) -> LastRow | None:
        """Return the cached output of ``position``, if that is the prompt's last and is computed."""
        found, prefix = self.get(session, layers), self._prompts.get((session, layers))
        if found is None or prefix is None or not position + 1 == prefix.tokens <= found.state.have:
            return None
        return found.last

    def remember(self, session: SessionId, layers: LayerRange, position: int, last: Callable[[], LastRow]) -> None:
        """Keep the input and output row (``last()``) of ``position``, if it ends a prompt that will be cached."""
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
    ) -> WorkerSession[StateT]:
        """Return the session, truncated at ``start``, with space up to ``start + n``. Raises NeedRows, Busy."""
        found = self.get(session, layers)
        if found is None:
            for key in [key for key in self._table if key[0] == session and key[1].overlaps(layers)]:
                self._forget(key)
        if start > (have := found.state.have if found else 0):
            raise NeedRows(have)
        if found is None:
            found = self._admit(session, layers, max(start + n, reserve_tokens), now)
        elif start + n > found.tokens:
            self._grow(session, found, start + n, now)
        found.last_used = now
        self._table.move_to_end((session, layers))
        found.state.truncate(start)
        if found.state.have < start:
            raise NeedRows(found.state.have)
        return found

    def touch(self, session: SessionId, layers: LayerRange, now: float) -> None:
        """Mark the session as used and charge its real size."""
        found = self.get(session, layers)
        if found is None:
            return
        found.last_used = now
        self._table.move_to_end((session, layers))
        self._charge(found, max(found.charge_bytes, found.nbytes))

    def drop(self, session: SessionId, computed: Mapping[LayerRange, Prefix] | None = None) -> bool:
        """Free an ended session, and put the KV of its ``computed`` prefixes, or else of its prompt, into the prefix cache.

        False if it is unknown.
        """
        prompts = {key[1]: self._prompts.pop(key) for key in list(self._prompts) if key[0] == session}
        ended = {key: found for key, found in self._table.items() if key[0] == session}
        for key, found in ended.items():
            self._forget(key)
            whole = (prompts if computed is None else computed).get(found.layers, Prefix())
            prefix = self.prefixes.fitting(whole.computed(found.state.have), self._new(found.layers).bytes_for)
            with suppress(Busy):
                self._keep(found, prefix, found.last if prefix.tokens >= prefix.schedule.prompt_len else None)
        return bool(ended)

    def rename(self, old: SessionId, new: SessionId, layers: LayerRange) -> None:
        """Give the state of one session, with its reservation, to another."""
        self._forget((new, layers))
        self._table[new, layers] = self._table.pop((old, layers))

    def resize(self, budget_bytes: int, cache_bytes: int) -> None:
        """Change the budgets. Sessions keep what they were granted. Cached prompts go at once, so that pools can shrink."""
        self.budget_bytes = budget_bytes
        self.prefixes.resize(cache_bytes)
        self.trim_prefixes()

    def limit_caches(self, space_bytes: int | None, occupied_bytes: int, reserve: CopyReserve = NO_RESERVE) -> None:
        """Set the memory limit for the prefix cache and KV copies (`space_bytes`). None means the KV budget."""
        self._space_bytes = space_bytes
        self.occupied_bytes = occupied_bytes
        self._reserve = reserve

    def recharge(self) -> None:
        """Ask every state for its size again: llama.cpp's sizes are shares of the budget."""
        for found in self._table.values():
            self._charge(found, max(found.state.bytes_for(found.tokens), found.nbytes))
        self.prefixes.measure(lambda kept: kept.state.nbytes + (kept.last.nbytes if kept.last else 0))

    def trim_prefixes(self) -> None:
        """Evict the cached prompts that exceed the space."""
        self.prefixes.release(-self.free_bytes)

    def evict_prefix(self) -> bool:
        """Evict the cached prompt that is longest unused. False if there is none."""
        return self.prefixes.release(1) > 0

    def never_cache(self, session: SessionId, layers: LayerRange) -> None:
        """Keep nothing of this state when its session ends."""
        self._prompts.pop((session, layers), None)

    @property
    def space_bytes(self) -> int:
        """The limit in bytes up to which the prefix cache and KV copies may fill the memory.

        Sessions are limited only by the budget.
        """
        space_bytes = self.budget_bytes if self._space_bytes is None else self._space_bytes
        if reserved_bytes := self._reserve.beside(self.used_bytes):
            return max(0, min(space_bytes, self.budget_bytes - reserved_bytes))
        return space_bytes

    @property
    def vacant_bytes(self) -> int:
        """The part of `space_bytes` that no other engine still occupies, and so can be allocated at once."""
        return self.space_bytes - self.occupied_bytes

    @property
    def free_bytes(self) -> int:
        """The bytes of `space_bytes` that neither sessions nor the prefix cache use."""
        return self.space_bytes - self.used_bytes - self.prefixes.used_bytes

    def _forget(self, key: _Key) -> None:
        found = self._table.pop(key, None)
        if found is not None:
            self.used_bytes -= found.charge_bytes

    def _keep(self, ended: WorkerSession[StateT], prefix: Prefix, last: LastRow | None) -> None:
        """Put an ended session's KV into the prefix cache.

        It is copied, because the session's own buffers are sized for its longest possible answer. Without space for both at
        once, the state itself is cached.
        """
        state = self._new(ended.layers)
        more_bytes = last.nbytes if last else 0
        if self.prefixes.wants(prefix, state.bytes_for(prefix.tokens) + more_bytes, ended.last_used):
            if self.used_bytes + ended.charge_bytes + state.bytes_for(prefix.tokens) <= self.budget_bytes:
                self.prefixes.release(ended.charge_bytes + state.bytes_for(prefix.tokens) - self.free_bytes)
                state.copy_from(ended.state, prefix.tokens)
            else:
                state = ended.state
                state.truncate(prefix.tokens)
            if not (prefix := prefix.computed(state.have)).ids:
                return
            self.prefixes.keep(
                prefix, Prompt(state, last, prefix.schedule.prompt_len), state.nbytes + more_bytes, ended.last_used
            )
            self.trim_prefixes()

    def expire(self, now: float, waiting: Collection[SessionId] = ()) -> list[SessionId]:
        """Expire unused prompts and sessions silent for `SILENT_S`; return those sessions.

        Sessions in ``waiting`` have a queued step and never expire, however long it waits.
        """
        self.prefixes.expire(now)
        gone = [
            key for key, found in self._table.items() if now >= found.last_used + SILENT_S and key[0] not in waiting
        ]
        for key in gone:
            self._forget(key)
            self._prompts.pop(key, None)
        return [session for session, _ in gone]

    def _admit(self, session: SessionId, layers: LayerRange, tokens: int, now: float) -> WorkerSession[StateT]:
        state = self._new(layers)
        charge = state.bytes_for(tokens)
        if not self._make_space(charge, now, keep=session):
            raise Busy(
                f"no room: {tokens} tokens of {layers} take {charge >> 20} MB,"
                f" {max(0, self.budget_bytes - self.used_bytes) >> 20} of {self.budget_bytes >> 20} MB are free"
            )
        state.reserve(tokens)
        made = WorkerSession(layers, state, tokens, 0, now)
        self._table[session, layers] = made
        self._charge(made, charge)
        return made

    def _grow(self, session: SessionId, found: WorkerSession[StateT], tokens: int, now: float) -> None:
        steps = -(-(tokens - found.tokens) // GROW_TOKENS)
        granted = found.tokens + steps * GROW_TOKENS
        if found.state.bytes_for(granted) > self.budget_bytes:
            granted = max(tokens, most_tokens(found.state, self.budget_bytes))
        charge = max(found.state.bytes_for(granted), found.charge_bytes)
        if charge > found.charge_bytes and not self._make_space(charge - found.charge_bytes, now, keep=session):
            raise Busy(f"full: no memory for more than {found.tokens} tokens of this session")
        found.tokens = granted
        found.state.reserve(granted)
        self._charge(found, charge)

    def _charge(self, found: WorkerSession[StateT], charge_bytes: int) -> None:
        self.used_bytes += charge_bytes - found.charge_bytes
        found.charge_bytes = charge_bytes

    def _make_space(self, needed: int, now: float, *, keep: SessionId) -> bool:
        """Evict as few idle sessions as are needed; none when even all of them would not do."""
        missing = self.used_bytes + self.prefixes.used_bytes + needed - self.budget_bytes
        if missing > 0:
            missing -= self.prefixes.release(max(missing, self.budget_bytes // _RELEASED_PART))
        going: list[_Key] = []
        for key, found in self._table.items():
            if missing <= 0 or now < found.last_used + IDLE_S:
                break
            if key[0] != keep:
                going.append(key)
                missing -= found.charge_bytes
        if missing > 0:
            return False
        for key in going:
            self._forget(key)
            self.evicted += 1
        return True
