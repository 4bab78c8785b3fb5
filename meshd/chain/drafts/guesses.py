"""Drafts: guesses of an answer's next tokens, for speculative decoding. Pure.

A source of drafts says what it would guess, how likely that is and how long it takes. `pipeline.py` decides what is sent. The
source here is prompt lookup. Those that compute are in `hosting/replica/draft_sources.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from meshd.chain.request import GenerationRequest
from meshd.vocabulary import Route

MAX_MATCH: Final = 4  # longest suffix that is matched
_NEWEST: Final = 0.2
_BET: Final = 8  # guesses that are compared with the answer
_FIRST_CHANCES: Final = (0.0, 0.1, 0.3, 0.5, 0.6)  # by match length


class Drafts(Protocol):
    """One answer's draft tokens from one source. ``ids`` are final, and ``ahead`` are the guesses under way behind them."""

    @property
    def source(self) -> str:
        """The source's name as clients see it: model, head or text."""
        ...

    @property
    def guess_s(self) -> float:
        """The seconds that a guess takes; 0 if guesses are always at hand."""
        ...

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        """Return the probability that each next draft token is right if the earlier ones are; 0 if there would be none."""
        ...

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        """Return up to ``most`` draft tokens. A source that has to compute them returns none, and calls `Wake` later."""
        ...

    def close(self) -> None:
        """Release what the source holds, when the answer is over."""
        ...


Wake = Callable[[], None]
DraftSource = Callable[[GenerationRequest, Wake, Route], Drafts | None]
"""Begins the guesses of one answer on that route; None if the source cannot guess now."""


class NgramDrafts:
    """Draft tokens by prompt lookup.

    Text repeats itself (names, lists, edited code), so the guess is what followed the longest suffix of the ids when that
    occurred before. The chance is measured for each length of match, also while no guess is sent.
    """

    source = "text"
    guess_s = 0.0

    def __init__(self) -> None:
        self._indexed = 0
        self._after: dict[tuple[int, ...], int] = {}  # n-gram -> position after its latest occurrence
        self._chances = list(_FIRST_CHANCES)
        self._seen = [0] * len(_FIRST_CHANCES)
        self._bet: tuple[int, tuple[int, ...]] = (0, ())  # length of match, and the guesses behind the indexed ids

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        self._follow(ids)
        return self._chances[self._match(ids, ahead)[0] if ahead else self._bet[0]]

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        self._follow(ids)
        return self._look_up(ids, ahead, most)[1]

    def close(self) -> None:
        """Do nothing: prompt lookup holds only memory."""

    def _follow(self, ids: Sequence[int]) -> None:
        """Update the acceptance rates from the new ids, up to the first wrong draft token, and index their n-grams."""
        if len(ids) == self._indexed:
            return
        match, guesses = self._bet
        for guess, token in zip(guesses, ids[self._indexed :], strict=False):
            self._seen[match] += 1
            weight = max(_NEWEST, 1 / (1 + self._seen[match]))
            self._chances[match] += weight * ((guess == token) - self._chances[match])
            if guess != token:
                break
        for at in range(max(1, self._indexed), len(ids)):
            for n in range(1, min(MAX_MATCH, at) + 1):
                self._after[tuple(ids[at - n : at])] = at
        self._indexed = len(ids)
        self._bet = self._look_up(ids, (), _BET)

    def _match(self, ids: Sequence[int], ahead: Sequence[int]) -> tuple[int, int]:
        """The length of the longest suffix that occurred before, and the position behind that occurrence."""
        tail = (*ids[-MAX_MATCH:], *ahead)
        for n in range(min(MAX_MATCH, len(tail)), 0, -1):
            if (at := self._after.get(tail[-n:])) is not None:
                return n, at
        return 0, 0

    def _look_up(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, tuple[int, ...]]:
        match, at = self._match(ids, ahead)
        if not match:
            return 0, ()
        period = (*ids[at : at + most], *ahead)  # a text that ends before the guesses do begins again
        return match, tuple(period[i % len(period)] for i in range(most))


def prompt_lookup(_request: GenerationRequest, _wake: Wake, _route: Route) -> Drafts:
    """Return drafts that are looked up in the text so far. It is a `DraftSource`."""
    return NgramDrafts()
