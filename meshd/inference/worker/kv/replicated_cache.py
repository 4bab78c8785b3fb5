"""One session's replicated KV cache on a standby.

Its keys and values are in the engine's block store. Different senders may fill different layers, so each layer tracks
its own positions. A snapshot of recurrent state is usable once all recurrent layers have it.

A sliding-window layer needs only its latest positions. A chunk omits such layers if the sender has already dropped
those positions, and the standby also drops them when memory is short. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import IO, Final

from meshd.errors import Busy
from meshd.inference.breakpoints import MAX_BREAKPOINTS, Marks, marks_up_to, with_marks
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, BlockPool
from meshd.inference.worker.kv.block_table import BlockStore, BlockTable, StoredPlanes
from meshd.inference.worker.kv.positions import PositionSet
from meshd.inference.worker.kv.retention import SnapshotRetention
from meshd.models.sizes.kv_budget import REWIND_TOKENS
from meshd.vocabulary import LayerRange

# KV is restored in chunks of about this size, which fit in the CPU cache, but at least a block at a time.
RESTORE_BYTES: Final = 2 << 20
# A standby keeps this much of the end of a session's boundary log, which is enough if the next stage fails too.
_LOG_TAIL_BYTES: Final = 64 << 20


@dataclass(slots=True)
class _LogTail:
    """The hidden states that a stage has sent downstream, with ``width`` bytes per position in ``[first, end)``."""

    width: int
    first: int
    end: int
    data: bytearray = field(default_factory=bytearray)

    def extend(self, start: int, end: int, data: Bytes) -> None:
        if end > self.end:
            self.data += data[(self.end - start) * self.width :]
            self.end = end
        self.drop_before(self.end - _LOG_TAIL_BYTES // self.width)

    def read(self, start: int, end: int) -> memoryview:
        """Return the rows of positions ``[start, end)``; empty if any is missing."""
        if start < self.first or self.end < end:
            return memoryview(b"")
        return memoryview(self.data[(start - self.first) * self.width : (end - self.first) * self.width])

    def drop_before(self, start: int) -> None:
        start = max(self.first, min(start, self.end))
        del self.data[: (start - self.first) * self.width]
        self.first = start

    def up_to(self, end: int) -> _LogTail:
        end = max(self.first, min(end, self.end))
        return _LogTail(self.width, self.first, end, self.data[: (end - self.first) * self.width])


@dataclass(slots=True)
class ReplicatedLayer:
    """What a standby has of one layer, for which the positions ``[first, end)`` have arrived.

    The blocks have the keys and values of the positions in ``held``. These have gaps only if the layer has a sliding
    window of ``span`` tokens.
    """

    first: int
    end: int
    span: int = 0
    held: PositionSet = field(default_factory=PositionSet)
    # Each recurrent state snapshot is keyed by the number of tokens that it covers.
    snapshots: dict[int, bytes] = field(default_factory=dict)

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
    # Each log of hidden states is keyed by the layer that takes them as input.
    logs: dict[int, _LogTail] = field(default_factory=dict)
    recurrent: set[int] = field(default_factory=set)
    marks: Marks = ()
    dropped_marks: Marks = ()
    retention: SnapshotRetention = field(default_factory=SnapshotRetention)
    is_passing: bool = False

    @property
    def nbytes(self) -> int:
        """The memory that the cache takes, including the blocks that it shares."""
        snapshots = (snapshot for layer in self.layers.values() for snapshot in layer.snapshots.values())
        others_bytes = sum(map(len, snapshots)) + sum(len(log.data) for log in self.logs.values())
        return others_bytes + sum(table.nbytes for table in self.tables.values())

    def bytes_before(self, position: int) -> int:
        """Return the size of the blocks with positions before ``position``, in the layers that keep all tokens."""
        windowed = {self.store.pools[number] for number, layer in self.layers.items() if layer.span}
        return sum(table.part(0, position).nbytes for pool, table in self.tables.items() if pool not in windowed)

    def table_of(self, layer: int) -> BlockTable:
        pool = self.store.pools[layer]
        if pool not in self.tables:
            self.tables[pool] = BlockTable(pool)
        return self.tables[pool]

    # --- receiving ----------------------------------------------------------------------------------------------------

    def inherit(self, base: ReplicatedCache, layers: Iterable[int], end: int) -> None:
        """Replace ``layers`` with what ``base`` has of them before position ``end``. ``base`` may be this cache."""
        inherited = {layer: base.layers[layer].up_to(end) for layer in layers}
        self.layers |= inherited
        if base is not self:
            for pool, table in base.tables.items():
                held = {layer: own.held for layer, own in inherited.items() if layer in pool.layers}
                for positions in set(held.values()):
                    alike = frozenset(layer for layer in held if held[layer] == positions)
                    for start, last in positions:
                        self.table_of(min(alike)).adopt(table, alike, start, last)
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
        for layer in map(self.layers.__getitem__, range(layers.start, layers.end)):
            layer.end = max(layer.end, end)
        if rows.log:
            log = self.logs.get(layers.end)
            if log is None or log.end < rows.start:
                log = self.logs[layers.end] = _LogTail(len(rows.log) // rows.n, rows.start, rows.start)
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

        Every chunk includes the snapshots at ``end``. Raises Busy if they have been evicted since the call to `reach`.
        """
        numbers = range(layers.start, layers.end)
        snapshots = [self.layers[number].snapshots.get(end, b"") for number in numbers]
        if not all(snapshots[number - layers.start] for number in self.recurrent if number in layers):
            raise Busy("full: the replicated recurrent state was evicted")
        pools = {number: pool for number, pool in self.store.pools.items() if number in layers}
        windows = [self.layers[number] for number in pools if self.layers[number].span]
        edge = max([start, *(window.needed_from(end) for window in windows)])
        log = self.logs.get(layers.end, _LogTail(0, 0, 0))
        width = sum(pool.widths[number] for number, pool in pools.items())
        step = BLOCK_TOKENS * max(1, (RESTORE_BYTES + sum(map(len, snapshots))) // max(1, BLOCK_TOKENS * width))
        cuts = {start, edge, log.first, log.end, *range(start - start % step, end, step), end}
        for at, to in pairwise(sorted(cut for cut in cuts if start <= cut <= end)):
            has_windows = at >= edge and all(window.held.covers(at, to) for window in windows)
            given = (number for number in pools if has_windows or not self.layers[number].span)
            planes = StoredPlanes({pools[number]: self.table_of(number) for number in given}, numbers, at, to)
            yield StateRows(at, to - at, planes, log.read(at, to), snapshots)

    def _whole_snapshots(self, layers: LayerRange) -> set[int]:
        """Return the positions at which every recurrent layer in ``layers`` has a snapshot."""
        return set.intersection(*(set(self.layers[layer].snapshots) for layer in self.recurrent if layer in layers))

    def save_blocks(self, file: IO[bytes]) -> None:
        """Write the keys and values to a file. A pickle of the cache omits them, so that they are never in memory twice."""
        file.writelines(self.table_of(layer).read(layer, start, end) for layer, start, end in self._stored_pieces())

    def load_blocks(self, file: IO[bytes]) -> None:
        """Read back what `save_blocks` has written, after the cache was unpickled."""
        for layer, start, end in self._stored_pieces():
            table = self.table_of(layer)
            table.write(start, end, {layer: memoryview(file.read((end - start) * table.pool.widths[layer]))})

    def _stored_pieces(self) -> Iterator[tuple[int, int, int]]:
        for number, layer in self.layers.items():
            for start, end in layer.held:
                step = max(1, RESTORE_BYTES // self.store.pools[number].widths[number])
                yield from ((number, at, min(at + step, end)) for at in range(start, end, step))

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
        """Release the blocks whose positions no layer holds."""
        for pool, table in self.tables.items():
            unused = table.held
            for held in {layer.held for number, layer in self.layers.items() if number in pool.layers}:
                for start, end in held:
                    unused = unused.excluding(start, end)
            for start, end in unused:
                table.remove(start, end)
