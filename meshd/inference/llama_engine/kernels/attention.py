"""Converts an attention mask into the work plan for attention.c.

The plan lists the KV cells that each row attends to, and groups the rows into tasks. Layers with the same mask share a
plan, so it is built once per pass.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.cell_lists import LIST, MASKED, mask_of
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch

# One task, which is a thread's unit of work, handles at most this many attention queries.
_MAX_TASK_QUERIES: Final = 96
# `_MAX_TASK_SCORES` never shrinks a task below this many queries. A smaller task would spend more time reading the KV
# cache than computing.
_MIN_TASK_QUERIES: Final = 24
# This limits the attention scores per task, unless the task is already down to `_MIN_TASK_QUERIES`.
_MAX_TASK_SCORES: Final = 1 << 19
# The kernel processes this many queries together. The value must match ``QUERIES`` in attention.c.
_QUERIES_AT_ONCE: Final = 6


@dataclass(frozen=True, slots=True)
class RowGroup:
    """Consecutive query tokens of one session. Token ``i`` attends to the KV cells ``cells[sees[i, 0] : sees[i, 1]]``."""

    cells: Array
    sees: Array


def row_groups(visible: Array, cells: Array) -> Iterator[RowGroup]:
    """Group the rows of a boolean mask ``[rows, columns]``, whose columns correspond to ``cells``.

    A row joins the previous row's group if it attends to that row's last cell. Only rows of the same session do, so a
    group never spans sessions.
    """
    if len(visible) == 1:
        own = cells[visible[0]]
        yield RowGroup(own, np.array([[0, len(own)]]))
        return
    first = visible.argmax(1)
    last = visible.shape[1] - 1 - visible[:, ::-1].argmax(1)
    joins = visible[np.arange(1, len(visible)), last[:-1]]
    for begin, end in pairwise([0, *(np.flatnonzero(~joins) + 1).tolist(), len(visible)]):
        rows = visible[begin:end]
        seen = rows.any(0)
        places = seen.cumsum()
        sees = np.stack([places[first[begin:end]] - 1, places[last[begin:end]]], 1)
        has_no_gaps = np.count_nonzero(rows) == (sees[:, 1] - sees[:, 0]).sum()
        if has_no_gaps:
            yield RowGroup(cells[seen], sees)
        else:
            for row in rows:
                yield from row_groups(row[None], cells)


class _Plan(ctypes.Structure):
    """A mirror of the C struct ``AttentionPlan`` in kernels.h, from which the attention kernel reads its work plan."""

    _fields_ = [
        ("cells", ctypes.c_void_p),
        ("sees", ctypes.c_void_p),
        ("tasks", ctypes.c_void_p),
        ("task_count", ctypes.c_int64),
        ("scratch", ctypes.c_void_p),
        ("scratch_size", ctypes.c_int64),
    ]


class AttentionPlan:
    """The attention kernel's work plan for ``node``, shared by all nodes with the same `key_of`.

    Call `update` before each pass, after the mask has been filled in.
    """

    def __init__(self, node: GgmlTensor, kernels: Kernels, scratch: Scratch, threads: int) -> None:
        self._node = node
        self._kernels = kernels
        self._scratch = scratch
        self._threads = threads
        queries, keys, values = (node.source(index) for index in range(3))
        _, self._rows, heads, self._lists = queries.ne
        self._cache_heads = keys.ne[2]
        self._group = heads // self._cache_heads
        self._width = max(keys.ne[0], values.ne[0])
        self._cells = min(keys.ne[1], values.ne[1])
        self._plan = _Plan()
        self._arrays: tuple[Array, ...] = ()  # This keeps alive the arrays that the C struct points into.
        self.address = ctypes.addressof(self._plan)

    @staticmethod
    def key_of(node: GgmlTensor) -> tuple[object, ...]:
        """Return the cache key of a node's attention plan: its mask, its cell list and its operands' shapes."""
        return (node.src[3], node.src[LIST], *(bytes(node.source(index).ne) for index in range(3)))

    def update(self) -> None:
        """Make the plan from the current mask. Raises EngineFailed for a mask that does not fit the node."""
        cells: list[Array] = []
        sees: list[Array] = []
        tasks: list[tuple[int, int]] = []
        cell_count = query_count = scratch_size = 0
        for group in self._groups():
            queries = len(group.sees) * self._group
            step = self._task_queries(queries, len(group.cells))
            end = query_count + queries
            tasks += [(begin, min(begin + step, end)) for begin in range(query_count, end, step)]
            cells.append(group.cells)
            sees.append(group.sees + cell_count)
            scratch_size = max(scratch_size, self._kernels.attention_scratch(step, len(group.cells), self._width))
            cell_count += len(group.cells)
            query_count = end
        self._arrays = (
            np.concatenate(cells, dtype=np.int32),
            np.concatenate(sees, dtype=np.int32),
            np.array(tasks, np.int32),
            self._scratch.of(scratch_size * self._threads),
        )
        if self._arrays[0].max(initial=0) >= self._cells:
            raise EngineFailed("llama.cpp lists a cell that its cache does not have")
        plan = self._plan
        plan.cells, plan.sees, plan.tasks, plan.scratch = (array.ctypes.data for array in self._arrays)
        plan.task_count = len(tasks)
        plan.scratch_size = scratch_size

    def _groups(self) -> Iterator[RowGroup]:
        mask = mask_of(self._node)
        lists = self._cell_lists(mask.shape[3])
        fits = mask.shape[0] == len(lists) == self._lists and mask.shape[2] >= self._rows
        if not fits or lists.shape[1] != mask.shape[3]:
            raise EngineFailed(f"llama.cpp's attention has a mask of {mask.shape} for lists of {lists.shape}")
        for own, cells in zip(mask[:, 0, : self._rows], lists, strict=True):
            yield from row_groups((own != MASKED) & (cells >= 0), cells)

    def _cell_lists(self, columns: int) -> Array:
        """Return the KV cell index of each mask column, shaped ``[lists, columns]``.

        If the node has no cell list, column ``i`` is cell ``i``.
        """
        if not self._node.src[LIST]:
            return np.broadcast_to(np.arange(columns, dtype=np.int32), (self._lists, columns))
        listed = self._node.source(LIST)
        memory = (ctypes.c_char * (listed.nb[1] * listed.ne[1])).from_address(listed.data)
        return np.ndarray(listed.ne[1::-1], np.int32, memory, strides=listed.nb[1::-1])

    def _task_queries(self, queries: int, cells: int) -> int:
        """Return the number of queries per task, chosen so that tasks are about equal and every thread gets one."""
        most = min(max(_MAX_TASK_SCORES // max(cells, 1), _MIN_TASK_QUERIES), _MAX_TASK_QUERIES)
        tasks = max(-(-queries // most), -(-self._threads // (self._cache_heads * self._lists)))
        step = -(-queries // tasks)
        return step + -step % _QUERIES_AT_ONCE if step > _MIN_TASK_QUERIES else step
