"""Pictures within a prompt: their ids, their rows, and the positions that attention treats otherwise than text. Pure.

A picture is one or more *tiles* of rows, which enter the first layer in place of embeddings. Each row has an id beyond any
vocabulary, made of the picture's hash. So whatever compares ids, such as the prefix cache, tells pictures apart without knowing
of them. The entry keeps the rows as it keeps the ids, and sends them behind the ids of each step that has some.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Final

from msgspec import Meta, Struct

from meshd.links.codec import Position

FIRST_PICTURE_ID: Final = 1 << 30
MAX_TILE_ROWS: Final = 2048  # with the text before it, a tile fits one step
MAX_SPANS: Final = 256  # they travel with every step


class Span(Struct, frozen=True, array_like=True):
    """A tile that every stage must know of. With ``columns``, its rows lie on a grid so wide, and are rotated by their place
    on it (M-RoPE, as in Qwen). If ``joined``, its rows all attend to each other (as in Gemma), so they take one pass."""

    start: Position
    rows: Annotated[int, Meta(ge=1, le=MAX_TILE_ROWS)]
    columns: Annotated[int, Meta(ge=0, le=MAX_TILE_ROWS)] = 0
    joined: bool = False

    @property
    def end(self) -> int:
        return self.start + self.rows


Spans = Annotated[tuple[Span, ...], Meta(max_length=MAX_SPANS)]
"""A prompt's spans, in order."""


@dataclass(frozen=True, slots=True)
class Tile:
    """The float32 rows of the ``n`` positions from ``start`` on."""

    start: int
    n: int
    rows: bytes | memoryview


@dataclass(frozen=True, slots=True)
class PromptPictures:
    """All tiles of a prompt, in order, and the spans among them."""

    tiles: tuple[Tile, ...] = ()
    spans: Spans = ()

    def __bool__(self) -> bool:
        return bool(self.tiles)

    def rows(self, start: int, end: int) -> bytes:
        """The rows of those positions in ``[start, end)`` that belong to pictures."""
        return b"".join(
            tile.rows[max(start - tile.start, 0) * size : (end - tile.start) * size]
            for tile in self.tiles
            if tile.start < end and start < tile.start + tile.n
            for size in [len(tile.rows) // tile.n]
        )


def picture_ids(key: bytes, n: int) -> list[int]:
    """The ids of the ``n`` rows of the picture with this hash."""
    words = struct.unpack(f"<{n}I", hashlib.shake_128(key).digest(4 * n))
    return [FIRST_PICTURE_ID + word % FIRST_PICTURE_ID for word in words]


def joined_at(spans: Spans, position: int) -> Span | None:
    """The joined span that has this position."""
    return next((span for span in spans if span.joined and span.start <= position < span.end), None)


def cut_before(spans: Spans, position: int) -> int:
    """The last position up to this one at which no joined span is cut."""
    span = joined_at(spans, position)
    return span.start if span else position


def cut_after(spans: Spans, position: int) -> int:
    """The first position from this one on at which no joined span is cut."""
    span = joined_at(spans, position - 1)
    return span.end if span else position


def pass_end(spans: Spans, start: int, block: int) -> int:
    """Where a prompt's pass from ``start`` ends: with its block, except that a joined span has a pass to itself."""
    if span := joined_at(spans, start):
        return span.end
    return min([start - start % block + block, *(span.start for span in spans if span.joined and span.start > start)])


def rotary_positions(spans: Spans, start: int, n: int) -> Iterator[tuple[int, int, int]]:
    """The time, row and column by which M-RoPE rotates each position. Text has the same number thrice. A grid takes as much time
    as its longer side, so the text behind it has smaller numbers than its positions."""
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
