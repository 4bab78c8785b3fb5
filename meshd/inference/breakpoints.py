"""Chooses cache breakpoints (marks), which are prompt positions where other conversations are likely to diverge.

Sliding-window and recurrent layers cannot roll back to an arbitrary token, so they keep a long-lived checkpoint at each
breakpoint, as do replicated KV caches and the disk cache. A breakpoint is always at the start of a prefill block, so it
does not affect the results, and a node may ignore it. This module does no I/O.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.links.codec import Position

# Breakpoints are rounded down to a multiple of this many tokens, which every engine's prefill block size divides.
BREAKPOINT_ALIGNMENT: Final = 64
# A session has at most this many cache breakpoints.
MAX_BREAKPOINTS: Final = 8
# No cache breakpoint is placed before this position, because a shorter prefix is cheap to prefill again.
MIN_BREAKPOINT_POSITION: Final = 256
# A long system prompt gets this many extra breakpoints shortly before its end.
_EXTRA_BREAKPOINTS: Final = 3
# The extra breakpoints are at most this fraction of the system prompt's length apart, which bounds the recomputation
# for a prompt that diverges between them.
_BREAKPOINT_SPACING: Final = 0.028
# This many tokens at the end of a prompt may be the generation prompt, which the chat template can render
# differently in the next turn.
GENERATION_PROMPT_TOKENS: Final = 8
# A snapshot up to this many tokens before a turn's breakpoint makes one at the breakpoint unnecessary.
TURN_BREAKPOINT_TOLERANCE: Final = 128
# During prefill, a standby's snapshots should be at most this many tokens apart. The goal is that a failover replays at
# most 2,048 tokens; the margin allows for varying transfer times.
MAX_PREFILL_SNAPSHOT_GAP: Final = 1792

Marks = Annotated[tuple[Position, ...], Meta(max_length=MAX_BREAKPOINTS)]
"""The positions of cache breakpoints, in ascending order."""


def with_marks(marks: Marks, *positions: int) -> Marks:
    """Return ``marks`` with cache breakpoints added for ``positions``.

    If there are too many, the last existing breakpoint is dropped, because the fewest prompts can reuse it.
    """
    for position in positions:
        mark = position - position % BREAKPOINT_ALIGNMENT
        if mark >= MIN_BREAKPOINT_POSITION and mark not in marks:
            marks = tuple(sorted((*marks[: MAX_BREAKPOINTS - 1], mark)))
    return marks


def marks_up_to(marks: Marks, end: int) -> Marks:
    """Return the cache breakpoints at or before position ``end``."""
    return tuple(mark for mark in marks if mark <= end)


def turn_breakpoint(prompt_len: int) -> int:
    """Return the last block boundary that the next turn shares even if it rewrites the response, or 0 for a short prompt.

    Unlike other breakpoints, this one is kept only until the next turn.
    """
    return max(with_marks((), prompt_len - GENERATION_PROMPT_TOKENS), default=0)


def system_prompt_marks(end: int) -> Marks:
    """Return the cache breakpoints for a system prompt of ``end`` tokens: one at its end and a few before it.

    The earlier ones help because apps end their system prompts with text that changes, such as the date or the git
    status. System prompts of similar length get the same earlier breakpoints.
    """
    step = BREAKPOINT_ALIGNMENT * int(_BREAKPOINT_SPACING * end / BREAKPOINT_ALIGNMENT)
    if not step:
        return with_marks((), end)
    highest = (end - BREAKPOINT_ALIGNMENT) // step
    return with_marks((), end, *(step * (highest - rung) for rung in range(_EXTRA_BREAKPOINTS)))
