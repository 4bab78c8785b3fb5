"""Adds a list of KV cells to flash attention nodes that lack one, as in latent attention (MLA).

Without a list, the kernel tiles the whole KV pool, or splits it across threads for a single row. Rounding would then
depend on where other sessions' cells are. With a list, a prefill block is tiled over its own session's cells only, and
smaller batches are summed cell by cell.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

# These are the indices of the mask and the KV cell list among the operands of a flash attention node.
MASK, LIST = 3, 5
# ggml identifies int32 tensors by this ``ggml_type`` value.
I32: Final = 26
_TILE_ROWS: Final = 64  # The kernel uses tiling for batches of at least this many rows.
MASKED: Final = 0xFC00  # An attention mask hides a KV cell with this bit pattern, which is minus infinity in float16.


def lacks_cell_list(node: GgmlTensor) -> bool:
    """Whether ``node`` is flash attention over a KV cache, and lacks the operand that lists which KV cells to read."""
    return is_known_as(node, "FLASH_ATTN_EXT") and not node.src[LIST] and node.source(1).name.startswith(b"cache_")


def can_take_list(node: GgmlTensor) -> bool:
    """Whether an operand that lists which keys to read can be added to ``node``.

    The graph node must be flash attention without such an operand, and all its queries must use the same keys. The keys
    need not come directly from a KV cache.
    """
    return is_known_as(node, "FLASH_ATTN_EXT") and not node.src[LIST] and node.source(0).ne[3] == 1


class CellLists(NodeRule):
    """A rule that adds a KV cell list to each attention node for which ``needs_list`` is true."""

    def __init__(self, needs_list: Callable[[GgmlTensor], bool]) -> None:
        self._needs_list = needs_list

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        if not self._needs_list(node):
            return None
        listed = ListedAttention(node)
        return [listed.gather, listed.node] if listed.tiled else [listed.node]


class ListedAttention:
    """A flash attention node with a KV cell list added.

    ``node`` is the replacement for ``original``. If ``tiled`` is true, call `gather` before each pass, after the mask
    has been filled in.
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
        cells = np.flatnonzero((mask != MASKED).any(axis=(0, 1, 2)))
        point_at(self._list, cells.astype(np.int32).reshape(1, 1, 1, -1))
        point_at(self._mask, np.ascontiguousarray(mask[..., cells]))


def mask_of(attention: GgmlTensor) -> Array:
    """Return a numpy view of an attention node's mask."""
    given = attention.source(MASK)
    memory = (ctypes.c_char * (given.nb[3] * given.ne[3])).from_address(given.data)
    return np.ndarray(given.ne[::-1], np.uint16, memory, strides=given.nb[::-1])


def point_at(tensor: GgmlTensor, values: Array) -> None:
    """Point a tensor at the contiguous four-dimensional array ``values``, and keep a reference to the array."""
    tensor.values = values
    tensor.ne[:], tensor.data = values.shape[::-1], values.ctypes.data
    tensor.nb[:] = np.cumprod([values.itemsize, *values.shape[:0:-1]]).tolist()
