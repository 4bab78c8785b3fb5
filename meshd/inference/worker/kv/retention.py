"""Decides which snapshots of a session a standby keeps when a new one arrives. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import pairwise

from meshd.inference.breakpoints import MAX_PREFILL_SNAPSHOT_GAP, TURN_BREAKPOINT_TOLERANCE, turn_breakpoint


@dataclass(frozen=True, slots=True)
class SnapshotRetention:
    """The retention policy for one replicated session. `MarkCopy` describes the fields.

    The methods take ``held``, the positions of the session's complete snapshots.
    """

    prompt_len: int = 0
    lead_tokens: int = 0

    def for_next_turn(self, held: Collection[int]) -> int:
        """Return the position of the latest snapshot that the conversation's next turn can rely on, or 0."""
        return _latest(held, turn_breakpoint(self.prompt_len))

    def lacking(self, held: Collection[int]) -> tuple[int, ...]:
        """Return the turn's breakpoint if no snapshot is close enough before it, and otherwise nothing."""
        position = turn_breakpoint(self.prompt_len)
        return (position,) if position - self.for_next_turn(held) > TURN_BREAKPOINT_TOLERANCE else ()

    def kept(self, held: Collection[int], arriving: int) -> set[int]:
        """Return the positions to keep when the snapshot at ``arriving`` begins to arrive.

        The latest snapshot always stays. The new one may never be completed, or may lie beyond the position from which
        a failover resumes.
        """
        kept = {max(held, default=0), self.for_next_turn(held)}
        if arriving <= self.prompt_len:
            last = _latest(held, arriving - self.lead_tokens)
            kept.add(last)
            for position, following in pairwise(sorted(at for at in held if at > last)):
                if following - last > MAX_PREFILL_SNAPSHOT_GAP:
                    last = position
                    kept.add(last)
        return kept.intersection(held)


def _latest(positions: Collection[int], end: int) -> int:
    return max((at for at in positions if at <= end), default=0)
