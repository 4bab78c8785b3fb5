"""Stores the KV caches that other nodes replicate to this engine for failover. The code calls them copies.

A replicated cache is stored per layer, like the chunks that it arrives in (`copy_pieces.py`), as plain bytes outside
the engine's own memory. A snapshot of recurrent state is usable once all recurrent layers have it.

A sliding-window layer needs only its latest positions. A chunk omits such layers if the sender has already dropped
those positions, and the store also drops them when memory is short. An engine that keeps every position rejects such a
chunk.

This module does no I/O. It raises BadTensor for an invalid chunk, and Busy when it is out of space.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final

from msgspec import structs

from meshd import system
from meshd.errors import BadTensor, Busy
from meshd.inference.engine import BeginCopy, MarkCopy, StorePiece
from meshd.inference.marks import MAX_BREAKPOINTS, Marks, marks_up_to, with_marks
from meshd.inference.misses import EvictionCause
from meshd.inference.worker.copy_pieces import PieceFormat
from meshd.inference.worker.copying_stage import Bytes, StateFormat, StateRows
from meshd.inference.worker.kv.ledger import Account, KvLedger, Loss, Use
from meshd.inference.worker.kv.retention import SnapshotRetention
from meshd.models.sizes.kv_budget import REWIND_TOKENS
from meshd.vocabulary import LayerRange, SessionId

RESTORE_BYTES: Final = 2 << 20  # KV is restored in chunks of this size, which fit in the CPU cache.
# A standby keeps this much of the end of a session's boundary log, which is enough if the next stage fails too.
_LOG_TAIL_BYTES: Final = 64 << 20
# Growing buffers leave gaps of up to half their size in the heap. The ledger does not count those, so they are returned
# to the OS each time this much has been stored.
_TRIM_INTERVAL_BYTES: Final = 16 << 20


@dataclass(slots=True)
class _Column:
    """A buffer of one layer's replicated KV or boundary log, with ``width`` bytes per position in ``[first, end)``."""

    width: int
    first: int
    end: int
    data: bytearray = field(default_factory=bytearray)
    # Each recurrent state snapshot is keyed by the number of tokens that it covers.
    snapshots: dict[int, bytes] = field(default_factory=dict)

    def extend(self, start: int, end: int, data: Bytes) -> None:
        if end > self.end:
            self.data += data[(self.end - start) * self.width :]
            self.end = end

    def read(self, start: int, end: int) -> memoryview:
        return memoryview(self.data[(start - self.first) * self.width : (end - self.first) * self.width])

    def drop_before(self, start: int) -> None:
        start = max(self.first, min(start, self.end))
        del self.data[: (start - self.first) * self.width]
        self.first = start

    def up_to(self, end: int) -> _Column:
        end = max(self.first, min(end, self.end))
        snapshots = {at: snapshot for at, snapshot in self.snapshots.items() if at <= end}
        return _Column(self.width, self.first, end, self.data[: (end - self.first) * self.width], snapshots)


@dataclass(slots=True)
class _WindowPlane:
    """The replicated KV of a layer with a sliding window of ``span`` tokens.

    ``stretches`` are its contiguous ranges, in order.
    """

    width: int
    span: int
    stretches: list[_Column] = field(default_factory=list)

    def extend(self, start: int, end: int, data: Bytes) -> None:
        """Insert the KV of positions ``[start, end)``, and merge the ranges that become adjacent."""
        if not data:
            return
        before = [each for each in self.stretches if each.first <= start]
        after = self.stretches[len(before) :]
        if not before or before[-1].end < start:
            before.append(_Column(self.width, start, start))
        before[-1].extend(start, end, data)
        while after and after[0].first <= before[-1].end:
            joined = after.pop(0)
            before[-1].extend(joined.first, joined.end, memoryview(joined.data))
        self.stretches = before + after

    def reach(self, start: int, end: int) -> int:
        """Return the last position, at most ``end``, for which the whole sliding window can be restored, or 0.

        The session being restored already has its first ``start`` tokens.
        """
        ends = ((each.first, min(end, each.end)) for each in self.stretches)
        return max((at for first, at in ends if first <= max(start, at - self.span + 1) and first < at), default=0)

    def needed_from(self, end: int) -> int:
        """Return the first position whose KV is restored to a session that resumes at ``end``."""
        first = max((each.first for each in self.stretches if each.first < end), default=0)
        return max(first, end - self.span - REWIND_TOKENS)

    def read(self, start: int, end: int) -> memoryview:
        """Return the KV bytes of positions ``[start, end)``; empty if any is missing."""
        found = (each.read(start, end) for each in self.stretches if each.first <= start and end <= each.end)
        return next(found, memoryview(b""))

    def up_to(self, end: int) -> _WindowPlane:
        return _WindowPlane(self.width, self.span, [each.up_to(end) for each in self.stretches if each.first < end])

    def lacks_from(self, first: int, end: int) -> int:
        """Return the position from which the sender must resend KV to complete the sliding window at ``end``.

        The replicated cache covers the positions ``[first, end)``. The result is ``end`` if nothing is missing.
        """
        return end if self.reach(first, end) == end else max(first, end - self.span + 1)

    def slide(self, marks: Marks) -> None:
        """Keep only the latest sliding window and the windows at the cache breakpoints ``marks``."""
        latest = self.stretches[-1].end if self.stretches else 0
        for start, end in pairwise((0, *marks_up_to(marks, latest), latest)):
            self._drop(start, end - self.span - REWIND_TOKENS)

    def _drop(self, start: int, end: int) -> None:
        kept = []
        for each in self.stretches:
            if max(start, each.first) < min(end, each.end):
                kept.append(each.up_to(start))
                each.drop_before(end)
            kept.append(each)
        self.stretches = [each for each in kept if each.first < each.end]


@dataclass(slots=True)
class Copy:
    """One session's replicated KV cache and boundary logs on a standby.

    For a layer in ``windows``, ``planes`` only tracks the positions. Windows and snapshots are retained at the cache
    breakpoints in ``marks``. The breakpoints in ``dropped_marks`` were evicted for lack of space, and are not requested
    again.
    """

    planes: dict[int, _Column] = field(default_factory=dict)  # The KV buffers are keyed by layer.
    windows: dict[int, _WindowPlane] = field(default_factory=dict)
    # Each log of hidden states is keyed by the layer that takes them as input.
    logs: dict[int, _Column] = field(default_factory=dict)
    recurrent: set[int] = field(default_factory=set)
    marks: Marks = ()
    dropped_marks: Marks = ()
    retention: SnapshotRetention = field(default_factory=SnapshotRetention)
    is_passing: bool = False
    nbytes: int = 0

    def reach(self, layers: LayerRange, start: int, end: int) -> int:
        """Return the last position, at most ``end``, up to which this replicated cache can restore a session, or 0.

        The session runs ``layers``, and already has its first ``start`` tokens.
        """
        columns = [self.planes[layer] for layer in range(layers.start, layers.end) if layer in self.planes]
        if len(columns) < len(layers) or any(column.first > start for column in columns):
            return 0
        end = min(end, *(column.end for column in columns))
        windows = [window for layer, window in self.windows.items() if layer in layers]
        while (least := min((window.reach(start, end) for window in windows), default=end)) < end:
            end = least
        if self.recurrent.isdisjoint(range(layers.start, layers.end)):
            return end
        return max((at for at in self._whole_snapshots(layers) if at <= end), default=0)

    def bytes_before(self, position: int) -> int:
        return sum(column.width * (min(position, column.end) - column.first) for column in self.planes.values())

    def _whole_snapshots(self, layers: LayerRange) -> set[int]:
        """Return the positions at which every recurrent layer in ``layers`` has a snapshot."""
        return set.intersection(*(set(self.planes[layer].snapshots) for layer in self.recurrent if layer in layers))

    def mark(self, marks: Marks) -> None:
        self.marks = with_marks(self.marks, *(mark for mark in marks if mark not in self.dropped_marks))

    def lacking_marks(self, layers: LayerRange) -> Marks:
        """Return the cache breakpoints at which the recurrent layers in ``layers`` have no complete snapshot."""
        if not any(layer in layers for layer in self.recurrent):
            return ()
        held = self._whole_snapshots(layers)
        return tuple(sorted({*self.marks, *self.retention.lacking(held)} - held))[:MAX_BREAKPOINTS]

    def turn_snapshot(self, layers: LayerRange) -> int:
        """Return the position of the snapshot of ``layers`` that is kept for the next turn, or 0."""
        if not any(layer in layers for layer in self.recurrent):
            return 0
        return self.retention.for_next_turn(self._whole_snapshots(layers))

    def drop_marks(self) -> None:
        """Free the snapshots and windows that are kept only for cache breakpoints or other earlier positions."""
        self.dropped_marks = with_marks(self.dropped_marks, *self.marks)
        self.marks = ()
        for column in self.planes.values():
            column.snapshots = {at: column.snapshots[at] for at in sorted(column.snapshots)[-2:]}
        self.slide()

    def add_snapshots(self, layers: LayerRange, position: int, snapshots: Sequence[bytes]) -> None:
        """Store the recurrent states of some layers at ``position``, as part of a snapshot that arrives in chunks."""
        kept = {*self.marks, *self.retention.kept(self._whole_snapshots(layers) - {position}, position)}
        for layer, snapshot in enumerate(snapshots, layers.start):
            if snapshot:
                column = self.planes[layer]
                column.snapshots = {at: old for at, old in column.snapshots.items() if at in kept}
                column.snapshots[position] = snapshot

    def rows(self, layers: LayerRange, start: int, end: int) -> Iterator[StateRows]:
        """Yield the replicated KV for positions ``[start, end)`` of ``layers``, in consecutive chunks.

        Every chunk includes the snapshots at ``end``. Raises Busy if they have been evicted since the call to `reach`.
        """
        columns, log = [self.planes[layer] for layer in range(layers.start, layers.end)], self.logs.get(layers.end)
        snapshots = [column.snapshots.get(end, b"") for column in columns]
        if not all(snapshots[layer - layers.start] for layer in self.recurrent if layer in layers):
            raise Busy("full: the replicated recurrent state was evicted")
        windows = {layer: window for layer, window in self.windows.items() if layer in layers}
        latest = [windows.get(layer, column) for layer, column in enumerate(columns, layers.start)]
        edge = max([start, *(window.needed_from(end) for window in windows.values())])
        for first, last, planes in ((start, edge, columns), (edge, end, latest)):
            step = max(1, (RESTORE_BYTES + sum(map(len, snapshots))) // max(1, sum(plane.width for plane in planes)))
            for at in range(first, last, step):
                to = min(last, at + step)
                logged = log.read(at, to) if log and log.first <= at and to <= log.end else memoryview(b"")
                yield StateRows(at, to - at, [plane.read(at, to) for plane in planes], logged, snapshots)

    def slide(self) -> None:
        """Drop the KV that has moved out of the sliding windows."""
        for window in self.windows.values():
            window.slide(self.marks)
        self.measure()

    def drop_before(self, start: int) -> None:
        for column in self._columns():
            column.drop_before(start)

    def measure(self) -> None:
        self.nbytes = sum(len(column.data) + sum(map(len, column.snapshots.values())) for column in self._columns())

    def _columns(self) -> list[_Column]:
        stretches = (stretch for window in self.windows.values() for stretch in window.stretches)
        return [*self.planes.values(), *self.logs.values(), *stretches]


StandingCopy = tuple[Copy, Use, float]


class CopyStore:
    """The replicated KV caches in one engine. ``model`` identifies the model and the layout."""

    def __init__(self, model: str, form: StateFormat, ledger: KvLedger) -> None:
        self.pieces = PieceFormat(model, form)
        self._form = form
        self._ledger = ledger
        self.copies: dict[SessionId, Copy] = {}
        self._accounts: dict[SessionId, Account] = {}
        self._untrimmed_bytes = 0

    @property
    def standing(self) -> dict[SessionId, StandingCopy]:
        """Each replicated KV cache with its ledger category and last use time, in the form that `adopt` takes."""
        return {session: (self.copies[session], each.use, each.used_at) for session, each in self._accounts.items()}

    def adopt(self, copies: dict[SessionId, StandingCopy]) -> None:
        """Take over the replicated KV caches in ``copies`` from another store, and leave that dict empty."""
        while copies:
            session, (self.copies[session], use, used_at) = copies.popitem()
            self._book(session, use).used_at = used_at

    def get(self, session: SessionId) -> Copy | None:
        return self.copies.get(session)

    def begin(self, ask: BeginCopy) -> int:
        """Create or reopen a replicated KV cache, and return the first position that it is missing."""
        if ask.base in self.copies and ask.session not in self.copies and self._takes_place_of(ask.base, ask):
            self.copies[ask.session] = self.copies[ask.base]
            self.end(ask.base, keep=False)
            ask = structs.replace(ask, base=ask.session)
        copy = self.copies.setdefault(ask.session, Copy())
        base, cut = self.copies.get(ask.base or ask.session, copy), ask.base == ask.session
        if cut or not copy.planes:
            copy.marks = marks_up_to(base.marks, ask.shared)
            copy.dropped_marks = marks_up_to(base.dropped_marks, ask.shared)
        spans = self._form.windows(ask.layers)
        for layer, (width, snapshot) in enumerate(self._form.sizes(ask.layers), ask.layers.start):
            if cut or layer not in copy.planes or not copy.planes[layer].end:
                shared = base.planes.get(layer)
                empty = _Column(0 if layer in spans else width, ask.first, ask.first)
                copy.planes[layer] = shared.up_to(ask.shared) if shared else empty
                if layer in spans:
                    copy.windows[layer] = base.windows.get(layer, _WindowPlane(width, spans[layer])).up_to(ask.shared)
            if snapshot:
                copy.recurrent.add(layer)
        if ask.layers.end in base.logs and (cut or ask.layers.end not in copy.logs):
            copy.logs[ask.layers.end] = base.logs[ask.layers.end].up_to(ask.shared)
        copy.is_passing = ask.passing
        account = self._book(ask.session, Use.PASSING if ask.passing else Use.COPY)
        if not self._ledger.reserve_copy(0, account) or ask.session not in self.copies:
            self.end(ask.session, keep=False)
            raise Busy("no memory for a replicated KV cache")
        end = min(copy.planes[layer].end for layer in range(ask.layers.start, ask.layers.end))
        return min([end, *(copy.windows[layer].lacks_from(copy.planes[layer].first, end) for layer in spans)])

    def mark(self, ask: MarkCopy) -> Marks:
        """Add cache breakpoints to a replicated KV cache, and return those that have no snapshot yet."""
        copy = self.copies.get(ask.session, Copy())
        copy.mark(ask.marks)
        copy.retention = SnapshotRetention(ask.prompt_len, ask.lead_tokens)
        return copy.lacking_marks(ask.layers)

    def _takes_place_of(self, session: SessionId, ask: BeginCopy) -> bool:
        """Whether a new replicated KV cache should take over the cache of ``session`` instead of copying its prefix.

        That is necessary if both would not fit in memory, even briefly. A chat's next turn may arrive before the
        previous turn's replication has ended. This method may then raise Busy, and the sender retries.
        """
        base = self.copies[session]
        ledger = self._ledger
        shared_bytes = base.bytes_before(ask.shared)
        if self._accounts[session].use is Use.COPY:
            if ledger.borrows and not ledger.reserve_copy(shared_bytes + ledger.occupied_bytes):
                raise Busy("no memory for a replicated KV cache beside its prefix")
            return False
        is_next_turn = 2 * shared_bytes > base.nbytes
        has_same_layers = base.planes.keys() == set(range(ask.layers.start, ask.layers.end))
        return has_same_layers and ((ledger.borrows and is_next_turn) or shared_bytes > ledger.copy_space_bytes)

    def store_untrusted(self, ask: StorePiece) -> int:
        """Validate and store a KV chunk, and return its end position. For a snapshot, this is the snapshot's position."""
        rows, numbers = self.pieces.read_untrusted(ask), range(ask.layers.start, ask.layers.end)
        fits = ask.session in self.copies and self._ledger.reserve_copy(len(ask.piece), self._accounts[ask.session])
        copy = self.copies.get(ask.session)
        end = rows.start + rows.n
        if not fits or copy is None or not all(layer in copy.planes for layer in numbers):
            raise Busy("no memory for this replicated KV cache")
        if not rows.n:
            copy.add_snapshots(ask.layers, rows.start, rows.snapshots)
            self._book(ask.session)
            return ask.start
        columns = [copy.planes[layer] for layer in numbers]
        if any(column.end < rows.start for column in columns):
            raise BadTensor(f"a piece from position {rows.start} leaves a gap in its copy")
        for layer, column, plane in zip(numbers, columns, rows.planes, strict=True):
            column.extend(rows.start, end, plane if column.width else b"")
            if window := copy.windows.get(layer):
                window.extend(rows.start, end, plane)
        if rows.log:
            log = copy.logs.get(ask.layers.end)
            if log is None or log.end < rows.start:
                log = copy.logs[ask.layers.end] = _Column(self._form.log_bytes, rows.start, rows.start)
            log.extend(rows.start, end, rows.log)
            log.drop_before(log.end - _LOG_TAIL_BYTES // log.width)
        self._book(ask.session)
        self._untrimmed_bytes += len(ask.piece)
        if self._untrimmed_bytes >= _TRIM_INTERVAL_BYTES:
            self._untrimmed_bytes = 0
            system.trim_heap()
        return end

    def end(self, session: SessionId, *, keep: bool) -> None:
        """End a session's replication, and either ``keep`` its KV as evictable or discard it."""
        if session in self.copies and keep:
            self._book(session, Use.ENDED_COPY).used_at = self._ledger.now
        elif session in self.copies:
            del self.copies[session]
            self._ledger.release(self._accounts.pop(session))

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
        self.copies[session].measure()
        self._ledger.book(self._accounts[session], self.copies[session].nbytes, use)
        return self._accounts[session]

    def _give_up(self, session: SessionId, loss: Loss, _missing_bytes: int, _why: EvictionCause) -> int | None:
        copy = self.copies[session]
        if loss is Loss.STATE:
            del self.copies[session], self._accounts[session]
            return None
        if loss is Loss.MARKS and (copy.marks or copy.recurrent):
            copy.drop_marks()
        elif copy.windows:
            copy.slide()
        return copy.nbytes
