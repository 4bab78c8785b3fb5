"""Receives the KV caches that other nodes replicate to this engine for failover (`replicated_cache.py`), within the KV budget.

An engine that keeps every position rejects a chunk that omits its sliding-window layers. The module raises BadTensor
for an invalid chunk, and Busy when it is out of space.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from msgspec import structs

from meshd.errors import BadTensor, Busy
from meshd.inference.breakpoints import Marks, marks_up_to
from meshd.inference.engine import BeginCopy, MarkCopy, StorePiece
from meshd.inference.misses import EvictionCause
from meshd.inference.worker.copy_pieces import PieceFormat
from meshd.inference.worker.copying_stage import StateFormat
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.ledger import Account, KvLedger, Loss, Use
from meshd.inference.worker.kv.replicated_cache import ReplicatedCache, ReplicatedLayer
from meshd.inference.worker.kv.retention import SnapshotRetention
from meshd.vocabulary import SessionId

StandingCopy = tuple[ReplicatedCache, Use, float]


class ReplicationStore:
    """The replicated KV caches in one engine. ``model`` identifies the model and the layout.

    They are stored in ``blocks``. An engine that does not compute on blocks gets a store for these caches alone.
    """

    def __init__(self, model: str, form: StateFormat, ledger: KvLedger, blocks: BlockStore | None = None) -> None:
        self.pieces = PieceFormat(model, form)
        widths = {layer: width for layer, (width, _) in enumerate(form.sizes(form.layers), form.layers.start)}
        self.blocks = blocks or BlockStore.of_planes(widths, frozenset(form.windows(form.layers)))
        self._form = form
        self._ledger = ledger
        self.copies: dict[SessionId, ReplicatedCache] = {}
        self._accounts: dict[SessionId, Account] = {}

    @property
    def standing(self) -> dict[SessionId, StandingCopy]:
        """Each replicated KV cache with its ledger category and last use time, in the form that `adopt` takes."""
        return {session: (self.copies[session], each.use, each.used_at) for session, each in self._accounts.items()}

    def adopt(self, copies: dict[SessionId, StandingCopy]) -> None:
        """Take over the replicated KV caches in ``copies``, which must be in `blocks`, and leave that dict empty."""
        while copies:
            session, (self.copies[session], use, used_at) = copies.popitem()
            self._book(session, use).used_at = used_at

    def get(self, session: SessionId) -> ReplicatedCache | None:
        return self.copies.get(session)

    def begin(self, ask: BeginCopy) -> int:
        """Create or reopen a replicated KV cache, and return the first position that it is missing."""
        if ask.base in self.copies and ask.session not in self.copies and self._takes_place_of(ask.base, ask):
            self.copies[ask.session] = self.copies[ask.base]
            self.end(ask.base, keep=False)
            ask = structs.replace(ask, base=ask.session)
        copy = self.copies.setdefault(ask.session, ReplicatedCache(self.blocks))
        base, cut = self.copies.get(ask.base or ask.session, copy), ask.base == ask.session
        if cut or not copy.layers:
            copy.marks = marks_up_to(base.marks, ask.shared)
            copy.dropped_marks = marks_up_to(base.dropped_marks, ask.shared)
        numbers = range(ask.layers.start, ask.layers.end)
        fresh = {layer for layer in numbers if cut or layer not in copy.layers or not copy.layers[layer].end}
        inherited = fresh & base.layers.keys()
        spans = self._form.windows(ask.layers)
        copy.layers |= {
            layer: ReplicatedLayer(ask.first, ask.first, spans.get(layer, 0)) for layer in fresh - inherited
        }
        copy.recurrent |= {
            layer for layer, (_, size) in zip(numbers, self._form.sizes(ask.layers), strict=True) if size
        }
        if ask.layers.end in base.logs and (cut or ask.layers.end not in copy.logs):
            copy.logs[ask.layers.end] = base.logs[ask.layers.end].up_to(ask.shared)
        copy.is_passing = ask.passing
        try:
            copy.inherit(base, inherited, ask.shared)
            self._reserve(ask.session, 0, self._book(ask.session, Use.PASSING if ask.passing else Use.COPY))
        except Busy:
            self.end(ask.session, keep=False)
            raise
        end = min(copy.layers[layer].end for layer in numbers)
        return min(copy.layers[layer].lacks_from(end) for layer in numbers)

    def mark(self, ask: MarkCopy) -> Marks:
        """Add cache breakpoints to a replicated KV cache, and return those that have no snapshot yet."""
        copy = self.copies.get(ask.session, ReplicatedCache(self.blocks))
        copy.mark(ask.marks)
        copy.retention = SnapshotRetention(ask.prompt_len, ask.lead_tokens)
        return copy.lacking_marks(ask.layers)

    def _takes_place_of(self, session: SessionId, ask: BeginCopy) -> bool:
        """Whether a new replicated KV cache should take over the cache of ``session`` instead of sharing its prefix.

        Each cache is charged for the blocks that it shares, so that is necessary if both would not fit in the budget. A
        chat's next turn may arrive before the previous turn's replication has ended. This method may then raise Busy,
        and the sender retries.
        """
        base = self.copies[session]
        ledger = self._ledger
        shared_bytes = base.bytes_before(ask.shared)
        if self._accounts[session].use is Use.COPY:
            if ledger.borrows and not ledger.reserve_copy(shared_bytes + ledger.occupied_bytes):
                raise Busy("no memory for a replicated KV cache beside its prefix")
            return False
        is_next_turn = 2 * shared_bytes > base.nbytes
        has_same_layers = base.layers.keys() == set(range(ask.layers.start, ask.layers.end))
        return has_same_layers and ((ledger.borrows and is_next_turn) or shared_bytes > ledger.free_bytes)

    def store_untrusted(self, ask: StorePiece) -> int:
        """Validate and store a KV chunk, and return its end position. For a snapshot, this is the snapshot's position."""
        rows, numbers = self.pieces.read_untrusted(ask), range(ask.layers.start, ask.layers.end)
        copy = self.copies.get(ask.session)
        if copy is None or not all(layer in copy.layers for layer in numbers):
            raise Busy("no memory for this replicated KV cache")
        self._reserve(ask.session, copy.growth_bytes(ask.layers, rows), self._accounts[ask.session])
        if not rows.n:
            copy.add_snapshots(ask.layers, rows.start, rows.snapshots)
            self._book(ask.session)
            return ask.start
        if any(copy.layers[layer].end < rows.start for layer in numbers):
            raise BadTensor(f"a piece from position {rows.start} leaves a gap in its copy")
        try:
            copy.append(ask.layers, rows)
        finally:
            self._book(ask.session)
        return rows.start + rows.n

    def _reserve(self, session: SessionId, more_bytes: int, account: Account) -> None:
        """Free space for ``more_bytes`` of a replicated KV cache. Raises Busy, also if that has evicted the cache."""
        if not self._ledger.reserve_copy(more_bytes, account) or session not in self.copies:
            raise Busy("no memory for this replicated KV cache")

    def end(self, session: SessionId, *, keep: bool) -> None:
        """End a session's replication, and either ``keep`` its KV as evictable or discard it."""
        if session in self.copies and keep:
            self._book(session, Use.ENDED_COPY).used_at = self._ledger.now
        elif session in self.copies:
            del self.copies[session]
            if account := self._accounts.pop(session, None):
                self._ledger.release(account)

    @contextmanager
    def handing_over(self, session: SessionId) -> Iterator[None]:
        """Let a replicated KV cache be evicted first, while its session reserves the memory to adopt the blocks.

        Otherwise the session would evict other caches for memory that it shares with this one. The caller must hold a
        reference to the cache.
        """
        account = self._accounts[session]
        former_use = account.use
        self._book(session, Use.RESTORED_COPY)
        try:
            yield
        except Busy:
            if session in self.copies:
                self._book(session, former_use)
            raise

    def restored(self, session: SessionId, end: int, *, failover: bool) -> None:
        """Update the memory accounting after a session was restored up to ``end`` from its replicated KV cache.

        This does nothing if the cache was evicted during the restore.
        """
        if copy := self.copies.get(session):
            copy.drop_before(end if copy.is_passing else 0)
            self._book(session, Use.RESTORED_COPY if failover else None)

    def drop_restored(self) -> None:
        """Discard the replicated KV caches whose sessions have been restored."""
        for session in [session for session, each in self._accounts.items() if each.use is Use.RESTORED_COPY]:
            self.end(session, keep=False)

    def _book(self, session: SessionId, use: Use | None = None) -> Account:
        if session not in self._accounts:
            self._accounts[session] = Account(Use.COPY, partial(self._give_up, session), self._ledger.now)
        self._ledger.book(self._accounts[session], self.copies[session].nbytes, use)
        return self._accounts[session]

    def _give_up(self, session: SessionId, loss: Loss, _missing_bytes: int, _why: EvictionCause) -> int | None:
        copy = self.copies[session]
        if loss is Loss.STATE:
            del self.copies[session], self._accounts[session]
            return None
        if loss is Loss.MARKS and (copy.marks or copy.recurrent):
            copy.drop_marks()
        else:
            copy.slide()
        return copy.nbytes
