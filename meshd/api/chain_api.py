"""``POST /chain``: the native inference endpoint, with route and recovery reports and resume on another node.

`read` validates the request before any hop is contacted. `answer_chain` runs it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import trio

from meshd.api.answer import (
    AnswerStream,
    answer_headers,
    answering,
    drafts_json,
    last_words,
    recoveries_json,
    route_json,
    started_headers,
    timings_json,
    usage_json,
)
from meshd.api.body import (
    EntryModel,
    ParsedRequest,
    chat_prompt,
    read_sampling,
    read_stops,
    room_for,
    with_room,
)
from meshd.api.fields import Fields
from meshd.api.message import Request, Response, Writer, json_response
from meshd.api.node import ApiModel
from meshd.api.parameters import supported
from meshd.api.sse import SSE_HEADERS, frame
from meshd.chain.request import GenerationRequest
from meshd.directory import Directory
from meshd.errors import BadRoute, CallerError, ContextLengthExceeded, DeadlineExceeded, ModelChanged
from meshd.vocabulary import NodeId

MAX_HOPS = 64
MAX_DEADLINE_MS = 24 * 3600 * 1000

GET_HINT = (
    'POST a JSON body: curl -s http://{host}/chain -d \'{{"prompt": "The capital of France is", "max_tokens": 8}}\''
)


@dataclass(frozen=True, slots=True)
class _Source:
    """Where the prompt came from, as the errors name it."""

    param: str
    ids: tuple[int, ...]


def deadline_s(fields: Fields) -> float | None:
    """Return the client's total deadline; None means waiting while there is progress. Raises CallerError."""
    return fields.integer("deadline_ms", 0, 1, MAX_DEADLINE_MS) / 1000 if fields.given("deadline_ms") else None


async def read(fields: Fields, owner: EntryModel, node: ApiModel, asked: Request) -> ParsedRequest:
    """Parse and validate the body. Raises CallerError, ContextLengthExceeded, BadRoute, ModelChanged."""
    max_tokens = supported(fields, "max_tokens", 1)
    sampling = read_sampling(fields, node, temperature=0.0)
    stops = read_stops(fields)
    stream = fields.flag("stream")
    drafts = fields.flag("drafts", True)
    kv = fields.choice("kv", ("sticky", "stateless"))
    whole_s = deadline_s(fields)
    forced = _forced(fields, owner, sampling.temperature)
    pinned = _pinned(fields, node.directory())
    began = trio.current_time() - asked.waited_s
    source = await _prompt(fields, owner)
    room = room_for(source.ids, owner.spec, source.param)
    _check_forced(forced, max_tokens, room)
    with trio.move_on_at(math.inf if whole_s is None else began + whole_s) as waiting:
        pictures = await owner.pictures.of(source.ids)
    if waiting.cancelled_caught:
        raise DeadlineExceeded("the request's deadline came while its pictures were encoded")
    request = GenerationRequest(
        prompt=source.ids,
        max_tokens=with_room(max_tokens, room),
        sampling=sampling,
        eos_ids=owner.text.eos_ids,
        forced=forced,
        pinned=pinned,
        sticky=node.sticky if kv is None else kv == "sticky",
        deadline_s=None
        if whole_s is None
        else max(0.0, whole_s - (trio.current_time() - began if pictures else asked.waited_s)),
        tenant=asked.tenant,
        drafts=drafts,
        answers=owner.text.template.turns.answers(source.ids),
        pictures=pictures,
    )
    return ParsedRequest(request, stops, stream)


async def _prompt(fields: Fields, owner: EntryModel) -> _Source:
    names = [name for name in ("prompt", "tokens", "messages") if fields.given(name)]
    if len(names) != 1:
        found = "none" if not names else " and ".join(names)
        raise CallerError(f"give exactly one of prompt, tokens and messages; found {found}", param="prompt")
    if names == ["tokens"]:
        return _Source("tokens", fields.ids("tokens", owner.spec.vocab_size) or ())
    if names == ["messages"]:
        return _Source("messages", tuple(await chat_prompt(fields, owner)))
    prompt = fields.text("prompt")
    return _Source("prompt", tuple(await owner.text.encode(prompt, limit=owner.spec.context)))


def _forced(fields: Fields, owner: EntryModel, temperature: float) -> tuple[int, ...]:
    """Return the ids that a resuming client already has. Its digest must match this node's."""
    resume = fields.object("resume")
    for given in (fields.text("digest"), resume.text("digest")):
        if given and given != owner.spec.digest:
            raise ModelChanged(
                f"the answer began with model {given[:100]}, this room serves {owner.spec.digest}: start it anew",
                param="digest",
            )
    forced = resume.ids("tokens", owner.spec.vocab_size) or ()
    if forced and temperature > 0 and not fields.given("seed"):
        raise CallerError("a sampled answer is resumed with the seed that its first event told", param="seed")
    return forced


def _check_forced(forced: tuple[int, ...], max_tokens: int, room: int) -> None:
    """Reject more resumed ids than the request allows. They would look like a finished answer."""
    if len(forced) > max_tokens:
        raise CallerError(
            f"resume.tokens has {len(forced)} ids, an answer with max_tokens {max_tokens} has no more than that",
            param="resume.tokens",
        )
    if len(forced) > room:
        raise ContextLengthExceeded(
            f"resume.tokens has {len(forced)} ids, and only {room} fit into the context after the prompt",
            param="resume.tokens",
        )


def _pinned(fields: Fields, directory: Directory) -> tuple[NodeId, ...]:
    pinned = []
    for text in fields.strings("route", MAX_HOPS):
        member = directory.find(text)
        if member is None:
            raise BadRoute(f"route: no node {text[:100]!r} is known, or more than one has this name", param="route")
        pinned.append(member.node_id)
    return tuple(pinned)


async def answer_chain(
    asked: ParsedRequest, owner: EntryModel, node: ApiModel, request: Request, writer: Writer
) -> Response | None:
    """Run the request, whole or streamed."""
    if asked.request.over:
        return await _nothing_left(asked, owner, request, writer)
    if not asked.stream:
        async with answering(node.chain, owner.text, asked.request, asked.stops) as answer:
            text = "".join([piece.text async for piece in answer])
        document = _whole(answer, asked, owner, node.directory(), text)
        return json_response(document, headers=answer_headers(answer.report, node.directory()))
    async with answering(node.chain, owner.text, asked.request, asked.stops, recorder=request.recorder) as answer:
        await _stream(answer, asked, owner, node, writer)
    return None


async def _stream(
    answer: AnswerStream, asked: ParsedRequest, owner: EntryModel, node: ApiModel, writer: Writer
) -> None:
    await writer.start(200, (*SSE_HEADERS, *started_headers(answer.report, answer.waited_ms)))
    route = route_json(answer.report.route, node.directory())
    await writer.send(frame({**_head(answer.session, answer.origin.seed, owner), "route": route}))
    text = rest = ""
    async for piece in answer:
        text += piece.text
        if piece.choices:
            await writer.send(frame({"tokens": [choice.token for choice in piece.choices], "text": piece.text}))
        else:  # the last one
            rest = piece.text
    await writer.send(_end(rest, _whole(answer, asked, owner, node.directory(), text)))


def _end(rest: str, document: dict[str, Any]) -> bytes:
    """Return the final events as one write. A client that got the held-back text without the end would receive it twice."""
    return (frame({"tokens": [], "text": rest}) if rest else b"") + frame(document)


def _head(session: str, seed: int, owner: EntryModel) -> dict[str, Any]:
    return {
        "id": session,
        "seed": seed,
        "model": owner.spec.name,
        "digest": owner.spec.digest,
    }


def _whole(
    answer: AnswerStream, asked: ParsedRequest, owner: EntryModel, directory: Directory, text: str
) -> dict[str, Any]:
    report = answer.report
    first = answer.choices[0] if answer.choices else None
    completion = len(asked.request.forced) + len(answer.choices)
    return {
        **_head(answer.session, answer.origin.seed, owner),
        "tokens": [choice.token for choice in answer.choices],
        "text": text,
        "argmax": first.argmax if first else None,
        "logit": first.logit if first else None,
        "finish_reason": answer.finish_reason,
        "usage": usage_json(len(asked.request.prompt), completion, report.cached_tokens),
        "route": route_json(report.route, directory),
        "routing": {"mode": report.routing.mode, "signature": report.routing.signature},
        "recoveries": recoveries_json(report.recoveries, directory),
        "timings": timings_json(report.timings),
        "drafts": drafts_json(report.timings),
    }


async def _nothing_left(asked: ParsedRequest, owner: EntryModel, request: Request, writer: Writer) -> Response | None:
    """Resend a finished answer's held-back text and final events, without any hop."""
    rest, reason = await last_words(owner.text, asked.request, asked.stops)
    document = {
        **_head(request.request_id, asked.request.sampling.seed, owner),
        "tokens": [],
        "text": rest,
        "argmax": None,
        "logit": None,
        "finish_reason": reason,
        "usage": usage_json(len(asked.request.prompt), len(asked.request.forced), 0),
        "route": [],
        "routing": {"mode": "cold", "signature": ""},
        "recoveries": [],
        "timings": {"ttft_ms": 0, "total_ms": 0, "tokens_per_s": 0},
        "drafts": {"source": "none", "proposed": 0, "accepted": 0},
    }
    if not asked.stream:
        return json_response(document)
    await writer.start(200, SSE_HEADERS)
    await writer.send(frame(_head(request.request_id, asked.request.sampling.seed, owner)))
    await writer.send(_end(rest, document))
    return None
