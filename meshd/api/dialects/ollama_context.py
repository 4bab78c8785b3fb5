"""Encodes the ``context`` of Ollama's ``/api/generate``, which a client sends back to continue a conversation.

Ollama puts token ids in this list. meshd packs the messages themselves, three bytes per integer, so no tokenizer is
needed and the next turn goes through the chat template as usual. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, Literal

import msgspec

from meshd.api.dialects.reply import Json
from meshd.api.dialects.request import invalid, system_message
from meshd.api.fields import Fields

_BYTES_PER_INTEGER: Final = 3
# The oldest turns are dropped above these limits, so that a context always fits in a request.
_MAX_BYTES: Final = 1 << 20
_MAX_MESSAGES: Final = 2000

_Messages = list[tuple[Literal["system", "user", "assistant"], str]]


def as_context(messages: Sequence[Json]) -> list[int]:
    """Encode plain-text messages as the list of integers for Ollama's ``context`` field."""
    system = [message for message in messages if message["role"] == "system"]
    turns = messages[len(system) :][-_MAX_MESSAGES:]
    sizes = accumulate(len(msgspec.json.encode(turn)) for turn in reversed(turns))
    kept = max(sum(size <= _MAX_BYTES for size in sizes) // 2, 1) * 2
    data = msgspec.json.encode([(message["role"], message["content"]) for message in (*system, *turns[-kept:])])
    data += b" " * (-len(data) % _BYTES_PER_INTEGER)
    return [int.from_bytes(data[at : at + _BYTES_PER_INTEGER]) for at in range(0, len(data), _BYTES_PER_INTEGER)]


def read_context(fields: Fields) -> list[Json]:
    """Decode the messages in a request's ``context``. Raises CallerError."""
    if not fields.get("context"):
        return []
    try:
        data = b"".join([int.to_bytes(number, _BYTES_PER_INTEGER) for number in fields.get("context")])
        return [{"role": role, "content": text} for role, text in msgspec.json.decode(data, type=_Messages)]
    except (TypeError, OverflowError, ValueError, msgspec.DecodeError):
        raise invalid(fields, "context", "that of an earlier answer of meshd") from None


def with_system(messages: Sequence[Json], system: str) -> list[Json]:
    """Return the messages with their system prompt replaced by ``system``, unless ``system`` is empty."""
    if not system:
        return list(messages)
    return [*system_message(system), *(message for message in messages if message["role"] != "system")]
