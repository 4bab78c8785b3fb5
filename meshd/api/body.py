"""Request body parsing shared by `/chain` and `/v1/*`, for building a `GenerationRequest`.

Pure except for tokenizer calls. All validation happens here, before any hop.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from meshd.api.fields import Fields, checked_text, shown
from meshd.api.node import ApiModel
from meshd.api.notes import PICTURE_KINDS, Notes, is_under_way
from meshd.api.parameters import supported
from meshd.api.pictures import RequestPictures
from meshd.api.tools import check_call_count, read_calls, read_tools
from meshd.api.truncation import cuts, from_cut
from meshd.chain.steps import tenant_key
from meshd.errors import CallerError, ContextLengthExceeded, NoOtherEntry, UnsupportedParameter
from meshd.inference.engine import Sampling
from meshd.inference.text.text import Text
from meshd.inference.text.tool_formats import HERMES, ChatMessage, described_turns, native_turns
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.user_text import parse_keep_alive
from meshd.vocabulary import ModelSpec

MAX_MESSAGES = 4096
_CHARS_PER_TOKEN = 8  # twice what usual text has
_ANSWER_SHARE = 8  # a conversation that may be shortened leaves an eighth of the context to the answer
ROLES = ("system", "user", "assistant", "developer", "tool")

_Mark = Callable[[Fields, str, Notes | None], str]


@dataclass(frozen=True, slots=True)
class EntryModel:
    """What this node needs to own a request."""

    text: Text
    spec: ModelSpec
    pictures: RequestPictures = field(default_factory=RequestPictures)
    embedder: EmbedderSpec | None = None


def owner(node: ApiModel, tenant: str = "") -> EntryModel | None:
    """This node's tokenizer and model, if it can own requests now."""
    text, spec = node.text(), announced(node)
    if text is None or spec is None:
        return None
    return EntryModel(
        text, spec, RequestPictures(node.vision if sees(node) else None, tenant_key(tenant)), node.embedder()
    )


def sees(node: ApiModel) -> bool:
    """Whether the model takes pictures."""
    return node.vision is not None and node.vision.sees


def announced(node: ApiModel) -> ModelSpec | None:
    """The model, with the context that the room's memory holds."""
    spec = node.spec()
    return spec and replace(spec, context=node.chain.context_length(spec))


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
            f"the prompt has {len(prompt)} tokens and {spec.name} a context of {spec.context}: nothing can follow it."
            f" {ContextLengthExceeded.cure}",
            param=param,
        )
    return spec.context - len(prompt)


async def chat_prompt(
    fields: Fields, owner: EntryModel, notes: Notes | None = None, max_tokens: int | None = None
) -> Sequence[int]:
    """Token ids of ``messages`` and ``tools`` through the chat template. Raises CallerError, ContextLengthExceeded.

    ``notes`` collects what is left out. With ``truncate``, the oldest turns go until the answer has room.
    """
    messages, context = read_messages(fields.get("messages"), notes, owner.pictures), owner.spec.context
    tools = read_tools(fields).tools
    if notes is None or not fields.flag("truncate"):
        return await _prompt(messages, tools, fields, owner)
    most = context - with_room(max_tokens, max(1, context // _ANSWER_SHARE))

    async def fitting(cut: int) -> Sequence[int] | None:
        with suppress(ContextLengthExceeded):
            if len(prompt := await _prompt(from_cut(messages, cut), tools, fields, owner)) <= most:
                return prompt
        return None

    if best := await fitting(0):
        return best
    places = cuts(messages, step=context // 4)  # characters: about a sixteenth of the context in tokens
    low, high, cut = 0, len(places) - 1, max(places, default=0)
    while low < high:
        middle = (low + high) // 2
        if prompt := await fitting(places[middle]):
            best, cut, high = prompt, places[middle], middle
        else:
            low = middle + 1
    kept = from_cut(messages, cut)
    if len(kept) < len(messages):
        notes.name("messages.oldest")
    return best or await _prompt(kept, tools, fields, owner)


async def _prompt(
    messages: Sequence[ChatMessage], tools: Sequence[Mapping[str, Any]], fields: Fields, owner: EntryModel
) -> Sequence[int]:
    variables, form = fields.get("chat_template_kwargs") or {}, owner.text.template.tools
    render = partial(owner.text.chat, continue_final=is_continued(fields), limit=owner.spec.context)
    if pictures := await owner.pictures.ids(owner.text):
        render = partial(render, verbatim=pictures)
    # Most templates drop earlier reasoning, so its length is no reason to reject. Strip it if it cannot fit.
    if sum(len(message.get("reasoning_content", "")) for message in messages) > _CHARS_PER_TOKEN * owner.spec.context:
        messages = [{key: message[key] for key in message if key != "reasoning_content"} for message in messages]
    uses_tools = tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages)
    if uses_tools and form and form.shows != "nothing":
        try:
            return await render(native_turns(messages, form), {**variables, "tools": tools or None})
        except CallerError as error:
            # Hermes' own template fails on nested schemas. Described tools lead to the same calls.
            if form != HERMES or isinstance(error, ContextLengthExceeded):
                raise
    return await render(described_turns(messages, tools), variables)


def is_continued(fields: Fields) -> bool:
    """Whether the answer goes on where a last turn by the assistant ends."""
    match fields.get("messages"):
        case [*_, {"role": "assistant"} as last]:
            return fields.flag("prefill_assistant") and not last.get("tool_calls")
    return False


def read_messages(value: object, notes: Notes | None, pictures: RequestPictures) -> list[Mapping[str, Any]]:
    """Chat messages with their content as plain text. Raises CallerError, also for other parts without ``notes``."""
    if not isinstance(value, list) or not 0 < len(value) <= MAX_MESSAGES:
        raise CallerError(f"messages must be a list of 1 to {MAX_MESSAGES} messages", param="messages")
    check_call_count(value)
    names: dict[str, str] = {}
    if notes is not None:
        notes.under_way = is_under_way(Fields(item) for item in value if isinstance(item, dict))
    roles = [item.get("role") if isinstance(item, dict) else None for item in value]
    # Some agents show a tool's picture in a message of the user, right behind the result.
    question = len(value) - 1 if roles[-1] == "user" and roles[-2:-1] != ["tool"] else None
    return [
        _message(item, f"messages[{at}]", names, notes, partial(pictures.mark, role=str(role), asked=at == question))
        for at, (item, role) in enumerate(zip(value, roles, strict=True))
    ]


def _message(item: object, param: str, names: dict[str, str], notes: Notes | None, mark: _Mark) -> Mapping[str, Any]:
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
    message: dict[str, Any] = {"role": role, "content": _content(content, f"{param}.content", notes, mark)}
    reasoning = item.get("reasoning_content") or item.get("reasoning")  # of an earlier answer; some templates repeat it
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


def _content(content: object, param: str, notes: Notes | None, mark: _Mark) -> str:
    """A string, or a list of parts, each on a line of its own. A picture adjoins its neighbours, as in llama-server."""
    if not isinstance(content, list):
        return checked_text(content, param)
    texts = []
    after_text = False
    for index, part in enumerate(content):
        name = f"{param}[{index}]"
        if not isinstance(part, dict):
            raise CallerError(f"{name} must be an object with a type, not {shown(part)}", param=name)
        kind = part.get("type")
        texts.append("\n" if after_text and kind not in PICTURE_KINDS else "")
        after_text = kind not in PICTURE_KINDS
        if kind in PICTURE_KINDS:
            texts.append(mark(Fields(part, f"{name}."), name, notes))
        elif kind in ("text", "input_text", "output_text", "refusal"):
            key = "refusal" if kind == "refusal" else "text"
            texts.append(checked_text(part.get(key), f"{name}.{key}"))
        elif notes is not None:
            texts.append(notes.instead_of(Fields(part, f"{name}.")))
        else:
            raise UnsupportedParameter(f"{name}: only text parts are supported, not {shown(kind)}", param=name)
    return "".join(texts)


def with_room(max_tokens: int | None, room: int) -> int:
    """The most tokens an answer may have: what is asked for, or all that fits."""
    return room if max_tokens is None else min(max_tokens, room)
