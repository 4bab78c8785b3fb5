"""Marks: the positions of a prompt at which other conversations are expected to part from it. Pure.

Sliding windows and recurrent layers cannot go back to every token, so they keep a lasting checkpoint at each mark. So
do their copies and the disk. A mark lies where a block begins, so it changes no bit, and a node may ignore it.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.links.codec import Position

MARK_GRID: Final = 64  # a multiple of the prompt blocks of every engine
MAX_MARKS: Final = 8
FIRST_MARK: Final = 256  # fewer tokens are soon read again
_RUNGS: Final = 3
_RUNG_SHARE: Final = 0.028  # of the instructions: the most that a prompt reads again if it parts between two rungs

Marks = Annotated[tuple[Position, ...], Meta(max_length=MAX_MARKS)]
"""Positions in ascending order."""


def with_marks(marks: Marks, *positions: int) -> Marks:
    """Return ``marks`` and those of ``positions``. If they are too many, the last old one goes, as it serves fewest."""
    for position in positions:
        mark = position - position % MARK_GRID
        if mark >= FIRST_MARK and mark not in marks:
            marks = tuple(sorted((*marks[: MAX_MARKS - 1], mark)))
    return marks


def marks_up_to(marks: Marks, end: int) -> Marks:
    """Return the marks that the first ``end`` positions have."""
    return tuple(mark for mark in marks if mark <= end)


def ladder(end: int) -> Marks:
    """Return marks for instructions of ``end`` tokens: one at their end, and a few rungs before it.

    Apps write last what changes, such as the date or git's status. Instructions of similar length get the same rungs.
    """
    step = MARK_GRID * int(_RUNG_SHARE * end / MARK_GRID)
    if not step:
        return with_marks((), end)
    highest = (end - MARK_GRID) // step
    return with_marks((), end, *(step * (highest - rung) for rung in range(_RUNGS)))
