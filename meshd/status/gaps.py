"""Finds the layers that no range covers, on plain pairs of integers, for `meshd.status.coverage`.

It needs only the standard library, because `meshd.fleet` uses it.
"""

from __future__ import annotations

from collections.abc import Iterable


def gaps_between(ranges: Iterable[tuple[int, int]], start: int, end: int) -> list[tuple[int, int]]:
    """The parts of the layers ``start`` to ``end`` that no range covers, in order. All ranges are half-open."""
    gaps = []
    at = start
    for held_start, held_end in sorted(ranges):
        if held_start > at:
            gaps.append((at, min(held_start, end)))
        at = max(at, held_end)
        if at >= end:
            return gaps
    gaps.append((at, end))
    return gaps
