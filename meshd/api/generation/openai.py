"""The OpenAI-compatible API: responses for chat and text completions, and the model list.

For each choice, a stream sends its deltas and exactly one chunk with a ``finish_reason``. It then sends the usage, if
requested, and ``[DONE]``. After a failure it sends one error event and no ``[DONE]``. Choices run one after another, so
later ones reuse the cached prompt.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from meshd.api.attachments.notes import ignored_headers
from meshd.api.generation.answer import AnswerStream, answering
from meshd.api.generation.assistant_message import AssistantMessage
from meshd.api.generation.completion_request import CompletionRequest
from meshd.api.generation.next_turn import prepare_next_turn
from meshd.api.http.message import Response, Writer, dump_json, json_response
from meshd.api.http.sse import DONE, SSE_HEADERS, frame
from meshd.api.journal import Recorder
from meshd.api.parsing.body import EntryModel
from meshd.api.response_headers import answer_headers, started_headers, timing_comment
from meshd.chain.report import recoveries_json, route_json, timings_json, usage_json
from meshd.chain.request import Finished
from meshd.errors import ModelNotFound
from meshd.hosting.hosted_model import HostedModel
from meshd.hosting.reports.hive import Hive
from meshd.inference.engine import Choice
from meshd.inference.text.text import Text
from meshd.inference.text.tool_parser import MessageDelta
from meshd.models.names import find_model, nearest_model


class NotServed(ModelNotFound):
    """The error for a ``model`` that no node offers."""

    def __init__(self, model: str, hint: str) -> None:
        super().__init__(f"the model {model[:200]!r} is not served here{hint}", param="model")
        self.model = model[:200]


def models_json(hives: Sequence[Hive]) -> dict[str, Any]:
    """Return the body of ``GET /v1/models``."""
    return {"object": "list", "data": [_model(hive) for hive in hives]}


def model_json(hives: Sequence[Hive], name: str) -> dict[str, Any]:
    """Return the body of ``GET /v1/models/{id}``. Raises ModelNotFound."""
    names = [hive.model for hive in hives]
    meant = find_model(name, names)
    for hive in hives:
        if hive.model == meant:
            return _model(hive)
    raise NotServed(name, nearest_model(name, names))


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
class _Shape:
    """The object names and the id prefix of a chat or a text completion's response."""

    kind: str
    chunk_kind: str
    prefix: str
    chat: bool


CHAT = _Shape("chat.completion", "chat.completion.chunk", "chatcmpl-", chat=True)
COMPLETION = _Shape("text_completion", "text_completion", "cmpl-", chat=False)


async def answer_openai(
    shape: _Shape,
    wanted: CompletionRequest,
    owner: EntryModel,
    node: HostedModel,
    writer: Writer,
    *,
    recorder: Recorder | None,
) -> Response | None:
    """Run a request, and format its response as a chat or text completion according to ``shape``."""
    cut = () if wanted.cut_to is None else (("X-Mesh-Max-Tokens", str(wanted.cut_to)),)
    notices = (*cut, *ignored_headers(wanted.ignored))
    head: dict[str, Any] = {}
    choices: list[bytes] = []  # Choices are serialised one at a time to avoid blocking the event loop.
    prompt_tokens = answer_tokens = cached_tokens = 0

    async def send(choice: dict[str, Any]) -> None:
        await writer.send(frame({**head, "choices": [choice], **({"usage": None} if wanted.include_usage else {})}))

    async def send_route(report: Finished) -> None:
        if wanted.stream and wanted.include_route:
            mesh = {
                "route": route_json(report.route, node.directory()),
                "recoveries": recoveries_json(report.recoveries, node.directory()),
                "timings": timings_json(report.timings),
            }
            await writer.send(frame({**head, "choices": [], "mesh": mesh}))

    for index, request in enumerate(wanted.generations):
        async with answering(node.chain, owner.text, request, wanted.form, recorder) as answer:
            head = head or _head(shape, answer, owner, stream=wanted.stream)
            choice = _ChoiceWriter(index, answer, wanted, owner.text, chat=shape.chat)
            if wanted.stream and index == 0:
                await writer.start(200, (*SSE_HEADERS, *started_headers(answer.report, answer.waited_ms), *notices))
            if wanted.stream:
                await send_route(answer.report)
                await choice.stream(send)
            else:
                choices.append(dump_json(await choice.whole()))
        await send_route(answer.report)
        if wanted.chat is not None:
            prepare_next_turn(node.chain, wanted.chat, owner, answer, choice.message.json())
        answer_tokens += 0 if wanted.prompt_only else len(answer.choices)
        if index % wanted.n == 0:
            prompt_tokens += len(request.prompt)
            cached_tokens += answer.report.cached_tokens
    document = {**head, "choices": [], "usage": usage_json(prompt_tokens, answer_tokens, cached_tokens)}
    if not wanted.stream:
        response = json_response(document, headers=(*answer_headers(answer.report, node.directory()), *notices))
        return replace(response, body=response.body.replace(b'"choices":[]', b'"choices":[%b]' % b",".join(choices)))
    if wanted.include_timing:
        await writer.send(timing_comment(answer.report))
    if wanted.include_usage:
        await writer.send(frame(document))
    await writer.send(DONE)
    return None


def _head(shape: _Shape, answer: AnswerStream, owner: EntryModel, *, stream: bool) -> dict[str, Any]:
    return {
        "id": shape.prefix + answer.session,
        "object": shape.chunk_kind if stream else shape.kind,
        "created": answer.origin.created,
        "model": owner.spec.name,
        "system_fingerprint": owner.spec.digest,
    }


class _ChoiceWriter:
    """Formats one of a response's ``choices``."""

    def __init__(self, index: int, answer: AnswerStream, wanted: CompletionRequest, text: Text, *, chat: bool) -> None:
        self._index = index
        self._answer = answer
        self._wanted = wanted
        self._request = wanted.generations[index]
        self._text = text
        self._chat = chat
        self.message = AssistantMessage(wanted.form.parser(), answer.session)
        self._logprobs = None if self._request.sampling.logprobs is None else _Logprobs(text, chat=chat)

    async def whole(self) -> dict[str, Any]:
        text, tokens = await self._echo()
        async for piece in self._answer:
            if not self._wanted.prompt_only:
                self.message.push(piece.text)
                tokens += self._without_end(piece.choices)
        self.message.push("", last=True)
        choice = self._common(await self._logprobs.to_json(tokens) if self._logprobs else None, self._finish_reason())
        message = self.message.json()
        return {**choice, "message": message} if self._chat else {**choice, "text": text + message["content"]}

    async def stream(self, send: Callable[[dict[str, Any]], Awaitable[None]]) -> None:
        async def chunk(said: MessageDelta, tokens: Sequence[Choice] | None, finish: str | None = None) -> None:
            logprobs = await self._logprobs.to_json(tokens) if self._logprobs and tokens is not None else None
            if said or logprobs or finish:
                body = {"delta": self.message.delta_json(said)} if self._chat else {"text": said.content}
                await send(self._common(logprobs, finish) | body)

        if self._chat:
            await send({**self._common(None, None), "delta": {"role": "assistant", "content": ""}})
        text, tokens = await self._echo()
        await chunk(MessageDelta(text), tokens or None)
        async for piece in self._answer:
            if not self._wanted.prompt_only:
                await chunk(self.message.push(piece.text), self._without_end(piece.choices) if piece.choices else None)
        await chunk(self.message.push("", last=True), None)
        await chunk(MessageDelta(), None, self._finish_reason())

    async def _echo(self) -> tuple[str, list[Choice]]:
        """Return the prompt's text and tokens if ``echo`` is set. The first token has no logprob."""
        if not self._wanted.echo:
            return "", []
        prompt = self._request.prompt
        return await self._text.decode(prompt), [Choice(0, prompt[0], prompt[0], 0.0), *self._answer.prompt_choices]

    def _without_end(self, tokens: Sequence[Choice]) -> list[Choice]:
        """Return ``tokens`` without EOS tokens.

        With ``echo``, the EOS token is kept, because evaluation harnesses always drop the last entry.
        """
        return [choice for choice in tokens if self._wanted.echo or choice.token not in self._request.eos_ids]

    def _finish_reason(self) -> str:
        return self.message.finish_reason("length" if self._wanted.prompt_only else self._answer.finish_reason)

    def _common(self, logprobs: dict[str, Any] | None, finish: str | None) -> dict[str, Any]:
        # The ``stop_reason`` field follows vLLM.
        stop = {"stop_reason": self._answer.stop_string} if finish and self._answer.stop_string else {}
        return {"index": self._index, "logprobs": logprobs, "finish_reason": finish, **stop}


@dataclass(slots=True)
class _Logprobs:
    """Formats log probabilities. A partial character appears as U+FFFD, with its raw value in ``bytes``."""

    text: Text
    chat: bool
    _strings: dict[int, str] = field(default_factory=dict)
    _offset: int = 0

    async def to_json(self, choices: Sequence[Choice]) -> dict[str, Any]:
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
            top: dict[str, float] = {}
            for token, logprob in choice.top:  # If several tokens have the same text, keep the most likely one.
                top.setdefault(await self._string(token), logprob)
            tops.append(top if choice.position else None)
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
            "bytes": list(string.encode() if whole else await self.text.piece(token)),
        }

    async def _string(self, token: int) -> str:
        if token not in self._strings:
            self._strings[token] = await self.text.decode([token])
        return self._strings[token]
