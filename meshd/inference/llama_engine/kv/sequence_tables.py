"""The block tables of a segment's sequences. The module is single-threaded."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from meshd.inference.breakpoints import Marks, marks_up_to, with_marks
from meshd.inference.worker.copying_stage import StateRows
from meshd.inference.worker.kv.block_pool import Block, BlockPool
from meshd.inference.worker.kv.block_table import BlockTable, StoredPlanes, indices_of
from meshd.links.codec import MAX_POSITION
from meshd.models.sizes.kv_budget import REWIND_TOKENS


class SequenceTables:
    """The table of each sequence in ``pool``."""

    def __init__(self, pool: BlockPool) -> None:
        self.pool = pool
        self._tables: dict[int, BlockTable] = {}

    def __getitem__(self, sequence: int) -> BlockTable:
        if sequence not in self._tables:
            self._tables[sequence] = BlockTable(self.pool)
        return self._tables[sequence]

    @property
    def blocks(self) -> set[Block]:
        """The blocks of all sequences."""
        return {block for table in self._tables.values() for block in table.blocks.values()}

    def end_of(self, sequence: int) -> int:
        """Return the position after the last token that a sequence has in blocks, or 0."""
        return self._tables[sequence].held.end if sequence in self._tables else 0

    def grown(self, sequence: int, end: int) -> None:
        """Record that a sequence now has ``end`` tokens."""

    def write(self, sequence: int, first_layer: int, rows: StateRows) -> None:
        """Append a chunk of a replicated KV cache, whose planes begin at ``first_layer``. Raises Busy.

        A chunk that is already in this pool's blocks is adopted without a copy.
        """
        end = rows.start + rows.n
        layers = self.pool.layers.intersection(range(first_layer, first_layer + len(rows.planes)))
        if isinstance(rows.planes, StoredPlanes) and self.pool in rows.planes.tables:
            self[sequence].adopt(rows.planes.tables[self.pool], layers, rows.start, end)
        else:
            planes = ((layer, rows.planes[layer - first_layer]) for layer in layers)
            self[sequence].write(rows.start, end, {layer: plane for layer, plane in planes if plane})
        self.grown(sequence, end)

    def share(self, source: int, sequence: int, tokens: int) -> None:
        """Start ``sequence`` with what ``source`` holds of its first ``tokens`` tokens."""
        self[sequence].adopt(self[source], self.pool.layers, 0, tokens)

    def forget(self, sequence: int, start: int) -> None:
        """Remove a sequence's tokens from position ``start`` onwards."""
        if start:
            self[sequence].remove(start, MAX_POSITION)
        else:
            self._tables.pop(sequence, None)


class WindowTables(SequenceTables):
    """The tables of the layers with a sliding window of ``span`` tokens, which release the blocks that have left it."""

    def __init__(self, pool: BlockPool, span: int) -> None:
        super().__init__(pool)
        self.span = span
        self._lengths: dict[int, int] = {}
        self._marks: dict[int, Marks] = {}  # This maps each sequence to its cache breakpoints.
        self._earlier: tuple[object, int] = None, 0  # This memoises `earlier_bytes`, which every pass needs.

    def grown(self, sequence: int, end: int) -> None:
        self._lengths[sequence] = end

    def share(self, source: int, sequence: int, tokens: int) -> None:
        super().share(source, sequence, tokens)
        self._lengths[sequence] = min(tokens, self._lengths.get(source, 0))
        self._marks[sequence] = marks_up_to(self.marks_of(source), tokens)
        self._earlier = None, 0

    def forget(self, sequence: int, start: int) -> None:
        super().forget(sequence, start)
        length = min(self._lengths.pop(sequence, 0), start)
        marks = marks_up_to(self._marks.pop(sequence, ()), start)
        if length:
            self._lengths[sequence] = length
            self._marks[sequence] = marks

    def holds(self, sequence: int, position: int) -> bool:
        """Whether a sequence still has all keys and values that the token at ``position`` attends to."""
        is_reached = position <= self._lengths.get(sequence, 0)
        return is_reached and self[sequence].held.covers(max(0, position - self.span + 1), position)

    def stretch_end(self, sequence: int, start: int, end: int) -> int:
        """Return the first position after ``start`` at which a sequence's tokens change between held and released.

        Returns ``end`` if there is no such change before it.
        """
        return min((edge for each in self[sequence].held for edge in each if start < edge < end), default=end)

    def mark(self, sequence: int, position: int) -> None:
        """Keep the sliding window at ``position``, so that later prompts can resume there (a cache breakpoint).

        Sequences that are forked from this one inherit the breakpoint.
        """
        self._marks[sequence] = with_marks(self.marks_of(sequence), position)

    def marks_of(self, sequence: int) -> Marks:
        return self._marks.get(sequence, ())

    def slide(self, sequence: int, checkpoints: Iterable[int] = ()) -> None:
        """Release the tokens that have left a sequence's sliding window.

        The windows at its cache breakpoints and ``checkpoints`` are kept too. Each window keeps `REWIND_TOKENS` extra
        tokens, to allow a short rollback.
        """
        ends = sorted({0, *checkpoints, *self.marks_of(sequence), self._lengths.get(sequence, 0)})
        for start, end in pairwise(ends):
            self[sequence].remove(start, end - self.span - REWIND_TOKENS)

    def drop_checkpoints(self) -> None:
        """Release the checkpoint windows, keeping only those at each sequence's end and cache breakpoints."""
        for sequence in self._lengths:
            self.slide(sequence)

    def drop_marks(self) -> None:
        """Drop all but the last cache breakpoint of each sequence. If no sequence has several, drop them all."""
        has_several = any(len(marks) > 1 for marks in self._marks.values())
        self._marks = {sequence: marks[-1:] for sequence, marks in self._marks.items() if has_several}
        self.drop_checkpoints()

    def earlier_bytes(self, latest: int) -> int:
        """Return the size of the blocks that hold none of the most recent ``latest`` tokens of any sequence."""
        state = latest, self.pool.turnover, len(self._lengths)
        if self._earlier[0] != state:
            recent = {
                self[sequence].blocks.get(index)
                for sequence, length in self._lengths.items()
                for index in indices_of(max(0, length - latest), length)
            }
            self._earlier = state, sum(block.nbytes for block in self.blocks - recent)
        return self._earlier[1]
