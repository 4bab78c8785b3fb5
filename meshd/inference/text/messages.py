"""The messages between a daemon and its text worker: one request, one answer, each a length and a tagged msgpack map.

Calls are short and strictly sequential, so there are no streams and no credit.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from msgspec import Struct

from meshd.inference.text.grammar import AnswerGrammar
from meshd.inference.text.text import TemplateFacts
from meshd.links import codec

LENGTH: Final = struct.Struct(">I")
MAX_BYTES: Final = 64 << 20


class _Tagged(Struct, tag=True):
    pass


class Encode(_Tagged):
    """`Text.encode`. The answer is `Encoded`."""

    text: str
    special: bool


class Chat(_Tagged):
    """`Text.chat`. The answer is `Encoded`."""

    messages: list[dict[str, Any]]
    variables: dict[str, Any]


class Decode(_Tagged):
    """`Text.decode` for several lists of ids, each with its ``markup``. The answer is `Decoded`."""

    lists: list[tuple[list[int], bool]]


class ReadPiece(_Tagged):
    """`Text.piece`. The answer is `RawBytes`."""

    token: int


class CompileGrammar(_Tagged):
    """`Text.grammar`. The answer is `RawBytes`."""

    grammar: AnswerGrammar


class RawBytes(_Tagged):
    """A token's bytes, or a compiled grammar."""

    data: bytes


class Inspect(_Tagged):
    """Runs the chat template to find its end tokens, reasoning efforts and tool format. The answer is `TokenizerFacts`."""


class TextError(_Tagged):
    """The answer to a request that failed."""

    code: str
    message: str
    param: str | None = None


class Encoded(_Tagged):
    """Token ids."""

    ids: list[codec.TokenId]


class Decoded(_Tagged):
    """For each list of ids, its text or its error."""

    texts: list[str | TextError]


class TokenizerFacts(_Tagged):
    """What is known of the tokenizer and its template. A worker also sends this unasked when it has started."""

    eos_ids: frozenset[int]
    template: TemplateFacts
    sampling: dict[str, int | float]


TextRequest = Encode | Chat | Decode | ReadPiece | CompileGrammar | Inspect
TextAnswer = Encoded | Decoded | RawBytes | TokenizerFacts | TextError


def pack(message: TextRequest | TextAnswer) -> bytes:
    """Encode a message with its length in front. Raises ValueError if it is too long."""
    body = codec.pack(message)
    if len(body) > MAX_BYTES:
        raise ValueError(f"a text of {len(body)} bytes is above {MAX_BYTES}")
    return LENGTH.pack(len(body)) + body


def length(prefix: bytes) -> int:
    """The length of the message behind ``prefix``. Raises ValueError if it is too long."""
    (size,) = LENGTH.unpack(prefix)
    if size > MAX_BYTES:
        raise ValueError(f"a message of {size} bytes is above {MAX_BYTES}")
    return int(size)
