"""The cost model of speculative decoding: times forward passes, and plans how many draft tokens to send.

Drafts can share a step with the last token (a *window*, whose size is its *width*), or follow it in further pipelined
steps (*depth*). Width helps where an extra row (token) is cheap, as on a GPU or over a slow link. Depth helps where
stages would otherwise idle.

With acceptance rate q, there are ``1 / (1 - q)`` tokens between rejections. They take one full pass, plus one
*interval* for each further accepted step. The interval is the longest of the slowest stage's time, the time to draft a
step (plus that of a stage on the same node), and a pass divided by the depth. At depth 1 this is the usual formula for
speculative decoding.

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
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from meshd.chain.messages import MAX_DRAFTS_IN_FLIGHT, Trace
from meshd.inference.engine import MAX_DRAFTS

# A verification batch (the last sampled token and its draft tokens) of at most this size is called a narrow window.
NARROW_ROWS: Final = 9
# These are the allowed sizes, in tokens, of large verification batches (wide windows). There are few sizes because each
# needs its own compute graph. Every release accepts the largest, and its results fit in one reply with all their
# logprobs.
WIDE_ROWS: Final = (12, 16, 24, MAX_DRAFTS_IN_FLIGHT)
# Draft tokens are sent only if the expected speedup over plain decoding exceeds this factor.
MIN_SPEEDUP: Final = 1.08
# A decode step waits for draft tokens at most this long, or for the duration of one forward pass if that is longer.
MAX_DRAFT_WAIT_S: Final = 0.2
# Until it is measured, each extra token in a batch is assumed to cost this fraction of a forward pass. The value is
# optimistic so that speculative decoding gets tried.
_INITIAL_ROW_COST: Final = 0.03
# Until the cost of an extra token has been measured, a small verification batch holds at most this many tokens.
_MAX_UNMEASURED_WIDTH: Final = 3
_MEMORY_BOUND_ROWS: Final = 4  # A CPU is memory-bound up to this batch size, and further tokens cost more.
_CPU_ROW_COST: Final = 0.25  # On a CPU in a busy room, an extra token typically costs this fraction of a pass.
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
_STEP_OVERHEAD_S: Final = 0.0005  # The daemons add this much overhead to each step.
# Acceptance rates are capped at this value, because the speedup formulas divide by one minus the rate.
_MAX_ACCEPTANCE_RATE: Final = 0.995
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


class DraftPlan(NamedTuple):
    """A plan for how many draft tokens to send.

    ``window`` is the number of draft tokens that share a step with the last sampled token. Further steps of ``width``
    draft tokens follow until ``depth`` steps are in flight. ``gain`` is the expected speedup over plain decoding.
    """

    gain: float = 1.0
    window: int = 0
    width: int = 0
    depth: int = 1

    @property
    def guesses(self) -> int:
        """The largest number of draft tokens in flight at once."""
        return max(self.window, self.depth * self.width - 1)


NO_DRAFTS: Final = DraftPlan()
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


@dataclass(slots=True)
class _StageTimes:
    """The compute times of a single-token forward pass, in seconds.

    The fields give the total over all stages, the time of the slowest stage, and the time of the stages on the node
    that computes draft tokens.
    """

    total_s: float
    slowest_s: float
    drafting_s: float

    def scale(self, factor: float) -> None:
        self.total_s *= factor
        self.slowest_s *= factor
        self.drafting_s *= factor

    def approach(self, other: _StageTimes, weight: float) -> None:
        self.total_s += weight * (other.total_s - self.total_s)
        self.slowest_s += weight * (other.slowest_s - self.slowest_s)
        self.drafting_s += weight * (other.drafting_s - self.drafting_s)


class PassCosts:
    """The measured costs of one request's forward passes.

    Stages that share cores or memory slow each other down, so overlapping passes are measured separately.
    """

    def __init__(self, row_cost: RowCost) -> None:
        self._row_cost = row_cost
        self._row_share: float | None = None
        self._link_s: float | None = None
        self._alone: _StageTimes | None = None
        self._overlapped: _StageTimes | None = None
        self._single_rows = 0  # This counts the single-token passes so far.
        self._others = 0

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
        self._link_s = _ewma(self._link_s, max(0.0, elapsed_s - sum(trace.hold_ms for trace in trail) / 1000.0))
        computed = [trace.compute_ms / 1000.0 for trace in trail]
        times = _StageTimes(sum(computed), max(computed), sum(computed[stage] for stage in drafting))
        base = (self._overlapped if overlapped else None) or self._alone
        longer = times.total_s / base.total_s if base and base.total_s > 0.0 and not self._others else None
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

    def _learn_row(self, times: _StageTimes, *, overlapped: bool) -> None:
        self._single_rows += 1
        if not (overlapped or self._others):
            self._row_cost.trust *= 1.0 - _CONFIDENCE_DECAY
            if (wide := self._row_cost.wide) is not None and wide > _HIGH_ROW_COST:
                self._row_cost.wide = wide * (1.0 - _COST_DECAY)
        if self._alone is None or (self._single_rows == 2 and times.total_s < self._alone.total_s):
            # The first pass includes building the compute graph, so a faster second pass replaces its timing.
            self._alone = times
        elif not overlapped:
            before_s = self._alone.total_s
            self._alone.approach(times, _EWMA_WEIGHT)
            if self._overlapped is not None:
                # Passes that run alone have become faster, so assume that overlapping passes have sped up by the same
                # factor.
                if self._alone.total_s < before_s:
                    self._overlapped.scale(self._alone.total_s / before_s)
                self._overlapped.approach(self._alone, _SLOWDOWN_DECAY)
        else:
            self._overlapped = self._overlapped or replace(self._alone)
            self._overlapped.approach(times, _EWMA_WEIGHT_OVERLAPPED)

    def best(
        self, acceptance_rate: float, guess_s: float, *, pipelines: bool, at_exit: bool = False, anew: bool = False
    ) -> DraftPlan:
        """Return the fastest plan for draft tokens that have acceptance rate ``acceptance_rate`` and take ``guess_s`` each.

        Without ``pipelines``, the depth is 1. ``at_exit`` means that an MTP head on the last stage extends its drafts
        after each reply. ``anew`` means that it computes them all before each reply, as older releases do.
        """
        acceptance_rate = min(acceptance_rate, _MAX_ACCEPTANCE_RATE)
        if self._alone is None or acceptance_rate < 1.0 - 1.0 / MIN_SPEEDUP:
            return NO_DRAFTS
        best, before = DraftPlan(MIN_SPEEDUP), 0.0
        widest = 1 if self._single_rows < 2 else _MAX_UNMEASURED_WIDTH if self._row_cost.share is None else NARROW_ROWS
        for width in range(1, widest + 1):
            plan = self._windows(self._alone, acceptance_rate, guess_s, width)
            deepest = (MAX_DRAFTS + 1) // width  # This depth limit applies only to an MTP head.
            if pipelines and anew:
                for depth in range(2, deepest + 1):
                    exit_s = (depth * width - 1) * guess_s
                    plan = max(
                        plan,
                        self._pipelined(
                            self._alone, acceptance_rate, 0.0, width, first=width, deepest=depth, exit_s=exit_s
                        ),
                    )
            elif pipelines and at_exit:
                lag_s = width * guess_s
                plan = max(
                    plan,
                    self._pipelined(
                        self._alone, acceptance_rate, guess_s, width, first=width, deepest=deepest, lag_s=lag_s
                    ),
                )
            elif pipelines:
                for first in {1, width} if guess_s else {width}:
                    plan = max(plan, self._pipelined(self._alone, acceptance_rate, guess_s, width, first=first))
            if plan.gain < before and width > 2:
                break
            best, before = max(best, plan), plan.gain
        is_at_hand = not (guess_s or at_exit)
        if is_at_hand and self.quiet and acceptance_rate >= _MIN_WIDE_ACCEPTANCE_RATE:
            for width in WIDE_ROWS:
                if self._pass_s(self._alone, width) <= _MAX_WIDE_PASS_S:
                    best = max(best, self._windows(self._alone, acceptance_rate, 0.0, width))
        return best if best.gain > MIN_SPEEDUP else NO_DRAFTS

    def _windows(self, alone: _StageTimes, acceptance_rate: float, draft_token_s: float, width: int) -> DraftPlan:
        wait_s = self._wait_s(alone, draft_token_s, width)
        tokens = (1.0 - acceptance_rate**width) / (1.0 - acceptance_rate)
        taken_s = wait_s + self._pass_s(alone, width) + (1.0 - acceptance_rate ** (width - 1)) * self._redo_s(alone)
        return DraftPlan(tokens * self._pass_s(alone, 1) / taken_s, width - 1)

    def _pipelined(
        self,
        alone: _StageTimes,
        acceptance_rate: float,
        draft_token_s: float,
        width: int,
        *,
        first: int,
        deepest: int = MAX_DRAFTS_IN_FLIGHT,
        exit_s: float = 0.0,
        lag_s: float = 0.0,
    ) -> DraftPlan:
        """Return the plan for pipelined steps of ``width`` draft tokens, with its expected speedup.

        The step with the last token has ``first`` rows. ``exit_s`` is the time that the last stage adds to each step,
        and ``lag_s`` is the delay between a reply and the next step's drafts.
        """
        times = self._overlapped or alone
        pass_s = self._pass_s(times, width) + exit_s
        drafting_s = times.drafting_s * self._relative_pass_cost(width) + width * draft_token_s
        interval_s = max(times.slowest_s * self._relative_pass_cost(width) + exit_s + _STEP_OVERHEAD_S, drafting_s)
        depth = min(math.ceil((pass_s + lag_s) / interval_s - 0.1), MAX_DRAFTS_IN_FLIGHT // width, deepest)
        # If other requests are running, divide the pipeline depth equally among all requests and use only half of this
        # request's part, so that speculative steps do not crowd the others out.
        if self._others:
            depth //= 2 * (1 + self._others)
        if depth < 2:
            return DraftPlan(0.0)
        interval_s = max(interval_s, (pass_s + lag_s) / depth)
        first_s = self._pass_s(times, first) + exit_s
        taken_s = first_s + acceptance_rate**first * (pass_s - first_s + interval_s / (1.0 - acceptance_rate**width))
        taken_s += self._wait_s(alone, draft_token_s, first) + (1.0 - 1.0 / width) * self._redo_s(times)
        return DraftPlan(self._pass_s(alone, 1) / (1.0 - acceptance_rate) / taken_s, first - 1, width, depth)

    def _wait_s(self, alone: _StageTimes, draft_token_s: float, rows: int) -> float:
        """Return how long a step of ``rows`` tokens must wait for its draft tokens, or infinity if that exceeds the limit."""
        wait_s = (rows - 1) * draft_token_s * (1 + self._others)
        return wait_s if wait_s <= max(MAX_DRAFT_WAIT_S, alone.total_s) else math.inf

    def _pass_s(self, times: _StageTimes, rows: int) -> float:
        return (self._link_s or 0.0) + _STEP_OVERHEAD_S + times.total_s * self._relative_pass_cost(rows)

    def _redo_s(self, times: _StageTimes) -> float:
        return times.total_s * max(0.0, self._row_cost.redo)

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


def expected_gain(
    stages_s: Sequence[float], links_s: float, acceptance_rate: float, guess_s: float, *, at_exit: bool
) -> float:
    """Estimate the speedup of speculative decoding on unmeasured stages, assuming CPU costs.

    The drafter runs on the lightest stage, or on the last stage if ``at_exit`` is set.
    """
    costs = PassCosts(RowCost(_CPU_ROW_COST))
    trail = [Trace(1000 * each, 1000 * each, 0, windows=True) for each in stages_s]
    drafting = [-1 if at_exit else stages_s.index(min(stages_s))]
    for _ in range(2):  # The cost model treats the first pass as a warm-up.
        costs.learn(trail, sum(stages_s) + links_s, 1, overlapped=False, drafting=drafting)
    return costs.best(acceptance_rate, guess_s, pipelines=len(trail) > 1, at_exit=at_exit).gain


def _ewma(old: float | None, new: float, weight: float = _EWMA_WEIGHT) -> float:
    return new if old is None else old + weight * (new - old)
