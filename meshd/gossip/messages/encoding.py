"""The size limits, bounded field types and decoding helpers shared by all gossip messages.

No input can cause an allocation beyond these limits. Decoders raise only BadDatagram.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

from msgspec import Meta, Struct

from meshd.errors import BadDatagram, BadFrame
from meshd.links import codec

# This is the maximum size of a gossip datagram. It is below every path MTU in use, including IPv6 tunnels, so datagrams
# are never fragmented.
DATAGRAM_BYTES: Final = 1200
# This many bytes are reserved for the encryption envelope: the magic number, key id, sender, boot id, counter and tag.
SEAL_BYTES: Final = 80
PAYLOAD_BYTES: Final = DATAGRAM_BYTES - SEAL_BYTES
EXCHANGE_BYTES: Final = 4 << 20  # This limits the size of one push-pull message on a link.
MAX_COUNT: Final = 1 << 48  # This is the upper bound for epochs and incarnations.
# Incarnations increase by one, so a jump to this value or above is treated as forged.
MAX_PLAUSIBLE_INCARNATION: Final = MAX_COUNT // 2


Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
Short = Annotated[int, Meta(ge=0, lt=1 << 16)]
Number = Annotated[float, Meta(gt=-1e12, lt=1e12)]
PackedId = Annotated[bytes, Meta(min_length=16, max_length=16)]
_T = TypeVar("_T")


def unpack_capped(data: bytes, shape: type[_T], limit: int) -> _T:
    """Decode at most ``limit`` bytes of msgpack. Raises BadDatagram."""
    if len(data) > limit:
        raise BadDatagram(f"{len(data)} bytes where at most {limit} are allowed")
    try:
        return codec.unpack_untrusted(data, shape)
    except BadFrame as error:
        raise BadDatagram(error.message) from None


def convert(value: object, shape: type[_T]) -> _T:
    """Check a decoded value against ``shape``. Raises BadDatagram."""
    try:
        return codec.convert_untrusted(value, shape)
    except BadFrame as error:
        raise BadDatagram(error.message) from None


def by_field_name(numbered: dict[int, Any], shape: type[Struct]) -> dict[str, Any]:
    """Return a decoded map with its integer keys replaced by the names of the fields at those positions in ``shape``."""
    return {name: numbered[key] for key, name in enumerate(shape.__struct_fields__) if key in numbered}


def array_head(length: int) -> bytes:
    """Return the msgpack header for an array of ``length`` entries, to put before entries that are already encoded."""
    return bytes((0x90 | length,)) if length < 16 else bytes((0xDC, length >> 8, length & 255))
