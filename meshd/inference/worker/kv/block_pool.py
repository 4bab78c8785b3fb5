"""The memory of the paged KV cache: fixed-size blocks, each with the keys and values of `BLOCK_TOKENS` tokens.

Blocks never move. One is committed when it is allocated, and returned to the system when its last reference is gone.
Only the layers that are written take physical memory.

Within a block, the tokens of each attention head are contiguous (head-major), which is how attention reads them. A
*cell* is one head of one token. Heads of equal size share a reservation of address space, in which every block takes
the same number of cells. A kernel can therefore find a token in any layer from one cell number and two strides.

A sleeping worker uses this module too, so it must not import numpy.
"""

from __future__ import annotations

import heapq
import struct
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from meshd.errors import Busy
from meshd.system import device
from meshd.system.virtual_memory import Reservation

BLOCK_TOKENS: Final = 64
_MAX_CELLS: Final = (1 << 31) - 1  # Attention kernels number the cells as int32.
# A pool reserves addresses for this multiple of the device's memory, because a block may hold only some of its layers.
_ADDRESS_SPACE_FACTOR: Final = 2


class Heads(NamedTuple):
    """The shape of one layer's keys, or of its values: ``number`` heads with ``size`` bytes for each token."""

    number: int
    size: int


LayerShapes = Mapping[int, tuple[Heads, ...]]
"""Maps each layer to its tensors, in the order in which a token's bytes are replicated (`copy_pieces.py`)."""


class _Tensor(NamedTuple):
    """One tensor of a layer, whose first head starts at ``cell`` within a block."""

    heads: Heads
    cell: int


class Block:
    """An allocated block, which is freed with its last reference.

    ``layers`` have data in it. Once ``is_shared`` is set, it is never written again.
    """

    __slots__ = ("_pool", "is_shared", "layers", "nbytes", "number")

    def __init__(self, pool: BlockPool, number: int) -> None:
        self._pool = pool
        self.number = number
        self.layers = frozenset[int]()
        self.nbytes = 0
        self.is_shared = False

    def include(self, layers: frozenset[int]) -> None:
        """Record that ``layers`` are about to be written."""
        if not self.layers and layers == self._pool.layers:
            self._pool.populate(self.number)
        if not layers <= self.layers:
            self.layers = self.layers | layers if self.layers else layers
            self.nbytes = self._pool.block_bytes(self.layers)

    def __del__(self) -> None:
        self._pool.free(self.number)


class BlockPool:
    """The blocks of the layers in ``shapes``, which must not be empty. A pickled pool loses its blocks.

    ``widths`` has each layer's bytes per token. Block ``n`` starts at cell ``n * block_cells``.
    """

    def __init__(self, shapes: LayerShapes) -> None:
        self.shapes = shapes
        self.layers = frozenset(shapes)
        self.widths = {layer: sum(each.number * each.size for each in shape) for layer, shape in shapes.items()}
        self.turnover = 0  # This counts the blocks that have been allocated or freed.
        self._tensors: dict[int, list[_Tensor]] = {layer: [] for layer in shapes}
        self._cells = Counter[int]()  # This maps each head size to its cells in one block.
        for layer, shape in shapes.items():
            for heads in shape:
                self._tensors[layer].append(_Tensor(heads, self._cells[heads.size]))
                self._cells[heads.size] += heads.number * BLOCK_TOKENS
        self.block_cells = max(self._cells.values())
        self._free: list[int] = []  # This is a heap, so the lowest addresses are reused first.
        self._next = 0

    def __reduce__(self) -> tuple[type[BlockPool], tuple[LayerShapes]]:
        return BlockPool, (self.shapes,)

    def __len__(self) -> int:
        return self._next - len(self._free)

    def block_bytes(self, layers: Iterable[int]) -> int:
        """Return the size of ``layers`` in one block."""
        return BLOCK_TOKENS * sum(map(self.widths.__getitem__, layers))

    @cached_property
    def capacity(self) -> int:
        """The number of blocks that have addresses. The KV budget is enforced elsewhere (`ledger.py`)."""
        most_bytes = min(_ADDRESS_SPACE_FACTOR * device.memory().total, sys.maxsize // 2)
        return min(most_bytes // self.block_bytes(self.layers), _MAX_CELLS // self.block_cells)

    @cached_property
    def _memory(self) -> dict[int, Reservation]:
        """The reservation for each head size."""
        try:
            return {size: Reservation(self.capacity * self.block_cells * size) for size in self._cells}
        except OSError as error:
            raise Busy(f"full: no address space for the KV cache ({error.strerror}); see `ulimit -v`") from error

    def allocate(self) -> Block:
        """Return a new block. Raises Busy."""
        if self._free:
            block = Block(self, heapq.heappop(self._free))
        elif self._memory and self._next < self.capacity:
            block = Block(self, self._next)
            self._next += 1
        else:
            raise Busy("full: the KV cache has no free block")
        self.turnover += 1
        try:
            for memory, start, end in self._extents(block.number):
                memory.commit(start, end)
        except OSError as error:
            raise Busy(f"full: no memory for the KV cache of more tokens ({error.strerror})") from error
        return block

    def populate(self, number: int) -> None:
        """Give huge pages to a new block whose layers will all be written.

        Attention reads only a few kilobytes of each block at a time. With small pages, it is 5 % slower on a long context.
        """
        for size, memory in self._memory.items():
            first = number * self.block_cells
            memory.use_huge_pages(first * size, (first + self._cells[size]) * size)

    def free(self, number: int) -> None:
        """Return a block's memory to the system. Only `Block` calls this, perhaps from another thread."""
        for memory, start, end in self._extents(number):
            memory.decommit(start, end)
        self.turnover += 1
        heapq.heappush(self._free, number)

    def _extents(self, number: int) -> Iterator[tuple[Reservation, int, int]]:
        for size, memory in self._memory.items():
            yield memory, number * self.block_cells * size, (number + 1) * self.block_cells * size

    def address_of(self, layer: int, tensor: int) -> int:
        """Return the address of cell 0 for the first head of a layer's tensor. Heads are `BLOCK_TOKENS` cells apart."""
        heads, cell = self._tensors[layer][tensor]
        return self._memory[heads.size].address + cell * heads.size

    def write(self, block: Block, layer: int, tokens: range, plane: memoryview) -> None:
        """Store one layer's ``tokens`` in a block. ``plane`` has all heads of a token before the next token."""
        heads = list(self._heads(block, layer, tokens))
        if len(heads) == 1:
            heads[0][:] = plane
            return
        cells = _cells_of(self.shapes[layer], len(tokens)).unpack(plane)
        for index, head in enumerate(heads):
            head[:] = b"".join(cells[index :: len(heads)])

    def read(self, block: Block, layer: int, tokens: range) -> list[bytes | memoryview]:
        """Return the pieces of the plane that `write` has stored, in order."""
        heads = list(self._heads(block, layer, tokens))
        if len(heads) == 1:
            return [heads[0]]
        cells = list[bytes | memoryview]([b""]) * (len(heads) * len(tokens))
        for index, head in enumerate(heads):
            cells[index :: len(heads)] = _cells_of(((1, len(head) // len(tokens)),), len(tokens)).unpack(head)
        return cells

    def dump(self, block: Block, layers: Iterable[int], tokens: range) -> bytes:
        """Return the ``tokens`` of ``layers`` in the order in which the block has them. Any thread may call this."""
        return b"".join(head for layer in layers for head in self._heads(block, layer, tokens))

    def load(self, block: Block, layer: int, tokens: range, dumped: memoryview) -> None:
        """Store one layer's part of what `dump` has returned."""
        at = 0
        for head in self._heads(block, layer, tokens):
            head[:] = dumped[at : at + len(head)]
            at += len(head)

    def copy(self, source: Block, target: Block, layers: Iterable[int], tokens: range) -> None:
        """Copy the ``tokens`` of ``layers`` from one block to another."""
        for layer in layers:
            for old, new in zip(self._heads(source, layer, tokens), self._heads(target, layer, tokens), strict=True):
                new[:] = old

    def _heads(self, block: Block, layer: int, tokens: range) -> Iterator[memoryview]:
        """Yield the memory of ``tokens`` in each head of a layer."""
        for (number, size), cell in self._tensors[layer]:
            view = self._memory[size].view
            first = (block.number * self.block_cells + cell + tokens.start) * size
            length = len(tokens) * size
            for start in range(first, first + number * BLOCK_TOKENS * size, BLOCK_TOKENS * size):
                yield view[start : start + length]


@lru_cache(maxsize=4 * BLOCK_TOKENS)
def _cells_of(shape: tuple[tuple[int, int], ...], tokens: int) -> struct.Struct:
    """Return the format that splits ``tokens`` tokens of this shape into cells. It transposes at gigabytes a second."""
    return struct.Struct("".join(f"{size}s" * number for number, size in shape) * tokens)
