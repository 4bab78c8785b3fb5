"""Runs a translated request through the OpenAI handlers, and translates what they return or stream."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

import trio
from msgspec import Struct

from meshd.api.attachments.notes import ignored_headers
from meshd.api.dialects import anthropic, ollama, responses
from meshd.api.dialects.ollama_fields import OLLAMA_PREFIX
from meshd.api.dialects.reply import Completion, EventSplitter, Json, json_untrusted
from meshd.api.dialects.request import Translation
from meshd.api.fields import read_json
from meshd.api.http.message import (
    Handler,
    HeadedWriter,
    Headers,
    Request,
    Response,
    Writer,
    dump_json,
    error_response,
    json_response,
    with_headers,
)
from meshd.api.http.sse import OPENAI_ERRORS, ErrorFormat, is_comment
from meshd.api.response_headers import generation_time_untrusted
from meshd.errors import BadFrame, leaf_error

# This maps URL path prefixes to the error formats of their APIs.
_ERRORS: Final = {"/v1/messages": anthropic.ERRORS, "/v1/responses": responses.ERRORS, OLLAMA_PREFIX: ollama.ERRORS}
_STRING_OR_INFINITY: Final = re.compile(r'("(?:[^"\\]++|\\.)*+")|Infinity')
_MARKUP: Final = re.compile(r"[<\[]")  # Special tokens start with one of these characters.


class _Tokenized(Struct, frozen=True):
    tokens: list[int]


def error_format(path: str) -> ErrorFormat:
    """Return the error format of the API that ``path`` belongs to."""
    return next((errors for prefix, errors in _ERRORS.items() if path.startswith(prefix)), OPENAI_ERRORS)


async def passed_through(core: Handler, request: Request, writer: Writer) -> Response | None:
    """Serve a route without translation, except that OpenAI-format errors from other nodes are converted."""
    response = await core(request, writer)
    return response if response is None or response.status == 200 else _refusal(response, request.path, {})


async def answer(core: Handler, translation: Translation, request: Request, writer: Writer) -> Response | None:
    """Run a translated request and respond in the client's API format. ``core`` runs or forwards the request."""
    body, encoder, began = translation.body, translation.encoder, trio.current_time()
    ignored = ignored_headers(translation.ignored)
    # A raw prompt that may contain special tokens is sent as token ids. A node of an older release would treat special
    # tokens in a string prompt as plain text.
    if "suffix" not in body and _MARKUP.search(body.get("prompt", "")):
        wanted = {"model": body.get("model"), "prompt": body["prompt"], "parse_special": True}
        tokens = await _tokenize(core, wanted, request, writer)
        if isinstance(tokens, Response):
            return tokens
        body = body | {"prompt": tokens}
    headed = HeadedWriter(writer, ignored)
    stream = _TranslatingWriter(headed, translation, began) if body.get("stream") else None
    path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
    try:
        response = await _ask(core, path, body, request, stream or headed)
    finally:
        if stream:
            encoder.release()
    if stream and (response is None or stream.started):
        await stream.end(response)
        return None
    if response is None:
        raise BadFrame("the entry node sent a stream that was not requested")
    if response.status != 200:
        return _refusal(response, request.path, translation.names)
    encoder.generation = generation_time_untrusted(dict(response.headers).get("Server-Timing", ""))
    encoder.feed(json_untrusted(response.body, Completion), trio.current_time() - began)
    encoder.finish()
    return with_headers(replace(response, body=dump_json(encoder.document())), ignored)


async def count_tokens(core: Handler, request: Request, writer: Writer) -> Response:
    """Handle ``POST /v1/messages/count_tokens``, which returns the prompt's length in tokens."""
    body, ignored = anthropic.read_prompt(read_json(request.body))
    tokens = await _tokenize(core, body, request, writer)
    if isinstance(tokens, Response):
        return tokens
    return json_response({"input_tokens": len(tokens)}, headers=ignored_headers(ignored))


async def _tokenize(core: Handler, body: Json, request: Request, writer: Writer) -> list[int] | Response:
    """Return a prompt's token ids, or an error response in the client's API format."""
    response = await _ask(core, "/tokenize", body, request, writer)
    if response is None:
        raise BadFrame("the entry node answered /tokenize with a stream")
    if response.status != 200:
        return _refusal(response, request.path, {})
    return json_untrusted(response.body, _Tokenized).tokens


async def _ask(core: Handler, path: str, body: Json, request: Request, writer: Writer) -> Response | None:
    """Send ``body`` to the OpenAI handler for ``path``, and return its response.

    Local errors are returned as responses too, so that they are handled like errors from other nodes.
    """
    try:
        return await core(replace(request, path=path, body=_encoded(body)), writer)
    except Exception as error:
        known = leaf_error(error)
        if known is None:
            raise
        return error_response(known)


def _encoded(body: Json) -> bytes:
    """Encode JSON. Unlike `dump_json`, this preserves infinite numbers, so that validation can name the bad field."""
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    if "Infinity" in text:
        text = _STRING_OR_INFINITY.sub(lambda found: found[1] or "1e999", text)
    return text.encode()


def _refusal(response: Response, path: str, names: Mapping[str, str]) -> Response:
    error = _renamed(_error_untrusted(response), names)
    return replace(response, body=dump_json(error_format(path).document(error, response.status)))


def _error_untrusted(response: Response) -> Json:
    error = json_untrusted(response.body, Completion).error
    if error is None:
        raise BadFrame("the entry node refused a request without a reason")
    return error


def _renamed(error: Json, names: Mapping[str, str]) -> Json:
    """Return the error with the client's name for the invalid field.

    The name is also put in the message, because some APIs have no ``param`` field.
    """
    param, message = error.get("param"), str(error.get("message"))
    if not isinstance(param, str):
        return error
    name = names.get(re.split(r"[.\[]", param)[0], param)
    if message.startswith(param):
        message = name + message.removeprefix(param)
    return error | {"param": name, "message": message if name in message else f"{name}: {message}"}


class _TranslatingWriter:
    """A `Writer` that converts a chat completion stream to the client's API format."""

    def __init__(self, writer: Writer, translation: Translation, began: float) -> None:
        self._writer = writer
        self._encoder = translation.encoder
        self._names = translation.names
        self._began = began
        self._splitter = EventSplitter()
        self._ended = False

    @property
    def started(self) -> bool:
        return self._writer.started

    async def start(self, status: int, headers: Headers) -> None:
        own = dict(self._encoder.HEADERS)
        await self._writer.start(status, (*(header for header in headers if header[0] not in own), *own.items()))
        await self._send(self._encoder.begun())

    async def send(self, data: bytes) -> None:
        for event in self._splitter.feed_untrusted(data):
            if not self._ended:
                await self._send(self._translate(event))

    async def end(self, refusal: Response | None) -> None:
        """Send the error that ended the stream, if any. Raises BadFrame if the stream ended early without an error."""
        if self._ended:
            return
        if refusal is None:
            raise BadFrame("the entry node's stream ended before the response was complete")
        await self._send(self._fail(_error_untrusted(refusal), refusal.status))

    def _translate(self, event: bytes) -> list[Json]:
        if is_comment(event):
            if generation := generation_time_untrusted(event.decode(errors="replace")):
                self._encoder.generation = generation
                return []
            return [self._encoder.keep_alive()]
        if event == b"[DONE]":
            self._ended = True
            return self._encoder.finish()
        chunk = json_untrusted(event, Completion)
        if chunk.error is None:
            return self._encoder.feed(chunk, trio.current_time() - self._began)
        status = chunk.error.get("status")
        return self._fail(chunk.error, status if isinstance(status, int) else BadFrame.status)

    def _fail(self, error: Json, status: int) -> list[Json]:
        self._ended = True
        return self._encoder.failed(_renamed(error, self._names), status)

    async def _send(self, events: Iterable[Json]) -> None:
        await self._writer.send(b"".join(map(self._encoder.frame, events)))
