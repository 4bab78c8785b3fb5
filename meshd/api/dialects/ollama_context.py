"""The ``context`` of Ollama's ``/api/generate``: numbers that a client sends back to go on with a conversation. Pure.

Ollama's are token ids. Ours spell the messages, three bytes in each number. So they need no tokenizer, and the next turn passes
the chat template like any other.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, Literal

import msgspec

from meshd.api.dialects.reply import Json
from meshd.api.dialects.request import invalid, system_message
from meshd.api.fields import Fields

_WIDTH: Final = 3
# The oldest turns go beyond these, so that a request can always hold a context.
_MOST_BYTES: Final = 1 << 20
_MOST_MESSAGES: Final = 2000

_Messages = list[tuple[Literal["system", "user", "assistant"], str]]


def as_context(messages: Sequence[Json]) -> list[int]:
    """Encode messages of plain text as the numbers of a ``context``."""
    system = [message for message in messages if message["role"] == "system"]
    turns = messages[len(system) :][-_MOST_MESSAGES:]
    sizes = accumulate(len(msgspec.json.encode(turn)) for turn in reversed(turns))
    kept = max(sum(size <= _MOST_BYTES for size in sizes) // 2, 1) * 2
    data = msgspec.json.encode([(message["role"], message["content"]) for message in (*system, *turns[-kept:])])
    data += b" " * (-len(data) % _WIDTH)
    return [int.from_bytes(data[at : at + _WIDTH]) for at in range(0, len(data), _WIDTH)]


def read_context(fields: Fields) -> list[Json]:
    """The messages of a request's ``context``. Raises CallerError."""
    if not fields.get("context"):
        return []
    try:
        data = b"".join([int.to_bytes(number, _WIDTH) for number in fields.get("context")])
        return [{"role": role, "content": text} for role, text in msgspec.json.decode(data, type=_Messages)]
    except (TypeError, OverflowError, ValueError, msgspec.DecodeError):
        raise invalid(fields, "context", "that of an earlier answer of meshd") from None


def with_system(messages: Sequence[Json], system: str) -> list[Json]:
    """Return a context's messages, with the request's ``system`` in place of their own."""
    if not system:
        return list(messages)
    return [*system_message(system), *(message for message in messages if message["role"] != "system")]
