"""Converts a chat request's ``messages`` into the form that chat templates expect, with one string per message."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from meshd.api.attachments.blocks import Attachment, Part, read_block, read_content, read_images
from meshd.api.attachments.files import ReadPdf, document_text
from meshd.api.attachments.images import MAX_IMAGES, RequestImages
from meshd.api.attachments.notes import Notes, is_under_way
from meshd.api.fields import Fields, shown
from meshd.api.parsing.presets import is_instruction
from meshd.api.parsing.tools import check_call_count, read_calls
from meshd.errors import CallerError, ContextLengthExceeded, UnsupportedParameter
from meshd.inference.text.tool_formats import ChatMessage

MAX_MESSAGES: Final = 4096
# This limits the total text extracted from a request's files, because a small PDF can expand to megabytes and a request
# can repeat it.
MAX_DOCUMENT_CHARS: Final = 16 << 20
ROLES: Final = ("system", "user", "assistant", "developer", "tool")
_REASONING_BLOCK_TYPES: Final = ("thinking", "reasoning")
# Claude Code adds a billing line with this prefix to its system prompt.
_BILLING: Final = "x-anthropic-billing-header:"
# This matches the whole billing line. Some API gateways join text blocks without a line break, so the match ends after
# the last NAME=VALUE pair.
_BILLING_LINE: Final = re.compile(rf"^{_BILLING}(?:(?: *+[\w.-]++=[^;\s]*+;?)++ *|.*)[\r\n]*", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class _Turn:
    """A chat message, split into its content ``parts`` and its other fields."""

    message: Mapping[str, Any]
    parts: Sequence[Part]


async def read_messages(value: object, notes: Notes, pictures: RequestImages, read_pdf: ReadPdf) -> list[ChatMessage]:
    """Return the messages with their content as plain text. Raises CallerError or an error from ``read_pdf``."""
    if not isinstance(value, list) or not 0 < len(value) <= MAX_MESSAGES:
        raise CallerError(f"messages must be a list of 1 to {MAX_MESSAGES} messages", param="messages")
    check_call_count(value)
    notes.under_way = is_under_way(Fields(item) for item in value if isinstance(item, dict))
    names: dict[str, str] = {}
    turns = [_turn(item, f"messages[{at}]", names, notes) for at, item in notes.each_turn(value)]
    turns = [kept for turn in turns if (kept := _strip_billing_line(turn))] or turns
    roles = [turn.message["role"] for turn in turns]
    # A user message directly after a tool result is not treated as new input, because some agents put the tool's image
    # there.
    question = len(turns) - 1 if roles[-1] == "user" and roles[-2:-1] != ["tool"] else None
    images_left = sum(_is_image(part) for turn in turns for part in turn.parts)
    document_chars = 0
    messages: list[ChatMessage] = []
    for at, turn in enumerate(turns):
        texts = []
        for index, part in enumerate(turn.parts):
            # Text parts are separated by newlines. Images get no separator, as in llama-server.
            if index and not _is_image(part) and not _is_image(turn.parts[index - 1]):
                texts.append("\n")
            if isinstance(part, str):
                texts.append(part)
            elif part.is_image:
                is_surplus = images_left > MAX_IMAGES
                place = f"{at}n{index}n"
                texts.append(
                    pictures.mark(part, place, notes, role=roles[at], asked=at == question, surplus=is_surplus)
                )
                images_left -= 1
            else:
                texts.append(await document_text(part, notes, read_pdf))
                document_chars += len(texts[-1])
                if document_chars > MAX_DOCUMENT_CHARS:
                    raise ContextLengthExceeded(
                        f"the files in messages have more than {MAX_DOCUMENT_CHARS} characters", param="messages"
                    )
        messages.append({**turn.message, "content": "".join(texts)})
    return messages


def without_billing_line(instructions: str) -> str:
    """Return a system prompt without Claude Code's billing line, which varies and so would defeat the prefix cache."""
    return _BILLING_LINE.sub("", instructions, count=1) if _BILLING in instructions else instructions


def _strip_billing_line(turn: _Turn) -> _Turn | None:
    """Remove the billing line from a system message, and drop parts that become empty. Return None if none remain."""
    if not is_instruction(turn.message) or not turn.parts:
        return turn
    rests = (without_billing_line(part) if isinstance(part, str) else part for part in turn.parts)
    parts = [rest for rest, part in zip(rests, turn.parts, strict=True) if rest or not part]
    return _Turn(turn.message, parts) if parts else None


def _is_image(part: Part) -> bool:
    return isinstance(part, Attachment) and part.is_image


def _turn(item: object, param: str, names: dict[str, str], notes: Notes) -> _Turn:
    """Validate one message, and return it with the parts of its content.

    ``names`` maps call ids to tool names, for templates that print the name next to the tool's result.
    """
    if not isinstance(item, dict):
        raise CallerError(f"{param} must be an object with role and content, not {shown(item)}", param=param)
    role = item.get("role")
    if role == "function" or item.get("function_call"):
        raise UnsupportedParameter(f"{param}: functions are not supported; use tools", param=param)
    if role not in ROLES:
        raise CallerError(f"{param}.role must be one of {', '.join(ROLES)}, not {shown(role)}", param=f"{param}.role")
    fields = Fields(item, f"{param}.")
    message: dict[str, Any] = {"role": role}
    if item.get("tool_calls"):
        if role != "assistant":
            raise CallerError(f"{param}.tool_calls needs the role assistant", param=f"{param}.tool_calls")
        message["tool_calls"] = read_calls(fields)
        names.update({call["id"]: call["function"]["name"] for call in message["tool_calls"]})
    if role == "tool":
        call_id = fields.text("tool_call_id")
        message.update(tool_call_id=call_id, name=fields.text("name") or names.get(call_id, ""))
    if role == "assistant":
        return _assistant_turn(fields, message, notes)
    parts = [*read_images(fields), *read_content(fields, "content", notes)]
    if not parts and not fields.given("content") and role != "tool" and not notes.in_history:
        raise CallerError(f"{param}.content must be a string, not null", param=f"{param}.content")
    return _Turn(message, parts)


def _assistant_turn(fields: Fields, message: dict[str, Any], notes: Notes) -> _Turn:
    """Parse an assistant message, including its reasoning.

    Reasoning can be a separate field or content blocks. It is kept because some templates include it in the prompt.
    """
    content = fields.get("content")
    reasoning = fields.get("reasoning_content") or fields.get("reasoning")
    reasoning_parts = [reasoning] if isinstance(reasoning, str) else []
    parts = read_images(fields)
    for at, block in enumerate(content if isinstance(content, list) else [content or fields.get("refusal") or ""]):
        param = fields.param(f"content[{at}]")
        if isinstance(block, dict) and block.get("type") in _REASONING_BLOCK_TYPES:
            thought = block.get(block["type"]) or block.get("text")
            written = read_content(Fields({"thought": thought}, f"{param}."), "thought", notes)
            reasoning_parts += [part for part in written if isinstance(part, str)]
        else:
            parts += read_block(block, param, notes)
    if reasoning_parts:
        message["reasoning_content"] = "".join(reasoning_parts)
    return _Turn(message, parts)
