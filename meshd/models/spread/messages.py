"""The messages that a pull sends, through its own node, to the devices that store its layers (`node/keeper.py`). Pure.

All travel as msgpack. A request that was repeated does no harm. Sizes are in bytes.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from meshd.errors import BadFrame
from meshd.models.formats.checkpoint import FILES_CAP, INDEX_FILE, QSPEC_FILE
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.shard import COMPANIONS
from meshd.vocabulary import LayerRange, is_model_name, stored_name

ROUTE: Final = "/admin/keep"
PIECE_BYTES: Final = 4 << 20
MESSAGE_CAP_BYTES: Final = PIECE_BYTES + (64 << 10)
SMALL_FILES: Final = (*COMPANIONS, QSPEC_FILE, INDEX_FILE, MANIFEST_FILE)

_OF_RECORDING: Final = rf"\.{re.escape(QSPEC_FILE)}\.(new|new\.notes|[0-9]{{1,6}})"
_FILES: Final = "|".join([*map(re.escape, SMALL_FILES), LAYER_FILE.pattern, _OF_RECORDING])
_File = Annotated[str, Meta(pattern=rf"\A({_FILES})\Z")]  # never a path
_Size = Annotated[int, Meta(ge=0, lt=1 << 60)]
_Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
_Data = Annotated[bytes, Meta(max_length=PIECE_BYTES)]


class _Request(Struct, frozen=True, tag=True):
    """A request about the model ``name``."""

    name: str

    def __post_init__(self) -> None:
        if not is_model_name(self.name) or self.name != stored_name(self.name):
            raise ValueError("name: not the name of a stored model")


class ShareRequest(_Request, frozen=True):
    """A request about a keeper's share of one download.

    ``version`` stands for the source's files, so no others are ever continued.
    """

    version: Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]


class AskShare(ShareRequest, frozen=True):
    """Asks a keeper for its `ShareState`. It ends a recording that an earlier pull has left running."""


class WritePiece(ShareRequest, frozen=True):
    """Asks a keeper to make ``data`` the end of a file, from offset ``at`` on. It is on the disk when the answer comes."""

    file: _File
    at: _Size
    data: _Data


class ReadPiece(ShareRequest, frozen=True):
    """Asks a keeper for some bytes of a file, which come as a `SharePiece`."""

    file: _File
    at: _Size
    size_bytes: Annotated[int, Meta(ge=1, le=PIECE_BYTES)]


class RecordShare(ShareRequest, frozen=True):
    """Check ``layers`` against the manifest, and add them to the qspec. It is repeated until `TurnState` says that it is done."""

    layers: LayerRange


class InstallShare(ShareRequest, frozen=True):
    """Move the files of ``ranges`` into the store, and discard the rest."""

    digest: _Digest
    ranges: Annotated[tuple[LayerRange, ...], Meta(min_length=1, max_length=FILES_CAP)]


class DiscardShare(ShareRequest, frozen=True):
    """Asks a keeper to delete its share, whose bytes are damaged or kept by others."""


class ListModel(_Request, frozen=True):
    """Put the model on the room's list as one that is only pulled. No device has it whole, so none would report it."""

    digest: _Digest


class DeleteDownload(_Request, frozen=True):
    """Asks a keeper to delete the unfinished downloads of a model that was deleted from the room."""


class Evict(Struct, frozen=True, tag=True):
    """Asks a node to delete spares until the given number of bytes fits on its disk. Answered by `Evicted`."""

    needed_bytes: _Size


KeeperRequest = (
    AskShare | WritePiece | ReadPiece | RecordShare | InstallShare | DiscardShare | ListModel | DeleteDownload | Evict
)


class Acknowledged(Struct, frozen=True):
    """The empty answer to a request that returns no data."""


class Evicted(Struct, frozen=True):
    """The answer to `Evict`: log lines about the deleted files, or the reason why files could not be evicted."""

    texts: Annotated[tuple[str, ...], Meta(max_length=FILES_CAP)] = ()
    refusal: str = ""


class ShareState(Struct, frozen=True):
    """A keeper's capacity, site and free disk space, and the ``sizes`` of the layer files that it has begun."""

    capacity_mb: _Size
    site: Annotated[str, Meta(max_length=64)]
    free_bytes: _Size
    sizes: Annotated[dict[_File, _Size], Meta(max_length=FILES_CAP)]


class SharePiece(Struct, frozen=True):
    """Some bytes of a keeper's file. It is shorter than was asked for only at the file's end."""

    data: _Data


class TurnState(Struct, frozen=True):
    """A keeper's progress in recording the qspec of its layers."""

    progress: Annotated[float, Meta(ge=0, le=1)]
    done: bool


Answer = TypeVar("Answer", bound=Struct)
_REQUESTS: Final[msgspec.msgpack.Decoder[KeeperRequest]] = msgspec.msgpack.Decoder(KeeperRequest)


def request_untrusted(data: bytes) -> KeeperRequest:
    """Decode a request to a keeper. Raises only BadFrame."""
    try:
        return _REQUESTS.decode(data)
    except (ValueError, OverflowError, RecursionError) as error:
        raise BadFrame(str(error)) from None


def answer_untrusted(data: bytes, shape: type[Answer]) -> Answer:
    """Decode a keeper's answer. Raises only BadFrame."""
    try:
        return msgspec.msgpack.decode(data, type=shape)
    except (ValueError, OverflowError, RecursionError) as error:
        raise BadFrame(str(error)) from None
