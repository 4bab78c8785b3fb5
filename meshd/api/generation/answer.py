"""Turns generated tokens into a text stream, with incremental detokenization and stop strings.

EOS tokens produce no text. A stop string ends the response at the token that completes it, except during reasoning. The
response also ends if the model starts to invent a tool result after its tool calls. A partial character or a possible
stop string is held back until a later delta. Pipeline errors propagate to the caller.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import trio
from msgspec import Struct

from meshd.api.generation.answer_form import AnswerForm
from meshd.api.generation.thinking_budget import generate_within
from meshd.api.journal import AnswerOrigin, Recorder, finished_events
from meshd.chain.request import (
    Chain,
    Events,
    Finished,
    GenerationRequest,
    Started,
    Timings,
    Tokens,
)
from meshd.errors import MeshdError, PeerError
from meshd.inference.engine import Choice
from meshd.inference.text.detokenize import Detokenizer
from meshd.inference.text.text import Text
from meshd.vocabulary import SessionId

_REPORT_TIMEOUT_S = 1.0  # After an early stop, wait this long for the pipeline's final report.


class TextDelta(Struct, frozen=True):
    """Newly generated tokens, and the text that is ready to send. The text can lag behind the tokens."""

    choices: tuple[Choice, ...]
    text: str


class AnswerStream:
    """An async iterator over one response's text deltas. When it ends, `finish_reason` and `report` are set."""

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
        self._has_stops = bool(form.stops)
        self._turn = form.parser() if form.may_call else None
        self._each = bool(form.stops) or form.may_call or request.sampling.logprobs is not None
        self._detokenizer = Detokenizer(form.stops, form.thoughts)
        self._begun = trio.current_time()
        self._first_at: float | None = None
        self._first_piece: TextDelta | None = None
        self.request = request
        self.started = started
        self.origin = origin
        self.resumed_text = ""  # When a client resumes a response, this holds the text that it had already received.
        self.choices: list[Choice] = []
        # These are the prompt tokens with their log probabilities, if the client requested them.
        self.prompt_choices: tuple[Choice, ...] = ()
        self.finish_reason = ""
        self.report: Finished = started.report("")
        self.waited_ms = 0.0  # This is the time to the first delta.

    @property
    def session(self) -> SessionId:
        return self.started.session

    @property
    def stop_string(self) -> str | None:
        """The stop string that ended the response, if any."""
        return self._detokenizer.stop

    async def prime(self) -> None:
        """Wait for the first text delta, so that early errors can still set the HTTP status.

        If the request resumes a response, its earlier (``forced``) tokens are detokenized first.
        """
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
        """Return the next non-empty delta, or None at the end of the response."""
        if self._stopped():  # The earlier tokens of a resumed response already met a stop condition.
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
        raise PeerError("the pipeline ended without finishing the response")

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
        """Detokenize new ids, skipping end tokens, and return the text that can no longer change."""
        said = [token for token in ids if token not in self.request.eos_ids]
        text = ""
        start = 0
        for end, token in enumerate(said if self._has_stops else (), 1):
            if spelling := self._text.hidden_text(token, markup=self._markup):
                text += await self._decode(said[start:end]) + self._detokenizer.feed_control(spelling)
                start = end
                # Yield to the event loop, because a resumed response may have thousands of special tokens.
                await trio.lowlevel.checkpoint()
        return text + await self._decode(said[start:])

    async def _decode(self, ids: Sequence[int]) -> str:
        if not ids:
            return ""
        parts = self._detokenizer.add(ids)
        text = self._detokenizer.feed([await self._text.decode(part, markup=self._markup) for part in parts])
        if self._turn is not None:
            self._turn.push(text)
        return text

    def _stopped(self) -> bool:
        """Return whether a stop string has matched or the model has finished its tool calls."""
        return self._detokenizer.stopped or (self._turn is not None and self._turn.over)

    async def _stop(self) -> None:
        """Stop generation early, and use the pipeline's final report if it arrives in time."""
        self.finish_reason = "stop"
        self._events.stop()
        # The text is complete, so a timeout or a pipeline error no longer matters.
        with trio.move_on_after(_REPORT_TIMEOUT_S), suppress(MeshdError):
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
    """Start a generation, and yield its stream once the first tokens have arrived or it has ended.

    Leaving the context cancels the generation on all nodes.
    """
    origin = AnswerOrigin(request.sampling.seed, int(time.time()))
    generate = chain.generate if form.budget is None else partial(generate_within, form.budget, chain, text)
    async with AsyncExitStack() as stack:
        if request.over:  # Nothing is left to generate, but the client may still be missing text that was held back.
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
