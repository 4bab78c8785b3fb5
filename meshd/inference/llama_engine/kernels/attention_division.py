"""Divides the work of one attention node among threads.

A *query* is one attention head of one row, and a *task* is consecutive queries that share a session and a KV head. Each
task reads all its keys and values, so more tasks mean more memory traffic. A prefill has enough tasks for every thread.
A decode step has only one per KV head, so on a long context its tasks are *split* into spans of cells instead (see
attention_split.c). A task whose scores exceed its thread's memory is *tiled*: it keeps the first of them, and computes
the others a second time. The division never affects the results.
"""

from __future__ import annotations

import heapq
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from meshd.inference.llama_engine.ggml import Array

# These three values must match ``PANEL``, ``QUERIES`` and ``MOST_SPLIT_QUERIES`` in the C headers.
PANEL_CELLS: Final = 64
_QUERIES_AT_ONCE: Final = 6
MAX_DECODE_QUERIES: Final = 128
# A prefill task has at most this many queries.
_MAX_PREFILL_QUERIES: Final = 96
# A prefill task with fewer queries would spend more time reading the KV cache than computing.
_MIN_PREFILL_QUERIES: Final = 24
# Wider heads get one query for this many dimensions. Each thread's scores are then a quarter the size of the F16 keys.
_DIMENSIONS_PER_QUERY: Final = 8
# This limits the attention scores of a prefill task, unless it is already down to its minimum of queries.
_MAX_PREFILL_SCORES: Final = 1 << 19
# Reading a cell takes about as long as computing this many queries on it.
_READ_COST: Final = 8
_SCORING_SHARE: Final = 0.5  # Computing the scores takes about this share of a task's time.
# Tasks stay whole if no thread then gets more than this multiple of its share. A split costs about as much.
_MAX_IMBALANCE: Final = 1.2
# Keys with fewer elements per head stay in the CPU's caches, where rereading them costs less than a split.
_MIN_SPLIT_ELEMENTS: Final = 1 << 19
# From this length on, rereading the cache and uneven tasks are avoided even if every thread has enough queries.
_LONG_CONTEXT_CELLS: Final = 32_768
# Each thread gets about this many spans of keys, so that a faster core can take more of them.
_KEY_SPANS_PER_THREAD: Final = 8
# A span of values is long enough to repay fetching the sums from another core, and fits in the L2 cache. It must not
# exceed ``SPAN_CELLS`` in attention_task.h.
VALUE_SPAN_CELLS: Final = 256


class HeadLayout(NamedTuple):
    """The number of KV heads, the query heads per KV head, and the larger of the key and value widths."""

    cache_heads: int
    group: int
    width: int


class AttentionTask(NamedTuple):
    """The queries ``[begin, end)`` of each KV head, which attend to at most ``cells`` cells."""

    begin: int
    end: int
    cells: int

    @property
    def queries(self) -> int:
        return self.end - self.begin

    @property
    def cost(self) -> int:
        return (self.queries + _READ_COST) * max(self.cells, 1)

    @property
    def scores_bytes(self) -> int:
        """The memory for the task's scores, and for a pointer to each cell."""
        return (4 * self.queries + 8) * self.cells

    def divided(self, parts: int) -> list[AttentionTask]:
        """Return at most ``parts`` tasks of about equal size that cover the same queries."""
        step = -(-self.queries // parts)
        # Rounding up fills the registers better, but would make two halves unequal.
        if parts > 2 and _MIN_PREFILL_QUERIES < step < _MAX_PREFILL_QUERIES:
            step += -step % _QUERIES_AT_ONCE
        starts = range(self.begin, self.end, step)
        return [AttentionTask(begin, min(begin + step, self.end), self.cells) for begin in starts]


@dataclass(frozen=True, slots=True)
class TaskDivision:
    """The tasks that one thread computes alone, and those that all threads share."""

    whole: list[AttentionTask]
    split: list[AttentionTask]


def divide(
    heads: HeadLayout, groups: Sequence[tuple[int, int]], threads: int, memory_bytes: int = sys.maxsize
) -> TaskDivision:
    """Return the tasks for consecutive groups of rows, each given as its numbers of rows and cells.

    All threads together have ``memory_bytes`` for scores. Splits cannot be tiled, so their scores always fit.
    """
    undivided = []
    end = 0
    for rows, cells in groups:
        undivided.append(AttentionTask(end, end + rows * heads.group, cells))
        end += rows * heads.group
    total = heads.cache_heads * sum(group.cost for group in undivided)
    whole: list[AttentionTask] = []
    long: list[AttentionTask] = []
    for group in undivided:
        own_threads = -(-threads * group.cost // total)
        is_decode = _is_decode(group, heads, threads)
        if is_decode and _may_split(group, heads, own_threads):
            tasks = group.divided(-(-group.queries // MAX_DECODE_QUERIES))
            if heads.cache_heads * sum(task.scores_bytes for task in long + tasks) <= memory_bytes:
                long += tasks
                continue
        most = MAX_DECODE_QUERIES if is_decode else _prefill_queries(group.cells, heads.width)
        most = _cheapest_queries(most, group.cells, memory_bytes // threads)
        whole += group.divided(max(-(-group.queries // most), own_threads))
    if not long or imbalance([task.cost for task in long + whole] * heads.cache_heads, threads) <= _MAX_IMBALANCE:
        return TaskDivision(long + whole, [])
    return TaskDivision(whole, long)


def _is_decode(group: AttentionTask, heads: HeadLayout, threads: int) -> bool:
    """Whether a group has so few rows that all its scores can be held at once, as a split requires."""
    held_in_prefill = threads * _MIN_PREFILL_QUERIES
    return group.queries == heads.group or group.queries * heads.cache_heads <= max(MAX_DECODE_QUERIES, held_in_prefill)


def _may_split(group: AttentionTask, heads: HeadLayout, threads: int) -> bool:
    """Whether splitting a group's cells is better than dividing its queries, given ``threads`` per KV head."""
    if group.cells >= _LONG_CONTEXT_CELLS:
        return True
    lacks_queries = threads > 1 and group.queries < threads * _MIN_PREFILL_QUERIES
    has_enough_spans = 2 * group.cells >= threads * VALUE_SPAN_CELLS
    return lacks_queries and has_enough_spans and group.cells * heads.width >= _MIN_SPLIT_ELEMENTS


def _prefill_queries(cells: int, width: int) -> int:
    """Return the number of queries for each task of a prefill, if memory is plentiful."""
    for_width = width // _DIMENSIONS_PER_QUERY
    return min(max(_MAX_PREFILL_SCORES // max(cells, 1), for_width, _MIN_PREFILL_QUERIES), _MAX_PREFILL_QUERIES)


def _cheapest_queries(most: int, cells: int, thread_bytes: int) -> int:
    """Return the fastest number of queries for a task, up to ``most``. Fewer read the cache more often, and more are tiled."""

    def cost_per_query(queries: int) -> float:
        task = AttentionTask(0, queries, cells)
        rescored_share = max(0.0, 1 - thread_bytes / task.scores_bytes)
        return task.cost * (1 + _SCORING_SHARE * rescored_share) / queries

    if AttentionTask(0, most, cells).scores_bytes <= thread_bytes:
        return most
    return min((most, *range(_QUERIES_AT_ONCE, most, _QUERIES_AT_ONCE)), key=cost_per_query)


def untiled_bytes_per_cell(width: int, threads: int) -> int:
    """Return the memory for each cell of a long context with which no task is smaller than it could be, or tiled."""
    prefill = AttentionTask(0, _prefill_queries(sys.maxsize, width), 1)
    return max(threads * prefill.scores_bytes, AttentionTask(0, MAX_DECODE_QUERIES, 1).scores_bytes)


def imbalance(costs: Sequence[int], threads: int) -> float:
    """Return the busiest thread's work as a multiple of its share, if each free thread takes the next job."""
    loads = [0] * threads
    for cost in costs:
        heapq.heapreplace(loads, loads[0] + cost)
    return max(loads) * threads / sum(loads)


def key_span_cells(cells: Sequence[int], threads: int) -> int:
    """Return the length of a span of keys, given the number of cells of each split."""
    panels = sum(cells) // (PANEL_CELLS * _KEY_SPANS_PER_THREAD * threads)
    return PANEL_CELLS * max(panels, 2)


def spans(cells: Sequence[int], length: int) -> Array:
    """Cut each split's cells into spans, and return rows of (split, first cell, end) in the order of execution.

    The splits take turns, so that threads rarely wait for each other.
    """
    counts = np.array(cells)
    numbers, splits = np.nonzero(np.arange(0, counts.max(), length)[:, None] < counts)
    firsts: Array = numbers * length
    table = np.stack([splits, firsts, np.minimum(firsts + length, counts[splits])], 1)
    return table[np.argsort(firsts / counts[splits], kind="stable")].astype(np.int32)
