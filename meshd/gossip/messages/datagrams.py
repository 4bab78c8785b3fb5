"""The wire format of gossip datagrams: probes, and the gossip updates piggybacked on them.

A datagram is a msgpack map with integer keys, at most `PAYLOAD_BYTES`. The caller encrypts it.

======  =========  ==========================================================================
key     in         meaning
======  =========  ==========================================================================
0       all        wire version of the sender
1       all        kind
2       all        sequence number of the ping, echoed in replies; 0 = none
3       all        digest of the sender's newest statement
4       any        gossip updates (statements, advertisements, suspicions, jammed flags)
5       any        health records: the sender's first, then the newest ones of other nodes
6       relayed    the target of a PING_REQ, RELAYED or NACK (16 bytes)
7       PULL       ids whose newest statement and advertisement the sender wants
8       PING       the sender's round in the probe ring
======  =========  ==========================================================================

Unknown keys, kinds and updates are ignored and missing keys have defaults, so versions N and N-1 interoperate. If the
versions differ by more, only the version number is decoded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from meshd.gossip.messages.adverts import MAX_ADVERT_BYTES
from meshd.gossip.messages.encoding import (
    PAYLOAD_BYTES,
    PackedId,
    Short,
    array_head,
    by_field_name,
    convert,
    unpack_capped,
)
from meshd.gossip.messages.health import HealthRecord, health_untrusted
from meshd.gossip.messages.statements import HASH_BYTES, MAX_STATEMENT_BYTES, PackedVersion
from meshd.links.codec import pack
from meshd.vocabulary import WIRE, NodeId, is_compatible_wire

# One PULL datagram requests the advertisements of at most this many members.
MAX_PULL_IDS: Final = 32


class Kind(IntEnum):
    """The message type of a gossip datagram. A reader ignores kinds it does not know."""

    NONE = 0
    PING = 1
    ACK = 2
    PING_REQ = 3  # This requests an indirect probe.
    RELAYED = 4  # The target acknowledged an indirect probe.
    NACK = 5  # The target did not acknowledge an indirect probe.
    NEWS = 6  # This carries only gossip updates.
    PULL = 7
    BEAT = 8  # The heartbeat-based failure detector sends this message, which needs no reply.


class Tag(IntEnum):
    """The type of a gossip update, encoded as its first element."""

    STATEMENT = 0
    SUSPECT = 2
    DEAD = 3
    JAM = 4


class SignedAdvert(Struct, frozen=True, array_like=True):
    """A node's signed announcement that it is alive or has left, whose signature has not been verified yet.

    The node's advertisement is attached if the sender considered it new.
    """

    statement: Annotated[bytes, Meta(max_length=MAX_STATEMENT_BYTES)]
    advert: Annotated[bytes, Meta(max_length=MAX_ADVERT_BYTES)] | None = None


@dataclass(frozen=True, slots=True)
class SuspicionReport:
    """A gossip update in which ``accuser`` reports ``subject`` as suspect or dead, for one epoch and incarnation."""

    subject: NodeId
    epoch: int
    incarnation: int
    accuser: NodeId
    dead: bool = False


@dataclass(frozen=True, slots=True)
class Jam:
    """A gossip update with a health record, sent immediately when a node's ``jammed`` (overloaded) flag changes."""

    record: HealthRecord


GossipUpdate = SignedAdvert | SuspicionReport | Jam


@dataclass(frozen=True, slots=True)
class Datagram:
    """A decoded gossip datagram. If the sender's ``wire`` version is incompatible, ``kind`` is NONE."""

    wire: int
    kind: Kind
    seq: int = 0
    digest: bytes = b""
    rumours: tuple[GossipUpdate, ...] = ()
    health: tuple[HealthRecord, ...] = ()
    subject: NodeId | None = None
    wants: tuple[NodeId, ...] = ()
    round: int | None = None


def pack_statement(word: SignedAdvert) -> bytes:
    """Encode a node's signed membership state, and optionally its advertisement, as a gossip update."""
    body = [Tag.STATEMENT, word.statement] if word.advert is None else [Tag.STATEMENT, word.statement, word.advert]
    return pack(body)


def pack_suspicion(a: SuspicionReport) -> bytes:
    """Encode a suspect or dead report as a gossip update."""
    tag = Tag.DEAD if a.dead else Tag.SUSPECT
    return pack([tag, bytes.fromhex(a.subject), a.epoch, a.incarnation, bytes.fromhex(a.accuser)])


def pack_jam(record: bytes) -> bytes:
    """Wrap an encoded health record as a gossip update, to announce a change of the ``jammed`` flag."""
    return bytes((0x92, Tag.JAM)) + record


def assemble(
    kind: Kind,
    *,
    seq: int,
    digest: bytes,
    rumours: Sequence[bytes] = (),
    health: Sequence[bytes] = (),
    subject: NodeId | None = None,
    wants: Sequence[NodeId] = (),
    round_: int | None = None,
) -> bytes:
    """Build a datagram's payload from parts that are already encoded. The caller must keep the total within `PAYLOAD_BYTES`."""
    fields = [b"\x00", pack(WIRE), b"\x01", pack(int(kind)), b"\x02", pack(seq), b"\x03", pack(digest)]
    if rumours:
        fields += [b"\x04", array_head(len(rumours)), *rumours]
    if health:
        fields += [b"\x05", array_head(len(health)), *health]
    if subject is not None:
        fields += [b"\x06", pack(bytes.fromhex(subject))]
    if wants:
        fields += [b"\x07", pack([bytes.fromhex(node) for node in wants[:MAX_PULL_IDS]])]
    if round_ is not None:
        fields += [b"\x08", pack(round_)]
    count = 4 + bool(rumours) + bool(health) + (subject is not None) + bool(wants) + (round_ is not None)
    return bytes((0x80 | count,)) + b"".join(fields)


class _Datagram(Struct):
    """The wire form of a datagram's payload, a map in which each field's key is its index in this class."""

    wire: Short
    kind: Short = 0
    seq: Annotated[int, Meta(ge=0)] = 0
    digest: bytes = b""
    rumours: tuple[Annotated[list[Any], Meta(min_length=1)], ...] = ()
    health: tuple[list[Any], ...] = ()
    subject: PackedId | None = None
    wants: tuple[PackedId, ...] = ()
    round: Short | None = None

    def __post_init__(self) -> None:
        if len(self.digest) not in (0, HASH_BYTES):
            raise ValueError(f"digest: expected {HASH_BYTES} bytes")


class _SuspicionReport(PackedVersion):
    accuser: PackedId


class _Jam(Struct, array_like=True):
    health: list[Any]


_KINDS: Final = frozenset(Kind)


def datagram_untrusted(data: bytes) -> Datagram:
    """Decode a payload. Raises BadDatagram."""
    numbered = unpack_capped(data, dict, PAYLOAD_BYTES)
    wire = convert(numbered.get(0), Short)
    if not is_compatible_wire(wire):
        return Datagram(wire, Kind.NONE)
    read = convert(by_field_name(numbered, _Datagram), _Datagram)
    return Datagram(
        wire,
        Kind(read.kind) if read.kind in _KINDS else Kind.NONE,
        read.seq,
        read.digest,
        tuple(update for update in map(_decode_update, read.rumours) if update is not None),
        tuple(map(health_untrusted, read.health)),
        NodeId(read.subject.hex()) if read.subject else None,
        tuple(NodeId(node.hex()) for node in read.wants[:MAX_PULL_IDS]),
        read.round,
    )


def _decode_update(entries: list[Any]) -> GossipUpdate | None:
    tag, *rest = entries
    match tag:
        case Tag.STATEMENT:
            return convert(rest, SignedAdvert)
        case Tag.SUSPECT | Tag.DEAD:
            read = convert(rest, _SuspicionReport)
            subject, reporter = NodeId(read.node.hex()), NodeId(read.accuser.hex())
            return SuspicionReport(subject, read.epoch, read.incarnation, reporter, dead=tag == Tag.DEAD)
        case Tag.JAM:
            return Jam(health_untrusted(convert(rest, _Jam).health))
        case _:
            return None
