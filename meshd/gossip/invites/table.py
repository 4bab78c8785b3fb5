"""One node's replica of the room's invites. ``now`` is this node's monotonic clock.

Nodes exchange remaining lifetimes, never dates. When two records of an invite are merged, a measured expiry wins over
an estimated one, and otherwise the earlier expiry wins, so tables converge in any merge order. Redeeming or revoking an
invite expires it immediately. Expired invites remain as tombstones, so a node that was offline cannot resurrect them.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import Struct

from meshd.errors import Conflict
from meshd.gossip.invites.exchange import digest_of
from meshd.gossip.invites.messages import MAX_RECORDS, MAX_TTL_S, Bytes32, InviteRecord, Records
from meshd.links.codec import Finite
from meshd.links.identity.mesh_key import KeyRing, MeshKey

# No new invite can be created while this many are still valid.
MAX_OPEN: Final = 128
# Expiry times that differ by less than this are treated as equal, because message latency causes such differences.
EXPIRY_TOLERANCE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Invite:
    """The local state of one invite.

    ``key`` is the invite key. Only the node that created a device invite stores it, so the invite can be redeemed only
    there.
    """

    mesh_key: MeshKey
    ask_only: bool
    ends: float
    estimated: bool = False
    key: bytes | None = field(default=None, repr=False)


class SavedInvites(Struct, frozen=True):
    """The invite table as it is saved in the state folder. ``wall`` is the wall-clock time at which it was written."""

    wall: Finite
    records: Records
    keys: tuple[Bytes32, ...]


class InviteTable:
    """The room's invites, keyed by the hash of their key.

    ``version`` increases with each change that must be saved and replicated.
    """

    def __init__(self, ring: KeyRing | None) -> None:
        self.ring = ring
        self.version = 0
        self._invites: dict[bytes, Invite] = {}

    def __len__(self) -> int:
        return len(self._invites)

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._invites

    def open(self, now: float) -> dict[bytes, Invite]:
        """Return the invites that are still valid."""
        return {digest: invite for digest, invite in self._invites.items() if invite.ends > now}

    def add(self, key: bytes, mesh_key: MeshKey, *, ask_only: bool, ttl_s: float, now: float) -> None:
        """Add an invite.

        For an inference-only API key (``ask_only``), only the hash is stored. Raises Conflict if too many invites are
        open.
        """
        if len(self.open(now)) >= MAX_OPEN:
            raise Conflict(f"{MAX_OPEN} invites are open; end them with `meshd invite --revoke`")
        self._put(digest_of(key), Invite(mesh_key, ask_only, now + ttl_s, key=None if ask_only else key))

    def end(self, digest: bytes, now: float) -> None:
        """Expire an invite that was redeemed or revoked."""
        invite = self._invites[digest]
        self._put(digest, replace(invite, ends=min(invite.ends, now), estimated=False, key=None))

    def revoke(self, now: float) -> int:
        """Revoke all invites, including those whose expiry was only estimated. Return how many were open."""
        count = len(self.open(now))
        for digest in list(self._invites):
            self.end(digest, now)
        return count

    def rekey(self, ring: KeyRing | None) -> None:
        """Switch to a new key ring, and delete the invites whose mesh key is no longer in it."""
        if ring is None or ring == self.ring:
            return
        self.ring = ring
        self._invites = {digest: invite for digest, invite in self._invites.items() if invite.mesh_key in ring.keys}
        self.version += 1

    def records(self, now: float) -> tuple[InviteRecord, ...]:
        """Return the invites as records to send to a peer, with their remaining seconds and without secrets."""
        return tuple(
            InviteRecord(
                digest,
                _tag(invite.mesh_key, digest, ask_only=invite.ask_only),
                invite.ask_only,
                max(-MAX_TTL_S, min(invite.ends - now, MAX_TTL_S)),
                invite.estimated,
            )
            for digest, invite in self._invites.items()
        )

    def merge(self, records: Iterable[InviteRecord], now: float) -> None:
        """Merge a peer's records, ignoring those created under unknown mesh keys."""
        for record in records:
            theirs, ours = self._verified(record, now), self._invites.get(record.digest)
            if theirs is None:
                continue
            if ours is None:
                self._put(record.digest, theirs)
            elif _supersedes(theirs, ours, now):
                self._put(record.digest, replace(ours, ends=theirs.ends, estimated=theirs.estimated))

    def saved(self, now: float, wall: float) -> SavedInvites:
        """Return a snapshot of the invites and the keys of the open ones, to be saved in the state folder."""
        return SavedInvites(wall, self.records(now), tuple(each.key for each in self.open(now).values() if each.key))

    def restore(self, saved: SavedInvites, now: float, wall: float) -> None:
        """Restore a saved table. The downtime is only an estimate, because the wall clock may have been changed."""
        keys = {digest_of(key): key for key in saved.keys}
        for record in saved.records:
            if invite := self._verified(record, now - max(0.0, wall - saved.wall)):
                estimated = record.estimated or record.left_s > 0
                self._put(record.digest, replace(invite, estimated=estimated, key=keys.get(record.digest)))

    def _verified(self, record: InviteRecord, now: float) -> Invite | None:
        for key in self.ring.keys if self.ring else ():
            if hmac.compare_digest(record.tag, _tag(key, record.digest, ask_only=record.ask_only)):
                return Invite(key, record.ask_only, now + record.left_s, record.estimated)
        return None

    def _put(self, digest: bytes, invite: Invite) -> None:
        self._invites[digest] = invite
        if len(self._invites) > MAX_RECORDS:
            del self._invites[min(self._invites, key=lambda each: self._invites[each].ends)]
        self.version += digest in self._invites


def _supersedes(theirs: Invite, ours: Invite, now: float) -> bool:
    if theirs.estimated != ours.estimated:
        return ours.estimated
    return ours.ends > now and theirs.ends <= max(now, ours.ends - EXPIRY_TOLERANCE_S)


def _tag(mesh_key: MeshKey, digest: bytes, *, ask_only: bool) -> bytes:
    """Return the HMAC that binds an invite to a mesh key, so that invites cannot outlive a key that is rotated out."""
    return hmac.digest(mesh_key.invite_tag_key(), bytes([ask_only]) + digest, "sha256")
