"""One session's replicated KV cache on a standby.

Its keys and values are in the engine's block store, or in a spill file if RAM is short. Different senders may fill
different layers, so each layer tracks its own positions. A snapshot of recurrent state is usable once all recurrent
layers have it.

A sliding-window layer needs only its latest positions. A chunk omits such layers if the sender has already dropped
those positions, and the standby also drops them when memory is short. This module does no I/O itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final

from msgspec import structs

from meshd.errors import Busy
from meshd.inference.breakpoints import MAX_BREAKPOINTS, Marks, marks_up_to, with_marks
from meshd.inference.worker.copying_stage import StateRows
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, BlockPool
from meshd.inference.worker.kv.block_table import BlockStore, BlockTable, StoredPlanes
from meshd.inference.worker.kv.log_tail import LogTail
from meshd.inference.worker.kv.positions import PositionSet
from meshd.inference.worker.kv.records import RecordFile, Spillable, is_lost, ram_bytes, read_all, spilled
from meshd.inference.worker.kv.retention import SnapshotRetention
from meshd.inference.worker.kv.spilled_table import SpilledSpan, SpilledTable
from meshd.models.sizes.kv_budget import REWIND_TOKENS
from meshd.vocabulary import LayerRange

# KV is restored in chunks of about this size, which fit in the CPU cache, but at least a block at a time.
RESTORE_BYTES: Final = 2 << 20


@dataclass(slots=True)
class ReplicatedLayer:
    """What a standby has of one layer, for which the positions ``[first, end)`` have arrived.

    The cache has the keys and values of the positions in ``held``. These have gaps only if the layer has a sliding
    window of ``span`` tokens. Those that are also in ``spilled`` are on disk.
    """

    first: int
    end: int
    span: int = 0
    held: PositionSet = field(default_factory=PositionSet)
    # Each recurrent state snapshot is keyed by the number of tokens that it covers.
    snapshots: dict[int, Spillable] = field(default_factory=dict)
    spilled: PositionSet = field(default_factory=PositionSet)

    @property
    def in_ram(self) -> PositionSet:
        return self.held - self.spilled

    def up_to(self, end: int) -> ReplicatedLayer:
        last = max(self.first, min(end, self.end))
        snapshots = {at: snapshot for at, snapshot in self.snapshots.items() if at <= last}
        return replace(self, end=last, held=self.held.within(0, end), snapshots=snapshots)

    def reach(self, start: int, end: int) -> int:
        """Return the last position, at most ``end``, for which the whole sliding window can be restored, or 0.

        The session being restored already has its first ``start`` tokens.
        """
        complete = (last for first, last in self.held.within(0, end) if first <= max(start, last - self.span + 1))
        return max(complete, default=0)

    def needed_from(self, end: int) -> int:
        """Return the first position of the sliding window that is restored to a session that resumes at ``end``."""
        first = max((first for first, _ in self.held.within(0, end)), default=0)
        return max(first, end - self.span - REWIND_TOKENS)

    def lacks_from(self, end: int) -> int:
        """Return the position from which the sender must resend KV to complete the sliding window at ``end``.

        The result is ``end`` if nothing is missing.
        """
        is_complete = not self.span or self.reach(self.first, end) == end
        return end if is_complete else max(self.first, end - self.span + 1)

    def slide(self, marks: Marks) -> None:
        """Keep only the latest sliding window and the windows at the cache breakpoints ``marks``."""
        latest = self.held.end
        for start, end in pairwise((0, *marks_up_to(marks, latest), latest)) if self.span else ():
            self.held = self.held.excluding(start, end - self.span - REWIND_TOKENS)


@dataclass(slots=True)
class ReplicatedCache:
    """One session's replicated KV cache in ``store``, with its boundary logs.

    Windows and snapshots are retained at the cache breakpoints in ``marks``. The breakpoints in ``dropped_marks`` were
    evicted for lack of space, and are not requested again.
    """

    store: BlockStore
    layers: dict[int, ReplicatedLayer] = field(default_factory=dict)
    tables: dict[BlockPool, BlockTable] = field(default_factory=dict)
    spilled: dict[BlockPool, SpilledTable] = field(default_factory=dict)
    # Each log of hidden states is keyed by the layer that takes them as input.
    logs: dict[int, LogTail] = field(default_factory=dict)
    recurrent: set[int] = field(default_factory=set)
    marks: Marks = ()
    dropped_marks: Marks = ()
    retention: SnapshotRetention = field(default_factory=SnapshotRetention)
    is_passing: bool = False
    was_cut: bool = False  # The disk has lost tokens that the sender takes for stored.

    @property
    def nbytes(self) -> int:
        """The memory that the cache takes, including the blocks that it shares."""
        snapshots = (snapshot for layer in self.layers.values() for snapshot in layer.snapshots.values())
        others_bytes = sum(map(ram_bytes, snapshots)) + sum(log.nbytes for log in self.logs.values())
        return others_bytes + sum(table.nbytes for table in self.tables.values())

    @property
    def end(self) -> int:
        """The position after the last token that any layer has."""
        return max((layer.end for layer in self.layers.values()), default=0)

    @property
    def spilled_end(self) -> int:
        """The position after the last token whose keys and values are on disk."""
        return max((table.held.end for table in self.spilled.values()), default=0)

    def bytes_before(self, position: int) -> int:
        """Return the size of the blocks with positions before ``position``, in the layers that keep all tokens."""
        windowed = {self.store.pools[number] for number, layer in self.layers.items() if layer.span}
        return sum(table.part(0, position).nbytes for pool, table in self.tables.items() if pool not in windowed)

    def table_of(self, layer: int) -> BlockTable:
        pool = self.store.pools[layer]
        if pool not in self.tables:
            self.tables[pool] = BlockTable(pool)
        return self.tables[pool]

    def _spilled_of(self, pool: BlockPool) -> SpilledTable:
        if pool not in self.spilled:
            self.spilled[pool] = SpilledTable(pool)
        return self.spilled[pool]

    def _in_ram(self, pool: BlockPool, layers: Iterable[int]) -> dict[PositionSet, frozenset[int]]:
        """Return those of ``layers`` that are in ``pool``, grouped by the positions that they have in RAM."""
        alike: dict[PositionSet, set[int]] = {}
        for number in pool.layers.intersection(layers):
            alike.setdefault(self.layers[number].in_ram, set()).add(number)
        return {positions: frozenset(numbers) for positions, numbers in alike.items()}

    # --- receiving ----------------------------------------------------------------------------------------------------

    def inherit(self, base: ReplicatedCache, layers: Iterable[int], end: int) -> None:
        """Replace ``layers`` with what ``base`` has of them before position ``end``. ``base`` may be this cache."""
        inherited = {layer: base.layers[layer].up_to(end) for layer in layers}
        self.layers |= inherited
        if base is not self:
            for pool, table in base.tables.items():
                for positions, alike in self._in_ram(pool, inherited).items():
                    for start, last in positions:
                        self.table_of(min(alike)).adopt(table, alike, start, last)
            for pool, on_disk in base.spilled.items():
                self._spilled_of(pool).adopt(on_disk, frozenset(inherited), end)
        self._release_unused()

    def growth_bytes(self, layers: LayerRange, rows: StateRows) -> int:
        """Return an upper bound on the memory that a chunk adds, since the cache grows by whole blocks."""
        end = rows.start + rows.n
        writes = self._writes(layers, rows).items()
        blocks_bytes = sum(table.growth_bytes(frozenset(planes), start, end) for (table, start), planes in writes)
        return blocks_bytes + len(rows.log) + sum(map(len, rows.snapshots))

    def append(self, layers: LayerRange, rows: StateRows) -> None:
        """Store a chunk of keys and values, which must leave no gap in any layer. Raises Busy."""
        end = rows.start + rows.n
        for (table, start), planes in self._writes(layers, rows).items():
            table.write(start, end, planes)
            for layer in map(self.layers.__getitem__, planes):
                layer.held = layer.held.including(start, end)
                if layer.spilled.end > start:
                    layer.spilled = layer.spilled.excluding(start, end)
        for layer in map(self.layers.__getitem__, range(layers.start, layers.end)):
            layer.end = max(layer.end, end)
        if rows.log:
            log = self.logs.get(layers.end)
            if log is None or log.end < rows.start:
                log = self.logs[layers.end] = LogTail(len(rows.log) // rows.n, rows.start)
            log.extend(rows.start, end, rows.log)

    def _writes(self, layers: LayerRange, rows: StateRows) -> dict[tuple[BlockTable, int], dict[int, memoryview]]:
        """Return the new part of each plane in a chunk, grouped by its table and its first position."""
        writes: dict[tuple[BlockTable, int], dict[int, memoryview]] = {}
        for number, plane in enumerate(rows.planes, layers.start):
            layer = self.layers[number]
            known = 0 if layer.span else max(0, layer.end - rows.start)
            if plane and known < rows.n:
                planes = writes.setdefault((self.table_of(number), rows.start + known), {})
                planes[number] = plane[known * len(plane) // rows.n :]
        return writes

    def add_snapshots(self, layers: LayerRange, position: int, snapshots: Sequence[bytes]) -> None:
        """Store the recurrent states of some layers at ``position``, as part of a snapshot that arrives in chunks."""
        kept = {*self.marks, *self.retention.kept(self._whole_snapshots(layers) - {position}, position)}
        for number, snapshot in enumerate(snapshots, layers.start):
            if snapshot:
                layer = self.layers[number]
                layer.snapshots = {at: old for at, old in layer.snapshots.items() if at in kept}
                layer.snapshots[position] = snapshot

    def mark(self, marks: Marks) -> None:
        self.marks = with_marks(self.marks, *(mark for mark in marks if mark not in self.dropped_marks))

    def lacking_marks(self, layers: LayerRange) -> Marks:
        """Return the cache breakpoints at which the recurrent layers in ``layers`` have no complete snapshot."""
        if not any(layer in layers for layer in self.recurrent):
            return ()
        held = self._whole_snapshots(layers)
        return tuple(sorted({*self.marks, *self.retention.lacking(held)} - held))[:MAX_BREAKPOINTS]

    # --- restoring ----------------------------------------------------------------------------------------------------

    def reach(self, layers: LayerRange, start: int, end: int) -> int:
        """Return the last position, at most ``end``, up to which this replicated cache can restore a session, or 0.

        The session runs ``layers``, and already has its first ``start`` tokens.
        """
        held = [self.layers[layer] for layer in range(layers.start, layers.end) if layer in self.layers]
        if len(held) < len(layers) or any(layer.first > start for layer in held):
            return 0
        end = min(end, *(layer.end for layer in held))
        windows = [layer for layer in held if layer.span]
        while (least := min((window.reach(start, end) for window in windows), default=end)) < end:
            end = least
        if self.recurrent.isdisjoint(range(layers.start, layers.end)):
            return end
        return max((at for at in self._whole_snapshots(layers) if at <= end), default=0)

    def turn_snapshot(self, layers: LayerRange) -> int:
        """Return the position of the snapshot of ``layers`` that is kept for the next turn, or 0."""
        if not any(layer in layers for layer in self.recurrent):
            return 0
        return self.retention.for_next_turn(self._whole_snapshots(layers))

    def rows(self, layers: LayerRange, start: int, end: int) -> Iterator[StateRows]:
        """Yield the replicated KV for positions ``[start, end)`` of ``layers``, in consecutive chunks.

        Every chunk includes the snapshots at ``end``. Raises Busy if they have been evicted since the call to `reach`,
        and SpillFailed if something cannot be read back. `drop_lost` then removes it.
        """
        numbers = range(layers.start, layers.end)
        snapshots = list(read_all(self.layers[number].snapshots.get(end, b"") for number in numbers))
        if not all(snapshots[number - layers.start] for number in self.recurrent if number in layers):
            raise Busy("full: the replicated recurrent state was evicted")
        width = sum(pool.widths[number] for number, pool in self.store.pools.items() if number in layers)
        step = BLOCK_TOKENS * max(1, (RESTORE_BYTES + sum(map(len, snapshots))) // max(1, BLOCK_TOKENS * width))
        cuts = self._cuts(layers, start, end, range(start - start % step, end, step))
        for rows in self._read(layers, cuts, end):
            yield structs.replace(rows, snapshots=snapshots)

    def chunk(self, layers: LayerRange, start: int, most: int, end: int) -> StateRows:
        """Return a copy of the KV from position ``start`` up to at most ``most``, for a session that resumes at ``end``.

        Raises SpillFailed.
        """
        (rows,) = self._read(layers, self._cuts(layers, start, end, [most])[:2], end)
        return structs.replace(rows, planes=list(rows.planes))

    def snapshot(self, layer: int, position: int) -> bytes:
        """Return a layer's recurrent state at ``position``, or nothing if it has none. Raises SpillFailed."""
        (data,) = read_all([self.layers[layer].snapshots.get(position, b"")])
        return data

    def _windows(self, layers: LayerRange) -> list[ReplicatedLayer]:
        return [layer for number, layer in self.layers.items() if layer.span and number in layers]

    def _window_start(self, layers: LayerRange, end: int) -> int:
        return max((window.needed_from(end) for window in self._windows(layers)), default=0)

    def _cuts(self, layers: LayerRange, start: int, end: int, more: Iterable[int]) -> list[int]:
        """Return the chunk boundaries in ``[start, end]``: where the log or the window begins or ends, and ``more``."""
        log = self.logs.get(layers.end, LogTail(0, 0))
        cuts = {start, self._window_start(layers, end), log.first, log.end, *more, end}
        return sorted(cut for cut in cuts if start <= cut <= end)

    def _read(self, layers: LayerRange, cuts: Sequence[int], end: int) -> Iterator[StateRows]:
        """Yield the KV between consecutive ``cuts``, without snapshots, for a session that resumes at ``end``."""
        numbers = range(layers.start, layers.end)
        pools = {number: pool for number, pool in self.store.pools.items() if number in layers}
        windows, edge = self._windows(layers), self._window_start(layers, end)
        log = self.logs.get(layers.end, LogTail(0, 0))
        chunks = []
        for at, to in pairwise(cuts):
            has_windows = at >= edge and all(window.held.covers(at, to) for window in windows)
            given = {pools[number] for number in pools if has_windows or not self.layers[number].span}
            chunks.append((at, to, {pool: self._spans(pool, layers, at, to) for pool in given}))
        data = read_all(span.record for _, _, spans in chunks for own in spans.values() for span in own)
        for at, to, spans in chunks:
            tables = {pool: self._assembled(pool, own, data, at, to) for pool, own in spans.items()}
            yield StateRows(at, to - at, StoredPlanes(tables, numbers, at, to), log.read(at, to))

    def _spans(self, pool: BlockPool, layers: LayerRange, start: int, end: int) -> list[SpilledSpan]:
        """Return the spilled spans that may hold the positions ``[start, end)`` of ``layers``."""
        spans = self.spilled[pool].within(start, end) if pool in self.spilled else ()
        return [span for span in spans if any(layer in layers for layer in span.layers)]

    def _assembled(
        self, pool: BlockPool, spans: Sequence[SpilledSpan], data: Iterator[bytes], start: int, end: int
    ) -> BlockTable:
        """Return a table with the positions ``[start, end)``, from RAM and from ``spans``, whose ``data`` comes next."""
        resident = self.table_of(min(pool.layers))
        if not spans:
            return resident
        table = BlockTable(pool)
        layers = frozenset[int]().union(*(span.layers for span in spans))
        for span in spans:
            table.prepare(layers, span.start, span.end)
            span.load(next(data), table)
        if resident.held.overlaps(start, end):
            for positions, alike in self._in_ram(pool, self.layers).items():
                for first, last in positions.within(start, end):
                    table.adopt(resident, alike, first, last)
        return table

    def _whole_snapshots(self, layers: LayerRange) -> set[int]:
        """Return the positions at which every recurrent layer in ``layers`` has a snapshot."""
        return set.intersection(*(set(self.layers[layer].snapshots) for layer in self.recurrent if layer in layers))

    # --- spilling -----------------------------------------------------------------------------------------------------

    def spill(self, file: RecordFile, wanted_bytes: int, *, snapshots: bool) -> None:
        """Move about ``wanted_bytes`` to a spill file, the oldest tokens first. Raises SpillFailed.

        Only with ``snapshots`` may those be moved too. They are soon replaced, so they wear the disk most.
        """
        for log in self.logs.values():
            wanted_bytes -= log.nbytes
            log.spill(file)
        for pool, table in self.tables.items():
            in_ram = self._in_ram(pool, self.layers)
            for index in sorted(table.blocks):
                if wanted_bytes > 0:
                    wanted_bytes -= table.blocks[index].nbytes
                    self._spill_block(file, table, index, in_ram)
        held = ((at, number) for number, layer in self.layers.items() for at in layer.snapshots)
        for at, number in sorted(held) if snapshots else ():
            if wanted_bytes > 0:
                own = self.layers[number].snapshots
                wanted_bytes -= ram_bytes(own[at])
                own[at] = spilled(own[at], file)

    def _spill_block(
        self, file: RecordFile, table: BlockTable, index: int, in_ram: dict[PositionSet, frozenset[int]]
    ) -> None:
        first = index * BLOCK_TOKENS
        for positions, alike in in_ram.items():
            for start, end in positions.within(first, first + BLOCK_TOKENS):
                self._spilled_of(table.pool).add(file, table.blocks[index], sorted(alike), start, end)
                for layer in map(self.layers.__getitem__, alike):
                    layer.spilled = layer.spilled.including(start, end)
        table.remove(first, first + BLOCK_TOKENS)

    def drop_lost(self) -> None:
        """Drop the snapshots that the spill file has lost, and each layer's tokens from the first lost one onwards."""
        for span in [span for table in self.spilled.values() for span in table.remove_lost()]:
            for number in span.layers:
                layer = self.layers[number]
                if (layer.held - layer.in_ram).overlaps(span.start, span.end):
                    self.layers[number] = layer.up_to(span.start)
                    self.was_cut = True
        for layer in self.layers.values():
            layer.snapshots = {at: snapshot for at, snapshot in layer.snapshots.items() if not is_lost(snapshot)}
        self._release_unused()

    # --- eviction -----------------------------------------------------------------------------------------------------

    def slide(self) -> None:
        """Drop the KV that has moved out of the sliding windows."""
        for layer in self.layers.values():
            layer.slide(self.marks)
        self._release_unused()

    def drop_marks(self) -> None:
        """Free the snapshots and windows that are kept only for cache breakpoints or other earlier positions."""
        self.dropped_marks = with_marks(self.dropped_marks, *self.marks)
        self.marks = ()
        for layer in self.layers.values():
            layer.snapshots = {at: layer.snapshots[at] for at in sorted(layer.snapshots)[-2:]}
        self.slide()

    def drop_before(self, start: int) -> None:
        """Drop the KV and the boundary logs before position ``start``."""
        for layer in self.layers.values():
            layer.first = max(layer.first, min(start, layer.end))
            layer.held = layer.held.excluding(0, start)
        for log in self.logs.values():
            log.drop_before(start)
        self._release_unused()

    def _release_unused(self) -> None:
        """Release the blocks and the spilled spans whose positions no layer holds."""
        for pool, table in self.tables.items():
            _keep_only(table, self._in_ram(pool, self.layers))
        for pool, on_disk in self.spilled.items():
            _keep_only(on_disk, {layer.held for number, layer in self.layers.items() if number in pool.layers})


def _keep_only(table: BlockTable | SpilledTable, used: Iterable[PositionSet]) -> None:
    unused = table.held
    for positions in used:
        unused -= positions
    for start, end in unused:
        table.remove(start, end)
