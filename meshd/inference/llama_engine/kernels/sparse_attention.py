"""Plans attention under a mask that the graph computes, such as an indexer's selection of tokens.

Such a mask has no values before the pass, so a kernel (selection.c) lists each row's KV cells just before attention
reads them. The tasks are planned once, for the longest possible lists, and a pass needs no Python. Each row is computed
on its own cells only, with the arithmetic of dense attention.
"""

from __future__ import annotations

import ctypes
import math
from typing import Final, NamedTuple

import numpy as np

from meshd.inference.llama_engine.ggml import F16, GgmlTensor
from meshd.inference.llama_engine.graph.cell_lists import LIST, MASK
from meshd.inference.llama_engine.kernels.attention_work import AttentionWork
from meshd.inference.llama_engine.kernels.joined_caches import in_place
from meshd.inference.llama_engine.kernels.masks import is_binary, most_visible
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch

SPARSE_ATTENTION: Final = "list_cells"
"""The name of the kernel that precedes the attention kernel if the mask is computed."""

_MAX_INDEX: Final = (1 << 31) - 1  # The kernels store cell numbers and list offsets as int32.


class _Selection(ctypes.Structure):
    """A mirror of the C struct ``Selection`` in selection.h."""

    _fields_ = [
        ("cells", ctypes.c_void_p),
        ("sees", ctypes.c_void_p),
        ("capacity", ctypes.c_int64),
        ("column_step", ctypes.c_int64),
        ("slice_step", ctypes.c_int64),
    ]


class _Numbering(NamedTuple):
    """Numbers the cells of all slices (the outermost axis) of keys or values, as if they formed a single cache.

    In small batches, DeepSeek V4.1 gathers each token's keys into a slice of its own.
    """

    column_step: int
    slice_step: int
    cells: int

    @classmethod
    def of(cls, cache: GgmlTensor) -> _Numbering:
        _, columns, _, slices = cache.ne
        if slices == 1:
            return cls(1, 0, columns)
        column_step, slice_step = (cache.nb[axis] // _cell_stride(cache) for axis in (1, 3))
        return cls(column_step, slice_step, (columns - 1) * column_step + (slices - 1) * slice_step + 1)


def _cell_stride(cache: GgmlTensor) -> int:
    return math.gcd(cache.nb[1], cache.nb[3]) or 1


def _as_one_cache(operand: GgmlTensor) -> GgmlTensor:
    """Return keys or values in the form that the attention kernel reads, which has one slice."""
    width, _, heads, slices = operand.ne
    if slices == 1:
        return in_place(operand)
    shape = (width, _Numbering.of(operand).cells, heads, 1)
    return operand.reshaped(shape, (operand.nb[0], _cell_stride(operand), operand.nb[2], 0))


def has_selection(attention: GgmlTensor) -> bool:
    """Whether an attention node has a computed mask that fits it, is the same for all heads and adds no bias."""
    has_alibi = attention.op_params[1]
    if not attention.src[MASK] or not attention.source(MASK).op or attention.src[LIST] or has_alibi:
        return False
    queries, keys, values, mask = map(attention.source, range(4))
    _, rows, _, slices = queries.ne
    numbering = _Numbering.of(keys)
    has_type = mask.type == F16 and mask.nb[0] == 2
    has_shape = mask.ne[0] == keys.ne[1] == values.ne[1] > 0 and mask.ne[1] >= rows and mask.ne[2:] == [1, slices]
    has_slices = keys.ne[3] in (1, slices) and numbering == _Numbering.of(values)
    has_small_indices = max(numbering.cells, rows * slices * most_visible(mask)) <= _MAX_INDEX
    return bool(has_type and has_shape and has_slices and has_small_indices) and is_binary(mask)


class SparsePlan:
    """The work plan for all attention nodes with the same `key_of` as ``node``. It must outlive its calls.

    ``lists`` holds the cell lists, which are needed only between the two calls of one node.
    """

    def __init__(self, node: GgmlTensor, kernels: Kernels, scratch: Scratch, lists: Scratch, threads: int) -> None:
        self._kernels = kernels
        self._threads = threads
        self._nodes: list[GgmlTensor] = []  # This keeps alive the nodes that the calls point to.
        rows = node.ne[2] * node.ne[3]
        capacity = most_visible(node.source(MASK))
        cells = lists.of(4 * rows * capacity)[: 4 * rows * capacity].view(np.int32)
        sees = np.zeros((rows, 2), np.int32)
        column_step, slice_step, _ = _Numbering.of(node.source(1))
        self._selection = _Selection(cells.ctypes.data, sees.ctypes.data, capacity, column_step, slice_step)
        self._work = AttentionWork(node, kernels, scratch, threads)
        self._work.assign(cells, sees, [(1, capacity)] * rows)

    @staticmethod
    def key_of(node: GgmlTensor) -> tuple[object, ...]:
        """Return everything about ``node`` that its plan depends on."""
        shapes = (bytes(node.source(index).ne) for index in range(3))
        return (most_visible(node.source(MASK)), _Numbering.of(node.source(1)), *shapes)

    def calls(self, node: GgmlTensor) -> list[GgmlTensor]:
        """Return the kernel calls that compute ``node``, which the caller must keep alive."""
        attention = node.with_sources({index: _as_one_cache(node.source(index)) for index in (1, 2)})
        self._nodes.append(attention)
        listing = self._kernels.call(SPARSE_ATTENTION, attention, self._threads, ctypes.addressof(self._selection))
        return [listing, self._work.call(attention)]
