"""Decides which public addresses (`Advert.outside`) to dial in order to reconnect to unreachable members.

A public address is kept after its member is forgotten, so a laptop can reconnect to its home network after any absence.
It is never dialled while the member is reachable, because that would send LAN traffic through the router.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import Endpoint, NodeId, NodeStatus

_MAX_PUBLIC_ADDRESSES: Final = 8
# If a router has already given the preferred external port to another host, this many subsequent port numbers are
# tried.
_FALLBACK_PORTS: Final = 3


def fallback_ports(port: int) -> range:
    """Return the external ports that a member falls back to if its router has mapped ``port`` to another host."""
    return range(port + 1, min(port + 1 + _FALLBACK_PORTS, 1 << 16))


def same_subnet(host: str, other: str) -> bool:
    """Return whether two IPv4 addresses share a /24, which is the size of most home networks."""
    return host.rpartition(".")[0] == other.rpartition(".")[0]


class PublicAddressTracker:
    """Tracks the room's public addresses.

    The ``remembered`` addresses come from disk and have no known owner. They are used until any peer responds.
    """

    def __init__(self, remembered: Iterable[Endpoint]) -> None:
        self._remembered = list(remembered)[:_MAX_PUBLIC_ADDRESSES]
        self._known: dict[NodeId, Endpoint] = {}

    def addresses_to_dial(self, peers: Sequence[Member]) -> list[Endpoint]:
        """Update the known public addresses from the peers' advertisements, and return those to dial now."""
        for peer in peers:
            if peer.advert.outside is None:
                self._known.pop(peer.node_id, None)
            elif peer.node_id in self._known or len(self._known) < _MAX_PUBLIC_ADDRESSES:
                self._known[peer.node_id] = peer.advert.outside
        heard = {peer.node_id for peer in peers if _is_reachable(peer)}
        if heard:
            self._remembered = []
        unheard = (address for node, address in self._known.items() if node not in heard)
        return list(dict.fromkeys((*unheard, *self._remembered)))

    def lost_home(self, peers: Sequence[Member]) -> Endpoint | None:
        """Return the public address of a home network with which this node seems to have lost contact, or None.

        That requires all peers to be dead or departed, and the address's node not to be known to have stopped.
        """
        if any(peer.state not in (NodeStatus.DEAD, NodeStatus.LEFT) for peer in peers):
            return None
        stopped = {peer.node_id for peer in peers if _has_stopped(peer)}
        silent = (address for node, address in self._known.items() if node not in stopped)
        return next(iter((*silent, *self._remembered)), None)

    def is_urgent(self, peers: Sequence[Member]) -> bool:
        """Return whether to retry the public addresses more often than ordinary seeds.

        This is the case if no peer responds, or if the owner of a public address does not. Owners that have left or
        been forgotten are ignored, since they may never return.
        """
        owners = (peer for peer in peers if peer.node_id in self._known and peer.state is not NodeStatus.LEFT)
        return not any(map(_is_reachable, peers)) or not all(map(_is_reachable, owners))


def _has_stopped(peer: Member) -> bool:
    return peer.state is NodeStatus.LEFT or (peer.refuses and peer.source in peer.advert.addresses)


def _is_reachable(peer: Member) -> bool:
    return peer.state in (NodeStatus.ALIVE, NodeStatus.DRAINING) and peer.source is not None and not peer.one_way
