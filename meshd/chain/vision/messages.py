"""The messages with which an entry node asks a peer to encode an image.

The entry node opens a stream with `Look`. If the peer has not cached the image, it replies `Unknown` and receives the
`PictureFile`. It then sends `Working` every second, and finally `Seen` or `BadPicture`.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.inference.images import MAX_FILE_BYTES, PictureLayout
from meshd.links.codec import Packed

_Name = Annotated[str, Meta(max_length=128)]
KEEPALIVE_INTERVAL_S: Final = 1.0


class Look(Packed, frozen=True):
    """Requests the token layout of the image with hash ``sha256``, and also its embeddings if ``rows`` is set."""

    KIND = "vision.look"

    projector: _Name
    tenant: _Name
    sha256: _Name
    rows: bool = False


class Unknown(Packed, frozen=True):
    """The reply of a node that has not cached the image and needs its file."""

    KIND = "vision.unknown"


class PictureFile(Packed, frozen=True):
    """The image file as the client sent it."""

    KIND = "vision.file"

    data: Annotated[bytes, Meta(max_length=MAX_FILE_BYTES)]


class Working(Packed, frozen=True):
    """A keepalive that tells the entry node that the image is queued or being encoded."""

    KIND = "vision.working"


class Seen(Packed, frozen=True):
    """The reply with an image's token layout. If requested, ``rows`` holds its float32 embeddings, tile by tile."""

    KIND = "vision.seen"

    layout: PictureLayout
    rows: bytes = b""


class BadPicture(Packed, frozen=True):
    """Reports that the image itself is invalid, so retrying on another node would not help."""

    KIND = "vision.unreadable"

    reason: Annotated[str, Meta(max_length=1000)]
