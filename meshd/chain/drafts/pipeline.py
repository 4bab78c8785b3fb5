"""Pipelined speculative decoding: chooses which draft tokens to send, and verifies them.

In plain decoding, all stages but one are idle. The entry node therefore sends drafts right after the last token,
without waiting. An accepted draft yields its token after one stage's time instead of a full pass, and a rejected one
cancels all later steps. The idea comes from PipeInfer (Butler et al., 2024); `pass_costs.py` plans the steps.

Drafts never change the output: sampling is keyed by (seed, position), results are batch-invariant, and a token counts
only if every draft before it was accepted (`StepBuilder.take`).

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from meshd.chain.drafts.guesses import Drafts
from meshd.chain.drafts.head_drafts import HeadDrafts
from meshd.chain.drafts.pass_costs import TRIAL_PLAN, PassCosts, RowCost
from meshd.chain.messages import MAX_DRAFTS_IN_FLIGHT, Reply, drafts_accepted
from meshd.chain.routing.draft_plan import NARROW_ROWS, NO_DRAFTS, DraftPlan
from meshd.chain.steps import NO_HEAD_DRAFTS, Attempt, HeadOrder, StepBuilder
from meshd.inference.engine import MAX_DRAFTS
from meshd.vocabulary import NodeId

MIN_STEP_ACCEPTANCE: Final = 0.05  # A speculative step that is less likely than this to be accepted is not sent.
# This margin is added to the time for which a decode step waits for its draft tokens.
_DRAFT_WAIT_MARGIN_S: Final = 0.02
# After a large batch of drafts from prompt lookup, the draft model is not used for this many tokens, because prompt
# lookup usually finds another match by then.
_DRAFT_MODEL_PAUSE_TOKENS: Final = 16


@dataclass(frozen=True, slots=True)
class Speculation:
    """The inputs for one request's speculative decoding: the draft sources and their measured costs.

    Costs are kept per source, because a source that drafts only occasionally pays extra on a single node: its drafts
    make the engine discard a decode step that was computed in advance. ``pipelines`` returns whether a node accepts
    steps that consist only of draft tokens (`Offer.pipelines`).
    """

    sources: Sequence[Drafts] = ()
    pipelines: Callable[[NodeId], bool] = lambda _node: True
    row_costs: defaultdict[str, RowCost] = field(default_factory=lambda: defaultdict(RowCost))
    wire_s: float = 0.0  # This is the route's estimated `RouteCost.wire_s`.


def wide_draft_count(attempt: Attempt) -> int:
    """Return the number of draft tokens in flight if they form a large batch (a wide window), and otherwise 0.

    Verifying such a batch takes as long as a short prefill.
    """
    has_many_rows = bool(attempt.unacked) and attempt.unacked[0].rows > NARROW_ROWS
    return len(attempt.guesses) if has_many_rows else 0


def is_wide(reply: Reply) -> bool:
    """Return whether ``reply`` is for a large batch of draft tokens, whose timing is not typical of a decode step."""
    return bool(reply.guess) and len(reply.choices) > NARROW_ROWS


class Pipeline:
    """Chooses, sends and verifies the draft tokens of one request.

    Each step uses the source with the highest expected speedup. ``waits_until`` is finite while the last token is
    waiting for drafts to send with it.
    """

    def __init__(self, steps: StepBuilder, speculation: Speculation) -> None:
        self.waits_until = math.inf
        self.accepted = 0  # This counts the accepted draft tokens.
        self._steps = steps
        self._sources, self._pipelines = speculation.sources, speculation.pipelines
        self._head = next((source for source in self._sources if isinstance(source, HeadDrafts)), None)
        self._row_costs = speculation.row_costs
        self._costs = {
            source: PassCosts(self._row_costs[source.source], speculation.wire_s) for source in self._sources
        }
        self._last_source: Drafts | None = None  # This source proposed the most recently sent drafts.
        self._proposed: Counter[str] = Counter()
        self._missed = False  # This is True if the last measured step contained a rejected draft.
        self._draft_model_paused_until = 0  # The draft model is paused until the sequence has this many tokens.

    @property
    def proposed(self) -> int:
        """The number of draft tokens sent."""
        return self._proposed.total()

    @property
    def source(self) -> str:
        """The name of the source that proposed the most draft tokens; "none" if there were no drafts."""
        return max(self._proposed, key=self._proposed.__getitem__, default="none")

    def window(self, attempt: Attempt, now: float) -> bool:
        """Choose the draft tokens to verify in the next decode step, and add them to ``attempt``.

        Returns False if the step must wait because the draft tokens are still being computed.
        """
        plain = attempt.sent == len(self._steps.ids) - 1 >= self._steps.prompt_len
        if plain and (best := self._best(attempt)):
            plan, source, acceptance_rate = best
            most = min(plan.window, self._steps.left - 1)
            draft = source.propose(self._steps.ids, (), most) if most > 0 else ()
            if most > 0 and source.guess_s and not draft:
                self.waits_until = min(self.waits_until, now + 2 * most * source.guess_s + _DRAFT_WAIT_MARGIN_S)
                if now < self.waits_until:
                    return False
            self._add(attempt, draft, source, acceptance_rate)
        self.waits_until, attempt.skipped = math.inf, False
        return True

    def follow(self, attempt: Attempt) -> tuple[int, ...]:
        """Choose the draft tokens for the next speculative step, add them to ``attempt``, and return them.

        The result is empty if no such step should be sent now.
        """
        ids, ahead = self._steps.ids, attempt.guesses
        if wide_draft_count(attempt):
            # Send nothing behind a large batch of draft tokens. It may use the separate connection for large messages,
            # so a later step could arrive before it.
            return ()
        if not attempt.pipelines or attempt.skipped or attempt.sent < len(ids) or not (best := self._best(attempt)):
            return ()
        plan, source, acceptance_rate = best
        most = min(plan.width, min(MAX_DRAFTS_IN_FLIGHT, self._steps.left - 1) - len(ahead))
        if most < 1 or acceptance_rate * math.prod(attempt.acceptance_rates) < MIN_STEP_ACCEPTANCE:
            return ()
        # Request drafts even if the pipeline is full, so that they are ready in time.
        draft = source.propose(ids, ahead, most)
        return self._add(attempt, draft, source, acceptance_rate) if len(attempt.unacked) < plan.depth else ()

    def drafts_wanted(self, attempt: Attempt) -> HeadOrder:
        """Return the draft tokens that the next step should request from the MTP head."""
        if (head := self._head) is None or not (head.guess_s and attempt.windows):
            return NO_HEAD_DRAFTS
        plan = self._plan(attempt, head, head.share)
        most = max(0, min(MAX_DRAFTS, self._steps.left - 2))
        return HeadOrder(min(plan.guesses, most), min(plan.window, MAX_DRAFTS) + 1, min(plan.idle_drafts, most))

    def extend(self, reply: Reply) -> bool:
        """Store the MTP head's draft tokens that follow a reply. Return False if they arrive too late."""
        return self._head is not None and self._head.extend(reply)

    def verify(self, attempt: Attempt) -> int | None:
        """Check in-flight drafts against the committed tokens. Return the last cancelled step's sequence number, if any."""
        right = 0
        for draft, token in zip(attempt.guesses, self._steps.ids[attempt.sent :], strict=False):
            if draft != token:
                break
            right += 1
        self.accepted += right
        attempt.commit_drafts(right)
        return attempt.roll_back_to(attempt.sent) if attempt.guesses and attempt.sent < len(self._steps.ids) else None

    def learn(self, attempt: Attempt, reply: Reply, now: float) -> None:
        """Update the cost model with the forward pass that ``reply`` completes."""
        if self._head is not None:
            self._head.heard(self._steps.ids, reply)
        if is_wide(reply):
            self._draft_model_paused_until = len(self._steps.ids) + _DRAFT_MODEL_PAUSE_TOKENS
        sent = attempt.answered
        if self._sources and attempt.windows and sent is not None and sent.seq == reply.seq:
            attempt.pipelines = attempt.pipelines or all(map(self._pipelines, attempt.nodes))
            hops = attempt.route[: len(reply.trail)]
            for source in (each for each in self._sources if self._is_cost_sample(each, sent.rows)):
                beside_model = [stage for stage, hop in enumerate(hops) if hop.node_id == source.node]
                self._costs[source].learn(
                    reply.trail,
                    now - sent.at,
                    sent.rows,
                    overlapped=sent.overlapped,
                    redoes=self._missed,
                    drafting=[-1] if source is self._head else beside_model,
                )
            self._missed = not drafts_accepted(reply.guess, reply.choices)

    def _is_cost_sample(self, source: Drafts, rows: int) -> bool:
        """Return whether a forward pass of ``rows`` tokens is a valid cost sample for ``source``.

        The first pass of each batch size includes building a compute graph. That sample is skipped if the source is a
        draft model, which will provide many more samples.
        """
        if rows == 1 or source is not self._last_source:
            return rows == 1
        widths = self._row_costs[source.source].widths
        is_first = source.node is not None and rows not in widths
        widths.add(rows)
        return not is_first

    def _best(self, attempt: Attempt) -> tuple[DraftPlan, Drafts, float] | None:
        best: tuple[DraftPlan, Drafts, float] | None = None
        for source in self._sources if attempt.windows else ():
            is_model = bool(source.guess_s) and source is not self._head
            if is_model and len(self._steps.ids) < self._draft_model_paused_until:
                continue
            acceptance_rate = source.chance(self._steps.ids, attempt.guesses)
            plan = self._plan(attempt, source, acceptance_rate)
            if plan.gain > (best[0] if best else NO_DRAFTS).gain:
                best = plan, source, acceptance_rate
        return best

    def _plan(self, attempt: Attempt, source: Drafts, acceptance_rate: float) -> DraftPlan:
        """Return the fastest plan for sending the draft tokens of ``source``.

        An MTP head is tried once per request, because its latency is measured only when it is used.
        """
        is_head = source is self._head
        costs = self._costs[source]
        anew = isinstance(source, HeadDrafts) and source.anew
        plan = costs.best(acceptance_rate, source.guess_s, pipelines=attempt.pipelines, at_exit=is_head, anew=anew)
        untried = is_head and acceptance_rate > 0.0 and not self._proposed[source.source]
        return max(plan, TRIAL_PLAN) if untried and costs.quiet else plan

    def _add(self, attempt: Attempt, draft: tuple[int, ...], source: Drafts, acceptance_rate: float) -> tuple[int, ...]:
        """Record draft tokens as in flight, up to the first end-of-sequence token, and return the recorded ones.

        Nothing is sampled after an end-of-sequence token, so there is no need to run it through the model.
        """
        if draft := tuple(takewhile(lambda token: token not in self._steps.eos_ids, draft)):
            attempt.guesses += draft
            attempt.acceptance_rates += [acceptance_rate] * len(draft)
            self._proposed[source.source] += len(draft)
            self._last_source = source
        return draft
