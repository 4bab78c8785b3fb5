"""Translates OpenAI's Responses API (``/v1/responses``), without its stored conversations. This module does no I/O.

Every tool becomes a function. A ``custom`` tool takes one string, ``input``. A tool in a namespace is named
``NAMESPACE__NAME``. Tools defined in the input (``additional_tools``, ``tool_search_output``) are appended to
``tools``, because chat templates take a single list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count, groupby
from typing import Final

from meshd.api.attachments.blocks import read_block
from meshd.api.attachments.notes import Notes, is_under_way
from meshd.api.dialects.recent_items import RecentItems
from meshd.api.dialects.reply import Json, ReplyBlock, ReplyEncoder, ReplyStamp, named_event
from meshd.api.dialects.request import (
    SAMPLING_FIELDS,
    TEMPLATE_FIELDS,
    Translation,
    content_of,
    copied,
    function_tool,
    invalid,
    joined_parts,
    mapping,
    objects,
    paragraphs,
    plain_text,
    present,
    refuse,
    required,
    schema_format,
    streaming,
    system_message,
    tool_call,
    unsupported,
)
from meshd.api.fields import Fields, shown
from meshd.api.http.sse import OPENAI_ERRORS, ErrorFormat
from meshd.errors import CallerError

_CLIENT_FIELD_NAMES: Final = {"messages": "input", "max_tokens": "max_output_tokens", "response_format": "text.format"}
# This error hint is given for requests that refer to conversation state on the server.
_STATELESS: Final = "conversations are not stored, so send the whole conversation as input"
_CUSTOM_TOOL_SCHEMA: Final = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
# This is the type of the Responses API's tool search, and also the name of the function that represents it.
_SEARCH: Final = "tool_search"
_TOOL_SEARCH_SCHEMA: Final = {"type": "object", "properties": {"query": {"type": "string"}}, "required": ["query"]}
_ECHOED: Final[Json] = {  # The response echoes these request fields. The values here are their defaults.
    **dict.fromkeys(("instructions", "max_output_tokens", "reasoning", "temperature", "top_p")),
    "metadata": {},
    "parallel_tool_calls": True,
    "text": {"format": {"type": "text"}},
    "tool_choice": "auto",
    "tools": [],
}


def _error_event(error: Json, status: int) -> Json:
    """Return the event that ends a stream with an error.

    Some clients read the error's fields at the top level, others under ``error``.
    """
    return {**error, "type": "error", "error": {**error, "status": status}}


ERRORS: Final = ErrorFormat(OPENAI_ERRORS.document, lambda error, status: named_event(_error_event(error, status)))


@dataclass(frozen=True, slots=True)
class _Tool:
    """A tool's name, namespace and type in a Responses request."""

    name: str
    namespace: str = ""
    kind: str = "function"

    @property
    def function(self) -> str:
        return f"{self.namespace}__{self.name}" if self.namespace else self.name


# --- requests ---------------------------------------------------------------------------------------------------------


def read_response(fields: Fields, stamp: ReplyStamp, recent: RecentItems) -> Translation:
    """Translate ``POST /v1/responses``. ``recent`` resolves references, and keeps the output. Raises CallerError."""
    refuse(fields, _STATELESS, "previous_response_id", "conversation", "prompt", "background")
    tools, ignored = _tools(fields)
    notes = Notes()
    choice, allowed = _tool_choice(fields)
    logprobs = "message.output_text.logprobs" in fields.strings("include", 64) or bool(fields.get("top_logprobs"))
    body = copied(fields, "model", "top_logprobs", "parallel_tool_calls", *SAMPLING_FIELDS)
    body |= copied(fields, *TEMPLATE_FIELDS) | streaming(fields.flag("stream"))
    body |= present(
        messages=[*system_message(fields.text("instructions")), *_input(fields, notes, recent, stamp.tenant)],
        max_tokens=fields.get("max_output_tokens"),
        tools=[function for tool, function in tools if allowed is None or tool.function in allowed] or None,
        tool_choice=choice,
        reasoning=mapping(fields, "reasoning"),
        response_format=_format(fields.object("text").object("format")),
        logprobs=logprobs or None,
    )
    if fields.choice("truncation", ("auto", "disabled")) == "auto":
        ignored.append("truncation")
    encoder = ResponseEncoder(
        stamp,
        _ECHOED | copied(fields, *_ECHOED),
        {tool.function: tool for tool, _ in tools},
        None if fields.get("store") is False else recent,
    )
    return Translation(body, encoder, _CLIENT_FIELD_NAMES, (*ignored, *notes.names))


def _input(fields: Fields, notes: Notes, recent: RecentItems, tenant: str) -> list[Json]:
    if isinstance(fields.get("input"), str):
        return [{"role": "user", "content": fields.text("input")}]
    messages: list[Json] = []
    resolved = _resolved(objects(fields, "input"), recent, tenant)
    given = [_search_as_function(item) for item in resolved if not _is_only_about_tools(item)]
    notes.under_way = is_under_way(given)
    for role, run in groupby(
        (_item(item, notes) for _, item in notes.each_turn(given)), key=lambda message: message["role"]
    ):
        items = list(run)
        messages += [_assistant_turn(items)] if role == "assistant" else items
    if not messages:
        raise invalid(fields, "input", "a string or a list of at least one item")
    return messages


def _resolved(items: Iterable[Fields], recent: RecentItems, tenant: str) -> Iterator[Fields]:
    """Yield the input items, with each reference replaced by the item that it names. Raises CallerError."""
    seen = set[str]()
    for item in items:
        if item.get("type") != "item_reference" and present(**item.document).keys() != {"id"}:
            yield item
            continue
        item_id = required(item, "id")
        if item_id in seen:  # Repeated references would let a small request expand without limit.
            raise invalid(item, "id", "an item that no earlier reference names")
        seen.add(item_id)
        if (found := recent.find(tenant, item_id)) is None:
            raise CallerError(
                f"{item.param('id')}: the item_reference {shown(item_id)} is unknown, because a node keeps only its own"
                " recent items. Set `store: false`, so that the client sends whole items"
                " (in the AI SDK: providerOptions.openai.store)",
                param=item.param("id"),
            )
        yield item.replaced(found)


def _is_only_about_tools(item: Fields) -> bool:
    """Return whether an input item only defines tools or records a server-side tool search."""
    kind = item.text("type")
    return kind == "additional_tools" or (kind.startswith(_SEARCH) and item.get("execution") == "server")


def _assistant_turn(items: list[Json]) -> Json:
    """Merge the separate reasoning, text and tool-call items of one assistant turn into a single chat message."""
    return present(
        role="assistant",
        content="\n\n".join(item["content"] for item in items if item["content"]),
        reasoning_content="".join(item.get("reasoning_content", "") for item in items) or None,
        tool_calls=[call for item in items for call in item.get("tool_calls", ())] or None,
    )


def _search_as_function(item: Fields) -> Fields:
    """Convert a tool search call or output to a function call or output. Return other items unchanged."""
    match item.get("type"):
        case "tool_search_call":
            return item.replaced({"type": "function_call", "name": _SEARCH})
        case "tool_search_output":
            found = ", ".join(tool.function for tool, _ in _functions(objects(item, "tools")))
            output = f"These tools are available now: {found}" if found else "No tools were found."
            return item.replaced({"type": "function_call_output", "output": output})
    return item


def _item(item: Fields, notes: Notes) -> Json:
    match kind := item.text("type", "message"):
        case "message":
            role = required(item, "role", "user", "assistant", "system", "developer")
            read = plain_text if role == "assistant" else content_of
            return {"role": role, "content": read(item, "content", notes)}
        case "reasoning":
            reasoning = plain_text(item, "content", notes)
            reasoning = reasoning or plain_text(item, "summary", notes)
            return {"role": "assistant", "content": "", "reasoning_content": reasoning}
        case "function_call" | "custom_tool_call":
            arguments = item.get("arguments") if kind == "function_call" else {"input": item.get("input") or ""}
            name = _Tool(item.text("name"), item.text("namespace")).function
            call = tool_call(item.text("call_id"), name, arguments or "{}")
            return {"role": "assistant", "content": "", "tool_calls": [call]}
        case "function_call_output" | "custom_tool_call_output":
            output = content_of(item, "output", notes)
            return {"role": "tool", "tool_call_id": item.text("call_id"), "content": output}
    parts = read_block(item.document, item.param("").removesuffix("."), notes)
    if kind.endswith("_call"):  # This item records a built-in tool call that another provider ran on its server.
        return {"role": "assistant", "content": paragraphs(parts, notes)}
    return {"role": "user", "content": joined_parts(parts)}


def _function_name(fields: Fields) -> str:
    if fields.get("type") == _SEARCH:
        return _SEARCH
    return _Tool(required(fields, "name"), fields.text("namespace")).function


def _tools(fields: Fields) -> tuple[list[tuple[_Tool, Json]], list[str]]:
    """Return each tool with its chat completion function, and the names of the ignored tools.

    A tool that the input redefines keeps its position and uses its latest definition.
    """
    items = [] if isinstance(fields.get("input"), str) else objects(fields, "input")
    holders = [item for item in items if item.get("type") in ("additional_tools", "tool_search_output")]
    listed = objects(fields, "tools")
    brought = [entry for holder in holders for entry in objects(holder, "tools")]
    later = dict(_functions(brought))
    tools = [(tool, later.pop(tool, function)) for tool, function in _functions(listed)]
    ignored = {f"tools.{name}" for entry in (*listed, *brought) if (name := _hosted_search(entry))}
    return [*tools, *later.items()], sorted(ignored)


def _hosted_search(entry: Fields) -> str:
    """Return the name of a server-side web search or tool search, or "" for any other tool.

    Both are ignored instead of rejected. Codex offers web search by default, and deferred tools are already in the
    prompt.
    """
    if entry.text("type").startswith("web_search"):
        return "web_search"
    execution = entry.get("execution") or (
        "client" if entry.get("description") or entry.get("parameters") else "server"
    )
    return _SEARCH if entry.text("type") == _SEARCH and execution != "client" else ""


def _functions(entries: Iterable[Fields]) -> Iterator[tuple[_Tool, Json]]:
    for entry in entries:
        if entry.text("type") == "namespace":
            yield from (_tool(inner, required(entry, "name")) for inner in objects(entry, "tools"))
        elif not _hosted_search(entry):
            yield _tool(entry, "")


def _tool(entry: Fields, namespace: str) -> tuple[_Tool, Json]:
    kind = entry.get("type")
    if kind == _SEARCH:
        return _Tool(_SEARCH, kind=kind), function_tool(
            _SEARCH, entry, mapping(entry, "parameters") or _TOOL_SEARCH_SCHEMA
        )
    if kind not in ("function", "custom"):
        raise unsupported(entry, "type", "only function, custom, namespace and tool_search are")
    tool = _Tool(required(entry, "name"), namespace, kind)
    if grammar := entry.object("format").text("definition"):
        entry = entry.replaced({"description": f"{entry.text('description')}\nThe grammar of input:\n{grammar}"})
    return tool, function_tool(
        tool.function, entry, _CUSTOM_TOOL_SCHEMA if kind == "custom" else mapping(entry, "parameters")
    )


def _tool_choice(fields: Fields) -> tuple[Json | str | None, set[str] | None]:
    """Return the translated ``tool_choice``, and the names of the allowed functions, or None if all are allowed."""
    if not isinstance(fields.get("tool_choice"), dict):
        return fields.choice("tool_choice", ("none", "auto", "required")), None
    choice = fields.object("tool_choice")
    if required(choice, "type", "function", "custom", _SEARCH, "allowed_tools") == "allowed_tools":
        return choice.choice("mode", ("auto", "required")), set(map(_function_name, objects(choice, "tools")))
    return {"type": "function", "function": {"name": _function_name(choice)}}, None


def _format(wanted: Fields) -> Json | None:
    kind = wanted.choice("type", ("text", "json_object", "json_schema"))
    if kind == "json_schema":
        return schema_format(wanted, "schema", strict=wanted.get("strict") is True)
    return {"type": kind} if kind == "json_object" else None


# --- responses --------------------------------------------------------------------------------------------------------


class ResponseEncoder(ReplyEncoder):
    """Encodes a ``response`` object of the Responses API, with one output item per text, reasoning or tool-call block."""

    def __init__(self, stamp: ReplyStamp, echoed: Json, tools: Mapping[str, _Tool], recent: RecentItems | None) -> None:
        super().__init__(stamp)
        self._echoed = echoed
        self._tools = tools
        self._recent = recent
        self._sequence = count()

    def frame(self, event: Json) -> bytes:
        return named_event({**event, "sequence_number": next(self._sequence)})

    def begun(self) -> list[Json]:
        return [{"type": "response.created", "response": self.document()}, self.keep_alive()]

    def keep_alive(self) -> Json:
        """Return a keep-alive event instead of a comment, for clients whose idle timeout counts only events."""
        return {"type": "response.in_progress", "response": self.document()}

    def opened(self, block: ReplyBlock) -> list[Json]:
        if block.kind == "call":
            return [self._event("output_item.added", block, item=self._item(block, "in_progress"))]
        return [
            self._event("output_item.added", block, item=self._item(block, "in_progress") | {"content": []}),
            self._event("content_part.added", block, part=self._part(block)),
        ]

    def extended(self, block: ReplyBlock, piece: str) -> list[Json]:
        if block.kind == "text":
            return [self._event("output_text.delta", block, delta=piece, logprobs=self.new_logprobs())]
        if block.kind == "reasoning":
            return [self._event("reasoning_text.delta", block, delta=piece)]
        if self._tool(block).kind == _SEARCH:  # The API has no delta events for tool search arguments.
            return []
        # A custom tool's input cannot be extracted until the enclosing JSON is complete.
        if self._tool(block).kind == "custom":
            return [self._event("custom_tool_call_input.delta", block, delta="")]
        return [self._event("function_call_arguments.delta", block, delta=piece)]

    def release(self) -> None:
        """Keep the unfinished item too, because a client refers to it after its user has stopped the response."""
        if self.blocks:
            self._keep(self.blocks[-1])

    def _keep(self, block: ReplyBlock) -> None:
        if self._recent is not None:
            without_logprobs = {"content": block.text} if block.kind == "text" else {}
            self._recent.keep(self.stamp.tenant, self._item(block, "completed") | without_logprobs)

    def closed(self, block: ReplyBlock) -> list[Json]:
        self._keep(block)
        item = self._item(block, "incomplete" if self.finish_reason == "length" else "completed")
        if block.kind != "call":
            part = self._part(block)
            events = [
                self._event(f"{part['type']}.done", block, **present(text=block.text, logprobs=part.get("logprobs"))),
                self._event("content_part.done", block, part=part),
            ]
        elif self._tool(block).kind == _SEARCH:
            events = []
        elif self._tool(block).kind == "custom":
            events = [
                self._event("custom_tool_call_input.delta", block, delta=item["input"]),
                self._event("custom_tool_call_input.done", block, input=item["input"]),
            ]
        else:
            events = [self._event("function_call_arguments.done", block, name=item["name"], arguments=block.text)]
        return [*events, self._event("output_item.done", block, item=item)]

    def ended(self) -> list[Json]:
        response = self.document()
        return [{"type": f"response.{response['status']}", "response": response}]

    def failed(self, error: Json, status: int) -> list[Json]:
        reason = {"code": "server_error" if status >= 500 else error.get("code"), "message": error.get("message")}
        response = self.document() | {"status": "failed", "error": reason}
        return [_error_event(error, status), {"type": "response.failed", "response": response}]

    def document(self) -> Json:
        status = {"": "in_progress", "length": "incomplete"}.get(self.finish_reason, "completed")
        return {
            "id": f"resp_{self.stamp.id}",
            "object": "response",
            "created_at": int(self.stamp.created),
            "model": self.stamp.model,
            "status": status,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if status == "incomplete" else None,
            "output": [self._item(block, status if block is self.blocks[-1] else "completed") for block in self.blocks],
            "usage": self._usage() if self.finish_reason else None,
            "store": False,
            **self._echoed,
        }

    def _usage(self) -> Json:
        usage = self.usage
        return {
            "input_tokens": usage.prompt_tokens,
            "input_tokens_details": {
                "cached_tokens": usage.prompt_tokens_details.cached_tokens,
                "cache_write_tokens": 0,
            },
            "output_tokens": usage.completion_tokens,
            # The API requires this field, but reasoning tokens are not counted separately.
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": usage.prompt_tokens + usage.completion_tokens,
        }

    def _event(self, kind: str, block: ReplyBlock, **fields: object) -> Json:
        event = {"type": f"response.{kind}", "output_index": block.index, **fields}
        if "item" in fields:
            return event
        return event | present(item_id=self._id(block), content_index=None if block.kind == "call" else 0)

    def _id(self, block: ReplyBlock) -> str:
        prefix = {"text": "msg", "reasoning": "rs", "call": "fc"}[block.kind]
        return f"{prefix}_{self.stamp.id}{block.index}"

    def _tool(self, block: ReplyBlock) -> _Tool:
        return self._tools.get(block.name) or _Tool(block.name)

    def _item(self, block: ReplyBlock, status: str) -> Json:
        item: Json = {"id": self._id(block), "status": status}
        if block.kind == "text":
            return item | {"type": "message", "role": "assistant", "content": [self._part(block)]}
        if block.kind == "reasoning":
            return item | {"type": "reasoning", "summary": [], "content": [self._part(block)]}
        tool = self._tool(block)
        if tool.kind == _SEARCH:
            call = {"call_id": block.call_id, "arguments": block.arguments() or {}}
            return item | {"type": "tool_search_call", "execution": "client", **call}
        item |= present(call_id=block.call_id, name=tool.name, namespace=tool.namespace or None)
        if tool.kind == "custom":
            return item | {"type": "custom_tool_call", "input": str((block.arguments() or {}).get("input", block.text))}
        return item | {"type": "function_call", "arguments": block.text}

    def _part(self, block: ReplyBlock) -> Json:
        if block.kind == "reasoning":
            return {"type": "reasoning_text", "text": block.text}
        logprobs = list(self.logprobs) if block.pieces else []
        return {"type": "output_text", "text": block.text, "annotations": [], "logprobs": logprobs}
