"""Signed statements, by which a node says that it is alive or has left.

A statement is 35 bytes (id, epoch, incarnation, advert hash, left) and a signature. Nothing else marks a member alive
again, so only the member can do that. Every ping and ack carries its 8-byte ``digest``, which shows whether the receiver is
up to date. The caller supplies signing and verification.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final

from msgspec import Meta, Struct

from meshd.gossip.messages.encoding import Count, PackedId, unpack_capped
from meshd.links.codec import pack
from meshd.vocabulary import NodeId

# Hashes of statements and advertisements are truncated to this length.
HASH_BYTES: Final = 8
# A signed announcement that a node is alive or has left may have at most this size, including the signature.
MAX_STATEMENT_BYTES: Final = 220

Sign = Callable[[bytes], bytes]
Verify = Callable[[NodeId, bytes, bytes], bool]


def short_hash(data: bytes) -> bytes:
    """Return the first 8 bytes of the data's SHA-256 hash."""
    return hashlib.sha256(data).digest()[:HASH_BYTES]


@dataclass(frozen=True, slots=True)
class Statement:
    """A node's signed announcement that it is alive or has left.

    ``encoded`` is the wire form, and ``digest`` is the hash of ``encoded``.
    """

    node_id: NodeId
    epoch: int
    incarnation: int
    advert_hash: bytes
    left: bool
    encoded: bytes
    digest: bytes

    @property
    def version(self) -> tuple[int, int]:
        """The (epoch, incarnation) pair, which shows which of two announcements from the same node is newer."""
        return (self.epoch, self.incarnation)


def sign_statement(
    node_id: NodeId, epoch: int, incarnation: int, advert_hash: bytes, *, left: bool, sign: Sign
) -> Statement:
    """Create and sign an announcement that this node is alive or, if ``left`` is True, that it has left."""
    body: bytes = pack([bytes.fromhex(node_id), epoch, incarnation, advert_hash, left])
    encoded: bytes = pack([body, sign(body)])
    return Statement(node_id, epoch, incarnation, advert_hash, left, encoded, short_hash(encoded))


class _Signed(Struct, array_like=True):
    body: bytes
    signature: bytes


class PackedVersion(Struct, array_like=True):
    """The node id, restart count (epoch) and SWIM incarnation that identify a version of a member's state on the wire."""

    node: PackedId
    epoch: Count
    incarnation: Count


class _StatementBody(PackedVersion):
    advert_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    left: bool


def statement_untrusted(encoded: bytes) -> tuple[Statement, bytes, bytes]:
    """Decode a node's signed announcement that it is alive or has left.

    The signed bytes and the signature are also returned, and the caller must verify them. Raises BadDatagram.
    """
    signed = unpack_capped(encoded, _Signed, MAX_STATEMENT_BYTES)
    read = unpack_capped(signed.body, _StatementBody, MAX_STATEMENT_BYTES)
    node = NodeId(read.node.hex())
    statement = Statement(node, read.epoch, read.incarnation, read.advert_hash, read.left, encoded, short_hash(encoded))
    return statement, signed.body, signed.signature
