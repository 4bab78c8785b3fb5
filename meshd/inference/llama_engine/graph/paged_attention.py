"""Redirects llama.cpp's graph from its own KV cache to meshd's blocks (`worker/kv/block_pool.py`).

The nodes that write and read a cache get the addresses and strides of the blocks, and attention gets each session's
cells in the order of their positions. The results therefore do not depend on where the blocks are, and a pass costs the
same however many other sessions are cached. The module is single-threaded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import REMEDY
from meshd.inference.llama_engine.ggml import COMPUTE, F16, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.cache_access import AttentionCache, Graph, UnsupportedAccess, attention_nodes
from meshd.inference.llama_engine.graph.cell_lists import I32, LIST, MASK, MASKED, mask_of, point_at
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels.attention import GroupedAttention, RowGroup
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, BlockPool
from meshd.inference.worker.kv.block_table import BlockStore, BlockTable

_TOKENS_OF_BLOCK: Final[Array] = np.arange(BLOCK_TOKENS, dtype=np.int32)


@dataclass(frozen=True, slots=True)
class SequenceRows:
    """One sequence's rows in a pass, which are at the positions ``[start, end)``. ``tables`` have blocks for them."""

    start: int
    end: int
    tables: Mapping[BlockPool, BlockTable]

    def cells(self, pool: BlockPool, start: int) -> Array:
        """Return the cells of the positions from ``start`` to the end of the pass."""
        firsts = np.array(self.tables[pool].numbers(start, self.end), np.int32) * np.int32(pool.block_cells)
        return (firsts[:, None] + _TOKENS_OF_BLOCK).ravel()[start % BLOCK_TOKENS :][: self.end - start]


class PagedAttention:
    """The blocks that replace the ``caches`` of a llama.cpp context, and the pass that is about to use them.

    ``layers`` maps each of llama.cpp's block numbers to its layer in ``store``.
    """

    def __init__(self, caches: Mapping[bytes, AttentionCache], layers: Mapping[int, int], store: BlockStore) -> None:
        self.caches = caches
        self.layers = layers
        self.store = store
        self.sequences: Sequence[SequenceRows] = ()
        self.wanted: Sequence[bool] = ()
        self.is_joined = False

    def begin(self, sequences: Sequence[SequenceRows], wanted: Sequence[bool], *, joined: bool) -> None:
        """Describe the next pass. `Context.run` explains ``wanted``, and `Pass` explains ``joined``."""
        self.sequences = sequences
        self.wanted = wanted
        self.is_joined = joined

    def pool_of(self, cache: AttentionCache) -> BlockPool:
        return self.store.pools[self.layers[cache.block]]

    def in_blocks(self, tensor: GgmlTensor, width: int) -> GgmlTensor:
        """Return the blocks that replace a cache, or a view of one, shaped ``[width, cells, heads]``."""
        cache = self.caches[tensor.whole().name]
        pool = self.pool_of(cache)
        heads, size = cache.heads
        cells = pool.capacity * pool.block_cells
        blocks = GgmlTensor(type=tensor.type, data=pool.address_of(self.layers[cache.block], cache.tensor))
        blocks.ne[:] = width, cells, heads, 1
        blocks.nb[:] = tensor.nb[0], size, BLOCK_TOKENS * size, cells * size
        return blocks


class PagedGraph(NodeRule):
    """Rewrites the nodes of one ``graph`` that access a KV cache. Raises EngineFailed if it has an unknown access.

    As a rule it computes nothing, and must come last. An attention node that reaches it is left to llama.cpp's kernel,
    which needs a mask.
    """

    def __init__(self, paged: PagedAttention, graph: Graph) -> None:
        self._paged = paged
        self._writes, self._attends = operator("SET_ROWS"), operator("FLASH_ATTN_EXT")
        self._targets: dict[BlockPool, GgmlTensor] = {}  # These are the cells that the pass writes.
        self._cells: dict[int, _VisibleCells] = {}  # The keys are the addresses of llama.cpp's masks.
        self._needing_masks: dict[_VisibleCells, None] = {}
        try:
            readers = attention_nodes(graph)
        except UnsupportedAccess:
            raise EngineFailed(f"llama.cpp accesses its KV cache in an unknown way in this pass; {REMEDY}") from None
        for node in readers:
            if node.src[MASK] not in self._cells:
                cache = paged.caches[node.source(1).whole().name]
                full = next((each for each in self._cells.values() if each.cache.window == cache.window), None)
                self._cells[node.src[MASK]] = _VisibleCells(paged, cache, node, full)

    def rewrite(self, node: GgmlTensor) -> GgmlTensor:
        """Return ``node``, or a copy that writes or reads blocks in place of llama.cpp's cache."""
        paged = self._paged
        if node.op == self._attends:
            cells = self._cells[node.src[MASK]]
            caches = {index: paged.in_blocks(node.source(index), node.source(index).ne[0]) for index in (1, 2)}
            return GroupedAttention.of(node.with_sources({**caches, MASK: cells.mask, LIST: cells.list}), cells)
        if node.op != self._writes or (cache := paged.caches.get(node.whole().name)) is None:
            return node
        given = node.source(0)
        width = given.ne[0] // cache.heads.number
        value, row, *_ = given.nb
        by_head = given.reshaped((width, given.ne[1], cache.heads.number, 1), (value, row, value * width, 0))
        targets = self._targets.setdefault(paged.pool_of(cache), GgmlTensor(type=I32))
        point_at(targets, np.zeros((1, 1, 1, given.ne[1]), np.int32))  # The choice of a kernel depends on this shape.
        written = node.with_sources({0: by_head, 1: targets})
        blocks = paged.in_blocks(node, width)
        written.ne[:], written.nb[:], written.data = blocks.ne, blocks.nb, blocks.data
        return written

    def steps(self, node: GgmlTensor) -> None:
        if node.op == self._attends and node.flags & COMPUTE and all(node.ne):
            self._needing_masks[next(each for each in self._cells.values() if each.is_read_by(node))] = None

    def prepare(self) -> None:
        for pool, targets in self._targets.items():
            cells = np.concatenate([rows.cells(pool, rows.start) for rows in self._paged.sequences])
            point_at(targets, cells.reshape(1, 1, 1, -1))
        for each in self._needing_masks:
            each.fill_mask()


class _VisibleCells:
    """Stands in for one of llama.cpp's masks, which the attention ``node`` uses on ``cache``.

    Iteration yields the cells that each row of the current pass attends to. If the graph has an earlier mask for the
    same window (``full``), this one is for layers that compute only the rows whose output is wanted, as in Gemma 4.
    """

    def __init__(
        self, paged: PagedAttention, cache: AttentionCache, node: GgmlTensor, full: _VisibleCells | None
    ) -> None:
        self.cache = cache
        self.mask, self.list = GgmlTensor(type=F16), GgmlTensor(type=I32)
        self._paged = paged
        self._node = node
        self._full = full
        # llama.cpp gives each sequence a slice of its own if all have as many rows, and otherwise uses one slice.
        _, self._rows, _, self._slices = node.source(0).ne

    def is_read_by(self, attention: GgmlTensor) -> bool:
        return isinstance(attention, GroupedAttention) and attention.groups is self

    def __iter__(self) -> Iterator[RowGroup]:
        return self._wanted_rows(list(self._full)) if self._full else map(self._group_of, self._paged.sequences)

    def _group_of(self, rows: SequenceRows) -> RowGroup:
        positions = np.arange(rows.start, rows.end)
        sees: Array = np.empty((len(positions), 2), np.int64)
        sees[:, 0] = self.cache.window.first(positions)
        sees[:, 1] = positions + 1
        if self._paged.is_joined:  # Models differ in how an image's rows attend to each other, which llama.cpp knows.
            visible = mask_of(self._node)[0, 0, : len(positions), : len(positions)] != MASKED
            sees[:, 0] = np.minimum(sees[:, 0], rows.start + visible.argmax(1))
            sees[:, 1] = rows.end - visible[:, ::-1].argmax(1)
        first = int(sees[0, 0])
        return RowGroup(rows.cells(self._paged.pool_of(self.cache), first), sees - first)

    def _wanted_rows(self, groups: Sequence[RowGroup]) -> Iterator[RowGroup]:
        """Yield the groups with each slice's wanted rows first. The results of the rows that pad a slice are ignored."""
        owners = [number for number, group in enumerate(groups) for _ in range(len(group.sees))]
        sees = np.concatenate([group.sees for group in groups])
        unwanted = np.logical_not(self._paged.wanted).reshape(self._slices, -1)
        order = np.argsort(unwanted, axis=1, kind="stable")[:, : self._rows]
        rows = order + np.arange(0, unwanted.size, unwanted.shape[1])[:, None]
        for owner, own in groupby(rows.ravel().tolist(), owners.__getitem__):
            yield RowGroup(groups[owner].cells, sees[list(own)])

    def fill_mask(self) -> None:
        """Build the mask and the cell list that llama.cpp's attention kernel reads."""
        placed = []
        row = column = 0
        for group in self:
            column = column if row % self._rows else 0
            placed.append((group, row // self._rows, row % self._rows, column))
            row += len(group.sees)
            column += len(group.cells)
        columns = max(column + len(group.cells) for group, _, _, column in placed)
        # The padding is masked, but llama.cpp's kernel may still read its cell.
        listed: Array = np.full((self._slices, columns), placed[0][0].cells[0], np.int32)
        mask = np.full((self._slices, self._rows, columns), MASKED, np.uint16)
        bias = self._bias(columns)
        for group, number, row, column in placed:
            listed[number, column : column + len(group.cells)] = group.cells
            for own, (first, end) in zip(mask[number, row:, column:], group.sees.tolist(), strict=False):
                own[first:end] = bias[first - end :]
        point_at(self.list, listed[None, None])
        point_at(self.mask, mask[:, None])

    def _bias(self, columns: int) -> Array:
        """Return the mask's values for the last ``columns`` cells that a row sees. With ALiBi, they are minus the distance."""
        has_alibi = self._node.op_params[1]
        if not has_alibi:
            return np.zeros(columns, np.uint16)
        with np.errstate(over="ignore"):
            return np.arange(1 - columns, 1).astype(np.float16).view(np.uint16)
