"""Tracks a request's attempts. An attempt is one try on one route, identified by an increasing number.

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Set

from meshd.chain.recovery import Swap
from meshd.chain.request import Recovery
from meshd.chain.steps import Attempt
from meshd.vocabulary import NodeId, Route


class Attempts:
    """The attempts (tries on a route) that a request has made since its last token.

    Until the first attempt begins, `current` is a placeholder that only holds the planned route.
    """

    def __init__(self, route: Route, now: float) -> None:
        self.number = 0  # This is the highest attempt number allocated so far.
        self.current = Attempt(0, route, 0, now, dead=True)  # New steps are sent on this attempt.
        self._by_number: dict[int, Attempt] = {}

    @property
    def has_begun(self) -> bool:
        return bool(self._by_number)

    @property
    def live(self) -> list[Attempt]:
        """The attempts that may still deliver a token, oldest first."""
        return [attempt for attempt in self._by_number.values() if not attempt.dead]

    @property
    def nodes(self) -> set[NodeId]:
        """The nodes of all attempts, including abandoned ones."""
        return {node for attempt in self._by_number.values() for node in attempt.nodes}

    @property
    def awaited(self) -> frozenset[NodeId]:
        """The nodes used by the attempts that are still running, or the nodes of the latest route if none is running."""
        return frozenset(node for attempt in self.live for node in attempt.nodes) or frozenset(self.current.nodes)

    def get(self, number: int) -> Attempt | None:
        return self._by_number.get(number)

    def get_live(self, number: int) -> Attempt | None:
        attempt = self.get(number)
        return None if attempt is None or attempt.dead else attempt

    def next_number(self) -> int:
        """Allocate the next attempt number. Cache lookups and route migrations take their numbers from the same counter."""
        self.number += 1
        return self.number

    def plan(self, route: Route, swaps: tuple[Swap, ...], now: float) -> None:
        """Change the route on which the first attempt will begin."""
        self.current = Attempt(0, route, 0, now, swaps, dead=True)

    def begin(self, route: Route, swaps: tuple[Swap, ...], now: float, *, position: int, replayed: int) -> None:
        """Start a new attempt that sends tokens from ``position`` onwards, and make it the current attempt."""
        self.current = Attempt(self.next_number(), route, position, now, swaps, replayed, first_position=position)
        self._by_number[self.number] = self.current

    def acknowledge(self, end: int) -> None:
        """Record that the last pipeline stage has computed all token positions up to ``end``."""
        for attempt in self._by_number.values():
            attempt.acknowledge(end)

    def keep_only(self, winner: Attempt, now: float, *, position: int) -> None:
        """Keep only the attempt that delivered the token at ``position``, and discard the others."""
        # Give the winning attempt a new number, because stages that have seen a higher number would ignore its steps.
        if winner.number < max(self._by_number):
            winner = Attempt(self.next_number(), winner.route, position, now, windows=winner.windows)
        winner.swaps = ()
        winner.replayed = 0
        self.current = winner
        self._by_number = {winner.number: winner}

    def fall_back(self) -> bool:
        """Make the newest live attempt the current one; return False if there is none."""
        if live := self.live:
            self.current = live[-1]
        return bool(live)

    def lose(self, nodes: Set[NodeId]) -> None:
        """Abandon the attempts whose routes use any of ``nodes``."""
        for attempt in self.live:
            attempt.dead = bool(attempt.nodes & nodes)

    def give_up_all(self) -> None:
        for attempt in self.live:
            attempt.dead = True


def recovery_of(swap: Swap, winner: Attempt, stall_ms: float, misses: int) -> Recovery:
    """Return the recovery report for a node replacement, after ``winner`` has delivered a token through it.

    ``misses`` of the tokens that the replacement filled in had never been computed, and so were not recomputed.
    """
    filled = copied = 0
    for hop, trace in zip(winner.route, winner.first_trail, strict=False):
        if hop.node_id == swap.to and hop.layers.start <= swap.layers.start < hop.layers.end:
            filled, copied = max(0, trace.filled - misses), trace.copied
    return Recovery(
        swap.layers, swap.source, swap.to, swap.reason, stall_ms, filled, swap.exact, copied, swap.from_disk
    )


def with_inexact(swaps: tuple[Swap, ...], given_up: Attempt) -> tuple[Swap, ...]:
    """Return ``swaps`` plus the node replacements of an abandoned attempt that were not bit-exact.

    Those are still reported because they may have affected the output.
    """
    return (*swaps, *(swap for swap in given_up.swaps if not swap.exact and swap not in swaps))
