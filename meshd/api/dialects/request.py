"""Helpers that translate other APIs' requests into chat completion requests. This module does no I/O.

Invalid input raises CallerError, which uses the client's original field name.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final

from meshd.api.attachments.blocks import Attachment, Part, read_content, read_images
from meshd.api.attachments.notes import Notes
from meshd.api.dialects.reply import Json, ReplyEncoder
from meshd.api.fields import Fields, shown
from meshd.api.parsing.parameters import BUDGET_PARAMETERS
from meshd.api.parsing.structured import STRUCTURE_PARAMETERS
from meshd.errors import CallerError, UnsupportedParameter

# A list in a request, such as its messages or tools, may have at most this many items.
MAX_ITEMS: Final = 4096
# Clients of other APIs also send these chat completion fields, usually through ``extra_body``.
TEMPLATE_FIELDS: Final = ("chat_template_kwargs", "enable_thinking", *BUDGET_PARAMETERS)
SAMPLING_FIELDS: Final = (
    *("temperature", "top_p", "top_k", "min_p", "seed", "stop", "logit_bias", "min_tokens", "ignore_eos"),
    *("presence_penalty", "frequency_penalty", "repetition_penalty", "repeat_penalty", "repeat_last_n"),
    *STRUCTURE_PARAMETERS,
)


@dataclass(frozen=True, slots=True)
class Translation:
    """A translated request, and the encoder for its response.

    ``names`` maps fields of ``body`` to the client's names, for error messages. ``ignored`` goes into
    ``X-Mesh-Ignored``.
    """

    body: Json
    encoder: ReplyEncoder
    names: Mapping[str, str] = field(default_factory=dict)
    ignored: tuple[str, ...] = ()


def present(**values: Any) -> Json:
    """Return the keyword arguments that are not None, as a dict."""
    return {name: value for name, value in values.items() if value is not None}


def copied(fields: Fields, *names: str) -> Json:
    """Return the named fields unchanged. The chat completion handler validates them later."""
    return {name: fields.get(name) for name in names if fields.given(name)}


def invalid(fields: Fields, name: str, expected: str) -> CallerError:
    """Return the error for a field with an invalid value. ``expected`` describes the valid values."""
    param = fields.param(name)
    return CallerError(f"{param} must be {expected}, not {shown(fields.get(name))}", param=param)


def unsupported(fields: Fields, name: str, advice: str) -> UnsupportedParameter:
    """Return the error for a field value that meshd does not support."""
    param = fields.param(name)
    return UnsupportedParameter(f"{param} = {shown(fields.get(name))} is not supported here: {advice}", param=param)


def refuse(fields: Fields, advice: str, *names: str) -> None:
    """Raise UnsupportedParameter if one of the fields is set and not empty."""
    for name in names:
        if fields.get(name):
            raise unsupported(fields, name, advice)


def required(fields: Fields, name: str, *options: str) -> str:
    """Return the field ``name``, which must be a non-empty string and, if ``options`` are given, one of them."""
    value = fields.text(name)
    if not value or (options and value not in options):
        raise invalid(fields, name, " or ".join(options) or "a non-empty string")
    return value


def mapping(fields: Fields, name: str) -> Json | None:
    """Return the JSON object in the field ``name`` as a dict, or None if the field is absent."""
    value = fields.get(name)
    if value is None or isinstance(value, dict):
        return value
    raise invalid(fields, name, "an object")


def objects(fields: Fields, name: str, most: int = MAX_ITEMS) -> list[Fields]:
    """Return a field's list of objects, which may have up to ``most`` items."""
    return fields.objects(name, most)


def plain_text(fields: Fields, name: str, notes: Notes) -> str:
    """Flatten a content field to a string, with one paragraph per part and a placeholder for each file."""
    return paragraphs(read_content(fields, name, notes), notes)


def paragraphs(parts: Sequence[Part], notes: Notes) -> str:
    """Join content parts as paragraphs for a text-only field, replacing each file with a placeholder note."""
    return "\n\n".join(part if isinstance(part, str) else notes.for_kind(part.kind, part.param) for part in parts)


def content_of(fields: Fields, name: str, notes: Notes) -> str | list[Json]:
    """Convert the field ``name``, together with any attached images, to the ``content`` of a chat message."""
    return joined_parts([*read_images(fields), *read_content(fields, name, notes)])


def joined_parts(parts: Sequence[Part]) -> str | list[Json]:
    """Join content parts into a string or, if they include files, into a list of content blocks.

    Consecutive text parts are joined as paragraphs.
    """
    if all(isinstance(part, str) for part in parts):
        return "\n\n".join(map(str, parts))
    content: list[Json] = []
    for is_text, run in groupby(parts, key=lambda part: isinstance(part, str)):
        if is_text:
            content.append({"type": "text", "text": "\n\n".join(map(str, run))})
        else:
            content += [part.as_block() for part in run if isinstance(part, Attachment)]
    return content


def system_message(text: str) -> list[Json]:
    """Return a list with one system message, or an empty list if ``text`` is empty."""
    return [{"role": "system", "content": text}] if text else []


def continuing(messages: list[Json]) -> Json:
    """Return the ``prefill_assistant`` field if the last message is the assistant's, so that the model continues it."""
    return {"prefill_assistant": True} if messages and messages[-1]["role"] == "assistant" else {}


def function_tool(name: str, tool: Fields, parameters: Json | None) -> Json:
    """Return a function definition for the ``tools`` list of a chat completion request."""
    described = present(description=tool.text("description") or None, parameters=parameters)
    return {"type": "function", "function": {"name": name, **described, **present(strict=tool.flag("strict") or None)}}


def tool_call(call_id: str, name: str, arguments: object) -> Json:
    """Return an entry of an assistant message's ``tool_calls``."""
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": text}}


def schema_format(fields: Fields, name: str, *, strict: bool = False) -> Json:
    """Return the ``response_format`` for the JSON schema in a field."""
    if not isinstance(fields.get(name), dict):
        raise invalid(fields, name, "a JSON schema")
    return {
        "type": "json_schema",
        "json_schema": {"name": "answer", "schema": fields.get(name), **present(strict=strict or None)},
    }


def streaming(stream: bool) -> Json:
    """Return the fields that enable streaming. Usage is always requested, because every translated API reports it."""
    return {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
