"""The messages with which an entry has a picture encoded. Pure.

The entry opens a stream with `Look`. If the other node does not know the picture, it says `Unknown` and gets the `PictureFile`.
It says `Working` every second, and at last `Seen` or `BadPicture`.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.inference.pictures import MAX_FILE_BYTES, PictureLayout
from meshd.links.codec import Packed

_Name = Annotated[str, Meta(max_length=128)]
BEAT_S: Final = 1.0


class Look(Packed, frozen=True):
    """Asks for the layout of the picture with the hash ``sha256``, and perhaps for its ``rows``."""

    KIND = "vision.look"

    projector: _Name
    tenant: _Name
    sha256: _Name
    rows: bool = False


class Unknown(Packed, frozen=True):
    """The answer of a node that does not know the picture, and asks for its file."""

    KIND = "vision.unknown"


class PictureFile(Packed, frozen=True):
    """The picture as the caller sent it."""

    KIND = "vision.file"

    data: Annotated[bytes, Meta(max_length=MAX_FILE_BYTES)]


class Working(Packed, frozen=True):
    """Tells the entry that the picture is being encoded, or waits for that."""

    KIND = "vision.working"


class Seen(Packed, frozen=True):
    """The answer with a picture's layout and rows. ``rows`` are float32, tile after tile; empty unless they were asked for."""

    KIND = "vision.seen"

    layout: PictureLayout
    rows: bytes = b""


class BadPicture(Packed, frozen=True):
    """Reports a fault of the picture itself, with which no other node would do better."""

    KIND = "vision.unreadable"

    reason: Annotated[str, Meta(max_length=1000)]
