"""Classifies the responses and stalls of a chaos run. This module does no I/O.

A response passes if its tokens match the fault-free baseline, or if it is a 503 that names a layer range which really
had no replica. Wrong tokens, any other error and a missed deadline are failures.

A stall is an unusually long gap between two streamed chunks. It is attributed to an outage if it ended with or during
one, because no earlier recovery was possible. Otherwise it is attributed to a fault on a node that served the request.

Times are in seconds since the experiment began.
"""

from __future__ import annotations

import itertools
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from meshd.cli.chaos.schedule import OUTAGE, InjectedFault
from meshd.vocabulary import LayerRange

# These are the possible outcomes of a request. Only the first two count as a pass.
RIGHT = "right"
EXPECTED_503 = "honest 503"
WRONG = "wrong tokens"
FALSE_503 = "503 although held"
LATE = "late"
# The request failed with an error other than the 503 for unavailable layers.
LOST = "lost"

STALL_S = 0.15  # Shorter gaps between tokens do not count as stalls.
RECOVERY_WINDOW_S = (
    2.0  # A fault can cause stalls for this long after it ends, while the node is readmitted or catches up.
)


@dataclass(frozen=True, slots=True)
class ObservedRequest:
    """One request as observed by its client.

    `times` holds the arrival time and token count of each chunk. `nodes` holds all nodes known to have served the
    request, including entry nodes. `code` is the error code, or "" on success.
    """

    began_s: float
    ended_s: float
    prompt: int
    tokens: tuple[int, ...]
    times: tuple[tuple[float, int], ...]
    nodes: frozenset[str]
    sessions: tuple[str, ...] = ()
    code: str = ""
    message: str = ""
    missing: tuple[LayerRange, ...] = ()
    waited_s: float = 0.0  # The client waited this long without data before the entry node returned the error.

    @property
    def first_s(self) -> float | None:
        """The time to first token."""
        return self.times[0][0] - self.began_s if self.times else None


@dataclass(frozen=True, slots=True)
class Outage:
    """A period in which no node held ``layers``, as seen by a surviving node."""

    layers: LayerRange
    from_s: float
    until_s: float


@dataclass(frozen=True, slots=True)
class Stall:
    """A pause in a streamed response. `kind` is its cause: "reset", "silence", "outage", or "" if unknown."""

    at_s: float
    length_s: float
    kind: str


def lost_layers(one: InjectedFault, places: Mapping[str, LayerRange | None]) -> LayerRange:
    """Return the layers that an outage removes."""
    held = [layers for name in one.nodes if (layers := places[name]) is not None]
    return LayerRange(min(r.start for r in held), max(r.end for r in held))


def judge(asked: ObservedRequest, expected: Sequence[int], known: Sequence[Outage], deadline_s: float) -> str:
    """Classify a request as RIGHT, EXPECTED_503, WRONG, FALSE_503, LATE or LOST."""
    if asked.code == "stage_unavailable":
        return EXPECTED_503 if _outage(asked, known) else FALSE_503
    if tuple(asked.tokens) != tuple(expected)[: len(asked.tokens)]:
        return WRONG
    if asked.code:
        return LOST
    if len(asked.tokens) != len(expected):
        return WRONG
    return RIGHT if asked.ended_s - asked.began_s <= deadline_s else LATE


def noticed_s(asked: ObservedRequest, known: Sequence[Outage]) -> float:
    """Return the seconds that an entry node took to answer with 503 once the outage was detectable."""
    outage = _outage(asked, known)
    return min(asked.waited_s, asked.ended_s - outage.from_s) if outage else asked.waited_s


def _outage(asked: ObservedRequest, known: Sequence[Outage]) -> Outage | None:
    for one in known:
        named = any(gap.start < one.layers.end and one.layers.start < gap.end for gap in asked.missing)
        if named and one.from_s <= asked.ended_s <= one.until_s:
            return one
    return None


def stalls(asked: ObservedRequest, strikes: Sequence[InjectedFault], known: Sequence[Outage] = ()) -> list[Stall]:
    """Return the stalls in one response."""
    times = [at_s for at_s, _ in asked.times]
    gaps = list(itertools.pairwise(times))
    if not gaps:
        return []
    usual = statistics.median(b - a for a, b in gaps)
    return [
        Stall(a, b - a - usual, _cause(asked, strikes, known, a, b))
        for a, b in gaps
        if b - a > max(STALL_S + usual, 3 * usual)
    ]


def _cause(
    asked: ObservedRequest, strikes: Sequence[InjectedFault], known: Sequence[Outage], a: float, b: float
) -> str:
    if any(one.from_s <= b <= one.until_s for one in known):
        return OUTAGE
    felt = [
        one for one in strikes if asked.nodes & set(one.nodes) and one.at_s <= b and a <= one.end_s + RECOVERY_WINDOW_S
    ]
    if not felt:
        return ""
    return "silence" if any(one.silent for one in felt) else "reset"


def tokens_per_s(answers: Iterable[ObservedRequest], from_s: float, until_s: float) -> float:
    """Return the combined throughput of all clients."""
    seen = sum(n for one in answers for at_s, n in one.times if from_s <= at_s < until_s)
    return seen / (until_s - from_s)


def each_second(answers: Iterable[ObservedRequest], until_s: float) -> list[int]:
    """Return how many tokens arrived in each second."""
    found = [0] * (int(until_s) + 1)
    for one in answers:
        for at_s, n in one.times:
            if 0 <= at_s < len(found):
                found[int(at_s)] += n
    return found


def by_kind(
    answers: Iterable[ObservedRequest], strikes: Sequence[InjectedFault], known: Sequence[Outage] = ()
) -> dict[str, list[float]]:
    """Return stall lengths in seconds, by cause."""
    found: dict[str, list[float]] = defaultdict(list)
    for one in answers:
        for stall in stalls(one, strikes, known):
            found[stall.kind].append(stall.length_s)
    return dict(found)


def tally(outcomes: Iterable[str]) -> dict[str, int]:
    """Count each outcome, including failures."""
    counted = Counter(outcomes)
    return {name: counted[name] for name in (RIGHT, EXPECTED_503, WRONG, FALSE_503, LATE, LOST)}
