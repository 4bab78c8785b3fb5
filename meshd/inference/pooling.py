"""The interface of an engine that runs an embedding or reranking model (`models/gguf/embedder.py`).

Such an engine keeps no state and never batches two calls together, so a call can be retried on any replica. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, Protocol, runtime_checkable

from msgspec import Meta, Struct

from meshd.links.codec import MAX_POSITION, Packed, Position

MAX_BATCH_INPUTS: Final = 64
# Each value of an embedding is a float32 of this many bytes.
VALUE_BYTES: Final = 4


class TokenInput(Struct, frozen=True, array_like=True):
    """A tokenized text or text pair, as int32 little-endian ``ids``.

    ``second`` is the position at which a pair's second text begins, or 0 for a single text.
    """

    ids: Annotated[bytes, Meta(min_length=4, max_length=4 * MAX_POSITION)]
    second: Position = 0

    def __post_init__(self) -> None:
        if len(self.ids) % 4:
            raise ValueError("ids: not a whole number of int32")

    @property
    def tokens(self) -> int:
        return len(self.ids) // 4


class PoolInputs(Packed, frozen=True):
    """Asks an embedding model for the embedding or score of each input.

    Tenants are served round-robin. ``probing`` is set when peers verify this node. The result is then the pooled hidden
    state before the model's head, truncated or padded to the hidden size.
    """

    KIND = "embed.pool"

    inputs: Annotated[tuple[TokenInput, ...], Meta(min_length=1, max_length=MAX_BATCH_INPUTS)]
    tenant: Annotated[str, Meta(max_length=256)] = ""
    probing: bool = False
    progress: bool = False  # If true, a peer may send `PoolProgress` messages before the result.


class PoolProgress(Packed, frozen=True):
    """Tells the entry node that the engine in which its batch is queued has computed more inputs."""

    KIND = "embed.progress"


@runtime_checkable
class Pooling(Protocol):
    """The interface of an `Engine` that runs an embedding model (`EngineInfo.pools`). Such an engine cannot generate."""

    async def pool(self, ask: PoolInputs) -> bytes:
        """Compute each input's embedding or score, and return them concatenated as little-endian float32.

        Raises BadTensor, ContextLengthExceeded or Busy.
        """
        ...


@runtime_checkable
class InputText(Protocol):
    """The additional interface of an embedding model's tokenizer, which tokenizes single texts and text pairs."""

    async def inputs(
        self, texts: Sequence[str], *, query: str | None, limit: int, truncate: bool, param: str, first: int
    ) -> Sequence[TokenInput]:
        """Tokenize each text, paired with ``query`` if one is given.

        An input longer than ``limit`` is truncated if ``truncate`` is set, and otherwise raises ContextLengthExceeded.
        Error messages number the texts from ``param[first]``.
        """
        ...


def probe_inputs(ids: bytes, count: int) -> tuple[TokenInput, ...]:
    """Return the ``count`` longest prefixes of a reference prompt, as inputs for verifying an embedding model.

    Their pooled outputs take the place of the last hidden states that are compared for a generative model.
    """
    return tuple(TokenInput(ids[: len(ids) - 4 * left]) for left in reversed(range(count)))
