"""The messages of the distributed prefix cache.

* `Locate` asks which state a node has for a transcript. The reply is `Located`.
* `FetchState` requests that state from a node with the same KV layout. It arrives as `StatePiece` messages on the bulk
  connection.
* `Follow` asks whether another entry node is prefilling the same prefix. The replies are `ReadSoFar` progress reports.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.chain.messages import MAX_HOPS
from meshd.chain.prefix_cache.kv_space import KvLoad
from meshd.chain.transcript import BLOCK_TOKENS, MAX_TOKENS, Transcript
from meshd.inference.schedule import ID_BYTES
from meshd.links.codec import Count, Digest, HexSessionId, Packed, Position
from meshd.vocabulary import LayerRange, Route

# A reply to a cache lookup lists at most this many layer ranges.
MAX_REPORTED_RANGES: Final = 16


class Locate(Packed, frozen=True):
    """Asks a node how much KV state it has cached for ``transcript``."""

    KIND = "copy.locate"

    digest: Digest
    transcript: Transcript


class Located(Packed, frozen=True):
    """The reply to `Locate`: layer ranges, each with the number of positions that the node has cached.

    ``copied`` lists the ranges that the node has only as a standby. Older releases report neither that nor ``load``.
    """

    KIND = "copy.located"

    places: Annotated[list[tuple[LayerRange, Position]], Meta(max_length=MAX_REPORTED_RANGES)]
    copied: Annotated[list[LayerRange], Meta(max_length=MAX_REPORTED_RANGES)] = []  # noqa: RUF012  # msgspec copies the default
    load: KvLoad | None = None


class FetchState(Packed, frozen=True):
    """Asks a node to send its cached KV state for the token positions ``[start, end)``.

    ``layers`` is the layer range that the node has cached, and ``part`` is the subrange to send. ``session`` is a new
    id with which the node labels the chunks that it sends.
    """

    KIND = "copy.fetch"

    session: HexSessionId
    transcript: Transcript
    layers: LayerRange
    part: LayerRange
    start: Position
    end: Position


class StatePiece(Packed, frozen=True):
    """A message with one piece of KV state, as the engine exported it."""

    KIND = "copy.piece"

    piece: bytes


class Follow(Packed, frozen=True):
    """Asks an entry node for progress reports on a prefill that shares at least ``least`` tokens with a prompt."""

    KIND = "chain.follow"

    # These are the hashes of the prompt's blocks (see `leaders.py`).
    blocks: Annotated[bytes, Meta(max_length=ID_BYTES * MAX_TOKENS // BLOCK_TOKENS)]
    rank: int
    least: Position


class ReadSoFar(Packed, frozen=True):
    """A progress report for a request that is waiting for another request to prefill their common prefix.

    ``shared`` is the prefix's length in tokens, and ``read`` is how many of them ``route`` has processed. ``ready``
    tells the waiting request to start. ``route`` is empty if the prefix was found in a cache. ``heartbeat`` keeps
    changing unless the prefill stalls, even during a slow chunk, a fetch or a wait for memory.
    """

    KIND = "chain.read"

    rank: int
    shared: Position
    read: Position
    route: Annotated[Route, Meta(max_length=MAX_HOPS)]
    ready: bool
    heartbeat: Count = 0
