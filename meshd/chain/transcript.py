"""The transcript of a session: the tokens that its state was computed from. It decides which state another request may reuse."""

from __future__ import annotations

from bisect import bisect_left
from typing import Annotated, Final

from msgspec import Meta, Struct

from meshd.links.codec import HexNodeId, Position

BLOCK_TOKENS: Final = 64  # a multiple of the prompt blocks of every engine
MAX_TOKENS: Final = 1 << 20

Tenant = Annotated[str, Meta(max_length=128)]


class Transcript(Struct):
    """``ids`` (int32) are the prompt and the final tokens of the answer, from position ``start`` on, as far as they are known."""

    tenant: Tenant = ""
    prompt_len: Position = 0
    ids: Annotated[bytes, Meta(max_length=4 * MAX_TOKENS)] = b""
    start: Position = 0
    foreign: HexNodeId | None = None  # a node of another arithmetic that computed some of the state

    def __post_init__(self) -> None:
        if len(self.ids) % 4:
            raise ValueError("ids: not a whole number of int32")

    @property
    def end(self) -> int:
        return self.start + len(self.ids) // 4

    @property
    def answered(self) -> bool:
        """Whether it goes beyond its prompt."""
        return self.end > self.prompt_len

    def since(self, position: int) -> Transcript:
        """The part from ``position`` on."""
        return Transcript(self.tenant, self.prompt_len, self.ids[4 * (position - self.start) :], position, self.foreign)

    def extend(self, more: Transcript) -> None:
        """Append what is new in ``more``, unless that leaves a gap."""
        self.foreign = self.foreign or more.foreign
        if more.start <= self.end < more.end <= MAX_TOKENS:
            if not self.ids:
                self.tenant, self.prompt_len = more.tenant, more.prompt_len
            self.ids += more.since(self.end).ids

    def shared(self, other: Transcript) -> int:
        """How many positions have the same state in both sessions, bit for bit.

        Answers are computed row by row and prompts in blocks, which round differently. So the state of an answer serves only a
        session with the same prompt; other prompts share whole blocks of prompt positions. Tenants share nothing.
        """
        if self.tenant != other.tenant or self.start or other.start:
            return 0
        ends = range(4, min(len(self.ids), len(other.ids)) + 1, 4)
        same = bisect_left(ends, True, key=lambda end: self.ids[:end] != other.ids[:end])
        if self.prompt_len == other.prompt_len <= same:
            return same
        return min(same, self.prompt_len, other.prompt_len) // BLOCK_TOKENS * BLOCK_TOKENS
