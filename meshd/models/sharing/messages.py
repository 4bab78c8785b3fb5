"""The messages with which peers share model files.

Each request is a stream on the bulk connection between two nodes. Responses are never trusted:
`models/storage/shard.py` verifies every file and tensor. Sizes are in bytes.
"""

from __future__ import annotations

import json
import re
from typing import Annotated, Any, Final

from msgspec import Meta, field, structs

from meshd.errors import BadFrame
from meshd.links.codec import Count, Digest, Packed, Payload, Size, convert_untrusted
from meshd.models.formats.checkpoint import NAME_CAP, QSPEC_FILE
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.shard import COMPANION_CAP_BYTES, METADATA_FILES
from meshd.vocabulary import LayerRange, is_model_name, stored_name

# File data is sent in chunks of this size, or of the larger size below if the requester allows it.
PIECE_BYTES: Final = 256 << 10
LARGE_PIECE_BYTES: Final = 1 << 20
# One request may ask for at most this many tensors.
PART_TENSORS_CAP: Final = 128
# One request may ask a peer to keep at most this many files.
PROMISED_FILES_CAP: Final = 1024
# The JSON list of tensors in a request may have at most this many bytes.
_PART_BODY_CAP: Final = 256 << 10
# An offer may list at most this many layer ranges.
_RANGES_CAP: Final = 32
# An offer may list at most this many optional model files (sidecars).
_SIDECARS_CAP: Final = 16

# A peer may request a metadata file only by one of these fixed names, never by a path.
_Companion = Annotated[str, Meta(pattern=rf"\A({'|'.join(map(re.escape, (*METADATA_FILES, QSPEC_FILE)))})\Z")]
_LayerFile = Annotated[str, Meta(pattern=rf"\A{LAYER_FILE.pattern}\Z")]
_Part = tuple[Annotated[str, Meta(max_length=NAME_CAP)], Size]


class ManifestRequest(Payload, frozen=True):
    """Requests a `ShareOffer`. ``format`` is the newest manifest format that the sender supports, and 0 means format 1."""

    KIND = "models.manifest"
    SPARSE = ("format",)

    digest: Digest
    format: Count = 0


class ShareOffer(Payload, frozen=True):
    """A peer's description of what it can send of a model: its layer ranges, and its metadata files and their sizes.

    ``dtype`` names a variant (``int8``) that uses the base model's files. For a synthetic test model, ``rehearsal`` is
    the value of ``--model`` and there are no files. Earlier releases limit the sizes in ``files``, so the size of a
    larger file of reference outputs is sent in ``large_qspec`` instead.
    """

    KIND = "manifest"
    BODY = "manifest"
    SPARSE = ("rehearsal", "sidecars", "large_qspec", "qspec_sha256", "promises", "keeps_replaced")

    name: str
    dtype: str
    held: Annotated[tuple[LayerRange, ...], Meta(max_length=_RANGES_CAP)]
    files: dict[_Companion, Annotated[int, Meta(ge=0, le=COMPANION_CAP_BYTES)]]
    manifest: bytes
    rehearsal: str = ""
    # The peer has the optional model files, such as a vision projector, with these hashes.
    sidecars: Annotated[tuple[str, ...], Meta(max_length=_SIDECARS_CAP)] = ()
    large_qspec: Size = 0
    # This hash lets the receiver verify the file of reference outputs (qspec). Earlier releases omit it, and cannot
    # resume a file transfer.
    qspec_sha256: Annotated[str, Meta(max_length=64)] = ""
    # This is true if the peer accepts requests not to delete its layer files (`PromiseRequest`).
    promises: bool = False
    # This is true if the peer honours such a request even after the model's name is given to another model.
    keeps_replaced: bool = False

    @property
    def qspec_bytes(self) -> int:
        """The size in bytes of the peer's file of reference outputs (qspec), or 0 if it has none."""
        return self.large_qspec or self.files.get(QSPEC_FILE, 0)

    def can_promise(self, *, is_replaced: bool) -> bool:
        """Return whether the peer stores layers of the model and would honour a request not to delete them."""
        return bool(self.held) and self.promises and (self.keeps_replaced or not is_replaced)

    def __post_init__(self) -> None:
        if not is_model_name(self.name) or self.name != stored_name(self.name):
            raise ValueError("name: not the name of a stored model")

    def to_wire(self) -> object:
        return structs.replace(self, held=self.held[:_RANGES_CAP], files=list(self.files.items()))

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        return {**fields, "files": dict(convert_untrusted(fields.get("files"), list[tuple[str, int]]))}


class FileRequest(Payload, frozen=True):
    """Requests one file, starting at offset ``at``. The response is a series of `FilePiece` messages."""

    KIND = "models.file"
    SPARSE = ("at",)

    digest: Digest
    name: _Companion
    at: Size = 0


class PartsRequest(Payload, frozen=True):
    """Requests tensors, each from an offset to its end. The response is a series of `FilePiece` messages.

    ``parts`` is encoded as JSON. ``large`` allows pieces of `LARGE_PIECE_BYTES`, which earlier releases neither send
    nor accept.
    """

    KIND = "models.part"
    BODY = "parts"
    SPARSE = ("large",)

    digest: Digest
    parts: Annotated[list[_Part], Meta(min_length=1, max_length=PART_TENSORS_CAP)]
    large: bool = False

    def to_wire(self) -> object:
        return structs.replace(self, parts=json.dumps(self.parts).encode())

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        if len(fields["parts"]) > _PART_BODY_CAP:
            raise BadFrame(f"parts: more than {_PART_BODY_CAP} bytes")
        try:
            return {**fields, "parts": json.loads(fields["parts"])}
        except (ValueError, RecursionError) as error:
            raise BadFrame("parts: not JSON") from error


class FilePiece(Payload, frozen=True):
    """A chunk of the requested file, or of tensor number ``index``, starting at offset ``at``."""

    KIND = "piece"
    BODY = "data"

    index: Annotated[int, Meta(ge=0, lt=PART_TENSORS_CAP)] = field(name="i")
    at: Size
    data: Annotated[bytes, Meta(min_length=1, max_length=LARGE_PIECE_BYTES)]


class PromiseRequest(Packed, frozen=True):
    """Asks a peer to keep its copies of ``files``, so that the sender can safely delete its own.

    The peer responds with one `Promise` per file, in order. ``token`` identifies the marker files with which the sender
    has flagged its copies for deletion.
    """

    KIND = "models.promise"

    digest: Digest
    token: Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    files: Annotated[list[_LayerFile], Meta(max_length=PROMISED_FILES_CAP)]


class Promise(Packed, frozen=True):
    """A peer's response that says whether it will keep its own intact copy of a layer file."""

    KIND = "promise"

    file: _LayerFile
    is_given: bool
