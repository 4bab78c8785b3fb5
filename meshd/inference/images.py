"""Represents the images in a prompt: their token ids, embeddings, and spans that need special attention handling.

An image consists of one or more *tiles* of embedding rows, which enter the first layer instead of token embeddings.
Each row gets an id outside any vocabulary, derived from the image's hash. Code that compares ids, such as the prefix
cache, therefore distinguishes images with no special handling. The entry node stores the rows with the ids, and appends
them to the ids of each step that includes part of an image. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final, Protocol

from msgspec import Meta, Struct, structs

from meshd.errors import CallerError
from meshd.links.codec import Position, TokenId

# Token ids from this value upwards stand for image embeddings.
FIRST_IMAGE_TOKEN_ID: Final = 1 << 30
# An image file from a client may have at most this size.
MAX_FILE_BYTES: Final = 32 << 20
# An image's embeddings may take at most this many bytes, so that they fit in one message.
MAX_IMAGE_BYTES: Final = 60 << 20
# An image tile may have at most this many tokens, so that it fits in one step with the text before it.
MAX_TILE_ROWS: Final = 2048
# A prompt may have at most this many image tiles with special attention, because every step lists their positions.
MAX_SPANS: Final = 256


class PictureSpan(Struct, frozen=True, array_like=True):
    """The positions of an image tile in a prompt, for which every stage must adapt its attention.

    If ``columns`` is set, the rows form a grid of that width and are rotated by their grid coordinates (M-RoPE, as in
    Qwen). If ``joined`` is set, all rows attend to each other (as in Gemma), so they must be computed in one pass.
    """

    start: Position
    rows: Annotated[int, Meta(ge=1, le=MAX_TILE_ROWS)]
    columns: Annotated[int, Meta(ge=0, le=MAX_TILE_ROWS)] = 0
    joined: bool = False

    @property
    def end(self) -> int:
        return self.start + self.rows


Spans = Annotated[tuple[PictureSpan, ...], Meta(max_length=MAX_SPANS)]
"""The positions of the image tiles in a prompt that need special attention handling, in order."""


class PictureLayout(Struct, frozen=True):
    """The token layout of one image. ``ids`` holds the model's marker tokens, with zeros in place of the ``tiles``."""

    ids: Annotated[tuple[TokenId, ...], Meta(min_length=1, max_length=1 << 16)]
    tiles: Annotated[tuple[PictureSpan, ...], Meta(min_length=1, max_length=MAX_SPANS)]

    def __post_init__(self) -> None:
        edges = [*(edge for tile in self.tiles for edge in (tile.start, tile.end)), len(self.ids)]
        if edges != sorted(edges):
            raise ValueError("tiles: they overlap, or lie beyond the ids")

    @property
    def rows(self) -> int:
        return sum(tile.rows for tile in self.tiles)


@dataclass(frozen=True)
class Picture:
    """A client's image file (``data``), with its token layout for the projector whose hash is ``projector``."""

    projector: str
    tenant: str
    sha256: str
    data: bytes
    layout: PictureLayout

    @cached_property
    def ids(self) -> tuple[int, ...]:
        """Return the token ids that represent the image in a prompt."""
        ids = list(self.layout.ids)
        for tile in self.layout.tiles:
            hashed = hashlib.shake_128(f"{self.projector} {self.sha256} {tile.start}".encode()).digest(4 * tile.rows)
            words = struct.unpack(f"<{tile.rows}I", hashed)
            ids[tile.start : tile.end] = (FIRST_IMAGE_TOKEN_ID + word % FIRST_IMAGE_TOKEN_ID for word in words)
        return tuple(ids)


class Vision(Protocol):
    """Encodes images with a model's vision projector, which may run on any node.

    Calls raise CallerError for an invalid image, and pass on errors from other nodes.
    """

    @property
    def sees(self) -> bool:
        """Whether the model has a vision projector, and so accepts images."""
        ...

    async def describe(self, tenant: str, data: bytes) -> Picture:
        """Decode an image file and determine its token layout. This is fast."""
        ...

    async def rows(self, picture: Picture) -> bytes:
        """Encode an image into float32 embeddings, in tile order."""
        ...


@dataclass(frozen=True, slots=True)
class Tile:
    """The float32 embeddings of one image tile, which covers ``n`` positions from ``start``."""

    start: int
    n: int
    rows: bytes | memoryview


@dataclass(frozen=True, slots=True)
class PromptImages:
    """All image tiles of a prompt in order, and the spans of those that need special attention handling."""

    tiles: tuple[Tile, ...] = ()
    spans: Spans = ()

    def __bool__(self) -> bool:
        return bool(self.tiles)

    def rows(self, start: int, end: int) -> bytes:
        """Return the embeddings of the image positions in ``[start, end)``."""
        return b"".join(
            tile.rows[max(start - tile.start, 0) * size : (end - tile.start) * size]
            for tile in self.tiles
            if tile.start < end and start < tile.start + tile.n
            for size in [len(tile.rows) // tile.n]
        )


async def place_images(
    prompt: Sequence[int], pictures: Sequence[Picture], encode: Callable[[Picture], Awaitable[bytes]]
) -> PromptImages:
    """Locate the images ``pictures`` in the prompt, and compute the embeddings of those found by calling ``encode``."""
    ids, tiles, spans = tuple(prompt), list[Tile](), list[PictureSpan]()
    for image in {each.ids: each for each in pictures}.values():
        first = image.layout.tiles[0].start
        near = (at - first for at, token in enumerate(ids) if token == image.ids[first])
        starts = [start for start in near if ids[start : start + len(image.ids)] == image.ids]
        rows = memoryview(await encode(image) if starts else b"")
        size = len(rows) // image.layout.rows
        for tile in image.layout.tiles:
            own, rows = rows[: size * tile.rows], rows[size * tile.rows :]
            tiles += [Tile(start + tile.start, tile.rows, own) for start in starts]
            if tile.columns or tile.joined:
                spans += [structs.replace(tile, start=start + tile.start) for start in starts]
    if len(spans) > MAX_SPANS:
        raise CallerError(f"the images have {len(spans)} tiles, and at most {MAX_SPANS} are allowed", param="messages")
    return PromptImages(tuple(sorted(tiles, key=_start)), tuple(sorted(spans, key=_start)))


def _start(part: Tile | PictureSpan) -> int:
    return part.start


def joined_at(spans: Spans, position: int) -> PictureSpan | None:
    """Return the image tile that contains ``position`` if it uses bidirectional attention (``joined``), or else None."""
    return next((span for span in spans if span.joined and span.start <= position < span.end), None)


def cut_before(spans: Spans, position: int) -> int:
    """Round ``position`` down so that it does not split an image tile that must be computed in one pass."""
    span = joined_at(spans, position)
    return span.start if span else position


def cut_after(spans: Spans, position: int) -> int:
    """Round ``position`` up so that it does not split an image tile that must be computed in one pass."""
    span = joined_at(spans, position - 1)
    return span.end if span else position


def pass_end(spans: Spans, start: int, block: int) -> int:
    """Return the end of the prefill pass that begins at ``start``.

    This is normally the end of the block, but an image span with bidirectional attention gets its own pass.
    """
    if span := joined_at(spans, start):
        return span.end
    return min([start - start % block + block, *(span.start for span in spans if span.joined and span.start > start)])


def rotary_positions(spans: Spans, start: int, n: int) -> Iterator[tuple[int, int, int]]:
    """Yield the M-RoPE coordinates (time, row, column) of each position.

    For text, all three are equal. An image grid advances time only by the length of its longer side, so the text after
    it has coordinates below its positions.
    """
    grids = [span for span in spans if span.columns]
    saved = passed = 0
    for position in range(start, start + n):
        while passed < len(grids) and (grid := grids[passed]).end <= position:
            saved += grid.rows - max(grid.columns, grid.rows // grid.columns)
            passed += 1
        if passed < len(grids) and (grid := grids[passed]).start <= position:
            time, (row, column) = grid.start - saved, divmod(position - grid.start, grid.columns)
            yield time, time + row, time + column
        else:
            yield position - saved, position - saved, position - saved
