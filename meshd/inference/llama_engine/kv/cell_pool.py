"""The pool of llama.cpp's KV cache cells that a segment's sessions share, with its resizing and compaction.

It serves the graphs that cannot read meshd's blocks (`paged_pool.py`). Its subclasses keep cached chats outside the
cells: `parking_pool.py` for GPUs and indexers, and `swapping_pool.py` for models that hold one session at a time.

Attention sums in cell order, so the cells of dropped tokens are not reused at once. Otherwise a session's next token
could be placed before its earlier ones, which would change the rounding of all later results. A full pool is compacted
in order, and enlarged if that frees too little.

A pool is fully resident once created, so two pools never coexist. Compaction moves a few megabytes at a time within the
pool. A resize holds the cells in a transfer buffer meanwhile. The module is single-threaded.
"""

from __future__ import annotations

import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from pathlib import Path
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.engine import PoolResize
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.kv.transfer_buffer import buffered, fits_in_ram
from meshd.inference.llama_engine.library import Context
from meshd.inference.worker.copying_stage import Bytes
from meshd.planning.node_memory import MIN_POOL_GROWTH
from meshd.vocabulary import MB

# The KV cells of removed tokens are assigned to this reserved sequence id, so that llama.cpp does not reuse them before
# the pool is compacted. The sequence never has a recurrent state.
DROPPED_SEQUENCE: Final = 0
# A new KV pool starts with at most this many cells, each of which holds one token.
INITIAL_CELLS: Final = 2048
# By default, a forward pass has at most this many tokens. The value matches llama.cpp's attention tile size.
PASS_ROWS: Final = 64
KV_CELL_GRANULARITY: Final = 256  # llama.cpp rounds the KV cache size up to a multiple of this many cells.
UNLIMITED_CELLS: Final = 1 << 30
_GROW_THRESHOLD: Final = 0.75  # A pool grows when more than this fraction of it is needed.
_GROWTH_FACTOR: Final = 1.5  # A resized pool gets this many times the cells that it needs.
_MOVE_BATCH_BYTES: Final = 8 * MB  # Compaction and resizing move about this many bytes at a time.


@dataclass(frozen=True, slots=True)
class PoolShape:
    """The parameters that control how a pool sizes and moves its cells.

    ``passing`` is a scratch sequence that no session uses. ``attention_span`` is the sliding window size, or 0.
    ``cached`` returns the sequences of the cached chats, newest first. ``before_growth`` may evict any of them, and is
    called once `CellPool.cells` and `CellPool.cached_lengths` have their new values. ``on_move`` is called for each
    chunk of cells that moves, and before new cells are allocated. It must leave the pool as it is. Growing beyond
    ``fitting_cells`` pushes weights off a GPU, so the pool does that only when it must. ``first_cells`` caps the
    initial size.
    """

    cell_bytes: int
    passing: int
    attention_span: int
    recurrent: bool
    cached: Callable[[], Sequence[int]]
    before_growth: Callable[[], None]
    on_move: Callable[[], None]
    after_resize: Callable[[PoolResize], None]
    fitting_cells: Callable[[], int] = lambda: UNLIMITED_CELLS
    first_cells: int = INITIAL_CELLS


@dataclass(frozen=True, slots=True)
class _Move:
    """A run of KV cells to move when a pool is compacted or resized.

    The cells hold the positions ``[start, end)`` of ``sequence``. The cells before position ``own`` are shared with the
    sequence ``twin``, which is moved earlier.
    """

    sequence: int
    start: int
    own: int
    end: int
    twin: int


class CellPool:
    """Manages the KV cells of one llama.cpp context, compacting and resizing them as needed.

    ``new_context`` creates a context with a given number of cells, and temporary files go in ``folder``. The pool never
    exceeds ``most_cells``, and exceeds ``soft_limit`` only if its tokens would not fit otherwise. ``spare_cells`` is the
    memory beside the pool that no live chat or replicated cache needs, of which it takes at most half for headroom.
    """

    def __init__(self, new_context: Callable[[int], Context], shape: PoolShape, most_cells: int, folder: Path) -> None:
        self._new_context, self._shape, self._folder = new_context, shape, folder
        self.most_cells = most_cells
        self.soft_limit = self.spare_cells = UNLIMITED_CELLS
        self.cells = min(self._fewest, shape.fitting_cells())
        self.context = new_context(self.cells)
        # Each cell has a serial number that increases with its index in the pool. llama.cpp may reorder the rows of a
        # pass, so each pass gets its own block of `PASS_ROWS` numbers, and a block always moves as a whole.
        # The cells' serial numbers are indexed by sequence id, then by position.
        self._serials: dict[int, array[int]] = {}
        self._sequences: set[int] = set()  # These may have a recurrent state, even if they have no cells.
        self._next = 0
        self._first_dropped: int | None = None
        self.used = 0  # This is an upper bound on the number of occupied cells.

    @property
    def live(self) -> int:
        """The number of KV cells that belong to at least one sequence."""
        return len(self._live())

    @property
    def cached_lengths(self) -> list[int]:
        """The number of cells that each cached chat has, unless a running session shares them."""
        return []

    @property
    def parked_bytes(self) -> int:
        """The size of the sequences that are stored outside the cells."""
        return 0

    @property
    def unallocated_cells(self) -> int:
        """The number of cells that a resize in progress has yet to allocate."""
        return max(0, self.cells - self.context.cells)

    def shares_prefix(self, _sequence: int, /) -> bool:
        """Whether a session that continues this sequence would share its memory."""
        return False

    def prepare_step(self, rows: Mapping[int, int]) -> None:
        """Make space for a step that adds this many tokens to each sequence, so that no pass has to. Raises Busy."""
        if self.used + sum(rows.values()) > self.cells:
            self.make_space(sum(rows.values()))

    def begin(self, _what: Pass, _wanted: Sequence[bool], /) -> None:
        """Do nothing, because only a paged cache prepares each pass."""

    def added(self, sequences: Sequence[int]) -> None:
        """Record that llama.cpp has appended one token per entry of ``sequences``, which may contain duplicates."""
        for serial, sequence in enumerate(sequences, self._next):
            self._serials.setdefault(sequence, array("q")).append(serial)
        self._next += len(sequences) + -len(sequences) % PASS_ROWS
        self.used += len(sequences)
        self._sequences.update(sequences)

    def share(self, source: int, sequence: int, tokens: int) -> None:
        """Start ``sequence`` by sharing the KV cells of the first ``tokens`` tokens of ``source``.

        The two sequences can later be freed in either order.
        """
        if source in self._sequences:
            self.context.share(source, sequence, 0, tokens)
            self._sequences.add(sequence)
        if tokens and source in self._serials:
            self._serials[sequence] = self._serials[source][:tokens]

    def checkpoint(self, source: int, sequence: int) -> None:
        """Give the empty ``sequence`` the recurrent state of the sequence ``source``, but none of its KV cells."""
        if source in self._sequences:
            self.context.share(source, sequence, 0, 0)
            self._sequences.add(sequence)

    def resume(self, checkpoint: int, sequence: int) -> None:
        """Restore the recurrent state in ``checkpoint`` to ``sequence``, whose KV cells must end at that position."""
        self.context.share(checkpoint, sequence, 0, 0)

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards, which also discards its recurrent state.

        The cells of those tokens stay occupied until the pool is compacted.
        """
        self._drop(sequence, start)
        if not start and sequence in self._sequences:
            self._sequences.remove(sequence)
            self.context.forget(sequence)

    def undo(self, sequence: int, start: int) -> None:
        """Remove a sequence's tokens from position ``start`` onwards, but keep its recurrent state."""
        self._vacate(sequence, start)

    def _vacate(self, sequence: int, start: int = 0) -> None:
        """Drop a sequence's cells from position ``start`` onwards, but keep its recurrent state."""
        passing = self._shape.passing
        self.context.share(sequence, passing, 0, 0)
        self._drop(sequence, start)
        self.context.share(passing, sequence, 0, 0)
        self.context.forget(passing)

    def _drop(self, sequence: int, start: int) -> None:
        serials = self._serials.get(sequence, array("q"))
        if len(serials) > start:
            # Detach the recurrent state first, because llama.cpp cannot truncate a sequence that has one.
            if self._shape.recurrent:
                self.context.share(DROPPED_SEQUENCE, sequence, 0, 0)
            self.context.share(sequence, DROPPED_SEQUENCE, start)
            self.context.forget(sequence, start)
            if self._first_dropped is None or serials[start] < self._first_dropped:
                self._first_dropped = serials[start]
            del serials[start:]
        if not serials:
            self._serials.pop(sequence, None)

    def expect(self, rows: int, _sequence: int | None = None, /) -> None:
        """Compact or grow the pool in advance if a sequence's ``rows`` more tokens would not fit. Raises Busy.

        Nothing is done if the pool is at its size limit and would soon be full again.
        """
        most = min(self.most_cells, self.soft_limit, self._shape.fitting_cells())
        if self.used + rows > self.cells and (self.cells < most or self.live + rows <= _GROW_THRESHOLD * most):
            self.make_space(min(rows, most - self.live))

    def make_space(self, rows: int) -> None:
        """Compact (defragment) the pool, or enlarge it if it would soon be full again. Raises Busy."""
        needed = self.live + rows
        cells = self._grown_size(needed)
        is_worthwhile = needed > _GROW_THRESHOLD * self.cells and cells >= MIN_POOL_GROWTH * self.cells
        if is_worthwhile or min(needed, cells) > self.cells:
            self._resize(cells)
        else:
            self._compact()

    def renew(self, rows: int) -> None:
        """Move the KV cache into a new llama.cpp context with space for ``rows`` more tokens. Raises Busy."""
        self._resize(max(self.cells, self._size_for(self.live + rows)))

    @property
    def fitted_cells(self) -> int:
        """The number of cells that the pool would get if it were sized for its current tokens."""
        return self._fitted_size(self.live)

    def tighten(self) -> None:
        """Move the KV cache into a new context that is sized for its current tokens (`fitted_cells`). Raises Busy."""
        self._resize(self.fitted_cells)

    def rest(self) -> None:
        """Free the memory that only running sessions need. This pool has none."""

    def shrink(self, rows: int = 0) -> None:
        """Shrink the pool if it is far larger than its tokens and ``rows`` more need, or over its limit. Raises Busy.

        A pool that takes at most half of the budget keeps its size while other caches have memory to spare.
        """
        most = min(self.most_cells, self.soft_limit)
        is_harmless = 2 * self.cells <= most and self.spare_cells > 0
        if is_harmless or (needed := self.live + rows) > self.most_cells:
            return
        cells = self._fitted_size(needed)
        if 2 * cells <= self.cells or cells <= most < self.cells:
            self._resize(cells)

    @property
    def _fewest(self) -> int:
        return min(self._shape.first_cells, self.most_cells, _rounded(int(_GROWTH_FACTOR * (self.most_cells // 8))))

    def _fitted_size(self, needed: int) -> int:
        return max(min(self._fewest, self._limit(needed)), self._size_for(needed))

    def _size_for(self, needed: int) -> int:
        return min(_rounded(int(_GROWTH_FACTOR * needed)), self._limit(needed))

    def _grown_size(self, needed: int) -> int:
        """Return the pool's next size, which is about double if its limits allow that."""
        return max(self._size_for(needed), min(_rounded(2 * min(self.cells, needed)), self._limit(needed)))

    def _limit(self, needed: int) -> int:
        ample = _rounded(max(self.cells + min(self.spare_cells, self.spare_cells // 2), int(MIN_POOL_GROWTH * needed)))
        limit = min(self.most_cells, max(min(self.soft_limit, ample), _rounded(needed)))
        fitting = self._shape.fitting_cells()
        return min(limit, fitting) if needed <= fitting else limit

    def _live(self) -> list[int]:
        """Return the sorted serial numbers of the cells that belong to a sequence."""
        return list(np.unique(np.concatenate([array("q"), *self._serials.values()])).tolist())

    def _compact(self) -> None:
        if self._first_dropped is None:
            return
        self.context.forget(DROPPED_SEQUENCE)
        for moves in self._plan(self._first_dropped):
            pieces = [list(self._read(move)) for move in moves]
            for move in moves:
                self._remove(move)
            # llama.cpp fills the lowest free cells first, so writing the data back closes the gaps and keeps the order.
            for move, data in zip(moves, pieces, strict=True):
                self._write(move, data)

    def _resize(self, cells: int) -> None:
        began = time.monotonic()
        before = self.cells
        self._move_to(cells)
        if self.cells != before:
            now = time.monotonic()
            from_bytes, to_bytes, moved_bytes = (n * self._shape.cell_bytes for n in (before, self.cells, self.used))
            self._shape.after_resize(PoolResize(now, now - began, from_bytes, to_bytes, moved_bytes))

    def _move_to(self, cells: int) -> None:
        before, self.cells = self.cells, cells
        context = self.context
        try:
            if cells > before:
                self._shape.before_growth()
            self._compact()
            stateful = sorted(self._sequences) if self._shape.recurrent else []
            moves = [move for moves in self._plan(0) for move in moves]
            chunks = chain(map(self._read_state, stateful), *map(self._read, moves))
            in_ram = fits_in_ram((self.used + max(cells - before, 0)) * self._shape.cell_bytes)
            with buffered(chunks, self._folder, in_ram=in_ram or not moves) as saved:
                self._replace_context(before)
                for sequence in stateful:
                    self._load(sequence, next(saved))
                for move in moves:
                    self._write(move, (next(saved) for _ in self._starts(move)))
        finally:
            if self.context is context:
                self.cells = before

    def _replace_context(self, former_cells: int) -> None:
        self._shape.on_move()
        self.context.close()
        try:
            self.context = self._new_context(self.cells)
        except MemoryError:  # Restore the old size. The step that needs more cells will be rejected.
            self.cells = former_cells
            self.context = self._new_context(former_cells)

    def _read_state(self, sequence: int) -> bytes:
        """Return a sequence's serialised recurrent state."""
        passing = self._shape.passing
        self.context.share(sequence, passing, 0, 0)
        data: bytes = self.context.read_sequence(passing).tobytes()
        self.context.forget(passing)
        return data

    @property
    def _window_cells(self) -> int:
        return max(PASS_ROWS, _MOVE_BATCH_BYTES // self._shape.cell_bytes)

    def _plan(self, first: int) -> list[list[_Move]]:
        """Plan the moves that compact the live KV cells from serial number ``first`` on.

        The caller must carry out the moves with `_write`, which assigns the new serial numbers.
        """
        live = self._live()
        self._first_dropped, self.used = None, len(live)
        return _windows(self._serials, live[bisect_left(live, first - first % PASS_ROWS) :], self._window_cells)

    # `Context.share` always overwrites the target's recurrent state with the source's, even if the source has none or
    # the range is empty. The following methods take care to preserve each sequence's state.

    def _starts(self, move: _Move) -> range:
        """Return the positions at which the chunks of a move start, except that the first may start later.

        No chunk is longer than the sliding window, because llama.cpp omits tokens outside it. Chunks are also aligned,
        because Llama 4's attention windows start at multiples of their length.
        """
        step = min(self._shape.attention_span or KV_CELL_GRANULARITY, KV_CELL_GRANULARITY)
        return range(move.own - move.own % step, move.end if move.own < move.end else 0, step)

    def _read(self, move: _Move) -> Iterator[bytes]:
        """Yield the serialised cells of a move, in chunks."""
        context, passing, starts = self.context, self._shape.passing, self._starts(move)
        for start in starts:
            self._shape.on_move()
            context.share(move.sequence, passing, max(start, move.own), min(move.end, start + starts.step))
            context.share(DROPPED_SEQUENCE, passing, 0, 0)
            data = context.read_sequence(passing).tobytes()
            context.forget(passing)
            yield data

    def _remove(self, move: _Move) -> None:
        context, passing = self.context, self._shape.passing
        context.share(move.sequence, passing, 0, 0)
        context.share(DROPPED_SEQUENCE, move.sequence, 0, 0)
        context.forget(move.sequence, move.start, move.end)
        context.share(passing, move.sequence, 0, 0)
        context.forget(passing)

    def _hand_over(self, sequence: int) -> None:
        """Give the cells of the scratch sequence to ``sequence``."""
        passing = self._shape.passing
        self.context.share(sequence, passing, 0, 0)
        self.context.share(passing, sequence, 0)
        self.context.forget(passing)

    def _write(self, move: _Move, pieces: Iterable[bytes]) -> None:
        context, passing, serials = self.context, self._shape.passing, self._serials[move.sequence]
        if move.start < move.own:
            context.share(move.twin, passing, move.start, move.own)
            self._hand_over(move.sequence)
            serials[move.start : move.own] = self._serials[move.twin][move.start : move.own]
        for data in pieces:
            self._shape.on_move()
            self._load(passing, data)
            self._hand_over(move.sequence)
        count = move.end - move.own
        serials[move.own : move.end] = array("q", range(self._next, self._next + count))
        self._next += count + -count % PASS_ROWS

    def _load(self, sequence: int, data: Bytes) -> None:
        if not self.context.write_sequence(sequence, data):
            raise EngineFailed("the sessions are lost: llama.cpp does not read back what it wrote")


def _rounded(cells: int) -> int:
    return max(KV_CELL_GRANULARITY, cells + -cells % KV_CELL_GRANULARITY)


def _windows(serials: Mapping[int, array[int]], moved: Sequence[int], size: int) -> list[list[_Move]]:
    """Plan how to move the KV cells with the serial numbers ``moved``, in batches of about ``size`` cells.

    Each batch has one `_Move` for every sequence that has cells in it.
    """
    edges = sorted({serial - serial % PASS_ROWS for serial in moved[::size]})
    windows = []
    for low, high in pairwise([*edges, moved[-1] + 1] if moved else []):
        moves: list[_Move] = []
        for sequence, own in serials.items():
            start, end = bisect_left(own, low), bisect_left(own, high)
            if start == end:
                continue
            twins = (move for move in moves if move.start == start and serials[move.sequence][start] == own[start])
            shared, twin = max(
                ((_common(own, serials[move.sequence], start, min(end, move.end)), move.sequence) for move in twins),
                default=(start, sequence),
            )
            moves.append(_Move(sequence, start, shared, end, twin))
        windows.append(moves)
    return windows


def _common(one: array[int], other: array[int], start: int, end: int) -> int:
    """Return the first position in ``[start, end]`` at which two sequences diverge. Only prefixes are ever shared."""
    return bisect_left(range(end), True, start, key=lambda position: one[position] != other[position])
