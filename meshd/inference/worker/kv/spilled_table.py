"""The part of a block table (`block_table.py`) that has moved to a spill file.

Blocks are spilled as they are, even if they are incomplete, so a replicated KV cache can grow without any RAM of its own.
Nothing is rewritten: tokens that arrive later form another span. This module does no I/O itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, Block, BlockPool
from meshd.inference.worker.kv.block_table import BlockTable, indices_of
from meshd.inference.worker.kv.positions import PositionSet
from meshd.inference.worker.kv.records import RECORD_BYTES, RecordFile, SpillRecord, spilled


@dataclass(frozen=True, slots=True)
class SpilledSpan:
    """The positions ``[start, end)`` within one block.

    The record has them for the ``stored`` layers, of which only ``layers`` belong to this table.
    """

    record: SpillRecord
    start: int
    end: int
    stored: tuple[int, ...]
    layers: frozenset[int]

    def load(self, data: bytes, table: BlockTable) -> None:
        """Put the record's ``data`` into a table that has been prepared for it."""
        block = table.blocks[self.start // BLOCK_TOKENS]
        rest = memoryview(data)
        for layer in self.stored:
            size = (self.end - self.start) * table.pool.widths[layer]
            if layer in self.layers:
                table.pool.load(block, layer, _tokens(self.start, self.end), rest[:size])
            rest = rest[size:]


class SpilledTable:
    """One sequence's spilled blocks of ``pool``, which hold the positions in ``held``.

    Where spans overlap, the one that was added last is valid.
    """

    def __init__(self, pool: BlockPool) -> None:
        self.pool = pool
        self.held = PositionSet()
        self._spans: dict[int, list[SpilledSpan]] = {}  # The keys are the indices of the blocks.

    def add(self, file: RecordFile, block: Block, layers: Sequence[int], start: int, end: int) -> None:
        """Spill the positions ``[start, end)`` of a block in ``layers``. Raises SpillFailed."""
        tokens = _tokens(start, end)
        count = max(1, RECORD_BYTES // (len(tokens) * max(map(self.pool.widths.__getitem__, layers))))
        block.is_shared = True
        for first in range(0, len(layers), count):
            stored = tuple(layers[first : first + count])
            dump = partial(self.pool.dump, block, stored, tokens)
            # A few tokens are copied at once, so that they do not keep a whole block in RAM until they are written.
            is_whole = len(tokens) == BLOCK_TOKENS
            record = file.add(dump, self.pool.block_bytes(stored)) if is_whole else spilled(dump(), file)
            self._append(SpilledSpan(record, start, end, stored, frozenset(stored)))

    def adopt(self, source: SpilledTable, layers: frozenset[int], end: int) -> None:
        """Share the spans of ``source`` that have positions before ``end`` in ``layers``."""
        for span in source.within(0, min(end, source.held.end)):
            if common := span.layers & layers:
                self._append(span if common == span.layers else replace(span, layers=common))

    def within(self, start: int, end: int) -> Iterator[SpilledSpan]:
        """Yield the spans that have positions in ``[start, end)``, in the order in which they must be loaded."""
        for index in indices_of(start, end):
            yield from (span for span in self._spans.get(index, ()) if span.start < end and start < span.end)

    def remove(self, start: int, end: int) -> None:
        """Forget the positions ``[start, end)``, and release the spans that hold no others."""
        self.held = self.held.excluding(start, end)
        for index in self._spans.keys() & indices_of(start, end):
            self._spans[index] = [span for span in self._spans[index] if self.held.overlaps(span.start, span.end)]

    def remove_lost(self) -> list[SpilledSpan]:
        """Remove and return the spans whose records are lost."""
        lost: list[SpilledSpan] = []
        for index, spans in self._spans.items():
            self._spans[index] = []
            for span in spans:
                (lost if span.record.is_lost else self._spans[index]).append(span)
        return lost

    def _append(self, span: SpilledSpan) -> None:
        self._spans.setdefault(span.start // BLOCK_TOKENS, []).append(span)
        self.held = self.held.including(span.start, span.end)


def _tokens(start: int, end: int) -> range:
    """Return the positions ``[start, end)`` as tokens within their block."""
    return range(start % BLOCK_TOKENS, start % BLOCK_TOKENS + end - start)
