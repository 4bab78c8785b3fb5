"""The messages that replicate invites between nodes, and that a new device exchanges to redeem one."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct

from meshd.links.codec import Packed

# An invite can be valid for at most this long.
MAX_TTL_S: Final = 366 * 86400
# A node stores and sends at most this many invite records, including expired ones.
MAX_RECORDS: Final = 512
# A joining device receives at most this many addresses of the room's nodes.
MAX_SEEDS: Final = 16

Bytes32 = Annotated[bytes, Meta(min_length=32, max_length=32)]


class InviteRecord(Struct, frozen=True):
    """The replicated form of an invite, which omits the secret.

    ``digest`` is the hash of the secret. ``tag`` is an HMAC that binds the invite to a mesh key. ``left_s`` is the
    remaining lifetime, and is zero or less after expiry. ``estimated`` means that the sender restarted and estimated
    its downtime from the wall clock.
    """

    digest: Bytes32
    tag: Bytes32
    ask_only: bool
    left_s: Annotated[float, Meta(ge=-MAX_TTL_S, le=MAX_TTL_S)]
    estimated: bool = False


Records = Annotated[tuple[InviteRecord, ...], Meta(max_length=MAX_RECORDS)]


class InviteSync(Packed, frozen=True):
    """The message that carries all of a node's invite records. The receiver answers with its own (push-pull)."""

    KIND: ClassVar[str] = "invite.sync"

    records: Records


class JoinRequest(Struct, frozen=True):
    """The body of ``POST /join``: a new X25519 public key, and its HMAC under the invite's key."""

    digest: Bytes32
    public: Bytes32
    proof: Bytes32


class JoinReply(Struct, frozen=True):
    """The response to ``POST /join``, with the inviting node's X25519 public key and the encrypted `Welcome`."""

    public: Bytes32
    sealed: Annotated[bytes, Meta(max_length=8192)]


class Welcome(Struct, frozen=True):
    """The data that a new device needs to join: the mesh key's secret and the addresses of some nodes.

    The first address is that of the inviting node.
    """

    secret: Bytes32
    seeds: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_SEEDS)]
