"""Gives flash attention a list of the cells to read, where llama.cpp gives it none, as for latent attention (MLA).

Without a list the kernel cuts the whole pool into tiles, and for a single row into a part for each thread. The last bits of a
result would then depend on where other sessions have their cells. With a list, the tiles of a prompt's block are counted over
its own session's cells, and fewer rows are summed cell by cell.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

MASK, LIST = 3, 5  # operands
I32: Final = 26
_TILE_ROWS: Final = 64  # the kernel takes tiles from so many rows on
HIDDEN: Final = 0xFC00  # minus infinity in half precision


def lacks_cell_list(node: GgmlTensor) -> bool:
    """True for flash attention over a cache that has no list."""
    return node.op == operator("FLASH_ATTN_EXT") and not node.src[LIST] and node.source(1).name.startswith(b"cache_")


def can_take_list(node: GgmlTensor) -> bool:
    """True for flash attention that has no list, and whose rows all read the same keys. These need not be a cache's own."""
    return node.op == operator("FLASH_ATTN_EXT") and not node.src[LIST] and node.source(0).ne[3] == 1


class CellLists(NodeRule):
    """The rule that gives a list of cells to each node of attention that ``needs_list``."""

    def __init__(self, needs_list: Callable[[GgmlTensor], bool]) -> None:
        self._needs_list = needs_list

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        if not self._needs_list(node):
            return None
        listed = ListedAttention(node)
        return [listed.gather, listed.node] if listed.tiled else [listed.node]


class ListedAttention:
    """A node of flash attention with a list of cells added.

    ``node`` computes what ``original`` does, with a list. If it is ``tiled``, call `gather` before each pass, when the mask
    is there.
    """

    def __init__(self, original: GgmlTensor) -> None:
        self._original = original
        self.tiled = original.source(0).ne[1] >= _TILE_ROWS
        self._mask, self._list = GgmlTensor.from_buffer_copy(original.source(MASK)), GgmlTensor(type=I32)
        point_at(self._list, np.arange(self._mask.ne[0], dtype=np.int32).reshape(1, 1, 1, -1))
        self.node = original.with_sources({MASK: self._mask, LIST: self._list})
        self.node.owner = self

    def gather(self) -> None:
        """Rebuild the cell list and the mask without the KV cells that no row attends to."""
        mask = mask_of(self._original)
        cells = np.flatnonzero((mask != HIDDEN).any(axis=(0, 1, 2)))
        point_at(self._list, cells.astype(np.int32).reshape(1, 1, 1, -1))
        point_at(self._mask, np.ascontiguousarray(mask[..., cells]))


def mask_of(attention: GgmlTensor) -> Array:
    """A view of a node's mask."""
    given = attention.source(MASK)
    memory = (ctypes.c_char * (given.nb[3] * given.ne[3])).from_address(given.data)
    return np.ndarray(given.ne[::-1], np.uint16, memory, strides=given.nb[::-1])


def point_at(tensor: GgmlTensor, values: Array) -> None:
    """Let a tensor describe contiguous ``values`` of four dimensions, and keep them alive."""
    tensor.values = values
    tensor.ne[:], tensor.data = values.shape[::-1], values.ctypes.data
    tensor.nb[:] = np.cumprod([values.itemsize, *values.shape[:0:-1]]).tolist()
