"""Finds the earlier answers in a chat's prompt, for its schedule (`inference/schedule.py`). Pure.

It reads only the ids, so every entry finds the same ones, whichever API the request came through and whatever is cached.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshd.inference.schedule import MAX_ANSWERS, Answers

Ids = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class TurnMarks:
    """How a template frames the assistant's turns. Each begins after one of the ``headers`` and ends before one of ``end_ids``.
    The turn that is to be written may get one of the ``preambles`` first, such as an empty block of reasoning."""

    headers: tuple[Ids, ...] = ()
    preambles: tuple[Ids, ...] = ()
    end_ids: frozenset[int] = frozenset()

    def answers(self, prompt: Sequence[int]) -> Answers | None:
        """The earlier answers in ``prompt``, or None if it does not end in an open turn of the assistant.

        A turn without the preamble of the open one is not rendered as it was generated, so its state is of no use. It is read in
        blocks, which is faster, and only its end is marked.
        """
        ids = tuple(prompt)
        turns = list(self._turns(ids))
        if not turns or turns[-1][1] < len(ids):
            return None
        preamble = max((each for each in self.preambles if _has(ids, each, turns[-1][0])), key=len, default=())
        return tuple(
            (min(start + len(preamble), end) if _has(ids, preamble, start) else end, end)
            for start, end in turns[:-1][:MAX_ANSWERS]
        )

    def _turns(self, ids: Ids) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each of the assistant's turns.

        A turn that meets another header before an end token is left out: it would take in what others have said.
        """
        firsts, start = {header[0] for header in self.headers}, None
        for at, token in enumerate(ids):
            if start is not None and at >= start and token in self.end_ids:
                yield start, at
                start = None
            if token in firsts:
                start = max((at + len(each) for each in self.headers if _has(ids, each, at)), default=start)
        if start is not None:
            yield start, len(ids)


def _has(ids: Ids, part: Ids, at: int) -> bool:
    return ids[at : at + len(part)] == part
