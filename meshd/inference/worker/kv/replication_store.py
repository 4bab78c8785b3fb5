"""Receives the KV caches that other nodes replicate to this engine for failover (`replicated_cache.py`), within the KV budget.

What does not fit moves to a spill file. Only if the disk cannot take it does a cache evict old chats, or stay
incomplete. An engine that keeps every position rejects a chunk that omits its sliding-window layers. The module raises
BadTensor for an invalid chunk, and Busy when it is out of space.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from msgspec import structs

from meshd.errors import BadTensor, Busy, NeedRows
from meshd.inference.breakpoints import Marks, marks_up_to
from meshd.inference.engine import FAILOVER_GRACE_S, BeginCopy, Export, Exported, ExportSnapshot, MarkCopy, StorePiece
from meshd.inference.misses import EvictionCause
from meshd.inference.worker.copy_pieces import PieceFormat
from meshd.inference.worker.copying_stage import StateFormat
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.ledger import Account, KvLedger, Loss, Use
from meshd.inference.worker.kv.records import QUEUE_BYTES, RecordFile, SpillFailed, SpillSpaceShort
from meshd.inference.worker.kv.replicated_cache import ReplicatedCache, ReplicatedLayer
from meshd.inference.worker.kv.retention import SnapshotRetention
from meshd.vocabulary import SessionId

# The caches of finished requests stay on disk while the spill file holds at most this multiple of the KV budget.
_DISK_FACTOR: Final = 4

StandingCopy = tuple[ReplicatedCache, Use, float]


class ReplicationStore:
    """The replicated KV caches in one engine. ``model`` identifies the model and the layout.

    They are stored in ``blocks``, or else in ``file``. An engine that does not compute on blocks gets a store for these
    caches alone. A chunk waits up to ``disk_wait_s`` while the disk is behind.
    """

    def __init__(
        self,
        model: str,
        form: StateFormat,
        ledger: KvLedger,
        blocks: BlockStore | None = None,
        *,
        file: RecordFile | None = None,
        disk_wait_s: float = 0.0,
    ) -> None:
        self._file = file
        self._disk_wait_s = disk_wait_s
        self._losses = 0  # The caches reflect this many of the file's lost records.
        self.pieces = PieceFormat(model, form)
        widths = {layer: width for layer, (width, _) in enumerate(form.sizes(form.layers), form.layers.start)}
        self.blocks = blocks or BlockStore.of_planes(widths, frozenset(form.windows(form.layers)))
        self._form = form
        self.ledger = ledger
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
        self.drop_lost()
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
            self._book(ask.session, Use.PASSING if ask.passing else Use.COPY)
            if ask.base and ask.base != ask.session and self._is_superseded(ask.base, ask):
                self._book(ask.base, Use.RESTORED_COPY)
            with self._growing(ask.session, 0):
                pass  # What the cache has inherited must fit too.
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

        Each cache is charged for the blocks that it shares, so that is necessary if both would not fit in the budget.
        """
        base = self.copies[session]
        if self._accounts[session].use is Use.COPY or not _has_layers(base, ask):
            return False
        is_replaced = self.ledger.borrows and self._is_superseded(session, ask)
        return is_replaced or base.bytes_before(ask.shared) > self.ledger.free_bytes

    def _is_superseded(self, session: SessionId, ask: BeginCopy) -> bool:
        """Whether ``ask`` begins the next turn of a finished ``session``, whose cache is then not worth moving to disk."""
        base = self.copies.get(session)
        if base is None or self._accounts[session].use is not Use.ENDED_COPY:
            return False
        return _has_layers(base, ask) and 2 * ask.shared > base.end

    def store_untrusted(self, ask: StorePiece) -> int:
        """Validate and store a KV chunk, and return its end position. For a snapshot, this is the snapshot's position."""
        rows, numbers = self.pieces.read_untrusted(ask), range(ask.layers.start, ask.layers.end)
        self.drop_lost()
        copy = self.copies.get(ask.session)
        if copy is None or not all(layer in copy.layers for layer in numbers):
            raise Busy("no memory for this replicated KV cache")
        if rows.n and any(copy.layers[layer].end < rows.start for layer in numbers):
            if copy.was_cut:
                raise Busy("the disk has lost a part of this replicated KV cache")
            raise BadTensor(f"a piece from position {rows.start} leaves a gap in its copy")
        with self._growing(ask.session, copy.growth_bytes(ask.layers, rows)):
            if rows.n:
                copy.append(ask.layers, rows)
            else:
                copy.add_snapshots(ask.layers, rows.start, rows.snapshots)
        return rows.start + rows.n

    def export(self, ask: Export | ExportSnapshot) -> Exported:
        """Export a chunk of the replicated KV cache ``ask.source``, without the memory of a session. Raises NeedRows."""
        self.drop_lost()
        copy = self.copies.get(ask.source) if ask.source else None
        if copy is None:
            raise NeedRows(0)
        try:
            if isinstance(ask, Export):
                end = copy.reach(ask.part, 0, ask.end)
                return self.pieces.export(ask, end, lambda most: copy.chunk(ask.part, ask.start, most, end))
            position = copy.reach(ask.part, 0, ask.position)
            if ask.layer >= ask.part.end:
                return Exported(position, b"", ask.layer)
            if not position:
                raise NeedRows(0)
            return self.pieces.export_snapshot(ask, position, partial(copy.snapshot, position=position))
        except SpillFailed:
            raise NeedRows(0) from None

    @contextmanager
    def _growing(self, session: SessionId, more_bytes: int) -> Iterator[None]:
        """Make space for the ``more_bytes`` that the block adds to a cache. Raises Busy, also if that evicts the cache."""
        fits = self.ledger.fits_copy(more_bytes, self._accounts[session])
        obstacle = "" if fits else self._disk_obstacle(more_bytes)
        refusal = Busy(f"no memory for this replicated KV cache, and {obstacle or 'no space on the disk'}")
        if obstacle and not (self.ledger.reserve_copy(more_bytes) and session in self.copies):
            raise refusal
        try:
            yield
        finally:
            self._book(session)
        if not (fits or obstacle):
            self.ledger.settle(EvictionCause.COPY)
        if session not in self.copies:
            raise refusal

    def _disk_obstacle(self, more_bytes: int) -> str:
        """Return why the spill file cannot take ``more_bytes`` now, or "" if it can."""
        if self._file is None:
            return "this engine uses no disk"
        while self._is_disk_crowded(more_bytes) and self._drop_oldest_spilled():
            pass
        while True:
            try:
                self._file.flush(QUEUE_BYTES, self._disk_wait_s)
                self._file.check(more_bytes)
            except SpillSpaceShort as error:
                if not self._drop_oldest_spilled():
                    return str(self._file.warn(str(error)))
            except SpillFailed as error:
                return str(error)
            else:
                return ""

    def _is_disk_crowded(self, more_bytes: int) -> bool:
        """Return whether ``more_bytes`` would take the spill file beyond the size that finished requests may keep."""
        if self._file is None:
            return False
        is_large = self._file.stored_bytes > _DISK_FACTOR * self.ledger.budget_bytes
        return is_large or self._file.grows_into_reserve(more_bytes)

    def _is_dispensable(self, account: Account) -> bool:
        """Return whether no failover can need a replicated KV cache any more."""
        is_old = account.use is Use.ENDED_COPY and self.ledger.now >= account.used_at + FAILOVER_GRACE_S
        return is_old or account.use is Use.RESTORED_COPY

    def _drop_oldest_spilled(self) -> bool:
        """Discard the oldest spilled cache that no failover can need any more. Return False if there is none."""
        old = (
            (account.used_at, session)
            for session, account in self._accounts.items()
            if self.copies[session].spilled_end and self._is_dispensable(account)
        )
        if oldest := min(old, default=None):
            self.end(oldest[1], keep=False)
        return oldest is not None

    def drop_lost(self) -> None:
        """Remove from all caches what the spill file has lost."""
        if self._file is not None and self._file.losses != self._losses:
            self._losses = self._file.losses
            for session, copy in self.copies.items():
                copy.drop_lost()
                self._book(session)

    def spill_all(self) -> None:
        """Move all caches to the spill file. Raises SpillFailed."""
        for session in self.copies:
            try:
                self._spill(session, self.copies[session].nbytes, snapshots=True)
            finally:
                self._book(session)

    def _spill(self, session: SessionId, wanted_bytes: int, *, snapshots: bool) -> None:
        if self._file is not None:
            self.copies[session].spill(self._file, wanted_bytes, snapshots=snapshots)

    def end(self, session: SessionId, *, keep: bool) -> None:
        """End a session's replication, and either ``keep`` its KV as evictable or discard it."""
        if session in self.copies and keep:
            self._book(session, Use.ENDED_COPY).used_at = self.ledger.now
        elif session in self.copies:
            del self.copies[session]
            if account := self._accounts.pop(session, None):
                self.ledger.release(account)

    @contextmanager
    def handing_over(self, session: SessionId) -> Iterator[None]:
        """Let a replicated KV cache be evicted first, while its session reserves the memory to adopt the blocks.

        Otherwise the session would evict other caches for memory that it shares with this one. The caller must hold a
        reference to the cache.
        """
        former_use = self._accounts[session].use
        self._book(session, Use.RESTORED_COPY)
        try:
            yield
        except Busy:
            if session in self.copies:
                self._book(session, former_use)
            raise

    def restored(self, session: SessionId, end: int, *, is_fully_restored: bool) -> None:
        """Update the memory accounting after a session was restored up to ``end`` from its replicated KV cache.

        A cache that ``is_fully_restored`` is evicted first. This does nothing if the cache was evicted during the restore.
        """
        if copy := self.copies.get(session):
            copy.drop_before(end if copy.is_passing else 0)
            self._book(session, Use.RESTORED_COPY if is_fully_restored else None)

    def drop_restored(self) -> None:
        """Discard the replicated KV caches whose sessions have been restored."""
        for session in [session for session, each in self._accounts.items() if each.use is Use.RESTORED_COPY]:
            self.end(session, keep=False)

    def _book(self, session: SessionId, use: Use | None = None) -> Account:
        if session not in self._accounts:
            self._accounts[session] = Account(Use.COPY, partial(self._give_up, session), self.ledger.now)
        self.ledger.book(self._accounts[session], self.copies[session].nbytes, use)
        return self._accounts[session]

    def _give_up(self, session: SessionId, loss: Loss, missing_bytes: int, _why: EvictionCause) -> int | None:
        copy = self.copies[session]
        is_spill = loss in (Loss.BLOCKS, Loss.RAM)
        if is_spill and self._is_dispensable(self._accounts[session]) and self._is_disk_crowded(missing_bytes):
            return copy.nbytes  # The ledger evicts it in its turn instead.
        if loss is Loss.STATE:
            del self.copies[session], self._accounts[session]
            return None
        if is_spill:
            with suppress(SpillFailed):  # The file shows a warning, and the ledger evicts something else.
                self._spill(session, missing_bytes, snapshots=loss is Loss.RAM)
        elif loss is Loss.MARKS and (copy.marks or copy.recurrent):
            copy.drop_marks()
        else:
            copy.slide()
        return copy.nbytes


def _has_layers(copy: ReplicatedCache, ask: BeginCopy) -> bool:
    return copy.layers.keys() == set(range(ask.layers.start, ask.layers.end))
