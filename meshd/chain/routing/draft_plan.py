"""Finds the fastest way to send draft tokens over a route of known cost.

Drafts can share a step with the last token (a *window*, whose size is its *width*), or follow it in further pipelined
steps (*depth*). Width helps where an extra row (token) is cheap, as on a GPU or over a link with high latency. Depth
helps where stages would otherwise idle.

With acceptance rate q, there are ``1 / (1 - q)`` tokens between rejections. They take one full pass, plus one
*interval* for each further accepted step. The interval is the longest of the slowest stage's time, the time to transmit
a step, the time to draft it (plus that of a stage on the same node), and a pass divided by the depth. At depth 1 this
is the usual formula for speculative decoding.

This module is pure, and times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from meshd.chain.routing.cost import CPU_ROW_COST, RouteCost

# This is the typical acceptance rate on prose for a small draft model of the same family.
DEFAULT_ACCEPTANCE_RATE: Final = 0.7
# A verification batch (the last sampled token and its draft tokens) of at most this size is called a narrow window.
NARROW_ROWS: Final = 9
# Draft tokens are sent only if the expected speedup over plain decoding exceeds this factor.
MIN_SPEEDUP: Final = 1.08
# A decode step waits for draft tokens at most this long, or for the duration of one forward pass if that is longer.
MAX_DRAFT_WAIT_S: Final = 0.2
STEP_OVERHEAD_S: Final = 0.0005  # A stage is idle for this long between two steps.
# About this fraction of the draft tokens that are computed ahead save time. The value fits the chain simulator.
_USEFUL_LEAD: Final = 0.5
# Acceptance rates are capped at this value, because the speedup formulas divide by one minus the rate.
MAX_ACCEPTANCE_RATE: Final = 0.995


class DraftPlan(NamedTuple):
    """A plan for how many draft tokens to send.

    ``window`` is the number of draft tokens that share a step with the last sampled token. Further steps of ``width``
    draft tokens follow until ``depth`` steps are in flight. ``gain`` is the expected speedup over plain decoding.
    After a rejection, the last stage is idle for long enough that its MTP head can compute ``idle_drafts`` tokens.
    """

    gain: float = 1.0
    window: int = 0
    width: int = 0
    depth: int = 1
    idle_drafts: int = 0

    @property
    def guesses(self) -> int:
        """The largest number of draft tokens in flight at once."""
        return max(self.window, self.depth * self.width - 1)


NO_DRAFTS: Final = DraftPlan()


@dataclass(frozen=True, slots=True)
class DraftPlanner:
    """The costs that determine the fastest `DraftPlan`.

    Stages that share cores, memory or a link slow each other down, so the route has one cost for a pass that runs
    ``alone``, and one for ``overlapped`` passes.
    """

    alone: RouteCost
    overlapped: RouteCost
    acceptance_rate: float
    guess_s: float  # This is the time per draft token.
    most_rows: int  # At most this many tokens may be in flight.
    drafting: Sequence[int] = ()  # These stages share a node with the drafter.
    at_exit: bool = False  # An MTP head on the last stage extends its drafts after each reply.
    way_s: float = 0.0  # This part of ``guess_s`` is a round trip, during which the drafter's node is free.
    anew: bool = False  # The head computes all drafts before each reply, as older releases do.
    # This gives the compute time of a pass of so many tokens, as a multiple of a single-token pass.
    effort: Callable[[int], float] = lambda rows: 1.0 + CPU_ROW_COST * (rows - 1)
    redo: float = 0.0  # Rolling back a rejected draft costs this fraction of a pass.
    others: int = 0  # This many other requests use the stages.

    def best(self, widest: int = NARROW_ROWS, *, pipelines: bool = True) -> DraftPlan:
        """Return the fastest plan with at most ``widest`` tokens in a step. Without ``pipelines``, the depth is 1."""
        best = NO_DRAFTS
        before = 0.0
        for width in range(1, widest + 1):
            plan = max([self.windows(width), *(self._pipelines(width) if pipelines else ())])
            if plan.gain < before and width > 2:
                break
            best = max(best, plan)
            before = plan.gain
        return best if best.gain > MIN_SPEEDUP else NO_DRAFTS

    def windows(self, width: int) -> DraftPlan:
        """Return the plan that sends one step of ``width`` tokens at a time."""
        rate = self.acceptance_rate
        tokens = (1.0 - rate**width) / (1.0 - rate)
        taken_s = self._wait_s(width) + self.alone.pass_s(width, self.effort(width))
        taken_s += (1.0 - rate ** (width - 1)) * self.redo * self.alone.compute_s
        return DraftPlan(tokens * self.alone.pass_s() / taken_s, width - 1)

    def _pipelines(self, width: int) -> Iterator[DraftPlan]:
        deepest = self.most_rows // width
        waits_for_drafts = self.guess_s and not self.at_exit
        for depth in range(2, deepest + 1) if self.anew else [deepest]:
            for first in {1, width} if waits_for_drafts else {width}:
                yield self._pipelined(first, width, depth)

    def _pipelined(self, first: int, width: int, deepest: int) -> DraftPlan:
        """Return the plan in which steps of ``width`` draft tokens follow the last token's step of ``first`` rows."""
        route = self.overlapped
        rate = self.acceptance_rate
        effort = self.effort(width)
        exit_s = (deepest * width - 1) * self.guess_s if self.anew else 0.0
        drafts_s = 0.0 if self.anew else width * self.guess_s
        pass_s = route.pass_s(width, effort) + exit_s
        cycle_s = pass_s + (drafts_s if self.at_exit else 0.0)
        interval_s = max(max(route.stages_s) * effort + exit_s + STEP_OVERHEAD_S, drafts_s, width * route.wire_s)
        drafter_s = sum(route.stages_s[stage] for stage in self.drafting) * effort + drafts_s - width * self.way_s
        # After a rejection, a draft model works ahead until the last token's step reaches its node. That step may
        # have to wait for a draft token in progress.
        head_start = blocked_s = 0.0
        if self.drafting and self.guess_s and not self.at_exit:
            head_start = _USEFUL_LEAD * sum(route.stages_s[: self.drafting[0]]) / self.guess_s
            blocked_s = rate**head_start * (self.guess_s - self.way_s) / 2
        # An MTP head works ahead too. The draft tokens beyond those that refill the pipeline delay no later step.
        idle_drafts = self._idle_drafts(first)
        head_start = max(head_start, idle_drafts - (len(route.stages_s) * width - 1))
        interval_s += rate**head_start * max(0.0, drafter_s - interval_s)
        depth = min(math.ceil(cycle_s / interval_s - 0.1), deepest)
        # A step that is on a link cannot be cancelled, so the links must be clear when a rejection becomes known.
        if route.wire_s:
            depth = int(min(depth, cycle_s / (width * route.wire_s)))
        # If other requests are running, divide the pipeline depth equally among all requests and use only half of this
        # request's part, so that speculative steps do not crowd the others out.
        if self.others:
            depth //= 2 * (1 + self.others)
        if depth < 2:
            return DraftPlan(0.0)
        interval_s = max(interval_s, cycle_s / depth)
        first_s = route.pass_s(first, self.effort(first)) + exit_s
        taken_s = blocked_s + first_s + rate**first * (pass_s - first_s + interval_s / (1.0 - rate**width))
        taken_s += (0.0 if self.anew else self._wait_s(first)) + (1.0 - 1.0 / width) * self.redo * route.compute_s
        return DraftPlan(self.alone.pass_s() / (1.0 - rate) / taken_s, first - 1, width, depth, idle_drafts)

    def _idle_drafts(self, rows: int) -> int:
        """Return how many tokens an MTP head can draft before a step of ``rows`` tokens reaches the idle last stage."""
        if not (self.at_exit and self.guess_s) or self.anew or self.others:
            return 0
        effort = self.effort(rows)
        idle_s = self.overlapped.pass_s(rows, effort) - effort * self.overlapped.stages_s[-1]
        return min(rows - 1 + int(idle_s / self.guess_s), self.most_rows - 1)

    def _wait_s(self, rows: int) -> float:
        """Return how long a step of ``rows`` tokens must wait for its draft tokens, or infinity if that exceeds the limit."""
        wait_s = (rows - 1) * self.guess_s * (1 + self.others)
        return wait_s if wait_s <= max(MAX_DRAFT_WAIT_S, self.alone.compute_s) else math.inf


def speculative_token_s(
    route: RouteCost,
    acceptance_rate: float,
    guess_s: float,
    drafting: Sequence[int],
    *,
    at_exit: bool = False,
    way_s: float = 0.0,
    row_cost: float = CPU_ROW_COST,
) -> float:
    """Estimate the time per token with speculative decoding on a route whose passes are unmeasured, assuming CPUs."""
    most_rows = NARROW_ROWS * (1 if at_exit else len(route.stages_s))
    rate = min(acceptance_rate, MAX_ACCEPTANCE_RATE)
    planner = DraftPlanner(
        route,
        route,
        rate,
        guess_s,
        most_rows,
        drafting,
        at_exit,
        way_s,
        effort=lambda rows: 1.0 + row_cost * (rows - 1),
    )
    return route.pass_s() / planner.best(pipelines=len(route.stages_s) > 1).gain
