"""Lays out the tasks of `attention_division.py` and their scratch memory as the attention kernel reads them."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.kernels.attention_division import (
    MAX_DECODE_QUERIES,
    PANEL_CELLS,
    VALUE_SPAN_CELLS,
    HeadLayout,
    divide,
    key_span_cells,
    spans,
)
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch

# This mirrors the C struct ``Split`` in attention_split.h.
_SPLIT: Final[np.dtype] = np.dtype(
    [("queries", "i4", 2), ("head", "i8"), ("scratch", "u8"), ("tops", "u4", MAX_DECODE_QUERIES)]
)
# With this many threads, each waits for a stalled one about as long as summing all values alone would take. Fewer
# threads give up sooner, because they lose less by it.
_PATIENT_THREADS: Final = 8
_ALIGNMENT_BYTES: Final = 64
_NO_SPANS: Final[Array] = np.zeros((0, 3), np.int32)


class _Plan(ctypes.Structure):
    """A mirror of the C struct ``AttentionPlan`` in kernels.h."""

    _fields_ = [
        ("cells", ctypes.c_void_p),
        ("sees", ctypes.c_void_p),
        ("tasks", ctypes.c_void_p),
        ("task_count", ctypes.c_int64),
        ("scratch", ctypes.c_void_p),
        ("scratch_size", ctypes.c_int64),
    ]


class _SplitPlan(ctypes.Structure):
    """A mirror of the C struct ``SplitPlan`` in attention_split.h."""

    _fields_ = [
        ("splits", ctypes.c_void_p),
        ("key_spans", ctypes.c_void_p),
        ("value_spans", ctypes.c_void_p),
        ("key_span_count", ctypes.c_int64),
        ("value_span_count", ctypes.c_int64),
        ("equal_splits", ctypes.c_int64),
        ("patience", ctypes.c_int64),
        ("scored_spans", ctypes.c_int64),
        ("finished_threads", ctypes.c_int64),
        ("is_abandoned", ctypes.c_int64),
    ]


class AttentionWork:
    """The kernel's work tables for attention nodes with the shapes of ``node``, on at most ``threads`` threads."""

    def __init__(self, node: GgmlTensor, kernels: Kernels, scratch: Scratch, threads: int) -> None:
        self._kernels = kernels
        self._scratch = scratch
        self._threads = threads
        queries, keys, values = (node.source(index) for index in range(3))
        self._heads = HeadLayout(keys.ne[2], queries.ne[2] // keys.ne[2], max(keys.ne[0], values.ne[0]))
        self._plan = _Plan()
        self.address = ctypes.addressof(self._plan)
        self._split_plan = _SplitPlan()
        self._groups: list[tuple[int, int]] = []
        self.size_bytes = 0  # The present plan uses this much of the scratch memory.
        # The C structs point into the following arrays.
        self._lists: tuple[Array, ...] = ()
        self._memory: Array = None
        self.tasks: Array = None
        self.splits: Array = None
        self.key_spans: Array = _NO_SPANS
        self.value_spans: Array = _NO_SPANS

    def call(self, node: GgmlTensor) -> GgmlTensor:
        """Return the graph node that computes ``node``. Call `assign` before running it."""
        return self._kernels.call("attend", node, self._threads, self.address, ctypes.addressof(self._split_plan))

    def assign(self, cells: Array, sees: Array, groups: Sequence[tuple[int, int]]) -> None:
        """Plan for row ``i`` to attend to ``cells[sees[i, 0] : sees[i, 1]]``.

        Both arrays are contiguous int32, and may be filled at any time before the kernel runs. ``groups`` lists the
        runs of rows that share cells: the number of rows, and an upper bound on the cells that they cover together.
        """
        self._lists = cells, sees
        self._plan.cells = cells.ctypes.data
        self._plan.sees = sees.ctypes.data
        # Rounding lets consecutive decode steps reuse the tables.
        rounded = [(rows, count + -count % PANEL_CELLS) for rows, count in groups]
        if rounded != self._groups:
            self._lay_out(rounded)
            self._groups = rounded

    def _lay_out(self, groups: Sequence[tuple[int, int]]) -> None:
        # Each thread needs this much for the two spans of a tiled task.
        least_bytes = 2 * self._bytes_for(MAX_DECODE_QUERIES, VALUE_SPAN_CELLS)
        scores_bytes = max(0, self._scratch.limit_bytes - least_bytes * self._threads)
        division = divide(self._heads, groups, self._threads, scores_bytes)
        splits = [(task, head) for task in division.split for head in range(self._heads.cache_heads)]
        cells = [task.cells for task, _ in splits]
        key_cells = key_span_cells(cells, self._threads)
        split_sizes = [self._bytes_for(task.queries, task.cells) for task, _ in splits]
        share_bytes = max(least_bytes, (self._scratch.limit_bytes - sum(split_sizes)) // self._threads)
        share_bytes -= share_bytes % _ALIGNMENT_BYTES
        whole_sizes = {(task.queries, task.cells) for task in division.whole}
        sizes = [min(self._bytes_for(*size), share_bytes) for size in whole_sizes]
        # A span of keys is never tiled, so it is shortened until it fits.
        key_cells = min(key_cells, share_bytes // least_bytes * VALUE_SPAN_CELLS)
        sizes += [self._bytes_for(task.queries, max(key_cells, VALUE_SPAN_CELLS)) for task in division.split]
        per_thread = max(sizes)
        offsets = list(accumulate(split_sizes, initial=per_thread * self._threads))
        self.size_bytes = max(offsets.pop(), 4 * max(cells for _, cells in groups))  # The scalar kernel cannot tile.
        self._memory = self._scratch.of(self.size_bytes)

        self.tasks = np.array([(task.begin, task.end) for task in division.whole], np.int32)
        plan = self._plan
        plan.tasks = self.tasks.ctypes.data
        plan.task_count = len(self.tasks)
        plan.scratch = self._memory.ctypes.data
        plan.scratch_size = per_thread

        placed = zip(splits, offsets, strict=True)
        self.splits = np.array([(task[:2], head, plan.scratch + at, 0) for (task, head), at in placed], _SPLIT)
        self.key_spans = spans(cells, key_cells) if splits else _NO_SPANS
        self.value_spans = spans(cells, VALUE_SPAN_CELLS) if splits else _NO_SPANS
        shared = self._split_plan
        shared.splits = self.splits.ctypes.data
        shared.key_spans = self.key_spans.ctypes.data
        shared.value_spans = self.value_spans.ctypes.data
        shared.key_span_count = len(self.key_spans)
        shared.value_span_count = len(self.value_spans)
        are_equal = len({task.cost for task in division.split}) == 1
        shared.equal_splits = len(splits) if are_equal else 0
        serial_cost = self._heads.width * sum(task.cost for task, _ in splits)
        shared.patience = serial_cost * min(self._threads, _PATIENT_THREADS) // _PATIENT_THREADS

    def _bytes_for(self, queries: int, cells: int) -> int:
        return int(self._kernels.attention_scratch(queries, cells, self._heads.width))
