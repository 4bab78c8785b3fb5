"""The schedule of a conversation: which kernels compute each position. Pure.

Engines read a prompt in blocks and write an answer row by row, and the two round differently. So that an answer's state can serve
the next turn, the earlier answers within a prompt are computed row by row too, whether they are cached or not. Blocks lie on a
grid that begins at position 0, and are cut where an answer begins or ends. A row's bits then depend only on the ids and on the
schedule, and the schedule only on the request (`text/turns.py`).
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest
from typing import Annotated, Final

from msgspec import Meta

from meshd.links.codec import MAX_POSITION, Position

ID_BYTES: Final = 4
MAX_ANSWERS: Final = 512  # they travel with every step; later ones are read in blocks

Answers = Annotated[tuple[tuple[Position, Position], ...], Meta(max_length=MAX_ANSWERS)]
"""The positions ``[start, end)`` of a prompt's earlier answers, in order. An empty one only cuts a block."""


@dataclass(frozen=True)
class Schedule:
    """Says which positions of a conversation are computed in prefill blocks, and which row by row.

    The prompt has ``prompt_len`` positions, its earlier ``answers`` included. All that follows the prompt is an answer.
    """

    prompt_len: int = 0
    answers: Answers = ()

    @cached_property
    def edges(self) -> tuple[int, ...]:
        """The positions at which computing switches between prefill blocks and decode rows, first to rows."""
        return (*(edge for answer in self.answers for edge in answer), self.prompt_len)

    def turn_prompt_len(self, position: int) -> int:
        """Where the answer begins in the turn that has ``position``. A turn is a prompt and its answer."""
        return self.edges[min(bisect_right(self.edges, position) // 2, len(self.answers)) * 2]

    def floor(self, position: int, block: int) -> int:
        """The last position up to this one at which a state may be cut: any in an answer, else the start of its block."""
        passed = bisect_right(self.edges, position)
        if passed % 2:
            return position
        return max(position - position % block, self.edges[passed - 1] if passed else 0)

    def shared(self, other: Schedule, same_ids: int, block: int) -> int:
        """How many positions have the same state, bit for bit, in two conversations whose first ``same_ids`` ids are equal."""
        pairs = zip_longest(self.edges, other.edges, fillvalue=MAX_POSITION)
        same = min(same_ids, next((min(pair) for pair in pairs if pair[0] != pair[1]), same_ids))
        return min(self.floor(same, block), other.floor(same, block))


def same_ids(one: bytes, other: bytes) -> int:
    """The length of the common prefix of two sequences of int32."""
    low, high = 0, min(len(one), len(other)) // ID_BYTES
    while low < high:
        middle = (low + high + 1) // 2
        if one.startswith(memoryview(other)[low * ID_BYTES : middle * ID_BYTES], low * ID_BYTES):
            low = middle
        else:
            high = middle - 1
    return low
