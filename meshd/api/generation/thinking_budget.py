"""Enforces the thinking budget: when reasoning reaches its token limit, it is closed and the model continues.

The entry node stops generation, appends the closing tag, and resumes with all tokens so far as ``forced`` ids, so
pipeline stages need not know about budgets. The cutoff depends only on the generated tokens, so it is the same after a
failover.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Final

import trio
from msgspec import structs

from meshd.api.journal import finished_events
from meshd.chain.request import Chain, Event, Events, Finished, GenerationRequest, Started, Tokens
from meshd.inference.engine import Choice
from meshd.inference.text.detokenize import Detokenizer
from meshd.inference.text.reasoning import ReasoningMarkers, ReasoningSplitter
from meshd.inference.text.text import Text

# If the thinking budget runs out in the middle of a tag such as </think>, the model may generate up to this many more
# tokens to finish the tag. That is enough even at one byte per token.
_MAX_TAG_TOKENS: Final = 32


@dataclass(frozen=True, slots=True)
class ThinkingBudget:
    """The limit on a response's reasoning ``tokens``, and the token ids that end the reasoning."""

    tokens: int
    marks: ReasoningMarkers
    closing: tuple[int, ...]


@asynccontextmanager
async def generate_within(
    budget: ThinkingBudget, chain: Chain, text: Text, request: GenerationRequest
) -> AsyncIterator[Events]:
    """Run a request as `Chain.generate` does, but close its reasoning when the budget is spent."""
    events = _BudgetedEvents(_ReasoningTokenCounter(budget, text), chain, request)
    async with aclosing(events):
        yield events


class _ReasoningTokenCounter:
    """Counts reasoning tokens. ``due`` holds the closing tokens that must be emitted next."""

    def __init__(self, budget: ThinkingBudget, text: Text) -> None:
        self._budget = budget
        self._text = text
        self._detokenizer = Detokenizer()
        self._splitter = ReasoningSplitter(budget.marks)
        self._left = budget.tokens
        self.due: tuple[int, ...] = ()
        self._check()

    async def count(self, token: int) -> None:
        self._left -= self._splitter.thinking
        texts = [await self._text.decode(ids, markup=True) for ids in self._detokenizer.add([token])]
        self._splitter.push(self._detokenizer.feed(texts))
        if self.due[:1] == (token,):
            self.due = self.due[1:]
        else:
            self._check()

    def _check(self) -> None:
        """Queue the closing tokens once the budget is spent, but let a partial character or tag finish first."""
        is_spent = self._splitter.thinking and self._left <= 0
        may_end_itself = self._splitter.within_tag and self._left > -_MAX_TAG_TOKENS
        can_close = self._detokenizer.complete and not may_end_itself
        self.due = self._budget.closing if is_spent and can_close else ()


class _BudgetedEvents:
    """Joins the generations before and after the reasoning cutoff into one `Events` stream."""

    def __init__(self, meter: _ReasoningTokenCounter, chain: Chain, request: GenerationRequest) -> None:
        self._meter = meter
        self._chain = chain
        self._request = request
        self._began = trio.current_time()
        self._ids: list[int] = []
        self._live: Events | None = None
        self._stopped = False
        self._events = self._all()

    def __aiter__(self) -> _BudgetedEvents:
        return self

    async def __anext__(self) -> Event:
        return await anext(self._events)

    def stop(self) -> None:
        self._stopped = True
        if self._live is not None:
            self._live.stop()

    async def aclose(self) -> None:
        await self._events.aclose()

    async def _all(self) -> AsyncGenerator[Event]:
        for token in self._request.forced:
            await self._add(token)
        started: Started | None = None
        reports: list[Finished] = []
        goes_on = True
        while goes_on:
            closing = await self._closing()
            async with self._generate() as self._live:
                async for event in self._live:
                    if isinstance(event, Started):
                        if started is None:
                            started = event
                            yield event
                        if closing:
                            yield Tokens(closing)
                    elif isinstance(event, Finished):
                        reports.append(event)
                    elif not self._meter.due:
                        yield structs.replace(event, choices=await self._within_budget(event.choices))
                        if self._meter.due:
                            self._live.stop()
            goes_on = bool(self._meter.due) and not self._stopped and not self._rest().over
        yield self._report(reports)

    @asynccontextmanager
    async def _generate(self) -> AsyncIterator[Events]:
        rest = self._rest()
        if rest.over:
            yield finished_events(rest)
        else:
            async with self._chain.generate(rest) as events:
                yield events

    def _rest(self) -> GenerationRequest:
        """Return the request that continues the response after the tokens generated so far."""
        deadline_s = self._request.deadline_s
        if deadline_s is not None:
            deadline_s = max(0.0, self._began + deadline_s - trio.current_time())
        return replace(self._request, forced=tuple(self._ids), deadline_s=deadline_s)

    async def _add(self, token: int) -> None:
        self._ids.append(token)
        await self._meter.count(token)

    async def _closing(self) -> tuple[Choice, ...]:
        """Append the closing reasoning tokens to the response, and return them.

        These tokens are forced, so their log probability is 0.
        """
        logprob = None if self._request.sampling.logprobs is None else 0.0
        choices = []
        for token in self._meter.due[: self._request.max_tokens - len(self._ids)]:
            choices.append(Choice(len(self._request.prompt) + len(self._ids), token, token, 0.0, logprob))
            await self._add(token)
        return tuple(choices)

    async def _within_budget(self, choices: Sequence[Choice]) -> tuple[Choice, ...]:
        kept = []
        for choice in choices:
            if self._meter.due:
                break
            kept.append(choice)
            await self._add(choice.token)
        return tuple(kept)

    def _report(self, reports: Sequence[Finished]) -> Finished:
        """Merge the final reports of the generations before and after the reasoning cutoff.

        The last report lists no pipeline stages if the closing tag used up the token limit.
        """
        first = reports[0]
        last = next((report for report in reversed(reports) if report.route), first)
        reason = reports[-1].reason
        if self._meter.due and not self._stopped and self._ids[-1] not in self._request.eos_ids:
            reason = "length"
        timings = replace(
            last.timings,
            ttft_ms=first.timings.ttft_ms,
            total_ms=sum(report.timings.total_ms for report in reports),
            drafted_tokens=sum(report.timings.drafted_tokens for report in reports),
            accepted_tokens=sum(report.timings.accepted_tokens for report in reports),
        )
        recoveries = tuple(recovery for report in reports for recovery in report.recoveries)
        return replace(last, reason=reason, recoveries=recoveries, timings=timings, cached_tokens=first.cached_tokens)
