"""Measures a request's forward passes, from which `routing/draft_plan.py` plans its speculative decoding.

Recurrent layers that cannot defer their updates, as on a GPU, roll back a rejected draft by recomputing the step's
accepted rows in the next pass. This *redo* is measured separately, because it would make single rows look expensive
compared with windows.

*Wide* windows are also measured separately. A narrow window is dominated by fixed costs (a new graph, or discarding a
precomputed step), so its rows can seem three times as expensive.

This module is pure, and times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from meshd.chain.messages import MAX_DRAFTS_IN_FLIGHT, Trace
from meshd.chain.routing.cost import RouteCost
from meshd.chain.routing.draft_plan import (
    MAX_ACCEPTANCE_RATE,
    MIN_SPEEDUP,
    NARROW_ROWS,
    NO_DRAFTS,
    STEP_OVERHEAD_S,
    DraftPlan,
    DraftPlanner,
)
from meshd.inference.engine import MAX_DRAFTS

# These are the allowed sizes, in tokens, of large verification batches (wide windows). There are few sizes because each
# needs its own compute graph. Every release accepts the largest, and its results fit in one reply with all their
# logprobs.
WIDE_ROWS: Final = (12, 16, 24, MAX_DRAFTS_IN_FLIGHT)
# Until it is measured, each extra token in a batch is assumed to cost this fraction of a forward pass. The value is
# optimistic so that speculative decoding gets tried.
_INITIAL_ROW_COST: Final = 0.03
# Until the cost of an extra token has been measured, a small verification batch holds at most this many tokens.
_MAX_UNMEASURED_WIDTH: Final = 3
_MEMORY_BOUND_ROWS: Final = 4  # A CPU is memory-bound up to this batch size, and further tokens cost more.
# This is a pessimistic cost for an extra token, as a fraction of a forward pass. Most measurements are capped at this
# value, at which highly predictable text is still worth drafting.
_HIGH_ROW_COST: Final = 0.8
# Until the cost is measured, each token in a large verification batch is assumed to cost this fraction of a forward
# pass, as it does on a CPU.
_INITIAL_WIDE_ROW_COST: Final = 0.25
# Large batches of draft tokens are sent only at this acceptance rate or above. Below it, most of the batch would be
# wasted.
_MIN_WIDE_ACCEPTANCE_RATE: Final = 0.9
# A large batch of draft tokens is sent only if verifying it should take at most this long. No token is streamed
# meanwhile, so a longer pass would look like a stall.
_MAX_WIDE_PASS_S: Final = 10.0
# This is the default weight of a new sample in the moving averages of measured costs.
_EWMA_WEIGHT: Final = 0.2
# Samples from large batches get this higher weight in the moving average, because such passes are rare and long.
_EWMA_WEIGHT_WIDE: Final = 0.5
# Samples from passes that overlap in the pipeline get this lower weight, so that a few slow ones do not disable
# drafting.
_EWMA_WEIGHT_OVERLAPPED: Final = 0.1
# The measured slowdown of overlapping passes decays by this fraction with each pass that runs alone.
_SLOWDOWN_DECAY: Final = 0.04
# Costs that can be measured only while drafting decay by this fraction per forward pass. Otherwise one high measurement
# would disable drafting for good.
_COST_DECAY: Final = 0.002
# Confidence in the measured cost of an extra token decays by this fraction with each single-token pass.
_CONFIDENCE_DECAY: Final = 0.007
# The measured cost per token of a large batch is capped at this multiple of a single-token pass.
_MAX_ROW_COST: Final = 1.25
# The measured cost of rolling back a rejected draft is capped at this multiple of a single-token pass.
_MAX_ROLLBACK_COST: Final = 3.0
_MAX_REPORTED_S: Final = 3600.0
# A plan is reused until one of its inputs has changed by this fraction.
_REPLAN_CHANGE: Final = 0.05
# This plan sends a single draft token, in order to measure what drafting costs.
TRIAL_PLAN: Final = DraftPlan(MIN_SPEEDUP, window=1)


@dataclass(slots=True)
class RowCost:
    """The measured cost of an extra token in a pass, as a fraction of a single-token pass.

    ``share`` is the basic cost, or None until measured. ``many`` applies to windows larger than `_MEMORY_BOUND_ROWS`, ``wide``
    to wide windows, and ``redo`` is the cost of a rollback. An entry node's sessions share these values, so only the
    first pays to measure them.

    Drafts that seem expensive are not sent, and so not measured again, although the sample may have included a graph
    build or a wait for a core. ``trust`` therefore decays until drafting is retried.
    """

    share: float | None = None
    redo: float = 0.0
    trust: float = 1.0
    wide: float | None = None
    many: float = 0.0
    widths: set[int] = field(default_factory=set)  # These are the batch sizes, in tokens, that have been used before.


class PassCosts:
    """The measured costs of one request's forward passes, and the plans that follow from them.

    ``wire_s`` is the estimated time to transmit one token's activations along the route.
    """

    def __init__(self, row_cost: RowCost, wire_s: float = 0.0) -> None:
        self._row_cost = row_cost
        self._row_share: float | None = None
        self._wire_s = wire_s
        # These are the costs of a single-token pass. Their latency includes the transmission of that token.
        self._alone: RouteCost | None = None
        self._overlapped: RouteCost | None = None
        self._drafting: Sequence[int] = ()
        self._single_rows = 0  # This counts the single-token passes so far.
        self._others = 0
        self._planned_for: tuple[float, ...] = ()
        self._plans: dict[tuple[int, ...], DraftPlan] = {}

    @property
    def quiet(self) -> bool:
        """Whether the cost of drafting can be measured now: plain decoding is timed, and no other request is running."""
        return self._single_rows >= 2 and not self._others

    def learn(
        self,
        trail: Sequence[Trace],
        elapsed_s: float,
        rows: int,
        *,
        overlapped: bool,
        redoes: bool = False,
        drafting: Sequence[int] = (),
    ) -> None:
        """Record the timing of a pass of ``rows`` tokens.

        ``overlapped`` means that another step of the request was in flight, and ``redoes`` that the previous step
        contained a rejected draft. ``drafting`` lists the stages that share a node with the drafter.
        """
        self._others = max(trace.others for trace in trail)
        self._drafting = drafting
        links_s = STEP_OVERHEAD_S + max(0.0, elapsed_s - sum(_reported_s(trace.hold_ms) for trace in trail))
        times = RouteCost(tuple(_reported_s(trace.compute_ms) for trace in trail), links_s)
        if self._alone and len(self._alone.stages_s) != len(trail):  # A failover has changed the number of stages.
            self._alone = self._overlapped = None
        if self._alone and rows > 1 and len(trail) > 1:
            # An extra token cannot take longer than a whole trip of one token, so the cap removes only stalls.
            extra_s = min((links_s - self._alone.latency_s) / (rows - 1), self._alone.latency_s)
            self._wire_s = max(0.0, _ewma(self._wire_s, extra_s, _EWMA_WEIGHT_WIDE))
        self._learn_compute(times, rows, overlapped=overlapped, redoes=redoes)
        if self._alone:
            self._wire_s = min(self._wire_s, self._alone.latency_s)
            self._expire_plans(self._alone)

    def _expire_plans(self, alone: RouteCost) -> None:
        """Forget the plans if the costs have changed noticeably since they were made."""
        costs = (
            alone.pass_s(),
            (self._overlapped or alone).pass_s() + NARROW_ROWS * self._wire_s,
            1.0 + self._row_cost.redo,
            *map(self._relative_pass_cost, (_MEMORY_BOUND_ROWS, NARROW_ROWS, WIDE_ROWS[-1])),
        )
        pairs = zip(costs, self._planned_for, strict=False)
        if not self._plans or not all(math.isclose(new, old, rel_tol=_REPLAN_CHANGE) for new, old in pairs):
            self._planned_for = costs
            self._plans.clear()

    def _learn_compute(self, times: RouteCost, rows: int, *, overlapped: bool, redoes: bool) -> None:
        base = (self._overlapped if overlapped else None) or self._alone
        longer = times.compute_s / base.compute_s if base and base.compute_s > 0.0 and not self._others else None
        if rows > NARROW_ROWS and longer is not None:
            self._learn_wide((longer - 1.0 - redoes * max(0.0, self._row_cost.redo)) / (rows - 1))
            return
        if redoes and longer is not None:
            self._row_cost.redo = _ewma(
                self._row_cost.redo, min(longer - self._relative_pass_cost(rows), _MAX_ROLLBACK_COST)
            )
            return
        self._row_cost.redo *= 1.0 - _COST_DECAY
        if rows == 1:
            self._learn_row(times, overlapped=overlapped)
        elif longer is not None:
            self._record_token_cost(max(0.0, longer - 1.0) / (rows - 1), rows)

    def _record_token_cost(self, share: float, rows: int) -> None:
        self._row_cost.many *= 1.0 - _COST_DECAY
        if rows > _MEMORY_BOUND_ROWS:
            self._row_cost.many = _ewma(self._row_cost.many or None, min(share, _HIGH_ROW_COST), _EWMA_WEIGHT_WIDE)
            if self._row_cost.share is not None and self._row_cost.share < share < _HIGH_ROW_COST:
                return  # Keep the estimate for small batches, which may still be cheap.
        self._row_share = _ewma(self._row_share, share, max(_EWMA_WEIGHT, 1.0 - self._row_cost.trust))
        # The cap keeps one slow pass from disabling drafting.
        self._row_cost.share = min(self._row_share, _HIGH_ROW_COST)
        self._row_cost.trust = 1.0

    def _learn_wide(self, share: float) -> None:
        """Record the measured cost per token of a large verification batch.

        The value is capped so that it takes two consecutive slow passes to disable such batches.
        """
        known = self._row_cost.wide
        was_expensive = known is not None and known >= _HIGH_ROW_COST
        self._row_cost.wide = min(
            _ewma(known, max(0.0, share), _EWMA_WEIGHT_WIDE), _MAX_ROW_COST if was_expensive else _HIGH_ROW_COST
        )

    def _learn_row(self, times: RouteCost, *, overlapped: bool) -> None:
        self._single_rows += 1
        if not (overlapped or self._others):
            self._row_cost.trust *= 1.0 - _CONFIDENCE_DECAY
            if (wide := self._row_cost.wide) is not None and wide > _HIGH_ROW_COST:
                self._row_cost.wide = wide * (1.0 - _COST_DECAY)
        if self._alone is None or (self._single_rows == 2 and times.compute_s < self._alone.compute_s):
            # The first pass includes building the compute graph, so a faster second pass replaces its timing.
            self._alone = times
        elif not overlapped:
            before_s = self._alone.compute_s
            self._alone = _approach(self._alone, times, _EWMA_WEIGHT)
            if self._overlapped is not None:
                # Passes that run alone have become faster, so assume that overlapping passes have sped up by the same
                # factor.
                if self._alone.compute_s < before_s:
                    self._overlapped = self._overlapped.scaled(self._alone.compute_s / before_s)
                self._overlapped = _approach(self._overlapped, self._alone, _SLOWDOWN_DECAY)
        else:
            self._overlapped = _approach(self._overlapped or self._alone, times, _EWMA_WEIGHT_OVERLAPPED)

    def best(
        self, acceptance_rate: float, guess_s: float, *, pipelines: bool, at_exit: bool = False, anew: bool = False
    ) -> DraftPlan:
        """Return the fastest plan for draft tokens that have acceptance rate ``acceptance_rate`` and take ``guess_s`` each.

        `DraftPlanner` describes the other arguments.
        """
        acceptance_rate = min(acceptance_rate, MAX_ACCEPTANCE_RATE)
        if self._alone is None or acceptance_rate < 1.0 - 1.0 / MIN_SPEEDUP:
            return NO_DRAFTS
        widest = 1 if self._single_rows < 2 else _MAX_UNMEASURED_WIDTH if self._row_cost.share is None else NARROW_ROWS
        is_at_hand = not (guess_s or at_exit)
        may_be_wide = is_at_hand and self.quiet and acceptance_rate >= _MIN_WIDE_ACCEPTANCE_RATE
        drafter = _bucket(1.0 - acceptance_rate), _bucket(guess_s + STEP_OVERHEAD_S), at_exit, anew, *self._drafting
        key = widest, may_be_wide, pipelines, self._others, *drafter
        if key in self._plans:
            return self._plans[key]
        planner = DraftPlanner(
            alone=self._with_wire(self._alone),
            overlapped=self._with_wire(self._overlapped or self._alone),
            acceptance_rate=acceptance_rate,
            guess_s=guess_s,
            most_rows=MAX_DRAFTS + 1 if at_exit else MAX_DRAFTS_IN_FLIGHT,
            drafting=self._drafting,
            at_exit=at_exit,
            anew=anew,
            effort=self._relative_pass_cost,
            redo=max(0.0, self._row_cost.redo),
            others=self._others,
        )
        best = planner.best(widest, pipelines=pipelines)
        for width in WIDE_ROWS if may_be_wide else ():
            if planner.alone.pass_s(width, planner.effort(width)) <= _MAX_WIDE_PASS_S:
                best = max(best, planner.windows(width))
        return self._plans.setdefault(key, best if best.gain > MIN_SPEEDUP else NO_DRAFTS)

    def _with_wire(self, measured: RouteCost) -> RouteCost:
        """Return a measured cost with its time on the links divided into latency and transmission."""
        return RouteCost(measured.stages_s, measured.latency_s - self._wire_s, self._wire_s)

    def _relative_pass_cost(self, rows: int) -> float:
        """Return the cost of a pass of ``rows`` tokens, as a multiple of a single-token pass.

        The cost includes the delay to other requests on the same stage. If there are any, unmeasured tokens are assumed
        to be expensive.
        """
        share = self._row_cost.share if self._row_share is None else self._row_share
        if rows > NARROW_ROWS:
            assumed = _INITIAL_WIDE_ROW_COST if share is None else min(share, _INITIAL_WIDE_ROW_COST)
            share = assumed if self._row_cost.wide is None else self._row_cost.wide
        elif share is None:
            share = _HIGH_ROW_COST if self._others else _INITIAL_ROW_COST
        elif not self._others:
            share *= self._row_cost.trust
        if _MEMORY_BOUND_ROWS < rows <= NARROW_ROWS:
            share = max(share, self._row_cost.many * self._row_cost.trust)
        return 1.0 + (rows - 1) * share * (1 + self._others)


def _reported_s(time_ms: float) -> float:
    """Return a time that a stage reports in seconds, within a range in which planning cannot overflow."""
    return min(max(0.0, round(time_ms / 1000.0, 9)), _MAX_REPORTED_S)


def _bucket(value: float) -> int:
    """Return a number that positive values share if they are too close to need different plans."""
    return round(math.log(value) / (2 * _REPLAN_CHANGE))


def _approach(old: RouteCost, new: RouteCost, weight: float) -> RouteCost:
    stages_s = tuple(_ewma(*pair, weight) for pair in zip(old.stages_s, new.stages_s, strict=True))
    return RouteCost(stages_s, _ewma(old.latency_s, new.latency_s, weight))


def _ewma(old: float | None, new: float, weight: float = _EWMA_WEIGHT) -> float:
    return new if old is None else old + weight * (new - old)
