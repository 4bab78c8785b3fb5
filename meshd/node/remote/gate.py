"""Enforces `meshd remote off` on the mesh port.

Removing a port mapping is not enough: a router keeps established connections, and a manual forward stays. A node on which the
command was never run filters nothing, since a room can span the internet without `meshd remote on`.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from weakref import WeakSet

import trio

from meshd.directory import Member, Roster
from meshd.errors import StateError, WrongPeer
from meshd.eventlog import EventLog
from meshd.links.handshake import endpoint_of
from meshd.links.link import PeerLink
from meshd.links.pool import LinkPool
from meshd.node.remote import choice
from meshd.node.remote.router import is_routable
from meshd.vocabulary import Endpoint, NodeId

REFUSAL: Final = "remote access is off at that node; `meshd remote on` there lets members in from outside"


class RemoteGate:
    """Blocks peer connections from the internet while remote access is off, that is, while the gate is closed.

    The node also does not redial the members that it has disconnected. These peers are exempt, because they do not
    depend on this node's forwarded port:

    - A peer that has remote access enabled itself.
    - A peer at one of the ``seeds`` addresses.
    - A peer that is not behind NAT, if this node also has a public address, as on a campus network.
    """

    def __init__(
        self, roster: Roster, log: EventLog, links: LinkPool, *, state: Path, seeds: Collection[Endpoint]
    ) -> None:
        self._roster = roster
        self._log = log
        self._links = links
        self._state = state
        self._seed_hosts = {seed.host for seed in seeds}
        self._remote_invites: WeakSet[trio.SocketStream] = WeakSet()
        # No datagrams are sent to these hosts, because NAT would still deliver them to disconnected members.
        self._muted_hosts: set[str] = set()
        self._has_logged_refusal = False
        # This holds the ids of the disconnected members, or None while connections are not filtered.
        self._excluded: set[NodeId] | None = set()
        try:
            self._excluded = choice.load_excluded(state)
        except StateError as error:
            log.emit("remote", level="warning", text=error.message)
        # Recheck on membership changes, to catch handshakes that were in progress and exemptions that no longer apply.
        roster.changed.subscribe(lambda _directory: self._close_refused_links())

    async def close(self) -> list[str]:
        """Disconnect the members that came in from the internet, and return their names.

        Raises StateError if that cannot be saved. The gate is then closed until the node restarts.
        """
        excluded = self._excluded or set()
        self._excluded = excluded
        self._has_logged_refusal = False
        self._end_remote_invites()
        peers = self._close_refused_links()
        excluded |= peers
        self._close_refused_links()  # A second pass closes this node's outbound connections to the same members.
        names = sorted(map(self._roster.directory.label, peers))
        if names:
            self._log.emit("remote", text=f"disconnected {', '.join(names)}")
        await trio.to_thread.run_sync(choice.save_excluded, self._state, sorted(excluded))
        return names

    def open(self) -> None:
        """Stop filtering connections. This persists because `meshd remote on` saves its configuration."""
        self._excluded = None
        self._muted_hosts.clear()

    def other_ways_in(self) -> list[str]:
        """Return the names of the peers through which the cluster is still exposed to the internet.

        These peers either accept connections from the internet or are connected to this node over the internet.
        """
        directory = self._roster.directory
        ways = self._links.ways

        def is_exposed(peer: Member) -> bool:
            way = ways.get(peer.node_id)
            is_remote = way is not None and (is_routable(way.host) or (peer.behind_nat and peer.far_ms > 0))
            return (
                is_remote
                or peer.advert.outside is not None
                or any(is_routable(at.host) for at in peer.advert.addresses)
            )

        return sorted(directory.label(peer.node_id) for peer in directory.peers if peer.is_here and is_exposed(peer))

    def check_hello(self, node: NodeId, source: Endpoint, advertised: Sequence[Endpoint]) -> None:
        """Raise WrongPeer if a new peer connection must be refused. For an inbound connection, ``source`` has port 0."""
        if not self._refuses(node, source.host, is_inbound=not source.port, advertised=advertised):
            self._muted_hosts.discard(source.host)
            return
        if not self._has_logged_refusal:
            self._has_logged_refusal = True
            name = self._roster.directory.label(node)
            self._log.emit("remote", level="warning", text=f"refused {name} at {source.host}: remote access is off")
        raise WrongPeer(REFUSAL)

    def accepts_datagram(self, sender: NodeId, source: Endpoint) -> bool:
        """Return whether to accept a member's datagram. If this node dialled that member, the datagram is treated as a reply."""
        if self._excluded is None:
            return True
        way = self._links.last_path(sender)
        return not self._refuses(sender, source.host, is_inbound=way is None or way.dialled is None)

    def may_send_to(self, target: Endpoint) -> bool:
        """Return whether a datagram may be sent to an address."""
        return target.host not in self._muted_hosts

    async def divert(self, take: Callable[[trio.SocketStream], Awaitable[bool]], stream: trio.SocketStream) -> bool:
        """Offer a new connection to the invite server ``take``, and return whether the server accepted it.

        Connections from the internet are not offered while remote access is off.
        """
        if not is_routable(endpoint_of(stream.socket.getpeername()).host):
            return await take(stream)
        is_taken = self._excluded is None and await take(stream)
        if is_taken:
            self._remote_invites.add(stream)
            self._end_remote_invites()  # Remote access may have been turned off while `take` ran.
        return is_taken

    def _end_remote_invites(self) -> None:
        """If remote access is off, shut down the invite connections from the internet. The invite server then closes them."""
        if self._excluded is None:
            return
        for stream in self._remote_invites:
            with suppress(OSError):  # The connection has already ended.
                stream.socket.shutdown(socket.SHUT_RDWR)

    def _refuses(self, node: NodeId, host: str, *, is_inbound: bool, advertised: Sequence[Endpoint] = ()) -> bool:
        if self._excluded is None or not is_routable(host) or host in self._seed_hosts:
            return False
        directory = self._roster.directory
        if (member := directory.get(node)) is not None:
            if member.advert.outside is not None:
                return False
            advertised = (*advertised, *member.advert.addresses)
        own = directory.me.advert.addresses if directory.me else ()
        are_both_public = any(is_routable(each.host) for each in own) and any(each.host == host for each in advertised)
        return not are_both_public and (is_inbound or node in self._excluded)

    def _close_refused_links(self) -> set[NodeId]:
        """Close the peer links that would now be refused, and any connections relayed over them. Return the peers' ids."""
        if self._excluded is None:
            return set()

        def is_refused(link: PeerLink) -> bool:
            return self._refuses(link.peer, link.way.host, is_inbound=link.way.dialled is None)

        closed = self._links.close_where(is_refused, REFUSAL)
        self._muted_hosts.update(link.way.host for link in closed)
        return {link.peer for link in closed}
