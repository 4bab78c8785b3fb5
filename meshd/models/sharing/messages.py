"""The messages with which neighbours share a model. Each request is a stream on the pair's bulk connection. Pure.

No answer is trusted because of its sender: `models/storage/shard.py` verifies every file and tensor. Sizes are in bytes.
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
from meshd.models.storage.shard import COMPANION_CAP_BYTES, COMPANIONS
from meshd.vocabulary import LayerRange, is_model_name, stored_name

PIECE_BYTES: Final = 256 << 10
LARGE_PIECE_BYTES: Final = 1 << 20
PART_TENSORS_CAP: Final = 128
PROMISED_FILES_CAP: Final = 1024
_PART_BODY_CAP: Final = 256 << 10
_RANGES_CAP: Final = 32
_SIDECARS_CAP: Final = 16

_Companion = Annotated[
    str, Meta(pattern=rf"\A({'|'.join(map(re.escape, (*COMPANIONS, QSPEC_FILE)))})\Z")
]  # from a fixed list, never a path
_LayerFile = Annotated[str, Meta(pattern=rf"\A{LAYER_FILE.pattern}\Z")]
_Part = tuple[Annotated[str, Meta(max_length=NAME_CAP)], Size]


class ManifestRequest(Payload, frozen=True):
    """Asks for a `ShareOffer`. ``format`` is the newest manifest format that the sender reads; 0 stands for the first."""

    KIND = "models.manifest"
    SPARSE = ("format",)

    digest: Digest
    format: Count = 0


class ShareOffer(Payload, frozen=True):
    """A neighbour's offer of a model: the layers that it could send, and its small files with their sizes.

    ``dtype`` names a variant (``int8``) whose files are the base model's. For a rehearsal model, ``rehearsal`` is the value of
    ``--model`` and there are no files. A qspec above the cap of ``files``, which released nodes enforce, has its size in
    ``large_qspec`` instead.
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
    sidecars: Annotated[tuple[str, ...], Meta(max_length=_SIDECARS_CAP)] = ()  # the hashes of those that it has
    large_qspec: Size = 0
    qspec_sha256: Annotated[str, Meta(max_length=64)] = ""  # released nodes state none, and cannot resume a file
    promises: bool = False  # it answers a `PromiseRequest`
    keeps_replaced: bool = False  # its promises hold when the model's name goes to another

    @property
    def qspec_bytes(self) -> int:
        """The size of the neighbour's qspec; 0 if it has none."""
        return self.large_qspec or self.files.get(QSPEC_FILE, 0)

    def can_promise(self, *, is_replaced: bool) -> bool:
        """Whether the neighbour has layers, and would keep those that it promises."""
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
    """Asks for one file from offset ``at`` on, which comes as `FilePiece` messages."""

    KIND = "models.file"
    SPARSE = ("at",)

    digest: Digest
    name: _Companion
    at: Size = 0


class PartsRequest(Payload, frozen=True):
    """Asks for tensors, each from an offset to its end, which come as `FilePiece` messages. ``parts`` travels as JSON.

    ``large`` allows pieces of `LARGE_PIECE_BYTES`. Released nodes neither send nor read those.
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
    """Bytes of the requested file or tensor number ``index``, from offset ``at`` on."""

    KIND = "piece"
    BODY = "data"

    index: Annotated[int, Meta(ge=0, lt=PART_TENSORS_CAP)] = field(name="i")
    at: Size
    data: Annotated[bytes, Meta(min_length=1, max_length=LARGE_PIECE_BYTES)]


class PromiseRequest(Packed, frozen=True):
    """Asks a neighbour to keep each of ``files``; it answers with one `Promise` for each, in order.

    ``token`` identifies the asker's eviction notices on its own copies.
    """

    KIND = "models.promise"

    digest: Digest
    token: Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    files: Annotated[list[_LayerFile], Meta(max_length=PROMISED_FILES_CAP)]


class Promise(Packed, frozen=True):
    """A neighbour's answer whether it will keep an undamaged copy of a layer file, outside the asker's folder."""

    KIND = "promise"

    file: _LayerFile
    is_given: bool
