"""The messages that a pull sends, via its local node, to the nodes that store its layers.

`node/keeper.py` handles them. They are encoded as msgpack, all requests are idempotent, and sizes are in bytes.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from meshd.errors import BadFrame
from meshd.models.formats.checkpoint import FILES_CAP, INDEX_FILE, QSPEC_FILE
from meshd.models.formats.manifest import DIVIDED_FORMAT, MANIFEST_FILE
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.shard import METADATA_FILES
from meshd.vocabulary import LayerRange, is_model_name, stored_name

# A pull sends these messages to this HTTP path on its local node.
ROUTE: Final = "/admin/keep"
# One message carries at most this much file data.
PIECE_BYTES: Final = 4 << 20
MESSAGE_CAP_BYTES: Final = PIECE_BYTES + (64 << 10)
# Each node receives these metadata files of the model in addition to its layers.
SMALL_FILES: Final = (*METADATA_FILES, QSPEC_FILE, INDEX_FILE, MANIFEST_FILE)

_QSPEC_TEMPORARY_PATTERN: Final = rf"\.{re.escape(QSPEC_FILE)}\.(new|new\.notes|[0-9]{{1,6}})"
# This matches every file name that a request may use.
_FILES: Final = "|".join([*map(re.escape, SMALL_FILES), LAYER_FILE.pattern, _QSPEC_TEMPORARY_PATTERN])
_File = Annotated[str, Meta(pattern=rf"\A({_FILES})\Z")]  # Only known file names are allowed, never a path.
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
    """A request about one node's part of a download.

    ``version`` identifies the source files, so that a download never resumes from another version's data.
    """

    version: Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]


class AskShare(ShareRequest, frozen=True):
    """Requests a node's free space and download progress (`ShareState`).

    The node also stops any recording of reference outputs that an earlier pull left running. It refuses if its
    llama.cpp lacks the model's ``architecture``. ``needs_llama`` is that of the model's survey.
    """

    architecture: Annotated[str, Meta(max_length=256)] = ""
    needs_llama: Annotated[str, Meta(max_length=32)] = ""


class WritePiece(ShareRequest, frozen=True):
    """Asks a node to truncate a file at offset ``at`` and append ``data``. The node flushes before it responds."""

    file: _File
    at: _Size
    data: _Data


class ReadPiece(ShareRequest, frozen=True):
    """Requests a byte range of a file. The response is a `SharePiece`."""

    file: _File
    at: _Size
    size_bytes: Annotated[int, Meta(ge=1, le=PIECE_BYTES)]


class RecordShare(ShareRequest, frozen=True):
    """Asks a node to verify ``layers`` and record their reference outputs (qspec).

    The pull repeats this request until the response (`TurnState`) reports completion.
    """

    layers: LayerRange


class InstallShare(ShareRequest, frozen=True):
    """Asks a node to move the files of ``ranges`` into its store, and discard the rest."""

    digest: _Digest
    ranges: Annotated[tuple[LayerRange, ...], Meta(min_length=1, max_length=FILES_CAP)]


class DiscardShare(ShareRequest, frozen=True):
    """Asks a node to delete its part of the download, because it is corrupt or was assigned to other nodes."""


class ListModel(_Request, frozen=True):
    """Asks a node to add the pulled model to the room's model list.

    No device stores the whole model, so no device would report it otherwise.
    """

    digest: _Digest


class DeleteDownload(_Request, frozen=True):
    """Asks a node to delete the partial downloads of a model that was deleted from the room."""


class Evict(Struct, frozen=True, tag=True):
    """Asks a node to delete layers stored only for failover (spares) until ``needed_bytes`` fit on its disk.

    The response is `Evicted`.
    """

    needed_bytes: _Size


KeeperRequest = (
    AskShare | WritePiece | ReadPiece | RecordShare | InstallShare | DiscardShare | ListModel | DeleteDownload | Evict
)


class Acknowledged(Struct, frozen=True):
    """The empty response to a request that returns no data."""


class Evicted(Struct, frozen=True):
    """The response to `Evict`: log lines about the deleted files, or the reason why files could not be evicted."""

    texts: Annotated[tuple[str, ...], Meta(max_length=FILES_CAP)] = ()
    refusal: str = ""


class ShareState(Struct, frozen=True):
    """A node's capacity, site and free disk space, and the ``sizes`` of the layer files that it has received so far."""

    capacity_mb: _Size
    site: Annotated[str, Meta(max_length=64)]
    free_bytes: _Size
    sizes: Annotated[dict[_File, _Size], Meta(max_length=FILES_CAP)]
    # This is the newest manifest format that the node reads. Earlier releases do not report it.
    newest_format: _Size = DIVIDED_FORMAT


class SharePiece(Struct, frozen=True):
    """A chunk of a node's file. It is shorter than requested only at the end of the file."""

    data: _Data


class TurnState(Struct, frozen=True):
    """A node's progress in recording the reference outputs (qspec) for its layers."""

    progress: Annotated[float, Meta(ge=0, le=1)]
    done: bool


Answer = TypeVar("Answer", bound=Struct)
_REQUESTS: Final[msgspec.msgpack.Decoder[KeeperRequest]] = msgspec.msgpack.Decoder(KeeperRequest)


def request_untrusted(data: bytes) -> KeeperRequest:
    """Decode and validate a `KeeperRequest`. Raises only BadFrame."""
    try:
        return _REQUESTS.decode(data)
    except (ValueError, OverflowError, RecursionError) as error:
        raise BadFrame(str(error)) from None


def answer_untrusted(data: bytes, shape: type[Answer]) -> Answer:
    """Decode and validate a node's response. Raises only BadFrame."""
    try:
        return msgspec.msgpack.decode(data, type=shape)
    except (ValueError, OverflowError, RecursionError) as error:
        raise BadFrame(str(error)) from None
