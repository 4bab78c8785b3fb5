"""``POST /chain``: the native inference endpoint. It reports routes and failovers, and can resume a response.

`read` validates the request before any stage is contacted, and `answer_chain` runs it. The output is raw text, unless
the request has tools or a schema, in which case it is parsed like a chat completion. A resumed response's tokens go
through the same parser first, so the stream continues exactly where it was interrupted.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio

from meshd.api.attachments.notes import ignored_headers
from meshd.api.fields import Fields
from meshd.api.generation.answer import AnswerStream, answering
from meshd.api.generation.answer_form import AnswerForm, read_conversation, read_text_form, with_reasoning_tags
from meshd.api.generation.assistant_message import AssistantMessage
from meshd.api.generation.next_turn import prepare_next_turn
from meshd.api.generation.system_prefix import AGENT_HEADER, find_instructions
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.api.http.sse import SSE_HEADERS, frame
from meshd.api.parsing.body import EntryModel, capped, chat_prompt, free_tokens_after, read_sampling
from meshd.api.parsing.parameters import MAX_TOKENS, supported
from meshd.api.parsing.structured import STRUCTURE_PARAMETERS
from meshd.api.response_headers import answer_headers, started_headers
from meshd.chain.report import drafts_json, recoveries_json, route_json, timings_json, usage_json
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.directory import Directory
from meshd.errors import BadRoute, CallerError, ContextLengthExceeded, DeadlineExceeded, ModelChanged
from meshd.hosting.hosted_model import HostedModel
from meshd.vocabulary import NodeId

# A request's ``route`` field may list at most this many nodes.
MAX_HOPS = 64
MAX_DEADLINE_MS = 24 * 3600 * 1000

# This is the error message for a request to /chain that does not use POST.
GET_HINT = 'POST a JSON body: curl -s {origin}/chain -d \'{{"prompt": "The capital of France is", "max_tokens": 8}}\''


@dataclass(frozen=True, slots=True)
class ChainRequest:
    """A validated request, with ``max_tokens`` capped to the context."""

    request: GenerationRequest
    form: AnswerForm
    stream: bool
    chat: Fields | None  # This is the request body for a chat whose output is parsed, and None otherwise.


def deadline_s(fields: Fields) -> float | None:
    """Return the request's ``deadline_ms`` in seconds, or None if it has none. Raises CallerError.

    A request without a deadline may run for as long as it makes progress.
    """
    return fields.integer("deadline_ms", 0, 1, MAX_DEADLINE_MS) / 1000 if fields.given("deadline_ms") else None


def patience_s(fields: Fields) -> float | None:
    """Return the seconds that a request may wait for nodes to start and models to load.

    This is the request's deadline if it has one. Otherwise it is infinite if ``wait`` is set, as in the other APIs, or
    None for no waiting.
    """
    waits = fields.flag("wait")
    return deadline_s(fields) or (math.inf if waits else None)


async def read(fields: Fields, owner: EntryModel, node: HostedModel, asked: Request) -> ChainRequest:
    """Parse and validate the body. Raises CallerError, ContextLengthExceeded, BadRoute, ModelChanged."""
    parsed = any(map(fields.given, ("tools", *STRUCTURE_PARAMETERS)))
    # The usual default of one token is too short for a tool call.
    max_tokens = supported(fields, "max_tokens", MAX_TOKENS if parsed else 1)
    sampling = read_sampling(fields, node, temperature=0.0)
    stream = fields.flag("stream")
    drafts = fields.flag("drafts", True)
    kv = fields.choice("kv", ("sticky", "stateless"))
    whole_s = deadline_s(fields)
    forced = _forced(fields, owner, sampling.temperature)
    pinned = _pinned(fields, node.directory())
    began = trio.current_time() - asked.waited_s
    source = _source(fields)
    if chat := fields if parsed and source == "messages" else None:
        prompt, form = await read_conversation(chat, owner, None)
    else:
        prompt, form = await _prompt(source, fields, owner), await read_text_form(fields, owner)
        if source == "messages":
            form = await with_reasoning_tags(form, fields, owner.text, prompt)
    free_tokens = free_tokens_after(prompt, owner.spec, source)
    _check_forced(forced, max_tokens, free_tokens)
    with trio.move_on_at(math.inf if whole_s is None else began + whole_s) as waiting:
        images = await owner.pictures.of(prompt)
    if waiting.cancelled_caught:
        raise DeadlineExceeded("the request's deadline expired while its images were encoded")
    request = GenerationRequest(
        prompt=tuple(prompt),
        max_tokens=capped(max_tokens, free_tokens),
        sampling=sampling,
        eos_ids=form.eos_ids,
        forced=forced,
        pinned=pinned,
        sticky=node.sticky if kv is None else kv == "sticky",
        deadline_s=None
        if whole_s is None
        else max(0.0, whole_s - (trio.current_time() - began if images else asked.waited_s)),
        tenant=asked.tenant,
        drafts=drafts,
        constraint=form.constraint(),
        answers=owner.text.template.turns.answers(prompt),
        pictures=images,
        context=owner.spec.context,
    )
    if source == "messages":
        agent = asked.headers.get(AGENT_HEADER, "")
        request = (await find_instructions(fields, owner, prompt, agent)).applied_to(request, agent)
    return ChainRequest(request, form, stream, chat)


def _source(fields: Fields) -> str:
    """Return the field that the prompt comes from."""
    names = [name for name in ("prompt", "tokens", "messages") if fields.given(name)]
    if len(names) != 1:
        found = "none" if not names else " and ".join(names)
        raise CallerError(f"give exactly one of prompt, tokens and messages; found {found}", param="prompt")
    return names[0]


async def _prompt(source: str, fields: Fields, owner: EntryModel) -> Sequence[int]:
    if source == "tokens":
        return fields.ids("tokens", owner.spec.vocab_size) or ()
    if source == "messages":
        return await chat_prompt(fields, owner)
    return await owner.text.encode(fields.text("prompt"), limit=owner.spec.context)


def _forced(fields: Fields, owner: EntryModel, temperature: float) -> tuple[int, ...]:
    """Return the token ids that a resuming client already has. The client's model digest must match this node's."""
    resume = fields.object("resume")
    for given in (fields.text("digest"), resume.text("digest")):
        if given and given != owner.spec.digest:
            raise ModelChanged(
                f"the response began with model {given[:100]}, this room serves "
                f"{owner.spec.digest}: send the request again",
                param="digest",
            )
    forced = resume.ids("tokens", owner.spec.vocab_size) or ()
    if forced and temperature > 0 and not fields.given("seed"):
        raise CallerError("resuming a sampled response needs the seed from its first event", param="seed")
    return forced


def _check_forced(forced: tuple[int, ...], max_tokens: int, free_tokens: int) -> None:
    """Reject more resumed tokens than the request allows, because they would look like a finished response."""
    if len(forced) > max_tokens:
        raise CallerError(
            f"resume.tokens has {len(forced)} ids, an answer with max_tokens {max_tokens} has no more than that",
            param="resume.tokens",
        )
    if len(forced) > free_tokens:
        raise ContextLengthExceeded(
            f"resume.tokens has {len(forced)} ids, and only {free_tokens} fit into the context after the prompt",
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
    asked: ChainRequest, owner: EntryModel, node: HostedModel, request: Request, writer: Writer
) -> Response | None:
    """Run a ``/chain`` request, and return or stream its response."""
    ignored = ignored_headers(asked.form.ignored)
    async with answering(node.chain, owner.text, asked.request, asked.form, request.recorder) as answer:
        reply = _Reply(answer, asked, owner)
        if asked.stream:
            await writer.start(200, (*SSE_HEADERS, *started_headers(answer.report, answer.waited_ms), *ignored))
            await writer.send(frame({**reply.head, "route": route_json(answer.report.route, node.directory())}))
        held_back = ""
        async for piece in answer:
            if not piece.choices:  # Only the final delta has no tokens.
                held_back = piece.text
                continue
            event = {"tokens": [choice.token for choice in piece.choices], **reply.push(piece.text)}
            if asked.stream:
                await writer.send(frame(event))
        rest = {"tokens": [], **reply.push(held_back, last=True)}
        document = reply.whole(node.directory())
        # Send both events in one write. A client that got only the trailing text would receive it again when it
        # resumes.
        if asked.stream:
            await writer.send((frame(rest) if any(rest.values()) else b"") + frame(document))
    if asked.chat is not None:
        prepare_next_turn(node.chain, asked.chat, owner, answer, reply.message.json())
    if asked.stream:
        return None
    return json_response(document, headers=(*answer_headers(answer.report, node.directory()), *ignored))


class _Reply:
    """Builds the JSON fields of a ``/chain`` response and of its stream events."""

    def __init__(self, answer: AnswerStream, asked: ChainRequest, owner: EntryModel) -> None:
        self._answer = answer
        self._text: list[str] = []
        seed = answer.origin.seed
        self.head = {"id": answer.session, "seed": seed, "model": owner.spec.name, "digest": owner.spec.digest}
        self.message = AssistantMessage(asked.form.parser(), _stable_call_id(asked.request, seed) if asked.chat else "")
        self.message.push(answer.resumed_text)

    def push(self, text: str, *, last: bool = False) -> dict[str, Any]:
        """Parse more generated text, and return the event fields for the new text, reasoning and tool calls."""
        delta = self.message.delta_json(self.message.push(text, last=last))
        self._text.append(delta.pop("content", ""))
        return {"text": self._text[-1], **delta}

    def whole(self, directory: Directory) -> dict[str, Any]:
        """Return the final response object.

        Tool calls and reasoning include the output from before a resume, because a partial tool call is unusable.
        """
        answer, report, message = self._answer, self._answer.report, self.message.json()
        first = answer.choices[0] if answer.choices else None
        completion = len(answer.request.forced) + len(answer.choices)
        return {
            **self.head,
            "tokens": [choice.token for choice in answer.choices],
            "text": "".join(self._text),
            **{name: message[name] for name in ("reasoning_content", "tool_calls") if name in message},
            "argmax": first.argmax if first else None,
            "logit": first.logit if first else None,
            "finish_reason": self.message.finish_reason(answer.finish_reason),
            "usage": usage_json(len(answer.request.prompt), completion, report.cached_tokens),
            "route": route_json(report.route, directory),
            "routing": {"mode": report.routing.mode, "signature": report.routing.signature},
            "recoveries": recoveries_json(report.recoveries, directory),
            "timings": timings_json(report.timings),
            "drafts": drafts_json(report.timings),
        }


def _stable_call_id(request: GenerationRequest, seed: int) -> str:
    """Return a base id for tool calls that, unlike the session id, is the same on every entry node."""
    return hashlib.sha256(b"%d %b" % (seed, pack_ids(list(request.prompt)))).hexdigest()
