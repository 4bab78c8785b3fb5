"""The OpenAI-compatible API: requests and responses for chat and text completions, and the model list.

A stream sends pieces, exactly one chunk with a ``finish_reason``, the usage if requested, then ``[DONE]``. After a failure it
sends one error event and no ``[DONE]``.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from meshd.api.answer import AnswerStream, answer_headers, answering, started_headers, usage_json
from meshd.api.body import (
    EntryModel,
    ParsedRequest,
    chat_prompt,
    read_sampling,
    read_stops,
    refuse_hopeless,
    room_for,
    with_room,
)
from meshd.api.fields import Fields, shown, token_ids
from meshd.api.message import Response, Writer, json_response
from meshd.api.node import ApiNode
from meshd.api.parameters import MAX_TOKENS
from meshd.api.sse import DONE, SSE_HEADERS, frame
from meshd.api.views import Hive
from meshd.chain.request import GenerationRequest
from meshd.errors import CallerError, ModelNotFound, UnsupportedParameter
from meshd.inference.engine import Choice
from meshd.inference.text.detokenize import THINK, Reasoning
from meshd.inference.text.text import Text
from meshd.models.names import find_model, nearest_model

# --- requests ---------------------------------------------------------------------------------------------------------
# `parameters` has already normalised the parameter names. Pure except for tokenizer calls.

MAX_LOGPROBS = 20
COMPLETION_TOKENS = 16
_TAIL_TOKENS = 16  # enough for <think> and a line break, in single bytes too


@dataclass(frozen=True, slots=True)
class CompletionRequest:
    """A request and its response options. ``logprobs``: return them per token. ``reasoning`` is split from the text."""

    asked: ParsedRequest
    include_usage: bool
    logprobs: bool
    reasoning: Reasoning | None = None


async def read_chat(fields: Fields, owner: EntryModel, node: ApiNode, tenant: str) -> CompletionRequest:
    """``POST /v1/chat/completions``."""
    logprobs = fields.flag("logprobs")
    alternatives = fields.integer("top_logprobs", 0, 0, MAX_LOGPROBS)
    if alternatives and not logprobs:
        raise CallerError("top_logprobs needs logprobs: true", param="top_logprobs")
    max_tokens = _max_tokens(fields, "max_completion_tokens", "max_tokens")
    wish = _Wish("messages", lambda: chat_prompt(fields, owner), max_tokens, alternatives if logprobs else None)
    wanted = await _wanted(fields, owner, node, tenant, wish)
    if not owner.text.template.thinks:
        return wanted
    tail = await owner.text.decode(wanted.asked.request.prompt[-_TAIL_TOKENS:])
    return replace(wanted, reasoning=Reasoning(opened=tail.rstrip().endswith(THINK)))


async def read_completion(fields: Fields, owner: EntryModel, node: ApiNode, tenant: str) -> CompletionRequest:
    """``POST /v1/completions``."""
    alternatives = fields.integer("logprobs", 0, 0, MAX_LOGPROBS) if fields.given("logprobs") else None
    max_tokens = _max_tokens(fields, "max_tokens", "max_completion_tokens")
    prompt = _one_prompt(fields.get("prompt"))

    async def encode() -> Sequence[int]:
        if isinstance(prompt, list):
            return token_ids(prompt, "prompt", owner.spec.vocab_size)
        await refuse_hopeless(prompt, owner, "prompt")
        return await owner.text.encode(prompt)

    wish = _Wish("prompt", encode, COMPLETION_TOKENS if max_tokens is None else max_tokens, alternatives)
    return await _wanted(fields, owner, node, tenant, wish)


@dataclass(frozen=True, slots=True)
class _Wish:
    """What the two kinds of completion spell differently. ``param`` is where the prompt came from."""

    param: str
    encode: Callable[[], Awaitable[Sequence[int]]]
    max_tokens: int | None
    logprobs: int | None


async def _wanted(fields: Fields, owner: EntryModel, node: ApiNode, tenant: str, wish: _Wish) -> CompletionRequest:
    sampling = read_sampling(fields, node, temperature=1.0, logprobs=wish.logprobs)
    stops = read_stops(fields)
    stream = fields.flag("stream")
    include_usage = fields.object("stream_options").flag("include_usage")
    prompt = tuple(await wish.encode())
    room = room_for(prompt, owner.spec, wish.param)
    request = GenerationRequest(
        prompt=prompt,
        max_tokens=with_room(wish.max_tokens, room),
        sampling=sampling,
        eos_ids=owner.text.eos_ids,
        sticky=node.sticky,
        tenant=tenant,
    )
    return CompletionRequest(ParsedRequest(request, stops, stream), include_usage, wish.logprobs is not None)


def _max_tokens(fields: Fields, *names: str) -> int | None:
    """The first of the two names that is given; both are checked."""
    given = [fields.integer(name, 0, 1, MAX_TOKENS) for name in names if fields.given(name)]
    return given[0] if given else None


def _one_prompt(value: object) -> str | list[object]:
    """A string or a list of ids; a list of one of them counts as that one."""
    if isinstance(value, list) and len(value) == 1 and isinstance(value[0], str | list):
        value = value[0]
    if isinstance(value, str):
        return Fields({"prompt": value}).text("prompt")
    if isinstance(value, list):
        if any(isinstance(item, str | list) for item in value):
            raise UnsupportedParameter(
                "several prompts in one request are not supported; send one each", param="prompt"
            )
        return value
    raise CallerError(f"prompt must be a string or a list of token ids, not {shown(value)}", param="prompt")


# --- responses --------------------------------------------------------------------------------------------------------


def models_json(hives: Sequence[Hive]) -> dict[str, Any]:
    """``GET /v1/models``."""
    return {"object": "list", "data": [_model(hive) for hive in hives]}


def model_json(hives: Sequence[Hive], name: str) -> dict[str, Any]:
    """``GET /v1/models/{id}``. Raises ModelNotFound."""
    names = [hive.model for hive in hives]
    meant = find_model(name, names)
    for hive in hives:
        if hive.model == meant:
            return _model(hive)
    raise ModelNotFound(f"the model {name[:200]!r} is not served here{nearest_model(name, names)}", param="model")


def _model(hive: Hive) -> dict[str, Any]:
    return {
        "id": hive.model,
        "object": "model",
        "created": 0,
        "owned_by": "mesh",
        "digest": hive.digest,
        "num_layers": hive.num_layers,
    }


@dataclass(frozen=True, slots=True)
class _Said:
    """Text of an answer, and its reasoning apart."""

    text: str = ""
    reasoning: str = ""

    @property
    def thought(self) -> dict[str, str]:
        """The field that only answers with reasoning have."""
        return {"reasoning_content": self.reasoning} if self.reasoning else {}


@dataclass(frozen=True, slots=True)
class _Shape:
    """What differs between the two kinds of completion."""

    kind: str
    chunk_kind: str
    prefix: str
    chat: bool

    def choice(self, said: _Said, logprobs: Any, finish: str | None, *, first: bool = False) -> dict[str, Any]:
        """A choice of a stream's chunk."""
        common = {"index": 0, "logprobs": logprobs, "finish_reason": finish}
        if not self.chat:
            return {**common, "text": said.text}
        delta: dict[str, Any] = {"role": "assistant"} if first else {}
        if first or said.text:
            delta["content"] = said.text
        return {**common, "delta": delta | said.thought}

    def whole(self, said: _Said, logprobs: Any, finish: str) -> dict[str, Any]:
        """The choice of a whole answer."""
        common = {"index": 0, "logprobs": logprobs, "finish_reason": finish}
        if not self.chat:
            return {**common, "text": said.text}
        message = {"role": "assistant", "content": said.text, "refusal": None}
        return {**common, "message": message | said.thought}


CHAT = _Shape("chat.completion", "chat.completion.chunk", "chatcmpl-", chat=True)
COMPLETION = _Shape("text_completion", "text_completion", "cmpl-", chat=False)


async def answer_openai(
    shape: _Shape, wanted: CompletionRequest, owner: EntryModel, node: ApiNode, writer: Writer
) -> Response | None:
    """Run a request and format its answer in ``shape``."""
    asked = wanted.asked
    telling = _Telling(shape, wanted, owner)
    if asked.stream:
        async with answering(node.chain, owner.text, asked.request, asked.stops) as answer:
            await writer.start(200, (*SSE_HEADERS, *started_headers(answer.report, answer.waited_ms)))
            await telling.stream(answer, writer)
        return None
    async with answering(node.chain, owner.text, asked.request, asked.stops) as answer:
        document = await telling.whole(answer)
    return json_response(document, headers=answer_headers(answer.report, node.directory()))


class _Telling:
    """Makes one answer's documents."""

    def __init__(self, shape: _Shape, wanted: CompletionRequest, owner: EntryModel) -> None:
        self._shape = shape
        self._wanted = wanted
        self._owner = owner
        self._created = int(time.time())
        self._logprobs = _Logprobs(owner.text, chat=shape.chat)

    async def whole(self, answer: AnswerStream) -> dict[str, Any]:
        text = "".join([piece.text async for piece in answer])
        begun, ended = self._said(text), self._rest()
        said = _Said(begun.text + ended.text, begun.reasoning + ended.reasoning)
        logprobs = await self._told_logprobs(answer.choices)
        choice = self._shape.whole(said, logprobs, answer.finish_reason)
        return {**self._head(answer, self._shape.kind), "choices": [choice], "usage": self._usage(answer)}

    async def stream(self, answer: AnswerStream, writer: Writer) -> None:
        if self._shape.chat:
            await writer.send(frame(self._chunk(answer, self._shape.choice(_Said(), None, None, first=True))))
        async for piece in answer:
            logprobs = await self._told_logprobs(piece.choices) if piece.choices else None
            said = self._said(piece.text)
            if said != _Said() or logprobs:
                await writer.send(frame(self._chunk(answer, self._shape.choice(said, logprobs, None))))
        if (said := self._rest()) != _Said():
            await writer.send(frame(self._chunk(answer, self._shape.choice(said, None, None))))
        await writer.send(frame(self._chunk(answer, self._shape.choice(_Said(), None, answer.finish_reason))))
        if self._wanted.include_usage:
            last = {**self._head(answer, self._shape.chunk_kind), "choices": [], "usage": self._usage(answer)}
            await writer.send(frame(last))
        await writer.send(DONE)

    def _said(self, text: str) -> _Said:
        if self._wanted.reasoning is None:
            return _Said(text)
        reasoning, text = self._wanted.reasoning.push(text)
        return _Said(text, reasoning)

    def _rest(self) -> _Said:
        """What was held back."""
        if self._wanted.reasoning is None:
            return _Said()
        reasoning, text = self._wanted.reasoning.finish()
        return _Said(text, reasoning)

    def _chunk(self, answer: AnswerStream, choice: dict[str, Any]) -> dict[str, Any]:
        chunk = {**self._head(answer, self._shape.chunk_kind), "choices": [choice]}
        return {**chunk, "usage": None} if self._wanted.include_usage else chunk

    def _head(self, answer: AnswerStream, kind: str) -> dict[str, Any]:
        return {
            "id": self._shape.prefix + answer.session,
            "object": kind,
            "created": self._created,
            "model": self._owner.spec.name,
            "system_fingerprint": self._owner.spec.digest,
        }

    def _usage(self, answer: AnswerStream) -> dict[str, Any]:
        prompt = len(self._wanted.asked.request.prompt)
        return usage_json(prompt, len(answer.choices), answer.report.cached_tokens)

    async def _told_logprobs(self, choices: Sequence[Choice]) -> dict[str, Any] | None:
        if not self._wanted.logprobs:
            return None
        ends = self._wanted.asked.request.eos_ids
        return await self._logprobs.told([choice for choice in choices if choice.token not in ends])


@dataclass(slots=True)
class _Logprobs:
    """Log probabilities with each token's own text. Half a character alone has no text of its own: then ``bytes`` is null."""

    text: Text
    chat: bool
    _strings: dict[int, str] = field(default_factory=dict)
    _offset: int = 0

    async def told(self, choices: Sequence[Choice]) -> dict[str, Any]:
        return await (self._chat(choices) if self.chat else self._completion(choices))

    async def _chat(self, choices: Sequence[Choice]) -> dict[str, Any]:
        content = []
        for choice in choices:
            entry = await self._entry(choice.token, choice.logprob)
            entry["top_logprobs"] = [await self._entry(token, logprob) for token, logprob in choice.top]
            content.append(entry)
        return {"content": content, "refusal": None}

    async def _completion(self, choices: Sequence[Choice]) -> dict[str, Any]:
        tokens, offsets, tops = [], [], []
        for choice in choices:
            string = await self._string(choice.token)
            tokens.append(string)
            offsets.append(self._offset)
            self._offset += len(string)
            tops.append({await self._string(token): logprob for token, logprob in choice.top})
        return {
            "tokens": tokens,
            "token_logprobs": [choice.logprob for choice in choices],
            "top_logprobs": tops,
            "text_offset": offsets,
        }

    async def _entry(self, token: int, logprob: float | None) -> dict[str, Any]:
        string = await self._string(token)
        whole = "\ufffd" not in string
        # OpenAI's clients require a number: -9999 stands for "not among the alternatives".
        return {
            "token": string,
            "logprob": -9999.0 if logprob is None else logprob,
            "bytes": list(string.encode()) if whole else None,
        }

    async def _string(self, token: int) -> str:
        if token not in self._strings:
            self._strings[token] = await self.text.decode([token])
        return self._strings[token]
