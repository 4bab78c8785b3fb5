"""Homing: which outside addresses (`Advert.outside`) to try, because the member behind one is not heard. Pure.

An outside address outlasts its member's record, so a laptop finds home after any absence. It is never tried while its member is
heard: at home, that would lead a neighbour's packets through the router.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import Endpoint, NodeId, NodeStatus

_MOST: Final = 8
_FALLBACK_PORTS: Final = 3


def fallback_ports(port: int) -> range:
    """Return the external ports of which a member maps one while its router keeps ``port`` for another address."""
    return range(port + 1, min(port + 1 + _FALLBACK_PORTS, 1 << 16))


def same_subnet(host: str, other: str) -> bool:
    """Return whether two IPv4 addresses share a /24, which is the size of most home networks."""
    return host.rpartition(".")[0] == other.rpartition(".")[0]


class Homing:
    """The room's outside addresses. ``remembered`` ones have no known owner, and count until a peer is heard."""

    def __init__(self, remembered: Iterable[Endpoint]) -> None:
        self._remembered = list(remembered)[:_MOST]
        self._known: dict[NodeId, Endpoint] = {}

    def sought(self, peers: Sequence[Member]) -> list[Endpoint]:
        """Learn from the peers' adverts, and return the addresses to try now."""
        for peer in peers:
            if peer.advert.outside is None:
                self._known.pop(peer.node_id, None)
            elif peer.node_id in self._known or len(self._known) < _MOST:
                self._known[peer.node_id] = peer.advert.outside
        heard = {peer.node_id for peer in peers if _is_heard(peer)}
        if heard:
            self._remembered = []
        unheard = (address for node, address in self._known.items() if node not in heard)
        return list(dict.fromkeys((*unheard, *self._remembered)))

    def lost_home(self, peers: Sequence[Member]) -> Endpoint | None:
        """Return an outside address of the room if all members are gone, unless its owner is known to have stopped."""
        if any(peer.state not in (NodeStatus.DEAD, NodeStatus.LEFT) for peer in peers):
            return None
        stopped = {peer.node_id for peer in peers if _has_stopped(peer)}
        silent = (address for node, address in self._known.items() if node not in stopped)
        return next(iter((*silent, *self._remembered)), None)

    def is_urgent(self, peers: Sequence[Member]) -> bool:
        """Whether the addresses are worth more tries than any seed gets: nobody is heard, or an owner has fallen silent.

        One that has left, or is forgotten, may stay away for ever.
        """
        owners = (peer for peer in peers if peer.node_id in self._known and peer.state is not NodeStatus.LEFT)
        return not any(map(_is_heard, peers)) or not all(map(_is_heard, owners))


def _has_stopped(peer: Member) -> bool:
    return peer.state is NodeStatus.LEFT or (peer.refuses and peer.source in peer.advert.addresses)


def _is_heard(peer: Member) -> bool:
    return peer.state in (NodeStatus.ALIVE, NodeStatus.DRAINING) and peer.source is not None and not peer.one_way
