"""Decides the room's name, the port and scheme of its URL, and which node answers for the name.

Every node decides from the same advertisements, so the room needs no coordinator. Nodes that disagree, as in a
partition, each answer with their own address, which is still a live node of the room. This module is pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from meshd.directory import Directory, Member
from meshd.vocabulary import HTTP_PORT, MAX_ROTATIONS, ROOM_NUMBER_BITS, NodeId, RoomName

# This is Crockford's base 32, which has no letters that look like digits.
_ALPHABET: Final = "0123456789abcdefghjkmnpqrstvwxyz"


class HttpPort(NamedTuple):
    """The scheme and port on which a node serves HTTP."""

    https: bool
    port: int


def host_of(name: RoomName) -> str:
    """Return the host name, such as ``meshd-k3f9x2.local``."""
    letters = (_ALPHABET[name.number >> shift & 31] for shift in range(0, ROOM_NUMBER_BITS, 5))
    return f"meshd-{''.join(letters)}.local"


def rotated(name: RoomName, key: int) -> RoomName:
    """Return the name after this node has switched to the mesh key with the number ``key``.

    The device may be moving to another room instead, so the name counts as shared only once a peer has followed.
    """
    return replace(name, rotations=min(name.rotations + 1, MAX_ROTATIONS), is_shared=False, key=key)


def agreed(own: RoomName, peers: Iterable[RoomName]) -> RoomName:
    """Return this node's name after it has seen those of its live ``peers``.

    A name that several nodes share wins. Then an older name wins over the one that a new device derives from the
    current key.
    """
    others = list(peers)
    number = max((own, *others), key=lambda name: (name.is_shared, name.rotations, name.number)).number
    latest = max(((name.rotations, name.key) for name in others if name.number == number), default=(-1, 0))
    if number == own.number and latest < (own.rotations, own.key):
        return own
    return RoomName(number, latest[0], is_shared=True, key=latest[1])


def room_port(directory: Directory) -> HttpPort | None:
    """Return the scheme and port that most nodes serve, or None if no node can answer for the room.

    Members that are offline count too, so that a failure does not change the URL.
    """
    counts = Counter(filter(None, map(_port_of, directory.members.values())))
    return max(counts, key=lambda each: (counts[each], each.port == HTTP_PORT, each.https, -each.port), default=None)


def responder(directory: Directory, neighbours: Container[NodeId]) -> NodeId | None:
    """Return the node that should answer for the name on the network that this node shares with ``neighbours``.

    A node that answers keeps doing so, and the name therefore does not move when another node returns.
    """
    port = room_port(directory)
    candidates = [
        (member.is_draining, not claim.answers, node)
        for node, member in directory.members.items()
        if node == directory.self_id or (node in neighbours and not member.far_ms)
        if member.is_present and not member.is_suspect
        if port is not None and _port_of(member) == port and (claim := member.advert.room)
    ]
    return min(candidates)[2] if candidates else None


def _port_of(member: Member) -> HttpPort | None:
    advert = member.advert
    return HttpPort(advert.https, advert.http.port) if advert.http and advert.room and advert.room.can_answer else None
