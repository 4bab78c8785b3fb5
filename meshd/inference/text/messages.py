"""The messages between a daemon and its text worker. Each is a length-prefixed, tagged msgpack map.

The worker replies to a request with `Began` and then the result. Calls are strictly sequential, so there is no
multiplexing or flow control.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from meshd.inference.images import PictureLayout
from meshd.inference.pooling import TokenInput
from meshd.inference.text.grammar import Grammar
from meshd.inference.text.piece_table import PackedTokens
from meshd.inference.text.text import TemplateFacts
from meshd.links import codec

# Each message starts with its length in this format.
LENGTH: Final = struct.Struct(">I")
# An encoded message may have at most this size.
MAX_BYTES: Final = 64 << 20
TEMPORARY: Final = "temporary"
"""The command-line argument that makes a worker exit when it is idle."""


class _Tagged(Struct, tag=True):
    pass


class Encode(_Tagged):
    """Asks for the token ids of a text (`Text.encode`). The reply is `Encoded`."""

    text: str
    special: bool
    limit: int | None


class Infill(_Tagged):
    """Asks for the ids of a fill-in-the-middle prompt (`Text.infill`). The reply is `Encoded`."""

    prefix: str
    suffix: str
    limit: int | None


class Chat(_Tagged):
    """Asks the worker to apply the chat template and tokenize the result (`Text.chat`). The reply is `Encoded`."""

    messages: list[dict[str, Any]]
    variables: dict[str, Any]
    continue_final: bool
    limit: int | None
    verbatim: Mapping[str, Sequence[int]] = {}


class EncodeInputs(_Tagged):
    """Asks the worker to tokenize embedding or reranking inputs (`InputText.inputs`). The reply is `EncodedInputs`."""

    texts: list[str]
    query: str | None
    limit: int
    truncate: bool
    param: str
    first: int


class EncodedInputs(_Tagged):
    """The reply that holds the tokenized inputs for an embedding or reranking model."""

    inputs: list[TokenInput]


class ReadVocabulary(_Tagged):
    """Asks for the tokenizer's vocabulary without running the chat template, which might hang.

    The reply is `VocabularyFacts`.
    """


class CompileGrammar(_Tagged):
    """Asks for a grammar to be compiled (`Text.grammar`). The reply is `RawBytes`."""

    grammar: Grammar


class RawBytes(_Tagged):
    """The reply that holds a compiled grammar."""

    data: bytes


class DecodePicture(_Tagged):
    """Asks `chain/vision/decoder.py` to decode an image file within a memory limit. The reply is `Pixels`."""

    data: bytes
    memory_bytes: int


class Pixels(_Tagged):
    """A decoded image in row-major order, with three bytes per pixel."""

    width: int
    height: int
    rgb: bytes


class ProjectPicture(_Tagged):
    """Asks `chain/vision/encoder.py` for an image's token layout and embeddings. The reply is `Projected`."""

    pixels: Pixels
    rows: bool


class Projected(_Tagged):
    """An image's token layout, and its float32 embeddings if they were requested."""

    layout: PictureLayout
    rows: bytes


class Inspect(_Tagged):
    """Asks the worker to detect the chat template's end tokens, reasoning efforts and tool-call format.

    The reply is `TokenizerFacts`.
    """


class TextError(_Tagged):
    """The reply to a request that failed."""

    code: str
    message: str
    param: str | None = None


class Encoded(_Tagged):
    """The reply that holds the token ids of a prompt."""

    ids: list[codec.TokenId]


class Began(_Tagged):
    """The worker's acknowledgement that it has started up or has received a request.

    A crash or timeout before this message is not blamed on the request.
    """


class TokenizerFacts(_Tagged):
    """A model's end tokens, chat template capabilities and default sampling parameters."""

    eos_ids: frozenset[int]
    template: TemplateFacts
    sampling: dict[str, int | float]


class VocabularyFacts(_Tagged):
    """The bytes of each token in the vocabulary. If the model has no tokenizer, ``fault`` gives the reason."""

    tokens: PackedTokens
    facts: TokenizerFacts
    fault: str


TextRequest = (
    Encode | Infill | Chat | EncodeInputs | ReadVocabulary | CompileGrammar | Inspect | DecodePicture | ProjectPicture
)
TextAnswer = (
    Began | Encoded | EncodedInputs | RawBytes | TokenizerFacts | VocabularyFacts | TextError | Pixels | Projected
)


def pack(message: TextRequest | TextAnswer) -> bytes:
    """Encode a message with its length in front. Raises ValueError if it is too long."""
    body = codec.pack(message)
    if len(body) > MAX_BYTES:
        raise ValueError(f"a text of {len(body)} bytes is above {MAX_BYTES}")
    return LENGTH.pack(len(body)) + body


def length(prefix: bytes) -> int:
    """Decode a message's length prefix. Raises ValueError if the message is too long."""
    (size,) = LENGTH.unpack(prefix)
    if size > MAX_BYTES:
        raise ValueError(f"a message of {size} bytes is above {MAX_BYTES}")
    return int(size)
