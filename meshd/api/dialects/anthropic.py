"""Translates Anthropic's Messages API: ``/v1/messages`` and its ``count_tokens``. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from meshd.api.attachments.blocks import read_block, read_images
from meshd.api.attachments.notes import Notes, is_under_way
from meshd.api.dialects.reply import BlockKind, Json, ReplyBlock, ReplyEncoder, ReplyStamp, named_event
from meshd.api.dialects.request import (
    MAX_ITEMS,
    SAMPLING_FIELDS,
    TEMPLATE_FIELDS,
    Translation,
    content_of,
    continuing,
    copied,
    function_tool,
    invalid,
    joined_parts,
    mapping,
    objects,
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
from meshd.api.fields import Fields
from meshd.api.http.sse import ErrorFormat
from meshd.api.parsing.conversation import without_billing_line
from meshd.api.parsing.parameters import BUDGET_PARAMETERS, SWITCH_OFF_ONLY

_ERROR_TYPES: Final = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
# Any of these request fields enables reasoning.
_THINKING_SWITCHES: Final = ("enable_thinking", "thinking", *BUDGET_PARAMETERS)
# This content block is prepended to a tool result that has ``is_error`` set.
_ERROR: Final = {"type": "text", "text": "Error:"}
# This maps OpenAI's finish reasons to Anthropic's stop reasons.
_STOP_REASONS: Final = {"length": "max_tokens", "tool_calls": "tool_use"}
# This maps each kind of output block to Anthropic's delta type and the field that holds the delta's text.
_DELTAS: Final = {
    "text": ("text_delta", "text"),
    "reasoning": ("thinking_delta", "thinking"),
    "call": ("input_json_delta", "partial_json"),
}


def _error(error: Json, status: int) -> Json:
    kind = _ERROR_TYPES.get(status, "invalid_request_error" if status < 500 else "api_error")
    # Agents compact their history when an error contains this exact phrase from Anthropic's API.
    prefix = "prompt is too long: " if error.get("code") == "context_length_exceeded" else ""
    return {"type": "error", "error": {"type": kind, "message": f"{prefix}{error.get('message')}"}}


ERRORS: Final = ErrorFormat(_error, lambda error, status: named_event(_error(error, status)))

# --- requests ---------------------------------------------------------------------------------------------------------


def read_messages(fields: Fields, stamp: ReplyStamp) -> Translation:
    """Translate ``POST /v1/messages``. Raises CallerError."""
    body, ignored = read_prompt(fields)
    body |= copied(fields, "max_tokens", *SAMPLING_FIELDS)
    body |= present(stop=fields.get("stop_sequences")) | streaming(fields.flag("stream"))
    names = {"stop": "stop_sequences"}
    for parent, name in ((fields, "output_format"), (fields.object("output_config"), "format")):
        if parent.given(name):
            required(parent.object(name), "type", "json_schema")
            body["response_format"] = schema_format(parent.object(name), "schema")
            names["response_format"] = parent.param(name)
    # Some models always reason. Requests with tools receive that reasoning, because the client must send it back with
    # the tool result.
    encoder = MessageEncoder(stamp, shows_reasoning=_wants_thinking(fields) or "tools" in body)
    return Translation(body, encoder, names, ignored)


def read_prompt(fields: Fields) -> tuple[Json, tuple[str, ...]]:
    """Translate only the fields that determine the prompt, which are all that ``count_tokens`` needs.

    Return the translated body and the names of the ignored fields. Raises CallerError.
    """
    refuse(fields, "the client has to run its tools", "mcp_servers", "container")
    given = objects(fields, "messages")
    notes = Notes(under_way=is_under_way(given))
    turns = [message for _, turn in notes.each_turn(given) for message in _turn(turn, notes)]
    if not turns:
        raise invalid(fields, "messages", "a list of at least one message")
    body = (
        copied(fields, "model", *TEMPLATE_FIELDS)
        | continuing(turns)
        | _tool_choice(fields)
        | present(
            messages=[*system_message(without_billing_line(plain_text(fields, "system", notes))), *turns],
            tools=_tools(fields, notes) or None,
            thinking=mapping(fields, "thinking"),
            reasoning_effort=fields.object("output_config").text("effort") or None,
        )
    )
    if not _wants_thinking(fields):
        # Reasoning is disabled through this field, because the first meshd release rejects chat template variables.
        body.setdefault("thinking", SWITCH_OFF_ONLY)
    return body, notes.names


def _wants_thinking(fields: Fields) -> bool:
    """Return whether the request enables reasoning, which is off by default in Anthropic's API."""
    if fields.given("thinking"):
        return bool(fields.object("thinking").get("type") != "disabled")
    variables = fields.object("chat_template_kwargs")
    is_switched_on = any(holder.get(name) for holder in (fields, variables) for name in _THINKING_SWITCHES)
    return is_switched_on or bool(fields.object("output_config").text("effort"))


def _turn(turn: Fields, notes: Notes) -> list[Json]:
    """Convert one Anthropic turn to chat messages: one per tool result, followed by one for the remaining content."""
    role = required(turn, "role", "user", "assistant", "system")
    content = turn.get("content")
    if not isinstance(content, str | list) and not notes.in_history:
        raise invalid(turn, "content", "a string or a list of blocks")
    if not isinstance(content, list):
        return [{"role": role, "content": content_of(turn, "content", notes)}]
    if len(content) > MAX_ITEMS:
        raise invalid(turn, "content", f"a list of at most {MAX_ITEMS} blocks")
    parts = read_images(turn)
    thoughts, calls, results = [], [], []
    for at, given in enumerate(content):
        param = turn.param(f"content[{at}]")
        block = Fields(given if isinstance(given, dict) else {}, f"{param}.")
        match role, block.get("type"):
            case "assistant", "thinking" | "redacted_thinking":
                thoughts.append(plain_text(block, "thinking", notes))
            case "assistant", "tool_use":
                calls.append(tool_call(block.text("id"), block.text("name"), block.get("input") or {}))
            case "user", "tool_result":
                notes.under_way = True
                results.append(_result(block, notes))
            case _, "thinking" | "redacted_thinking" | "tool_use" | "tool_result" if not notes.in_history:
                raise unsupported(block, "type", "send text, a user's tool_result, an assistant's thinking or tool_use")
            case _:
                parts += read_block(given, param, notes)
    if results and not parts:
        return results
    more = present(reasoning_content="".join(thoughts) or None, tool_calls=calls or None)
    return [*results, {"role": role, "content": joined_parts(parts), **more}]


def _result(block: Fields, notes: Notes) -> Json:
    content = content_of(block, "content", notes)
    if block.flag("is_error"):
        content = f"Error: {content}" if isinstance(content, str) else [_ERROR, *content]
    return {"role": "tool", "tool_call_id": block.text("tool_use_id"), "content": content}


def _tools(fields: Fields, notes: Notes) -> list[Json]:
    tools = []
    for tool in objects(fields, "tools"):
        # Skip the tool search tool. The model does not need it, because meshd puts all tool definitions in the prompt.
        if tool.text("type").startswith("tool_search_tool"):
            notes.name("tools.tool_search")
        else:
            tools.append(_tool(tool))
    return tools


def _tool(tool: Fields) -> Json:
    if tool.text("type").startswith(("web_search", "web_fetch")):
        raise unsupported(
            tool, "type", "meshd cannot search or fetch the web, so the client needs a tool of its own for that"
        )
    if tool.get("type") not in (None, "custom"):
        raise unsupported(tool, "type", "a tool needs its own input_schema")
    return function_tool(required(tool, "name"), tool, mapping(tool, "input_schema"))


def _tool_choice(fields: Fields) -> Json:
    if not fields.given("tool_choice"):
        return {}
    choice = fields.object("tool_choice")
    kind = required(choice, "type", "auto", "any", "tool", "none")
    serial = {"parallel_tool_calls": False} if choice.flag("disable_parallel_tool_use") else {}
    if kind == "tool":
        return {"tool_choice": {"type": "function", "function": {"name": required(choice, "name")}}, **serial}
    return {"tool_choice": "required" if kind == "any" else kind, **serial}


# --- responses --------------------------------------------------------------------------------------------------------


class MessageEncoder(ReplyEncoder):
    """Encodes an Anthropic ``message``. Streams report usage in ``message_delta``, because it arrives last."""

    def __init__(self, stamp: ReplyStamp, *, shows_reasoning: bool = True) -> None:
        super().__init__(stamp)
        self._shows_reasoning = shows_reasoning

    def _extend(self, kind: BlockKind, piece: str | None) -> Iterator[Json]:
        if kind != "reasoning" or self._shows_reasoning:
            yield from super()._extend(kind, piece)
        elif piece:
            yield self.keep_alive()

    def begun(self) -> list[Json]:
        return [{"type": "message_start", "message": self.document()}]

    def keep_alive(self) -> Json:
        return {"type": "ping"}

    def opened(self, block: ReplyBlock) -> list[Json]:
        return [{"type": "content_block_start", "index": block.index, "content_block": _content(block)}]

    def extended(self, block: ReplyBlock, piece: str) -> list[Json]:
        kind, name = _DELTAS[block.kind]
        return [{"type": "content_block_delta", "index": block.index, "delta": {"type": kind, name: piece}}]

    def closed(self, block: ReplyBlock) -> list[Json]:
        return [{"type": "content_block_stop", "index": block.index}]

    def ended(self) -> list[Json]:
        return [{"type": "message_delta", "delta": self._stop(), "usage": self._usage()}, {"type": "message_stop"}]

    def failed(self, error: Json, status: int) -> list[Json]:
        return [_error(error, status)]

    def document(self) -> Json:
        return {
            "id": f"msg_{self.stamp.id}",
            "type": "message",
            "role": "assistant",
            "model": self.stamp.model,
            "content": [_content(block) for block in self.blocks],
            **self._stop(),
            "usage": self._usage(),
        }

    def _stop(self) -> Json:
        reason = _STOP_REASONS.get(self.finish_reason, "stop_sequence" if self.stop_string else "end_turn")
        return {"stop_reason": reason if self.finish_reason else None, "stop_sequence": self.stop_string}

    def _usage(self) -> Json:
        cached = self.usage.prompt_tokens_details.cached_tokens
        return {
            # In Anthropic's API, the three input counts add up to the prompt length.
            "input_tokens": self.usage.prompt_tokens - cached,
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": cached,
            "output_tokens": self.usage.completion_tokens,
        }


def _content(block: ReplyBlock) -> Json:
    if block.kind == "call":
        # If the model generated invalid JSON arguments, wrap the raw text in an object instead of sending empty
        # arguments. The client's tool then rejects the call, and the model can retry.
        arguments = block.arguments()
        given = {"invalid_json": block.text} if arguments is None else arguments
        return {"type": "tool_use", "id": block.call_id, "name": block.name, "input": given}
    if block.kind == "reasoning":
        return {"type": "thinking", "thinking": block.text, "signature": ""}
    return {"type": "text", "text": block.text}
