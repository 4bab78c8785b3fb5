"""The transcript of a session, meaning the tokens from which its KV state was computed.

Comparing transcripts shows how much of that state another request may reuse.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from meshd.inference.breakpoints import Marks, marks_up_to, with_marks
from meshd.inference.engine import Opening
from meshd.inference.schedule import Answers, Schedule, same_ids
from meshd.links.codec import HexNodeId, Position
from meshd.vocabulary import LayerRange, SessionId

# Cached prefixes are matched in blocks of this many tokens, which is a multiple of every engine's prefill block size.
BLOCK_TOKENS: Final = 64
# A transcript holds at most this many tokens.
MAX_TOKENS: Final = 1 << 20

Tenant = Annotated[str, Meta(max_length=128)]


class Transcript(Struct):
    """The tokens from which a session's KV state was computed.

    ``ids`` (int32) holds the known prompt and committed response tokens, from position ``start`` on.
    """

    tenant: Tenant = ""
    prompt_len: Position = 0
    ids: Annotated[bytes, Meta(max_length=4 * MAX_TOKENS)] = b""
    start: Position = 0
    foreign: HexNodeId | None = (
        # If set, this names a node that computed some of the state with different numerics, or that did not forward the
        # positions of earlier responses.
        None
    )
    answers: Answers = ()  # These ranges locate earlier responses in the prompt.
    chat: bool = False  # This is True if a later chat turn may reuse the response.
    marks: Marks = ()
    # This many leading tokens are the system prompt of a coding agent that was started by ``meshd launch``.
    instructions: Position = 0

    def __post_init__(self) -> None:
        if len(self.ids) % 4:
            raise ValueError("ids: not a whole number of int32")

    @property
    def end(self) -> int:
        return self.start + len(self.ids) // 4

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.prompt_len, self.answers)

    @property
    def answered(self) -> bool:
        """Whether the transcript includes generated tokens after its prompt."""
        return self.end > self.prompt_len

    def since(self, position: int) -> Transcript:
        """Return the part of the transcript from ``position`` on."""
        return structs.replace(self, ids=self.ids[4 * (position - self.start) :], start=position)

    def up_to(self, end: int) -> Transcript:
        """Return the transcript truncated to ``end`` tokens, without any metadata about later tokens."""
        return structs.replace(
            self,
            prompt_len=min(end, self.schedule.turn_prompt_len(end)),
            ids=self.ids[: 4 * end],
            answers=tuple(answer for answer in self.answers if answer[1] <= end),
            marks=marks_up_to(self.marks, end),
            instructions=min(end, self.instructions),
        )

    def mark(self, *positions: int) -> None:
        """Add cache breakpoints at these token positions. They have no effect on tokens that are already computed."""
        self.marks = with_marks(self.marks, *positions)

    def extend(self, more: Transcript) -> None:
        """Append the tokens of ``more`` that this transcript lacks, unless that leaves a gap."""
        self.foreign, self.chat = self.foreign or more.foreign, self.chat or more.chat
        self.mark(*more.marks)
        if more.start <= self.end < more.end <= MAX_TOKENS:
            if not self.ids:
                self.tenant, self.prompt_len, self.answers = more.tenant, more.prompt_len, more.answers
                self.instructions = more.instructions
            self.ids += more.since(self.end).ids

    def shared(self, other: Transcript) -> int:
        """Return the length of the prefix for which this transcript and ``other`` give bit-identical KV state.

        The result is 0 if they belong to different tenants.
        """
        if self.tenant != other.tenant or self.start or other.start:
            return 0
        return self.schedule.shared(other.schedule, same_ids(self.ids, other.ids), BLOCK_TOKENS)

    def opening(self, session: SessionId, layers: LayerRange, reserve_tokens: int) -> Opening:
        """Build the request that looks up this transcript's prompt in an engine's prefix cache."""
        return Opening(session, layers, self.tenant, self.ids[: 4 * self.prompt_len], reserve_tokens, self.answers)
