"""Decodes chat completion responses, and defines the base class for encoding them in other API formats.

The bytes may come from another node, so they are untrusted. A non-streaming response is handled as a stream of one
chunk. This module does no I/O.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import starmap
from typing import Annotated, Any, ClassVar, Final, Literal, TypeVar

import msgspec
from msgspec import Meta, Struct

from meshd.api.http.message import Headers, dump_json
from meshd.api.http.sse import SSE_HEADERS
from meshd.api.response_headers import GenerationTime
from meshd.errors import BadFrame
from meshd.vocabulary import MB

Json = dict[str, Any]
BlockKind = Literal["text", "reasoning", "call"]
_Shape = TypeVar("_Shape")
_Count = Annotated[int, Meta(ge=0, le=2**32)]

# This is the maximum size of a response to be translated. It fits a stream of about 200,000 tokens.
MAX_REPLY_BYTES: Final = 64 * MB


class _Function(Struct, frozen=True):
    name: str | None = None
    arguments: str | None = None


class _Call(Struct, frozen=True):
    function: _Function
    id: str | None = None


class _Delta(Struct, frozen=True):
    content: str | None = None
    reasoning_content: str | None = None
    tool_calls: list[_Call] | None = None


class _Logprobs(Struct, frozen=True):
    """Log probabilities. Chat completions fill ``content``, and text completions fill the other three fields."""

    content: list[Json] | None = None
    tokens: tuple[str, ...] = ()
    token_logprobs: tuple[float, ...] = ()
    top_logprobs: tuple[dict[str, float] | None, ...] = ()

    def entries(self) -> list[Json]:
        """Return one log probability entry per token, in the chat completion format."""
        columns = zip(self.tokens, self.token_logprobs, self.top_logprobs, strict=False)
        return self.content or [
            _logprob(token, logprob) | {"top_logprobs": list(starmap(_logprob, (top or {}).items()))}
            for token, logprob, top in columns
        ]


def _logprob(token: str, logprob: float) -> Json:
    is_whole = "\ufffd" not in token  # Text completions do not report the bytes of a partial UTF-8 character.
    return {"token": token, "logprob": logprob, **({"bytes": list(token.encode())} if is_whole else {})}


class _Choice(Struct, frozen=True):
    delta: _Delta | None = None
    message: _Delta | None = None
    text: str | None = None
    logprobs: _Logprobs | None = None
    finish_reason: str | None = None
    stop_reason: str | None = None  # This is the stop string that ended generation, if any.


class _PromptDetails(Struct, frozen=True):
    cached_tokens: _Count = 0


class _Usage(Struct, frozen=True):
    prompt_tokens: _Count = 0
    completion_tokens: _Count = 0
    prompt_tokens_details: _PromptDetails = _PromptDetails()


class Completion(Struct, frozen=True):
    """A complete response, a stream chunk, or an error."""

    choices: Annotated[tuple[_Choice, ...], Meta(max_length=1)] = ()
    usage: _Usage | None = None
    error: Json | None = None


def json_untrusted(data: bytes, shape: type[_Shape]) -> _Shape:
    """Decode a JSON response from an entry node. Raises BadFrame."""
    if len(data) > MAX_REPLY_BYTES:
        raise BadFrame(f"the entry node's response exceeds {MAX_REPLY_BYTES} bytes")
    try:
        return msgspec.json.decode(data, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(f"the entry node's response is malformed: {error}") from None


class EventSplitter:
    """Splits a byte stream into server-sent events.

    The stream is limited to `MAX_REPLY_BYTES`, which also bounds the memory that a `ReplyEncoder` accumulates.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._size = 0

    def feed_untrusted(self, data: bytes) -> list[bytes]:
        """Append ``data``, and return the newly completed events without their ``data: `` prefix. Raises BadFrame."""
        self._size += len(data)
        if self._size > MAX_REPLY_BYTES:
            raise BadFrame(f"the entry node's response exceeds {MAX_REPLY_BYTES} bytes")
        *events, self._rest = (self._rest + data).split(b"\n\n")
        return [event.removeprefix(b"data: ") for event in events]


@dataclass(slots=True)
class ReplyBlock:
    """A contiguous block of output: text, reasoning, or one tool call. A tool call's text is its JSON arguments."""

    kind: BlockKind
    index: int
    call_id: str = ""
    name: str = ""
    pieces: list[str] = field(default_factory=list)

    @property
    def text(self) -> str:
        return "".join(self.pieces)

    def arguments(self) -> Json | None:
        """Return a tool call's arguments, or None if they are truncated or are not a JSON object."""
        try:
            return json_untrusted(self.text.encode() or b"{}", dict[str, Any])
        except BadFrame:
            return None


@dataclass(frozen=True, slots=True)
class ReplyStamp:
    """Response metadata that is known before the first token: a random id, the Unix time, the model and the client."""

    id: str
    created: float
    model: str
    tenant: str = ""


def named_event(event: Json) -> bytes:
    """Return a server-sent event that is named after its ``type``."""
    return b"event: %b\ndata: %b\n\n" % (event["type"].encode(), dump_json(event))


class ReplyEncoder(ABC):
    """Accumulates a response as blocks. Each API's subclass produces the stream events and the final JSON body."""

    HEADERS: ClassVar[Headers] = SSE_HEADERS

    def __init__(self, stamp: ReplyStamp) -> None:
        self.stamp = stamp
        self.blocks: list[ReplyBlock] = []
        self.logprobs: list[Json] = []
        self.usage = _Usage()
        self.finish_reason = ""
        self.stop_string: str | None = None
        self.first_s = 0.0  # This is the time from the start of the request to the first chunk.
        self.total_s = 0.0
        self.generation: GenerationTime | None = None  # These timings come from the node that ran the request.
        self._sent_logprobs = 0

    def feed(self, chunk: Completion, elapsed_s: float) -> list[Json]:
        """Process one chat completion chunk, and return the corresponding events in the client's API. Raises BadFrame."""
        self.first_s, self.total_s = self.first_s or elapsed_s, elapsed_s
        self.usage = chunk.usage or self.usage
        return [event for choice in chunk.choices for event in self._choice(choice)]

    def release(self) -> None:  # noqa: B027 - Most APIs have nothing to do here.
        """Note that the stream is over, which may be because the client has disconnected."""

    def _choice(self, choice: _Choice) -> Iterator[Json]:
        delta = choice.delta or choice.message or _Delta(choice.text)
        if choice.logprobs is not None:
            self.logprobs += choice.logprobs.entries()
        yield from self._extend("reasoning", delta.reasoning_content)
        yield from self._extend("text", delta.content)
        for call in delta.tool_calls or ():
            if call.function.name:
                yield from self._open(ReplyBlock("call", len(self.blocks), call.id or "", call.function.name))
            yield from self._extend("call", call.function.arguments)
        if choice.finish_reason:
            self.finish_reason, self.stop_string = choice.finish_reason, choice.stop_reason

    def _extend(self, kind: BlockKind, piece: str | None) -> Iterator[Json]:
        if not piece:
            return
        if not self.blocks or self.blocks[-1].kind != kind:
            if kind == "call":
                raise BadFrame("the entry node sent arguments outside a tool call")
            yield from self._open(ReplyBlock(kind, len(self.blocks)))
        self.blocks[-1].pieces.append(piece)
        yield from self.extended(self.blocks[-1], piece)

    def _open(self, block: ReplyBlock) -> Iterator[Json]:
        if self.blocks:
            yield from self.closed(self.blocks[-1])
        self.blocks.append(block)
        yield from self.opened(block)

    def finish(self) -> list[Json]:
        """Return the final events. An empty response gets an empty text block, because clients index the first block."""
        empty = [] if self.blocks else list(self._open(ReplyBlock("text", 0)))
        return [*empty, *self.closed(self.blocks[-1]), *self.ended()]

    def new_logprobs(self) -> list[Json]:
        """Return the log probabilities that arrived since the previous call."""
        start, self._sent_logprobs = self._sent_logprobs, len(self.logprobs)
        return self.logprobs[start:]

    def frame(self, event: Json) -> bytes:
        """Serialise an event for the response stream."""
        return named_event(event)

    @abstractmethod
    def begun(self) -> list[Json]:
        """Return the events that start a stream."""

    @abstractmethod
    def keep_alive(self) -> Json:
        """Return a keep-alive event, which adds no content to the response."""

    @abstractmethod
    def opened(self, block: ReplyBlock) -> list[Json]:
        """Return the stream events that announce a new content block."""

    @abstractmethod
    def extended(self, block: ReplyBlock, piece: str) -> list[Json]:
        """Return the stream events that append the text ``piece`` to a content block."""

    @abstractmethod
    def closed(self, block: ReplyBlock) -> list[Json]:
        """Return the stream events that close a content block."""

    @abstractmethod
    def ended(self) -> list[Json]:
        """Return the events that end a stream."""

    @abstractmethod
    def failed(self, error: Json, status: int) -> list[Json]:
        """Return the events that end a stream with an error."""

    @abstractmethod
    def document(self) -> Json:
        """Return the complete response as a JSON object."""
