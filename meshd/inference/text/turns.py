"""Locates the earlier assistant responses in a tokenized chat prompt. This module does no I/O.

`inference/schedule.py` uses these spans to decide how each position is computed. Only the token ids are examined, so
every node finds the same spans, regardless of the API and of what is cached.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshd.inference.schedule import MAX_ANSWERS, Answers

Ids = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class TurnMarks:
    """The tokens that delimit assistant turns in a chat template.

    A turn begins after one of the ``headers`` and ends before one of the ``end_ids``. The turn to be generated may
    start with one of the ``preambles``, such as an empty reasoning block.
    """

    headers: tuple[Ids, ...] = ()
    preambles: tuple[Ids, ...] = ()
    end_ids: frozenset[int] = frozenset()

    def answers(self, prompt: Sequence[int]) -> Answers | None:
        """Return the spans of the earlier responses, or None if ``prompt`` does not end in an open assistant turn.

        An earlier turn that lacks the open turn's preamble is rendered differently from how it was generated, so its KV
        cannot be reused. It gets an empty span at its end and is prefilled in blocks, which is faster.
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
        """Yield the start and end of each assistant turn.

        A turn that reaches another header before an end token is skipped, because it would include other roles'
        messages.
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
