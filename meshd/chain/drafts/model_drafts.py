"""Draft tokens from a small model with the same vocabulary, run by a `ModelDrafter`.

Drafts are computed only when `pipeline.py` asks for them. If a drafter fails, only drafts are lost, and the next
drafter takes over.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec import structs

from meshd.chain.drafts.drafter import BeginLine, DraftSequence, ModelDrafter
from meshd.chain.drafts.guesses import Drafts, Wake
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.draft_plan import DEFAULT_ACCEPTANCE_RATE
from meshd.chain.steps import tenant_key
from meshd.errors import MeshdError
from meshd.vocabulary import NodeId

# If the draft model takes longer than this for a token, for example during its prefill, other sources of draft tokens
# are used meanwhile.
OVERDUE_S: Final = 1.0
# The draft model has at least this long to compute one draft token before it counts as failed.
DRAFTER_TIMEOUT_S: Final = 10.0
# The timeout grows by this much per token of context, in case the draft model has to repeat its prefill.
_TIMEOUT_PER_TOKEN_S: Final = 0.05
# The draft model is not used for responses of at most this many tokens, which finish before drafting could help.
_SHORT_RESPONSE_TOKENS: Final = 4
_PRIOR_WEIGHT: Final = 4.0  # The default acceptance rate counts as this many observed draft tokens.
_STATS_DECAY: Final = 0.02  # The statistics decay by this fraction per token, scaled by the overall acceptance rate.
# At the start of a request, the acceptance statistics decay as if this many tokens had been generated. The next request
# may be very different: acceptance is far higher for code than for prose.
_NEW_REQUEST_DECAY_TOKENS: Final = 100


class DraftModel:
    """Starts drafting for an entry node's requests, and tracks the draft model's acceptance rate.

    Its tasks run in ``nursery``.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.in_demand = False  # This is True if the last request asked the model for draft tokens.
        self.tried = self.right = 0
        self._recent_proposed = self._recent_accepted = 0.0

    def begin(self, request: GenerationRequest, wake: Wake, drafters: Mapping[NodeId, ModelDrafter]) -> Drafts | None:
        """Start drafting on the first of ``drafters`` that works. Return None if there is none or the response is short."""
        if not drafters or request.max_tokens - len(request.forced) <= _SHORT_RESPONSE_TOKENS:
            return None
        self._decay(_NEW_REQUEST_DECAY_TOKENS)
        drafts = ModelDrafts(self, request, wake, drafters)
        if self.in_demand:  # Prefill the draft model in parallel with the target model.
            drafts.want(len(request.prompt) + len(request.forced) + 1)
        return drafts

    @property
    def chance(self) -> float:
        """The draft model's recent acceptance rate."""
        # The prior is capped at a rough upper confidence bound, so that a useless model stops after about ten drafts.
        plausible = 2 * (self._recent_accepted + 1) / max(1.0, self._recent_proposed)
        prior = min(DEFAULT_ACCEPTANCE_RATE, plausible)
        return (self._recent_accepted + prior * _PRIOR_WEIGHT) / (self._recent_proposed + _PRIOR_WEIGHT)

    def judge(self, guess: int | None, token: int) -> None:
        """Update the acceptance rate with a final token and the draft token for its position, if there was one."""
        tried, right = guess is not None, guess == token
        self.tried, self.right = self.tried + tried, self.right + right
        self._decay(1)
        self._recent_proposed += tried
        self._recent_accepted += right

    def _decay(self, tokens: int) -> None:
        """Decay the acceptance rate towards its prior, so that a poor draft model is retried at growing intervals."""
        kept = (1.0 - _STATS_DECAY * (self.right + 1) / (self.tried + 2)) ** tokens
        self._recent_proposed *= kept
        self._recent_accepted *= kept


class ModelDrafts:
    """One request's draft tokens from a draft model.

    The model's sequence consists of the committed tokens, the drafts in flight, and the drafts not yet sent.
    """

    source = "model"

    def __init__(
        self, model: DraftModel, request: GenerationRequest, wake: Wake, drafters: Mapping[NodeId, ModelDrafter]
    ) -> None:
        self._model = model
        self._wake = wake
        self._drafters = drafters
        self.node = next(iter(drafters))
        sampling = structs.replace(request.sampling, logprobs=None)
        self._begin = BeginLine(tenant_key(request.tenant), len(request.prompt), sampling)
        self._ids = [*request.prompt, *request.forced]
        self._tail: list[int] = []  # These draft tokens follow the committed ones.
        # This maps each position to the token that the draft model predicted for it.
        self._drafted: dict[int, int] = {}
        self._have = 0  # The drafter has received this many tokens of the sequence.
        self._wanted = 0  # Drafting continues until the sequence has this length.
        self._more = trio.Event()
        self._task: trio.CancelScope | None = None
        self._run, self._run_end, self._overdue_at = trio.CancelScope(), 0, math.inf
        self._silence = trio.CancelScope()
        self._has_answered = False  # This becomes True when the target model finishes prefill.
        self._asked = self._failed = False

    @property
    def _drafter(self) -> ModelDrafter:
        return self._drafters[self.node]

    @property
    def guess_s(self) -> float:
        return self._drafter.time.seconds

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        self._follow(ids, ahead)
        idle = self._failed or self._drafter.closed or trio.current_time() > self._overdue_at
        return 0.0 if idle else self._model.chance

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        self._follow(ids, ahead)
        self._asked = True
        if len(self._tail) >= len(ahead) + most:
            return tuple(self._tail[len(ahead) : len(ahead) + most])
        self.want(len(ids) + len(ahead) + most)
        return ()

    def want(self, length: int) -> None:
        """Ask the draft model to extend the sequence to ``length`` tokens."""
        self._wanted = length
        self._more.set()
        if self._task is None:
            self._task = trio.CancelScope()
            self._model.nursery.start_soon(self._work, self._task)

    def close(self) -> None:
        self._model.in_demand = self._asked
        if self._task is not None:
            self._task.cancel()

    def _follow(self, ids: Sequence[int], ahead: Sequence[int]) -> None:
        """Align the draft sequence with ``ids`` and ``ahead``, and discard the draft tokens that disagree."""
        first, new = len(self._ids), ids[len(self._ids) :]
        given = [*new, *ahead]
        same = next((i for i, (a, b) in enumerate(zip(given, self._tail, strict=False)) if a != b), len(self._tail))
        if same < len(given):
            self._tail, self._wanted = given, 0
            self._have = min(self._have, first + same)
            self._drafted = {at: draft for at, draft in self._drafted.items() if at <= first + same}
            if first + same < self._run_end:
                self._run.cancel()
        for at, token in enumerate(new, first):
            self._model.judge(self._drafted.pop(at, None), token)
            self._drafter.time.fade()
        self._ids += new
        del self._tail[: len(new)]
        if new and not self._has_answered:
            self._has_answered = True
            self._silence.deadline = self._silent_at()

    def _silent_at(self) -> float:
        """Return the deadline for a draft token whose computation starts now.

        There is no deadline during the target model's prefill, which can starve the draft model of CPU time.
        """
        if not self._has_answered:
            return math.inf
        return trio.current_time() + DRAFTER_TIMEOUT_S + _TIMEOUT_PER_TOKEN_S * (len(self._ids) + len(self._tail))

    async def _work(self, scope: trio.CancelScope) -> None:
        with scope:
            for node, drafter in self._drafters.items():
                self.node = node
                self._have = 0
                line = drafter.line(self._begin)
                try:
                    # Fall back to the next node's draft model if this one runs out of memory, fails or times out.
                    with suppress(MeshdError, trio.TooSlowError):
                        while not drafter.closed:
                            await self._extend(line)
                finally:
                    line.close(failed=not scope.cancel_called)
        self._failed = True

    async def _extend(self, line: DraftSequence) -> None:
        """Wait until another draft token is needed, and compute it."""
        self._overdue_at = math.inf
        while (end := len(self._ids) + len(self._tail)) >= self._wanted:
            self._more = trio.Event()
            await self._more.wait()
        keep = self._have
        new = [*self._ids[keep:], *self._tail[max(0, keep - len(self._ids)) :]]
        self._run, self._run_end, self._have = trio.CancelScope(), end, end
        self._overdue_at = trio.current_time() + OVERDUE_S
        with trio.fail_at(self._silent_at()) as self._silence:
            await line.change(keep, new)
            with self._run:
                draft = await line.guess()
        if self._run.cancel_called:  # The sequence changed meanwhile, so the result is stale.
            return
        if draft.compute_ms:
            self._drafter.time.took(draft.compute_ms / 1000.0)
        if end >= len(self._ids):
            self._drafted[end] = draft.token
        if end == len(self._ids) + len(self._tail):
            self._tail.append(draft.token)
        if len(self._ids) + len(self._tail) >= self._wanted:
            self._overdue_at = math.inf
            self._wake()
