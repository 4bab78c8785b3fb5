"""The hedging timer and per-hop timings of one request. This module does no I/O.

`HedgeTimer` tracks the seconds per step and per replayed token, starting from the advertised speeds. It hedges after
max(0.6 s, 8 x the expected time), and doubles the wait for each further hedge of a token. `HopTimings` averages each
hop's cost.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Final

from meshd.chain.messages import Trace
from meshd.chain.request import HopReport
from meshd.chain.routing.cost import Pace
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# A request must make no progress for at least this long before it counts as slow enough to try a second route.
MIN_HEDGE_DELAY_S: Final = 0.6
# A second route is tried in parallel (a hedge) once a step has taken this multiple of its expected time.
HEDGE_FACTOR: Final = 8.0
# The estimated time for a node's queued prefill work is multiplied by this factor, because nodes advertise their speed
# when idle.
BACKLOG_FACTOR: Final = 3.0
# A prefill must have at least this many tokens to give a valid measurement of speed.
MIN_PREFILL_SAMPLE_TOKENS: Final = 64
# A stage's decode speed is reported only after this many forward passes have been timed.
MIN_DECODE_SAMPLES: Final = 8
_MAX_DECODE_SAMPLES: Final = 64
# After this long without progress, the entry node starts polling the stages for their status.
PROGRESS_POLL_DELAY_S: Final = 0.3
PROGRESS_POLL_INTERVAL_S: Final = 0.25
# The hedge delay is capped at the request's remaining time divided by this number, to leave time for further tries.
HEDGE_TIME_DIVISOR: Final = 4


class HedgeTimer:
    """Decides when to ask a slow route's stages for their progress, and when to try a second route (a hedge).

    In its methods, ``rows`` is the number of prefill or replay tokens that are still being computed, which lengthens
    the timeouts.
    """

    def __init__(self, now: float) -> None:
        self.step_s = 0.0
        self.row_s = 0.0
        self.progress_at = now
        self.ask_at = now
        self.hedge_at = now
        self._factor = 1.0
        self._was_paused = False

    @property
    def first(self) -> bool:
        """Whether at most one stall has been suspected since the last token."""
        return self._factor <= 2.0

    def progressed(self, now: float, rows: int, left_s: float) -> None:
        """Restart the polling and hedging timers. ``left_s`` is the number of seconds until the request times out."""
        self.progress_at = now
        wait_s = self._wait_s(rows, left_s)
        # Poll slow devices later, so that they are not polled for every token.
        is_slow_anyway = wait_s >= 2 * MIN_HEDGE_DELAY_S
        self.ask_at = now + (MIN_HEDGE_DELAY_S if is_slow_anyway else PROGRESS_POLL_DELAY_S)
        self.hedge_at = now + wait_s
        self._was_paused = False

    def paused(self, now: float, rows: int, left_s: float) -> None:
        """Restart the hedging timer after this process was suspended, because replies may be waiting unread.

        The timers of an overloaded process are always late. So polling is never postponed, and hedging only once.
        """
        if not self._was_paused:
            self.progress_at = now
            self.hedge_at = now + self._wait_s(rows, left_s)
            self._was_paused = True

    def token(self) -> None:
        """Reset the exponential backoff of the hedge delay, because a token has arrived."""
        self._factor = 1.0

    def asked(self, now: float) -> None:
        self.ask_at = now + PROGRESS_POLL_INTERVAL_S

    def queued(self, backlog_s: float, chunk_ends_at: float, rows: int, left_s: float) -> None:
        """Postpone the hedge, because the step shares an engine with prefills that should take ``backlog_s``.

        Such a node is busy rather than slow. Under load, each hedge would add a prefill to another node and trigger
        more hedges there. A hung engine has a backlog too, so the normal timeout starts no later than when its current
        chunk should end.
        """
        excused_s = min(BACKLOG_FACTOR * backlog_s, chunk_ends_at - self.progress_at)
        wait_s = min(self._wait_s(rows, left_s) + excused_s, left_s / HEDGE_TIME_DIVISOR)
        self.hedge_at = max(self.hedge_at, self.progress_at + wait_s)

    def verifying(self, drafts: int, rows: int, left_s: float) -> None:
        """Postpone the hedge, because a stage reports that it is verifying a large batch of ``drafts`` draft tokens.

        At worst, each takes as long as a decode step. A batch that was lost on the way gets no such allowance.
        """
        self.hedge_at = max(self.hedge_at, self.progress_at + self._wait_s(rows, left_s) + drafts * self.step_s)

    def suspected(self, now: float, rows: int, left_s: float) -> None:
        """Record a suspected stall, and double the delay before the next parallel route (hedge) is tried."""
        self._factor *= 2.0
        self.hedge_at = now + self._wait_s(rows, left_s, self._factor)

    def learn_prompt(self, elapsed_s: float, rows: int) -> None:
        """Update the estimated prefill time per token.

        A short prompt is counted as `MIN_PREFILL_SAMPLE_TOKENS` tokens, because its time mostly reflects fixed overhead
        or a fault.
        """
        self.row_s = max(self.row_s, elapsed_s / max(MIN_PREFILL_SAMPLE_TOKENS, rows))

    def learn_step(self, elapsed_s: float) -> None:
        """Update the moving average of the time that a normal decode step takes."""
        self.step_s = elapsed_s if self.step_s == 0.0 else 0.8 * self.step_s + 0.2 * elapsed_s

    def _wait_s(self, rows: int, left_s: float, factor: float = 1.0) -> float:
        """Return how many seconds to wait for progress before trying a second route.

        The delay is short enough to leave that route time to work, but long enough for the next prompt chunk to
        complete.
        """
        limit_s = max(MIN_HEDGE_DELAY_S, HEDGE_FACTOR * (self.step_s + rows * self.row_s)) * factor
        next_s = self.step_s + min(rows, CHUNK_ROWS) * self.row_s
        return min(limit_s, max(MIN_HEDGE_DELAY_S, next_s, left_s / HEDGE_TIME_DIVISOR))


# --- where the time went ----------------------------------------------------------------------------------------------
# Each hop reports its hold and compute time. The rest of a round trip is network time, which clocks on different machines cannot
# attribute to a link. So each hop is charged an equal share, plus its own waiting.


@dataclass(slots=True)
class _Work:
    """A hop's compute times for prefill and recent decode passes, measured while it served no other request."""

    rows: int = 0
    rows_s: float = 0.0
    passes_s: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_DECODE_SAMPLES))


class HopTimings:
    """Mean cost per token of each hop, in milliseconds."""

    def __init__(self) -> None:
        self._sums: dict[tuple[NodeId, LayerRange], tuple[float, float, int]] = {}
        self._work: defaultdict[Hop, _Work] = defaultdict(_Work)

    def computed(self, route: Route, trail: tuple[Trace, ...], prompt_rows: int) -> None:
        """Record each stage's compute time for one step on ``route``.

        ``prompt_rows`` is the number of prefilled tokens, or 0 for a decode step.
        """
        if len(trail) != len(route) or any(trace.others for trace in trail):
            return
        for hop, trace in zip(route, trail, strict=True):
            work, seconds = self._work[hop], trace.compute_ms / 1000.0
            if prompt_rows and not seconds:  # The hop reused an earlier result, so there is nothing to measure.
                continue
            if prompt_rows:
                work.rows, work.rows_s = work.rows + prompt_rows, work.rows_s + seconds
            else:
                work.passes_s.append(seconds)

    def paces(self, route: Route, head_layers: float) -> dict[NodeId, Pace]:
        """Return the time per layer of each node on ``route`` that has enough samples.

        The output head counts as ``head_layers`` layers.
        """
        paces = {}
        for hop in route:
            work, layers = self._work[hop], len(hop.layers)
            row_s = work.rows_s / work.rows / layers if work.rows >= MIN_PREFILL_SAMPLE_TOKENS else 0.0
            # Use the median, so that one stall does not shift the shard boundaries for minutes.
            passes_s = sorted(work.passes_s)
            pass_s = passes_s[len(passes_s) // 2] if len(passes_s) >= MIN_DECODE_SAMPLES else 0.0
            if row_s or pass_s:
                paces[hop.node_id] = Pace(row_s, pass_s / (layers + head_layers * (hop is route[-1])))
        return paces

    def add(self, route: Route, trail: tuple[Trace, ...], elapsed_ms: float, tokens: int) -> None:
        """Record that ``tokens`` came through ``route`` in one pass of ``elapsed_ms``."""
        if len(trail) != len(route):
            return
        wire_ms = max(0.0, elapsed_ms - sum(trace.hold_ms for trace in trail)) / len(route)
        for hop, trace in zip(route, trail, strict=True):
            compute, wire, count = self._sums.get((hop.node_id, hop.layers), (0.0, 0.0, 0))
            waited = max(0.0, trace.hold_ms - trace.compute_ms)
            self._sums[hop.node_id, hop.layers] = (compute + trace.compute_ms, wire + wire_ms + waited, count + tokens)

    def report(self, route: Route) -> tuple[HopReport, ...]:
        """Return the mean times per token of each hop of ``route``."""
        return tuple(self._mean(hop) for hop in route)

    def _mean(self, hop: Hop) -> HopReport:
        compute, wire, count = self._sums.get((hop.node_id, hop.layers), (0.0, 0.0, 0))
        return HopReport(
            hop.node_id, hop.layers, compute / max(1, count), wire / max(1, count), from_disk=hop.from_disk
        )
