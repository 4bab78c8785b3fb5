"""Determines whether each position of a conversation is computed with the prefill or the decode kernels.

Engines prefill in blocks and decode token by token, and the two paths round differently. To let the next turn reuse a
response's KV, earlier responses within a prompt are also computed token by token, whether or not they are cached.
Blocks are aligned from position 0, and are split where a response begins or ends. A token's exact result then depends
only on the ids and this schedule, and the schedule depends only on the request (`text/turns.py`). This module does no
I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest
from typing import Annotated, Final

from msgspec import Meta

from meshd.links.codec import MAX_POSITION, Position

# A token id is an int32 of this many bytes.
ID_BYTES: Final = 4
# At most this many earlier responses in a prompt are computed with the decode kernels, because their positions are sent
# with every step. Further responses are prefilled like ordinary prompt text.
MAX_ANSWERS: Final = 512

Answers = Annotated[tuple[tuple[Position, Position], ...], Meta(max_length=MAX_ANSWERS)]
"""The spans ``[start, end)`` of the earlier responses in a prompt, in order. An empty span only splits a prefill block."""


@dataclass(frozen=True)
class Schedule:
    """Determines which positions of a conversation are computed in prefill blocks, and which row by row.

    The prompt has ``prompt_len`` positions, including the earlier responses in ``answers``. Everything after the prompt
    is a response.
    """

    prompt_len: int = 0
    answers: Answers = ()

    @cached_property
    def edges(self) -> tuple[int, ...]:
        """The positions at which computation alternates between prefill and decode. The first one switches to decode."""
        return (*(edge for answer in self.answers for edge in answer), self.prompt_len)

    def turn_prompt_len(self, position: int) -> int:
        """Return where the response begins in the turn that contains ``position``. A turn is a prompt and its response."""
        return self.edges[min(bisect_right(self.edges, position) // 2, len(self.answers)) * 2]

    def floor(self, position: int, block: int) -> int:
        """Round ``position`` down to a point at which the KV cache may be truncated.

        This is any position in a response, and otherwise the start of the prefill block.
        """
        passed = bisect_right(self.edges, position)
        if passed % 2:
            return position
        return max(position - position % block, self.edges[passed - 1] if passed else 0)

    def shared(self, other: Schedule, same_ids: int, block: int) -> int:
        """Return how many positions have bit-identical KV in two conversations whose first ``same_ids`` ids match."""
        pairs = zip_longest(self.edges, other.edges, fillvalue=MAX_POSITION)
        same = min(same_ids, next((min(pair) for pair in pairs if pair[0] != pair[1]), same_ids))
        return min(self.floor(same, block), other.floor(same, block))


def same_ids(one: bytes, other: bytes) -> int:
    """Return the number of leading token ids that two int32 buffers have in common."""
    low, high = 0, min(len(one), len(other)) // ID_BYTES
    while low < high:
        middle = (low + high + 1) // 2
        if one.startswith(memoryview(other)[low * ID_BYTES : middle * ID_BYTES], low * ID_BYTES):
            low = middle
        else:
            high = middle - 1
    return low
