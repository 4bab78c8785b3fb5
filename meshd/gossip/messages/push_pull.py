"""The messages of a push-pull exchange, as memberlist calls it.

This is anti-entropy over a link, in one or two round trips. The responder keeps no state.

1. The initiator sends SUM: a fingerprint of its live members, and its own statement.
2. Equal fingerprints end the exchange, at a cost independent of room size. Otherwise the responder sends ENTRIES.
3. The initiator sends NEWS (the entries that the responder lacks, and requests for those it lacks itself) and gets NEWS
   back.

Only statements and active suspicions are exchanged. Dead states are not, because after a partition heals, each side
lists the other as dead. Instead, such a node is notified after its first packet and refutes the report.

Messages are msgpack maps ``{0: step, 1: words, 2: fingerprint, 3: accusations, 4: wants, 5: entries}``. Unknown keys
are ignored.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Final

from msgspec import Meta, Raw, Struct

from meshd.gossip.messages.datagrams import SignedAdvert, SuspicionReport
from meshd.gossip.messages.encoding import EXCHANGE_BYTES, PAYLOAD_BYTES, PackedId, by_field_name, unpack_capped
from meshd.gossip.messages.statements import PackedVersion
from meshd.links.codec import pack
from meshd.vocabulary import NodeId

# Each list in a push-pull message holds at most this many entries.
MAX_ENTRIES: Final = 4096
_RawFields = Annotated[dict[int, Raw], Meta(max_length=32)]


class ExchangeStep(IntEnum):
    """The step of a push-pull exchange that a message belongs to."""

    SUM = 1
    SAME = 2
    ENTRIES = 3
    NEWS = 4


@dataclass(frozen=True, slots=True)
class DigestEntry:
    """A member's id, and the newest version of that member's state that the message's sender knows."""

    node_id: NodeId
    version: tuple[int, int]  # The version is (epoch, incarnation).


@dataclass(frozen=True, slots=True)
class ExchangeMessage:
    """One decoded message of an exchange."""

    step: ExchangeStep
    words: tuple[SignedAdvert, ...] = ()
    fingerprint: bytes = b""
    entries: tuple[DigestEntry, ...] = ()
    accusations: tuple[SuspicionReport, ...] = ()
    wants: tuple[NodeId, ...] = ()


def encode_exchange(message: ExchangeMessage) -> bytes:
    """Encode a push-pull message, without its empty parts."""
    fields: dict[int, Any] = {
        0: int(message.step),
        1: [[w.statement, w.advert] for w in message.words],
        2: message.fingerprint,
        3: [[bytes.fromhex(a.subject), a.epoch, a.incarnation] for a in message.accusations],
        4: [bytes.fromhex(node) for node in message.wants],
        5: [[bytes.fromhex(e.node_id), *e.version] for e in message.entries],
    }
    return pack({key: value for key, value in fields.items() if value})


class _Exchange(Struct):
    """The wire form of a push-pull message, a map in which each field's key is its index in this class."""

    step: ExchangeStep
    words: Annotated[tuple[SignedAdvert, ...], Meta(max_length=MAX_ENTRIES)] = ()
    fingerprint: Annotated[bytes, Meta(max_length=PAYLOAD_BYTES)] = b""
    accusations: Annotated[tuple[PackedVersion, ...], Meta(max_length=MAX_ENTRIES)] = ()
    wants: Annotated[tuple[PackedId, ...], Meta(max_length=MAX_ENTRIES)] = ()
    entries: Annotated[tuple[PackedVersion, ...], Meta(max_length=MAX_ENTRIES)] = ()


def exchange_untrusted(data: bytes, sender: NodeId) -> ExchangeMessage:
    """Decode a push-pull message, attributing its suspicions to ``sender``. Raises BadDatagram."""
    # Decode the values only against a schema with length limits. Megabytes of empty arrays would otherwise take sixty
    # times their size in memory.
    numbered = unpack_capped(data, _RawFields, EXCHANGE_BYTES)
    read = unpack_capped(pack(by_field_name(numbered, _Exchange)), _Exchange, 2 * EXCHANGE_BYTES)
    return ExchangeMessage(
        read.step,
        read.words,
        read.fingerprint,
        tuple(DigestEntry(NodeId(e.node.hex()), (e.epoch, e.incarnation)) for e in read.entries),
        tuple(SuspicionReport(NodeId(a.node.hex()), a.epoch, a.incarnation, sender) for a in read.accusations),
        tuple(NodeId(node.hex()) for node in read.wants),
    )
