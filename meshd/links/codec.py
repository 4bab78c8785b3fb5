"""Encodes and decodes messages, which are msgspec structs whose type annotations declare their limits.

A field's type limits its values, and ``__post_init__`` checks constraints that involve several fields. Decoders ignore
unknown keys and extra array entries, and fill in defaults, so a new version may add a field that has a default.

Functions that end in ``_untrusted`` raise only BadFrame, which names the field. This module does no I/O.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Self, TypeVar, cast

import msgspec
from msgspec import Meta, Struct

from meshd.errors import BadFrame
from meshd.links.interface import Message
from meshd.vocabulary import NodeId, SessionId

if TYPE_CHECKING:
    from typing_extensions import TypeForm

# This is the largest token position that a message may contain.
MAX_POSITION: Final = 1 << 24

Count = Annotated[int, Meta(ge=0, le=1 << 40)]
Size = Annotated[int, Meta(ge=0, lt=1 << 60)]
Position = Annotated[int, Meta(ge=0, le=MAX_POSITION)]
TokenId = Annotated[int, Meta(ge=0, lt=1 << 31)]
Finite = Annotated[float, Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
Amount = Annotated[float, Meta(ge=0, le=sys.float_info.max)]
Digest = Annotated[str, Meta(min_length=1, max_length=64)]
HexNodeId = Annotated[NodeId, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
HexSessionId = Annotated[SessionId, Meta(pattern=r"\A[0-9a-f]{32}\Z")]

_T = TypeVar("_T")
# msgspec passes these types through unchanged. By default it would convert bytes to and from base64 text.
_RAW: Final = (bytes,)

pack: Final = msgspec.msgpack.encode
_decoder: Final[Callable[[Any], msgspec.msgpack.Decoder[Any]]] = functools.cache(msgspec.msgpack.Decoder)


def unpack_untrusted(data: bytes | bytearray | memoryview, shape: TypeForm[_T]) -> _T:
    """Decode msgpack as `shape`. Memory use is proportional to the size of `data`, not to the lengths it declares."""
    try:
        return cast(_T, _decoder(shape).decode(data))
    except (ValueError, OverflowError, RecursionError) as error:
        raise BadFrame(str(error)) from None


def convert_untrusted(value: object, shape: TypeForm[_T]) -> _T:
    """Validate already decoded data and convert it to the type `shape`."""
    try:
        return cast(_T, msgspec.convert(value, shape, builtin_types=_RAW))
    except (ValueError, OverflowError) as error:
        raise BadFrame(str(error)) from None


class Payload(Struct, frozen=True):
    """A message whose fields are sent in the header of a link message, within the size limits of `frame`.

    `KIND` is the message type on the wire. The field that `BODY` names is sent as the raw body. Fields listed in
    `SPARSE` are omitted when they are empty or zero.
    """

    KIND: ClassVar[str]
    BODY: ClassVar[str] = ""
    SPARSE: ClassVar[tuple[str, ...]] = ()

    def message(self) -> Message:
        """Encode this payload as a link message."""
        head = msgspec.to_builtins(self.to_wire(), builtin_types=_RAW)
        for name in self.SPARSE:
            if not head[name]:
                del head[name]
        body = head.pop(self.BODY, b"")
        return Message(self.KIND, head, body)

    @classmethod
    def read_untrusted(cls, message: Message) -> Self:
        """Decode and validate a payload from a link message."""
        _expect(message, cls.KIND)
        return convert_untrusted(cls.from_wire_untrusted({**message.head, cls.BODY: message.body}), cls)

    def to_wire(self) -> object:
        """Return the object to encode, which is `self` by default.

        Override this method if a field's wire format differs from its declared type.
        """
        return self

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        """Convert received fields back to their declared form: the inverse of `to_wire`."""
        return fields

    def fields(self) -> dict[str, Any]:
        """Return the field values, keyed by their wire names."""
        return dict(zip(self.__struct_encode_fields__, msgspec.structs.astuple(self), strict=True))


class Packed(Struct, frozen=True):
    """A message that is serialised entirely into the body of a link message.

    Use it for new message types: it is faster than `Payload`, and the header's size limits do not apply. `KIND` is the
    message type on the wire.
    """

    KIND: ClassVar[str]

    def message(self) -> Message:
        """Encode this struct as the body of a link message."""
        return Message(self.KIND, {}, pack(self))

    @classmethod
    def read_untrusted(cls, message: Message) -> Self:
        """Decode and validate the body of a link message."""
        _expect(message, cls.KIND)
        return unpack_untrusted(message.body, cls)


def _expect(message: Message, kind: str) -> None:
    if message.kind != kind:
        raise BadFrame(f"expected a {kind} message, got {message.kind[:40]!r}")
