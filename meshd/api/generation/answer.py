"""A running answer (incremental detokenization, stop strings) and its final report.

Ids are decoded as they arrive. End tokens produce no text. A stop string ends the answer at the token that completes it,
unless the model is still thinking. Held-back text (a partial character or a possible stop string) comes with a later piece.
Errors of the chain propagate.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

import trio
from msgspec import Struct

from meshd.api.generation.answer_form import AnswerForm
from meshd.api.generation.thinking_budget import generate_within
from meshd.api.http.message import Headers
from meshd.api.journal import AnswerOrigin, Recorder, finished_events
from meshd.chain.request import (
    Chain,
    Events,
    Finished,
    GenerationRequest,
    HopReport,
    Recovery,
    RouteUse,
    Started,
    Timings,
    Tokens,
)
from meshd.directory import Directory
from meshd.errors import MeshdError, PeerError
from meshd.inference.engine import Choice
from meshd.inference.text.detokenize import Detokenizer
from meshd.inference.text.text import Text
from meshd.vocabulary import SessionId

_REPORT_S = 1.0  # how long a stopped answer waits for its report


class TextDelta(Struct, frozen=True):
    """New tokens and the text that became certain with them. The two need not belong together."""

    choices: tuple[Choice, ...]
    text: str


class AnswerStream:
    """One running answer. Iterate it for its pieces; afterwards `finish_reason` and `report` are set."""

    def __init__(
        self,
        events: Events,
        request: GenerationRequest,
        text: Text,
        form: AnswerForm,
        started: Started,
        *,
        origin: AnswerOrigin,
    ) -> None:
        self._markup = form.markup
        self._events = events
        self._text = text
        self._each = bool(form.stops) or request.sampling.logprobs is not None
        self._detokenizer = Detokenizer(form.stops, form.thoughts)
        self._begun = trio.current_time()
        self._first_at: float | None = None
        self._first_piece: TextDelta | None = None
        self.request = request
        self.started = started
        self.origin = origin
        self.resumed_text = ""  # of the forced ids: what the client has already
        self.choices: list[Choice] = []
        self.prompt_choices: tuple[Choice, ...] = ()  # `Tokens.prompt`
        self.finish_reason = ""
        self.report: Finished = started.report("")
        self.waited_ms = 0.0  # until the first piece

    @property
    def session(self) -> SessionId:
        return self.started.session

    @property
    def stop_string(self) -> str | None:
        """The stop string that ended the answer, if one did."""
        return self._detokenizer.stop

    async def prime(self) -> None:
        """Consume the forced ids, then wait for the first piece. Until it arrives, an error can still set the HTTP status."""
        if self.request.forced:
            self.resumed_text = await self._read(self.request.forced)
        self._first_piece = await self._next()
        self.waited_ms = (trio.current_time() - self._begun) * 1000

    def __aiter__(self) -> AnswerStream:
        return self

    async def __anext__(self) -> TextDelta:
        piece, self._first_piece = self._first_piece, None
        if piece is None and not self.finish_reason:
            piece = await self._next()
        if piece is None:
            raise StopAsyncIteration
        return piece

    async def _next(self) -> TextDelta | None:
        """Return the next non-empty piece; None at the end."""
        if self._stopped():  # by forced ids
            await self._stop()
            return None
        async for event in self._events:
            if isinstance(event, Tokens):
                self.prompt_choices = self.prompt_choices or event.prompt
                piece = await self._take(event.choices)
                if self._stopped():
                    await self._stop()
                    return piece
                if piece.choices:
                    return piece
            elif isinstance(event, Finished):
                self.finish_reason, self.report = event.reason, event
                rest = self._detokenizer.finish()
                if self._stopped():
                    self.finish_reason = "stop"
                return TextDelta((), rest) if rest else None
        raise PeerError("the chain ended without finishing the answer")

    async def _take(self, choices: tuple[Choice, ...]) -> TextDelta:
        if self._first_at is None:
            self._first_at = trio.current_time()
        if not self._each:
            self.choices += choices
            return TextDelta(choices, await self._read([choice.token for choice in choices]))
        text = ""
        taken: list[Choice] = []
        for choice in choices:
            taken.append(choice)
            text += await self._read([choice.token])
            if self._stopped():
                break
        self.choices += taken
        return TextDelta(tuple(taken), text)

    async def _read(self, ids: Sequence[int]) -> str:
        """The text that becomes certain with these ids; end tokens have none."""
        said = [token for token in ids if token not in self.request.eos_ids]
        if not said:
            return ""
        parts = self._detokenizer.add(said)
        return self._detokenizer.feed([await self._text.decode(part, markup=self._markup) for part in parts])

    def _stopped(self) -> bool:
        """True once a stop string was met."""
        return self._detokenizer.stopped

    async def _stop(self) -> None:
        """End the answer for a stop string, with the chain's report if it gives one."""
        self.finish_reason = "stop"
        self._events.stop()
        # The text is complete, so a timeout or chain error no longer matters.
        with trio.move_on_after(_REPORT_S), suppress(MeshdError):
            async for event in self._events:
                if isinstance(event, Finished):
                    self.report = event
                    return
        now = trio.current_time()
        first = self._first_at if self._first_at is not None else now
        rate = (len(self.choices) - 1) / (now - first) if now > first else 0.0
        timings = Timings((first - self._begun) * 1000, (now - self._begun) * 1000, rate)
        self.report = Finished("stop", self.report.route, self.report.routing, (), timings)


@asynccontextmanager
async def answering(
    chain: Chain, text: Text, request: GenerationRequest, form: AnswerForm, recorder: Recorder | None
) -> AsyncIterator[AnswerStream]:
    """Run a request, yielding once it has tokens or has ended. Leaving the context cancels it on all nodes."""
    origin = AnswerOrigin(request.sampling.seed, int(time.time()))
    generate = chain.generate if form.budget is None else partial(generate_within, form.budget, chain, text)
    async with AsyncExitStack() as stack:
        if request.over:  # no hop is needed, but the client may still lack the text that was held back
            events = finished_events(request)
        elif recorder is None:
            events = await stack.enter_async_context(generate(request))
        else:
            events, origin = await stack.enter_async_context(recorder.generate(generate, request, origin))
        started = await anext(events, None)
        if not isinstance(started, Started):
            raise PeerError("the chain's first event was not its start")
        answer = AnswerStream(events, request, text, form, started, origin=origin)
        await answer.prime()
        yield answer


# --- the report of a finished answer ----------------------------------------------------------------------------------


def route_json(hops: Sequence[HopReport], directory: Directory) -> list[dict[str, Any]]:
    """``route``: the stages, with means per token."""
    return [
        {
            "node": hop.node_id,
            "name": directory.label(hop.node_id),
            "layers": hop.layers.json(),
            "compute_ms": round(hop.compute_ms, 2),
            "wire_ms": round(hop.wire_ms, 2),
            "cached_tokens": hop.cached_tokens,
            "from_disk": hop.from_disk,
        }
        for hop in hops
    ]


def answer_fields(started: Started, finished: Finished, tokens: int, directory: Directory) -> dict[str, Any]:
    """Fields of the ``answer`` event: how a request was computed, without its content."""
    rate = finished.timings.tokens_per_s
    stalls = f", {len(finished.recoveries)} recovered" if finished.recoveries else ""
    names = " -> ".join(directory.label(hop.node_id) for hop in finished.route)
    return {
        "text": f"{tokens} tokens at {rate:.1f}/s over {names}{stalls}",
        "session": started.session,
        "mode": finished.routing.mode,
        "tokens": tokens,
        "reason": finished.reason,
        "route": route_json(finished.route, directory),
        "recoveries": recoveries_json(finished.recoveries, directory),
        "timings": timings_json(finished.timings),
    }


def recoveries_json(recoveries: Sequence[Recovery], directory: Directory) -> list[dict[str, Any]]:
    """``recoveries``: stages that were replaced while the answer ran."""
    return [
        {
            "layers": each.layers.json(),
            "from": directory.label(each.from_node),
            "to": directory.label(each.to_node),
            "reason": each.reason,
            "stall_ms": round(each.stall_ms, 1),
            "replayed_tokens": each.replayed_tokens,
            "copied_tokens": each.copied_tokens,
            "exact": each.exact,
            "from_disk": each.from_disk,
        }
        for each in recoveries
    ]


def timings_json(timings: Timings) -> dict[str, Any]:
    """``timings``, with speculative decoding counts if there were drafts."""
    document: dict[str, Any] = {
        "ttft_ms": round(timings.ttft_ms, 2),
        "total_ms": round(timings.total_ms, 2),
        "tokens_per_s": round(timings.tokens_per_s, 2),
    }
    if timings.drafted_tokens:
        document |= {"drafted_tokens": timings.drafted_tokens, "accepted_tokens": timings.accepted_tokens}
    return document


def drafts_json(timings: Timings) -> dict[str, Any]:
    """``drafts``: what guessed tokens, and how many of its guesses came true."""
    return {"source": timings.draft_source, "proposed": timings.drafted_tokens, "accepted": timings.accepted_tokens}


def usage_json(prompt: int, completion: int, cached: int) -> dict[str, Any]:
    """``usage`` as OpenAI spells it."""
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": cached},
    }


def route_headers(use: RouteUse) -> Headers:
    """``X-Mesh-Route: n1[0:15]->n2[15:30]`` and ``X-Mesh-Mode``."""
    hops = use.signature.rpartition("|")[2]
    text = "".join(char if " " <= char <= "~" else "?" for char in hops)
    return ("X-Mesh-Route", text), ("X-Mesh-Mode", use.mode)


def answer_headers(report: Finished, directory: Directory) -> Headers:
    """The route's headers, and Server-Timing with the mean per token of each hop."""
    timings = report.timings
    parts = [f"ttft;dur={timings.ttft_ms:.1f}", f"total;dur={timings.total_ms:.1f}"]
    parts += [f"{directory.label(hop.node_id)};dur={hop.compute_ms + hop.wire_ms:.1f}" for hop in report.route]
    return (*route_headers(report.routing), ("Server-Timing", ", ".join(parts)))


def started_headers(report: Finished, ttft_ms: float) -> Headers:
    """The headers known before a stream's first token."""
    return (*route_headers(report.routing), ("Server-Timing", f"ttft;dur={ttft_ms:.1f}"))
