"""How long an entry waits without progress before it asks, and before it hedges. Pure. Seconds.

Owns what a step and a replayed row of this request have cost so far (at first: what the members claim) and the times that
follow from it. A hedge comes after max(0.6 s, 8 x what was expected), each further one for the same token after twice as long.
"""

from __future__ import annotations

from typing import Final

from meshd.chain.messages import Trace
from meshd.chain.request import HopReport
from meshd.dtypes import CHUNK_ROWS
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

HEDGE_S: Final = 0.6
HEDGE_FACTOR: Final = 8.0
FEW_ROWS: Final = 64
ASK_AFTER_S: Final = 0.3
ASK_EVERY_S: Final = 0.25
TRIES_LEFT: Final = 4  # a wait takes at most this part of the time that is left


class HedgeTimer:
    """``rows`` is always how many rows must be computed before the next progress, beside the one of a plain step."""

    def __init__(self, now: float) -> None:
        self.step_s = 0.0
        self.row_s = 0.0
        self.progress_at = now
        self.ask_at = now
        self.hedge_at = now
        self._factor = 1.0

    @property
    def first(self) -> bool:
        """True at the first suspicion since the last token."""
        return self._factor <= 2.0

    def progressed(self, now: float, rows: int, left_s: float) -> None:
        """Something moved; ``left_s`` remain until the request gives up."""
        self.progress_at = now
        self.ask_at = now + ASK_AFTER_S
        self.hedge_at = now + self._wait_s(rows, left_s)

    def token(self) -> None:
        """A token came: suspicions start anew."""
        self._factor = 1.0

    def asked(self, now: float) -> None:
        self.ask_at = now + ASK_EVERY_S

    def suspected(self, now: float, rows: int, left_s: float) -> None:
        """The hedge's time has come."""
        self._factor *= 2.0
        self.hedge_at = now + self._wait_s(rows, left_s, self._factor)

    def learn_prompt(self, elapsed_s: float, rows: int) -> None:
        """A prompt of ``rows`` rows took that long. Of a short one most was a pass, or a fault, and not its rows."""
        self.row_s = max(self.row_s, elapsed_s / max(FEW_ROWS, rows))

    def learn_step(self, elapsed_s: float) -> None:
        """A plain step took that long."""
        self.step_s = elapsed_s if self.step_s == 0.0 else 0.8 * self.step_s + 0.2 * elapsed_s

    def _wait_s(self, rows: int, left_s: float, factor: float = 1.0) -> float:
        """How long without progress before something is tried: never so long that no time is left for it to work, nor so short
        that the next chunk of a prompt could not have come."""
        limit_s = max(HEDGE_S, HEDGE_FACTOR * (self.step_s + rows * self.row_s)) * factor
        next_s = self.step_s + min(rows, CHUNK_ROWS) * self.row_s
        return min(limit_s, max(HEDGE_S, next_s, left_s / TRIES_LEFT))


# --- where the time went ----------------------------------------------------------------------------------------------
# What each hop of a route cost, averaged over the tokens it made. Pure. Times in milliseconds.
#
# A hop says how long it held a step and how much of that was compute. What is left of a round trip was spent on wires, and
# clocks of different machines cannot say on which one, so every hop gets an equal share of it, beside its own waiting.


class HopTimings:
    """Sums per hop."""

    def __init__(self) -> None:
        self._sums: dict[tuple[NodeId, LayerRange], tuple[float, float, int]] = {}

    def add(self, route: Route, trail: tuple[Trace, ...], elapsed_ms: float, tokens: int) -> None:
        """``tokens`` came through ``route`` in one pass of ``elapsed_ms``."""
        if len(trail) != len(route):
            return
        wire_ms = max(0.0, elapsed_ms - sum(trace.hold_ms for trace in trail)) / len(route)
        for hop, trace in zip(route, trail, strict=True):
            compute, wire, count = self._sums.get((hop.node_id, hop.layers), (0.0, 0.0, 0))
            waited = max(0.0, trace.hold_ms - trace.compute_ms)
            self._sums[hop.node_id, hop.layers] = (compute + trace.compute_ms, wire + wire_ms + waited, count + tokens)

    def report(self, route: Route) -> tuple[HopReport, ...]:
        """The means of the hops of ``route``."""
        return tuple(self._mean(hop) for hop in route)

    def _mean(self, hop: Hop) -> HopReport:
        compute, wire, count = self._sums.get((hop.node_id, hop.layers), (0.0, 0.0, 0))
        return HopReport(hop.node_id, hop.layers, compute / max(1, count), wire / max(1, count))
