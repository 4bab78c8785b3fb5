"""Sets of token positions. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PositionSet:
    """A set of positions, stored as sorted ranges ``[start, end)`` with gaps between them. Iteration yields the ranges."""

    ranges: tuple[tuple[int, int], ...] = ()

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return iter(self.ranges)

    @property
    def end(self) -> int:
        """The position after the last one, or 0."""
        return self.ranges[-1][1] if self.ranges else 0

    def including(self, start: int, end: int) -> PositionSet:
        """Return the set with the positions ``[start, end)`` added."""
        if start >= end:
            return self
        if self.ranges and self.ranges[-1][0] <= start <= self.end <= end:  # Sequences mostly grow at their end.
            return PositionSet((*self.ranges[:-1], (self.ranges[-1][0], end)))
        apart = []
        for first, last in self.ranges:
            if last < start or end < first:
                apart.append((first, last))
            else:
                start = min(start, first)
                end = max(end, last)
        return PositionSet(tuple(sorted([*apart, (start, end)])))

    def excluding(self, start: int, end: int) -> PositionSet:
        """Return the set without the positions ``[start, end)``."""
        if start >= end:
            return self
        return PositionSet(self.within(0, start).ranges + self.within(end, self.end).ranges)

    def __sub__(self, other: PositionSet) -> PositionSet:
        left = self
        for start, end in other:
            left = left.excluding(start, end)
        return left

    def within(self, start: int, end: int) -> PositionSet:
        """Return the set's positions in ``[start, end)``."""
        clipped = ((max(first, start), min(last, end)) for first, last in self.ranges)
        return PositionSet(tuple((first, last) for first, last in clipped if first < last))

    def covers(self, start: int, end: int) -> bool:
        """Whether the set has all positions in ``[start, end)``."""
        return start >= end or any(first <= start and end <= last for first, last in self.ranges)

    def overlaps(self, start: int, end: int) -> bool:
        """Whether the set has any position in ``[start, end)``."""
        return any(max(first, start) < min(last, end) for first, last in self.ranges)
