"""Request body parsing shared by `/chain` and `/v1/*`, for building a `GenerationRequest`.

Pure except for tokenizer calls. All validation happens here, before any hop.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshd.api.fields import Fields, checked_text, shown
from meshd.api.node import ApiModel
from meshd.api.parameters import supported
from meshd.api.tools import read_calls, read_tools
from meshd.chain.request import GenerationRequest
from meshd.errors import CallerError, ContextLengthExceeded, NoOtherEntry, UnsupportedParameter
from meshd.inference.engine import Sampling
from meshd.inference.text.text import Text
from meshd.inference.text.tool_formats import HERMES, described_turns, native_turns
from meshd.user_text import parse_keep_alive
from meshd.vocabulary import ModelSpec

MAX_MESSAGES = 4096
_CHARS_PER_TOKEN = 8  # twice what usual text has
_CUT_TOKENS = 16  # a truncated text may have this many more tokens than the whole
ROLES = ("system", "user", "assistant", "developer", "tool")


@dataclass(frozen=True, slots=True)
class EntryModel:
    """What this node needs to own a request."""

    text: Text
    spec: ModelSpec


@dataclass(frozen=True, slots=True)
class ParsedRequest:
    """A validated request, with ``max_tokens`` capped to the context. The API applies ``stops``."""

    request: GenerationRequest
    stops: tuple[str, ...]
    stream: bool


def owner(node: ApiModel) -> EntryModel | None:
    """This node's tokenizer and model, if it can own requests now."""
    text, spec = node.text(), node.spec()
    return EntryModel(text, spec) if text is not None and spec is not None else None


def not_ready(node: ApiModel) -> NoOtherEntry:
    """Why this node cannot own requests."""
    facts = node.facts()
    why = f"{facts.state}: {facts.reason}" if facts.reason else facts.state
    return NoOtherEntry(f"this node cannot take requests now ({why}) and knows no other that can")


def read_sampling(fields: Fields, node: ApiModel, *, temperature: float, logprobs: int | None = None) -> Sampling:
    """Return the sampling parameters. A missing seed is drawn here, so it can be reported and reused."""
    seed = supported(fields, "seed", None)
    return Sampling(
        temperature=supported(fields, "temperature", temperature),
        top_p=supported(fields, "top_p", 1.0),
        top_k=supported(fields, "top_k", 0),
        min_p=supported(fields, "min_p", 0.0),
        seed=(node.rng.getrandbits(32) if seed is None else seed) % 2**63,
        presence_penalty=supported(fields, "presence_penalty", 0.0),
        frequency_penalty=supported(fields, "frequency_penalty", 0.0),
        repetition_penalty=supported(fields, "repetition_penalty", 1.0),
        logprobs=logprobs,
    )


def read_keep_alive(fields: Fields, *, strict: bool) -> float | None:
    """Seconds for which the model should stay loaded after this request; None: as the nodes are set.

    The field is Ollama's, so only its routes are ``strict``. Others ignore a wrong value.
    """
    given = fields.get("keep_alive")
    try:
        return None if given in (None, "") else parse_keep_alive(str(given))
    except ValueError as error:
        if strict:
            raise CallerError(f"keep_alive: {error}", param="keep_alive") from None
        return None


def read_stops(fields: Fields) -> tuple[str, ...]:
    """Stop strings."""
    stops: tuple[str, ...] = supported(fields, "stop", ())
    return stops


def room_for(prompt: Sequence[int], spec: ModelSpec, param: str) -> int:
    """How many tokens an answer to ``prompt`` may have. Raises ContextLengthExceeded, or CallerError for no prompt."""
    if not prompt:
        raise CallerError(f"{param} is empty: there is nothing to continue", param=param)
    if len(prompt) >= spec.context:
        raise ContextLengthExceeded(
            f"the prompt has {len(prompt)} tokens and {spec.name} a context of {spec.context}: nothing can follow it",
            param=param,
        )
    return spec.context - len(prompt)


async def refuse_hopeless(content: str, owner: EntryModel, param: str) -> None:
    """Raise ContextLengthExceeded if a prefix of the text is already too long.

    Tokenization is serial, so megabytes of text would block every other answer.
    """
    context = owner.spec.context
    if len(content) <= _CHARS_PER_TOKEN * context:
        return
    begin = await owner.text.encode(content[: _CHARS_PER_TOKEN * context])
    if len(begin) > context + _CUT_TOKENS:
        raise ContextLengthExceeded(
            f"the prompt has more than {len(begin) - _CUT_TOKENS} tokens and {owner.spec.name} a context of {context}",
            param=param,
        )


async def chat_prompt(fields: Fields, owner: EntryModel) -> Sequence[int]:
    """Token ids of ``messages`` and ``tools`` through the chat template. Raises CallerError, ContextLengthExceeded."""
    messages = read_messages(fields.get("messages"))
    variables = fields.get("chat_template_kwargs") or {}
    tools, form = read_tools(fields).tools, owner.text.template.tools
    uses_tools = tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages)
    if uses_tools and form and form.shows != "nothing":
        try:
            return await _rendered(native_turns(messages, form), {**variables, "tools": tools or None}, owner)
        except CallerError:
            # Hermes' own template fails on nested schemas. Described tools lead to the same calls.
            if form != HERMES:
                raise
    return await _rendered(described_turns(messages, tools), variables, owner)


async def _rendered(
    messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any], owner: EntryModel
) -> Sequence[int]:
    text = "".join(message["content"] + str(message.get("tool_calls", "")) for message in messages)
    await refuse_hopeless(text + (str(variables) if variables else ""), owner, "messages")
    # Most templates drop earlier reasoning, so its length is no reason to reject. Strip it if it cannot fit.
    thoughts = sum(len(message.get("reasoning_content", "")) for message in messages)
    if thoughts > _CHARS_PER_TOKEN * owner.spec.context:
        messages = [{key: message[key] for key in message if key != "reasoning_content"} for message in messages]
    return await owner.text.chat(messages, variables)


def read_messages(value: object) -> list[Mapping[str, Any]]:
    """Chat messages with their content as plain text. Raises CallerError, or UnsupportedParameter for images."""
    if not isinstance(value, list) or not 0 < len(value) <= MAX_MESSAGES:
        raise CallerError(f"messages must be a list of 1 to {MAX_MESSAGES} messages", param="messages")
    names: dict[str, str] = {}
    return [_message(item, f"messages[{index}]", names) for index, item in enumerate(value)]


def _message(item: object, param: str, names: dict[str, str]) -> Mapping[str, Any]:
    """``names`` collects the tool of each call id, for templates that name it beside its result."""
    if not isinstance(item, dict):
        raise CallerError(f"{param} must be an object with role and content, not {shown(item)}", param=param)
    role = item.get("role")
    if role == "function" or item.get("function_call"):
        raise UnsupportedParameter(f"{param}: functions are not supported; use tools", param=param)
    if role not in ROLES:
        raise CallerError(f"{param}.role must be one of {', '.join(ROLES)}, not {shown(role)}", param=f"{param}.role")
    content = item.get("content")
    if content is None and role in ("assistant", "tool"):
        content = ""
    message: dict[str, Any] = {"role": role, "content": _content(content, f"{param}.content")}
    reasoning = item.get("reasoning_content")  # of an earlier answer; some templates repeat it
    if role == "assistant" and isinstance(reasoning, str):
        message["reasoning_content"] = reasoning.encode("utf-8", "replace").decode()
    fields = Fields(item, f"{param}.")
    if item.get("tool_calls"):
        if role != "assistant":
            raise CallerError(f"{param}.tool_calls needs the role assistant", param=f"{param}.tool_calls")
        message["tool_calls"] = read_calls(fields)
        names.update({call["id"]: call["function"]["name"] for call in message["tool_calls"]})
    if role == "tool":
        call_id = fields.text("tool_call_id")
        message.update(tool_call_id=call_id, name=fields.text("name") or names.get(call_id, ""))
    return message


def _content(content: object, param: str) -> str:
    """A string, or a list of text parts joined."""
    if not isinstance(content, list):
        return checked_text(content, param)
    texts = []
    for index, part in enumerate(content):
        name = f"{param}[{index}]"
        if not isinstance(part, dict):
            raise CallerError(f"{name} must be an object with a type, not {shown(part)}", param=name)
        if part.get("type") != "text":
            raise UnsupportedParameter(
                f"{name}: only text parts are supported, not {shown(part.get('type'))}", param=name
            )
        texts.append(checked_text(part.get("text"), f"{name}.text"))
    return "".join(texts)


def with_room(max_tokens: int | None, room: int) -> int:
    """The most tokens an answer may have: what is asked for, or all that fits."""
    return room if max_tokens is None else min(max_tokens, room)
