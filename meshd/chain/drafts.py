"""Speculative decoding by prompt lookup: proposes draft tokens and decides how many to send. Pure.

Text repeats itself (names, lists, edited code). The draft is what followed the longest suffix of the ids that occurred before. A
step carries the drafts after the last token. The exit samples a token per row, and the entry accepts drafts while they match.
Drafts never change the answer: sampling is keyed by (seed, position), and deterministic arithmetic gives the same rows in a
window as one by one.

Each session measures the cost of a pass, the cost of an extra row, and the acceptance rate q per match length (on every token,
even if no draft was sent). A pass with k drafts yields ``1 + q + .. + q^k`` tokens. The k with the most tokens per second is used
if it beats a plain step by `WORTHWHILE`. So drafts are cheap on a slow link, and text that does not repeat sends none.

Independent of routes, messages and clocks. Units: seconds, ids. Simulations plug in scripted `Drafts`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

MAX_DRAFTS: Final = 8  # per step; verifying 8 extra rows costs about a fifth of a pass (measured)
MAX_MATCH: Final = 4  # longest suffix that is matched
WORTHWHILE: Final = 1.08
ROW_SHARE: Final = 0.03  # initial cost of an extra row, as a share of a pass's compute (measured: 0.024)
_DEAREST: Final = 0.5  # at this share, text that surely repeats is still guessed
NEWEST: Final = 0.2
_FIRST_GUESS: Final = (0.0, 0.1, 0.3, 0.5, 0.6)  # initial acceptance rate by match length


class Drafts(Protocol):
    """A source of draft tokens for speculative decoding."""

    def propose(self, ids: Sequence[int], most: int) -> tuple[int, ...]:
        """Guesses for the positions from ``len(ids)`` on, at most ``most``. Called once before each token's step."""
        ...

    def learn(self, guesses: int, elapsed_s: float, compute_s: float) -> None:
        """Record the duration of a pass with ``guesses`` drafts; the stages took ``compute_s`` of it."""
        ...


@dataclass(slots=True)
class RowCost:
    """What an extra row last cost, as a share of a pass. An entry's sessions start from it, so that only the first pays to find
    out that rows are dear."""

    share: float = ROW_SHARE


class NgramDrafts:
    """Prompt lookup over one session's ids."""

    def __init__(self, row_cost: RowCost | None = None) -> None:
        self._indexed = 0
        self._after: dict[tuple[int, ...], int] = {}  # n-gram -> position after its latest occurrence
        self._rates = list(_FIRST_GUESS)
        self._seen = [0] * len(_FIRST_GUESS)
        self._bet: tuple[int, int, tuple[int, ...]] = (0, 0, ())  # position, length of match, guesses
        self._cost = _Cost(row_cost or RowCost())

    def propose(self, ids: Sequence[int], most: int) -> tuple[int, ...]:
        self._settle(ids)
        self._index(ids)
        match, guesses = self._look_up(ids)
        self._bet = (len(ids), match, guesses)
        return guesses[: self._cost.best(self._rates[match], min(most, len(guesses)))] if guesses else ()

    def learn(self, guesses: int, elapsed_s: float, compute_s: float) -> None:
        self._cost.learn(guesses, elapsed_s, compute_s)

    def _settle(self, ids: Sequence[int]) -> None:
        """Update the acceptance rate from the last drafts, sent or not, up to the first wrong one."""
        position, match, guesses = self._bet
        for guess, token in zip(guesses, ids[position:], strict=False):
            self._seen[match] += 1
            self._rates[match] += max(NEWEST, 1 / (1 + self._seen[match])) * ((guess == token) - self._rates[match])
            if guess != token:
                break

    def _index(self, ids: Sequence[int]) -> None:
        for at in range(max(1, self._indexed), len(ids)):
            for n in range(1, min(MAX_MATCH, at) + 1):
                self._after[tuple(ids[at - n : at])] = at
        self._indexed = len(ids)

    def _look_up(self, ids: Sequence[int]) -> tuple[int, tuple[int, ...]]:
        for n in range(min(MAX_MATCH, len(ids)), 0, -1):
            at = self._after.get(tuple(ids[-n:]))
            if at is not None:
                period = len(ids) - at  # wrap around at the end of the ids
                return n, tuple(ids[at + i % period] for i in range(MAX_DRAFTS))
        return 0, ()


class _Cost:
    """Cost model of a pass, in seconds: network, first row and each extra row."""

    def __init__(self, row_cost: RowCost) -> None:
        self._row_cost = row_cost
        self._wire_s = 0.0
        self._one_s: float | None = None
        self._row_s: float | None = None

    def learn(self, guesses: int, elapsed_s: float, compute_s: float) -> None:
        self._wire_s += NEWEST * (max(0.0, elapsed_s - compute_s) - self._wire_s)
        if guesses == 0:
            self._one_s = _newer(self._one_s, compute_s)
        elif self._one_s is not None:
            self._row_s = _newer(self._row_s, max(0.0, compute_s - self._one_s) / guesses)
            if self._one_s > 0.0:  # one late pass must not end all guessing
                self._row_cost.share = min(self._row_s / self._one_s, _DEAREST)

    def best(self, rate: float, most: int) -> int:
        """Return the draft count, up to ``most``, that maximises tokens per second at the conditional acceptance ``rate``."""
        one_s = self._one_s
        if one_s is None:  # measure a plain pass first, as the baseline for extra rows
            return 0
        row_s = self._row_cost.share * one_s if self._row_s is None else self._row_s
        plain_s = self._wire_s + one_s
        best, chosen, tokens, power = WORTHWHILE, 0, 1.0, 1.0
        for k in range(1, most + 1):
            power *= rate
            tokens += power
            # If passes cost nothing (a rehearsal), more tokens are always better.
            gain = tokens * plain_s / (plain_s + k * row_s) if plain_s > 0.0 else tokens
            if gain > best:
                best, chosen = gain, k
        return chosen


def _newer(old: float | None, new: float) -> float:
    return new if old is None else old + NEWEST * (new - old)
