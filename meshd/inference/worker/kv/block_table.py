"""Block tables, which map the positions of a sequence to blocks of the KV cache (`block_pool.py`).

Running sessions, cached chats and replicated caches each have their own tables, and share the blocks of a common
prefix. A shared block is copied before it is written (copy-on-write). This module must not import numpy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import overload

from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, Block, BlockPool, Heads, LayerShapes
from meshd.inference.worker.kv.positions import PositionSet


class BlockTable:
    """One sequence's blocks in ``pool``, which hold the positions in ``held``. Methods that allocate raise Busy.

    A pickled table is empty.
    """

    def __init__(self, pool: BlockPool) -> None:
        self.pool = pool
        self.held = PositionSet()
        self.blocks: dict[int, Block] = {}  # Block i starts at position i * BLOCK_TOKENS.

    def __reduce__(self) -> tuple[type[BlockTable], tuple[BlockPool]]:
        return BlockTable, (self.pool,)

    @property
    def nbytes(self) -> int:
        return sum(block.nbytes for block in self.blocks.values())

    def numbers(self, start: int, end: int) -> list[int]:
        """Return the numbers of the blocks that hold the positions ``[start, end)``."""
        return [self.blocks[index].number for index in indices_of(start, end)]

    def growth_bytes(self, layers: frozenset[int], start: int, end: int) -> int:
        """Return by how much `nbytes` grows if ``layers`` are written at the positions ``[start, end)``."""
        blocks = map(self.blocks.get, indices_of(start, end))
        return sum(self.pool.block_bytes(layers - block.layers if block else layers) for block in blocks)

    def prepare(self, layers: frozenset[int], start: int, end: int) -> None:
        """Provide unshared blocks for the positions ``[start, end)``, which the caller then writes in ``layers``."""
        for index in indices_of(start, end):
            self._writable(index).include(layers)
            self.held = self.held.including(start, min(end, (index + 1) * BLOCK_TOKENS))

    def write(self, start: int, end: int, planes: Mapping[int, memoryview]) -> None:
        """Store the keys and values of the positions ``[start, end)``, given by layer."""
        if not planes:
            return
        self.prepare(frozenset(planes), start, end)
        for index, tokens in _pieces(start, end):
            first = index * BLOCK_TOKENS + tokens.start - start
            for layer, plane in planes.items():
                width = self.pool.widths[layer]
                self.pool.write(self.blocks[index], layer, tokens, plane[first * width : (first + len(tokens)) * width])

    def read(self, layer: int, start: int, end: int) -> memoryview:
        """Return a writable copy of one layer's keys and values for the positions ``[start, end)``."""
        cells: list[bytes | memoryview] = []
        for index, tokens in _pieces(start, end):
            cells += self.pool.read(self.blocks[index], layer, tokens)
        return memoryview(bytearray().join(cells))

    def adopt(self, source: BlockTable, layers: frozenset[int], start: int, end: int) -> None:
        """Take over what ``source`` holds of the positions ``[start, end)`` in ``layers``, by sharing its blocks.

        Data is copied only where this table already has another block.
        """
        for first, last in source.held.within(start, end):
            for index, tokens in _pieces(first, last):
                theirs = source.blocks[index]
                if self.blocks.setdefault(index, theirs) is theirs:
                    theirs.is_shared = True
                else:
                    own = self._writable(index)
                    own.include(layers & theirs.layers)
                    self.pool.copy(theirs, own, layers & theirs.layers, tokens)
                self.held = self.held.including(first, index * BLOCK_TOKENS + tokens.stop)

    def part(self, start: int, end: int) -> BlockTable:
        """Return a table that keeps the blocks of the positions ``[start, end)`` alive, and must only be read."""
        part = BlockTable(self.pool)
        part.held = self.held.within(start, end)
        part.blocks = {index: self.blocks[index] for each in part.held for index in indices_of(*each)}
        return part

    def remove(self, start: int, end: int) -> None:
        """Forget the positions ``[start, end)``, and release the blocks that hold no others."""
        removed = self.held.within(start, end)
        if not removed.ranges:
            return
        self.held = self.held.excluding(start, end)
        for index in {index for each in removed for index in indices_of(*each)}:
            if not self.held.overlaps(index * BLOCK_TOKENS, (index + 1) * BLOCK_TOKENS):
                del self.blocks[index]

    def _writable(self, index: int) -> Block:
        old = self.blocks.get(index)
        if old is not None and not old.is_shared:
            return old
        block = self.blocks[index] = self.pool.allocate()
        if old is not None:
            block.include(old.layers)
            for start, end in self.held.within(index * BLOCK_TOKENS, (index + 1) * BLOCK_TOKENS):
                self.pool.copy(old, block, old.layers, range(start % BLOCK_TOKENS, (end - 1) % BLOCK_TOKENS + 1))
        return block


def indices_of(start: int, end: int) -> range:
    """Return the indices in a table of the blocks that hold the positions ``[start, end)``."""
    return range(start // BLOCK_TOKENS, -(-end // BLOCK_TOKENS) if start < end else 0)


def _pieces(start: int, end: int) -> Iterator[tuple[int, range]]:
    """Yield the index of each block that holds positions in ``[start, end)``, and those tokens within the block."""
    for index in indices_of(start, end):
        first = index * BLOCK_TOKENS
        yield index, range(max(start - first, 0), min(end - first, BLOCK_TOKENS))


@dataclass(frozen=True, eq=False, slots=True)
class BlockStore:
    """An engine's KV blocks. ``pools`` maps each layer that has keys and values to its pool.

    Sliding-window layers have a pool of their own, because they free their blocks earlier.
    """

    pools: Mapping[int, BlockPool]

    def pool_of(self, layers: Collection[int]) -> BlockPool | None:
        """Return the pool that has exactly these ``layers``, or None."""
        return next((pool for pool in self.pools.values() if pool.layers == set(layers)), None)

    @classmethod
    def of(cls, shapes: LayerShapes, windowed: frozenset[int] = frozenset()) -> BlockStore:
        """Return a store for layers with these ``shapes``, of which the ``windowed`` ones keep a sliding window."""
        groups = (
            {layer: shape for layer, shape in shapes.items() if (layer in windowed) == has_window}
            for has_window in (False, True)
        )
        return cls({layer: pool for pool in map(BlockPool, filter(None, groups)) for layer in pool.layers})

    @classmethod
    def of_planes(cls, widths: Mapping[int, int], windowed: frozenset[int]) -> BlockStore:
        """Return a store for layers with these bytes per token, which no attention kernel reads in place."""
        return cls.of({layer: (Heads(1, width),) for layer, width in widths.items() if width}, windowed)


class StoredPlanes(Sequence[memoryview]):
    """The keys and values of the positions ``[start, end)`` in ``layers``, which are copied out only when indexed.

    An engine that computes on the same blocks adopts them from ``tables`` instead. A layer's plane is empty if its pool
    has no table.
    """

    def __init__(self, tables: Mapping[BlockPool, BlockTable], layers: range, start: int, end: int) -> None:
        self.tables = {pool: table.part(start, end) for pool, table in tables.items()}
        self._layers = layers
        self._positions = start, end

    def __len__(self) -> int:
        return len(self._layers)

    @overload
    def __getitem__(self, index: int) -> memoryview: ...
    @overload
    def __getitem__(self, index: slice) -> list[memoryview]: ...
    def __getitem__(self, index: int | slice) -> memoryview | list[memoryview]:
        if isinstance(index, slice):
            return list(map(self._plane, self._layers[index]))
        return self._plane(self._layers[index])

    def _plane(self, layer: int) -> memoryview:
        found = (table.read(layer, *self._positions) for pool, table in self.tables.items() if layer in pool.layers)
        return next(found, memoryview(b""))
