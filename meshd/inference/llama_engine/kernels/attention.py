"""Converts an attention mask into the work plan for attention.c.

The plan lists the KV cells that each row attends to, and groups the rows into tasks. Layers with the same mask share a
plan, so it is built once per pass.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.cell_lists import LIST, MASKED, mask_of
from meshd.inference.llama_engine.kernels.attention_work import AttentionWork
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch


@dataclass(frozen=True, slots=True)
class RowGroup:
    """Consecutive query tokens of one session. Token ``i`` attends to the KV cells ``cells[sees[i, 0] : sees[i, 1]]``."""

    cells: Array
    sees: Array


class GroupedAttention(GgmlTensor):
    """An attention node whose rows' cells are known without reading its mask. Each pass iterates over ``groups``."""

    groups: Iterable[RowGroup]

    @classmethod
    def of(cls, node: GgmlTensor, groups: Iterable[RowGroup]) -> GroupedAttention:
        grouped = cls.from_buffer_copy(node)
        grouped.owner = node  # The original keeps its operands alive.
        grouped.groups = groups
        return grouped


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


class AttentionPlan:
    """The attention kernel's work plan for ``node``, shared by all nodes with the same `key_of`.

    Call `update` before each pass, after the mask has been filled in.
    """

    def __init__(self, node: GgmlTensor, kernels: Kernels, scratch: Scratch, threads: int) -> None:
        self._node = node
        queries, keys, values = (node.source(index) for index in range(3))
        _, self._rows, _, self._lists = queries.ne
        self._cells = min(keys.ne[1], values.ne[1])
        self.work = AttentionWork(node, kernels, scratch, threads)

    @staticmethod
    def key_of(node: GgmlTensor) -> tuple[object, ...]:
        """Return the cache key of a node's attention plan: its mask, its cell list and its operands' shapes."""
        return (node.src[3], node.src[LIST], *(bytes(node.source(index).ne) for index in range(3)))

    def update(self) -> None:
        """Make the plan from the current mask. Raises EngineFailed for a mask that does not fit the node."""
        cells: list[Array] = []
        sees: list[Array] = []
        groups: list[tuple[int, int]] = []
        cell_count = 0
        for group in self._node.groups if isinstance(self._node, GroupedAttention) else self._groups():
            cells.append(group.cells)
            sees.append(group.sees + cell_count)
            groups.append((len(group.sees), len(group.cells)))
            cell_count += len(group.cells)
        listed: Array = np.concatenate(cells, dtype=np.int32)
        if listed.max(initial=0) >= self._cells:
            raise EngineFailed("llama.cpp lists a cell that its cache does not have")
        self.work.assign(listed, np.concatenate(sees, dtype=np.int32), groups)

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
