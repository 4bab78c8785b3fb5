"""The connection pool, which manages this node's connections and selects one for each stream.

It implements `meshd.links.interface.Links`. It learns about members only through callbacks, and does not interpret the
contents of their streams.

Invariants:

* Every connection has passed `LinkHandshake`. No handshake holds a slot longer than `PoolSettings.greet_s`.
* The number of connections is bounded. Two nodes may have several, for example if both dialled at once. New streams use
  the newest.
* A new connection closes stalled connections and those to an earlier run of the peer (`boot` differs). A main
  connection that stalled at either end indicates a network outage, so the peer's other silent connections are closed
  too.
* A relayed connection is a last resort. While it is the newest, the pool keeps retrying the direct path. Once that
  works, the relayed connection is drained.
* A lost outbound link is dialled again as soon as the peer is known to be alive, because the peer may be unable to dial
  this node.
* A connection closes within `PoolSettings.reauthenticate_s` once the ring has none of the keys that its peer
  authenticated with. A handshake counts for all open connections of the same peer process, so a key rotation interrupts
  no stream between members. This needs no extra message type, and therefore works with every release.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from typing import Final

import trio

from meshd.errors import BadFrame, Busy, LinkLost, LocalError, MeshdError
from meshd.links import handshake
from meshd.links.backoff import MAX_NODES
from meshd.links.black_holes import BlackHoleDetector
from meshd.links.circuit import CALL_BACK, INCOMING, PREFIX, Circuit, Connect
from meshd.links.dialler import DIRECT, Dialler
from meshd.links.gateway import Gateway
from meshd.links.handshake import BULK, MAIN, EstablishedConnection, Hello, LinkHandshake, endpoint_of
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.interface import REPLACED, LinkPath, Message
from meshd.links.link import PeerLink
from meshd.links.listener import Listener
from meshd.links.settings import PoolSettings
from meshd.links.stream import PeerStream
from meshd.signals import Signal
from meshd.vocabulary import Endpoint, NodeId

# This is the close reason for a connection whose mesh key has been removed from the key ring.
KEY_DROPPED: Final = "its mesh key was dropped"
_REAUTHENTICATE_RETRY_S: Final = 0.25

_log = logging.getLogger(__name__)


async def listen(endpoint: Endpoint) -> list[trio.SocketListener]:
    """Open the TCP listeners for an endpoint. Raises LocalError with the address and the flag that changes it."""
    try:
        return await trio.open_tcp_listeners(endpoint.port, host=endpoint.host)
    except OSError as error:
        taken = any(e.errno == errno.EADDRINUSE for e in (error, error.__cause__) if isinstance(e, OSError))
        reason = "is in use by another program" if taken else f"cannot be used ({error.strerror or error})"
        raise LocalError(f"{endpoint} {reason}; choose another with --mesh HOST:PORT", param="--mesh") from error


def bound(listeners: Sequence[trio.SocketListener]) -> list[Endpoint]:
    """Return the endpoints that the listeners are bound to, with their actual port numbers."""
    return [endpoint_of(listener.socket.getsockname()) for listener in listeners]


class LinkPool:
    """This node's connection pool, which works only while `run` is running.

    The `changed` signal is emitted when the network path to a peer (see `ways`) may have changed.
    """

    def __init__(
        self,
        node_id: NodeId,
        *,
        security: handshake.LinkTls | None,
        say_hello: Callable[[], Hello],
        on_hello: Callable[[NodeId, Hello, Endpoint | None], None],
        addresses: Callable[[NodeId], Sequence[Endpoint]],
        on_lost: Callable[[NodeId, str], None],
        on_refused: Callable[[NodeId], None] = lambda _node: None,
        gateways: Callable[[NodeId], Sequence[NodeId]] = lambda _node: (),
        barred: Container[NodeId] = frozenset(),
        settings: PoolSettings | None = None,
    ) -> None:
        """Create an empty pool.

        `on_hello` receives the dialled address for an outbound link, the peer's host with port 0 for an inbound link,
        and None for a circuit. It can reject the peer by raising a MeshdError. `on_lost` is called when the last main
        link to a node is lost, unless it was closed locally or replaced. `on_refused` is called when a connection to a
        node's preferred address is refused. `gateways` returns the members that may be able to relay to a node, best
        first.
        """
        self.changed: Signal[[]] = Signal()
        self._black_holes = BlackHoleDetector()
        # This hook can take over an inbound connection before the handshake, and returns True if it did.
        self.divert: Callable[[trio.SocketStream], Awaitable[bool]] | None = None
        # This hook returns whether the node takes part in a request, to which background transfers must yield.
        self.is_busy: Callable[[], bool] = lambda: False
        self._settings = settings or PoolSettings()
        self._handshake = LinkHandshake(
            node_id, security, say_hello=say_hello, on_hello=on_hello, is_lost=self._is_lost, barred=barred
        )
        self._listener = Listener(self._welcome, self._settings)
        self._dialler = Dialler(
            self, self._handshake, self._settings, addresses=addresses, gateways=gateways, on_refused=on_refused
        )
        self._gateway = Gateway(self._dialler.carrier, self._settings)
        self._addresses = addresses
        self._on_lost = on_lost
        self._links: dict[NodeId, dict[str, list[PeerLink]]] = {}
        # This records the latest path to each peer, even after its link is lost. The oldest entry comes first.
        self._last_paths: dict[NodeId, LinkPath] = {}
        self._nursery: trio.Nursery | None = None
        self._closing = False
        self._waiting, self._streams = trio.open_memory_channel[PeerStream](self._settings.max_waiting_streams)

    # --- Links --------------------------------------------------------------------------------------------------------

    def live(self, node_id: NodeId) -> PeerLink | None:
        return self.newest(node_id, MAIN)

    async def get(self, node_id: NodeId, *, deadline_s: float = 3.0) -> PeerLink:
        return await self._dialler.get(node_id, MAIN, deadline_s)

    async def dial(self, endpoint: Endpoint, *, deadline_s: float = 3.0) -> PeerLink:
        """Connect to an address without knowing which node listens there. Raises LinkLost or WrongPeer."""
        return await self._dialler.dial_address(endpoint, None, MAIN, deadline_s)

    def inbound(self) -> _Inbound:
        return _Inbound(self._streams)

    # --- pool management ----------------------------------------------------------------------------------------------

    @property
    def security(self) -> handshake.LinkTls | None:
        """The TLS contexts and their key ring. Replacing them reauthenticates the peers that are connected."""
        return self._handshake.security

    @security.setter
    def security(self, security: handshake.LinkTls | None) -> None:
        self._handshake.security = security
        if security is None or self._nursery is None or self._closing:
            return
        for node_id in self._links:
            if any(security.ring.first not in link.mesh_keys for link in self._links_to(node_id)):
                self._nursery.start_soon(self._reauthenticate, node_id, security.ring)

    @property
    def peers(self) -> list[NodeId]:
        """The peers with any open connection, including a bulk connection or one that takes no new streams."""
        return list(self._links)

    @property
    def ways(self) -> dict[NodeId, LinkPath]:
        """The network path to each peer that has a usable link."""
        return {node_id: link.way for node_id in self._links if (link := self.live(node_id)) is not None}

    @property
    def connections(self) -> int:
        """The number of open connections, including bulk connections."""
        return sum(len(links) for pair in self._links.values() for links in pair.values())

    def find_black_holes(self) -> tuple[NodeId, ...]:
        """Check the open connections, and return the peers that large packets do not reach. Call it once a second."""
        now = trio.current_time()
        for link in self._all():
            if link.way.gateway is None and (write := link.stalled_write) is not None:
                heard_at = max(each.last_heard for each in self._links_to(link.peer))
                self._black_holes.check(link.peer, write, heard_at=heard_at, now=now)
        self._black_holes.expire(now)
        return self._black_holes.peers

    def heard(self, node_id: NodeId) -> None:
        """Record that a node is alive: reset its backoff, and redial a stalled connection or a lost outbound one."""
        if self._nursery is None or self._closing:
            return
        self._dialler.heard(node_id)
        link = self.live(node_id)
        was_dialled = self._last_paths.get(node_id, LinkPath()).dialled is not None
        if was_dialled if link is None else link.stuck(trio.current_time()):
            self._dialler.dial_soon(node_id)

    def redial_preferred_address(self, node_id: NodeId, detours: Sequence[Endpoint]) -> None:
        """Dial a node's preferred address to replace connections that use a less direct address in `detours`.

        This is tried once per connection, and does not affect open streams.
        """
        if not detours or self._nursery is None or self._closing:
            return
        for best in self._addresses(node_id)[:1]:
            hosts = {each.host for each in detours} - {best.host}
            for role in (MAIN, BULK):
                link = self.newest(node_id, role)
                if link is not None and link.way.host in hosts and not link.bypassed:
                    link.bypassed = True
                    self._nursery.start_soon(self._dialler.bypass, node_id, role, best)

    def has_other_live_run(self, node_id: NodeId, run_id: object) -> bool:
        """Return whether a process with this node id but a different run id still responds on a link.

        A restart would have closed the old links, so this means that two devices run from a cloned disk.
        """
        now = trio.current_time()
        return any(link.answers(now) for link in self._links_to(node_id) if link.run_id != run_id)

    def close(self, node_id: NodeId, reason: str = "closed here") -> None:
        """Close every connection to a node without calling `on_lost`."""
        for links in self._links.pop(node_id, {}).values():
            for link in links:
                link.close(reason)
        self.changed.emit()

    def close_where(self, is_revoked: Callable[[PeerLink], bool], reason: str) -> list[PeerLink]:
        """Close and return the connections whose access was revoked. A peer left without a connection is reported lost."""
        revoked = [link for link in self._all() if link.reason is None and is_revoked(link)]
        for link in revoked:
            link.close(reason)
        return revoked

    async def drain(self, reason: str, *, grace_s: float = 5.0) -> None:
        """Stop accepting connections and streams, wait for open streams to finish, and close all links."""
        self._closing = True
        self._gateway.is_leaving = True
        self._listener.stop()
        async with trio.open_nursery() as nursery:
            for link in self._all():
                nursery.start_soon(_drain, link, reason, grace_s)

    async def run(
        self,
        listeners: Sequence[trio.SocketListener] = (),
        *,
        task_status: trio.TaskStatus[list[Endpoint]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and serve connections until cancelled. The bound endpoints are reported through `task_status`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._listener.run, listeners)
                task_status.started(bound(listeners))
                try:
                    await trio.sleep_forever()
                finally:  # The nursery starts to reject new tasks before its `async with` block exits.
                    self._closing = True
        finally:
            self._nursery = None
            self._waiting.close()

    # --- for the dialler ----------------------------------------------------------------------------------------------

    def newest(self, node_id: NodeId, role: str) -> PeerLink | None:
        """Return the newest usable connection with the given role, or None."""
        pair = self._links.get(node_id)
        if pair is None:
            return None
        links = [link for link in pair[MAIN] if link.way.gateway is None] if role == DIRECT else pair[role]
        return next((link for link in reversed(links) if link.usable), None)

    def last_path(self, node_id: NodeId) -> LinkPath | None:
        """Return the network path of a node's latest main link, even if that link has been lost."""
        return self._last_paths.get(node_id)

    def running(self) -> trio.Nursery:
        """Return the pool's nursery. Raises LinkLost when the pool is stopping."""
        if self._nursery is None or self._closing:
            raise LinkLost("the links of this node are closed")
        return self._nursery

    def adopt(self, guest: EstablishedConnection, circuit: Circuit | None = None) -> PeerLink:
        """Add a connection to the pool after its handshake, and serve it. Raises LinkLost when the pool is stopping."""
        nursery = self.running()
        link = self._link(guest)
        pair = self._links.setdefault(link.peer, {MAIN: [], BULK: []})
        for other in (*pair[MAIN], *pair[BULK]):
            # The peer's old process has exited, even if its connection still looks open.
            if other.run_id != link.run_id:
                other.close("the peer restarted")
        self._close_stuck(pair, dropped_out=guest.has_lost_links)
        links = pair[guest.role]
        links.append(link)
        self._record_key(guest)
        if len(links) > self._settings.max_per_pair:
            min(links[:-1], key=lambda other: other.streams).close_as_replaced()
        self._dialler.adopted(link, guest.role)
        nursery.start_soon(self._serve, link, guest.role)
        if circuit is not None:
            circuit.when_cut = partial(link.close, REPLACED)
            nursery.start_soon(self._leave_circuit, link)
        else:
            link.when_delivered = partial(self._black_holes.delivered, link.peer)
        if guest.role == MAIN:
            link.bulk_link = partial(self._bulk, link)
            link.when_stuck = partial(self._dialler.dial_soon, link.peer)
            link.siblings = links
            self._note_way(link.peer)
        return link

    # --- inbound ------------------------------------------------------------------------------------------------------

    async def _welcome(self, stream: trio.SocketStream, host: str) -> None:
        if self.divert is not None and await self.divert(stream):
            # The connection was for an invite. Rate-limit its host anyway, because an attacker could replay the start
            # of such a handshake to waste CPU time.
            self._listener.throttle(host)
            return
        self._check_space()
        self.adopt(await self._handshake.welcome(stream, LinkPath(host)))

    def _check_space(self) -> None:
        if self.connections >= self._settings.max_links:
            raise Busy(f"{self._settings.max_links} connections are open")

    def _offer(self, stream: PeerStream) -> None:
        try:
            if stream.kind.startswith(PREFIX):
                self.running().start_soon(self._serve_own, stream)
            else:
                self._waiting.send_nowait(stream)
        except LinkLost as error:
            stream.fail(error)
        except (trio.WouldBlock, trio.ClosedResourceError, trio.BrokenResourceError):
            stream.fail(Busy("too many streams wait for this node"))

    async def _serve_own(self, stream: PeerStream) -> None:
        """Handle an inbound stream that sets up a relayed connection or asks this node to dial back."""
        first = stream.first()
        if first is None:
            return
        try:
            if first.kind == Connect.KIND:
                await self._gateway.serve(stream.peer, Connect.read_untrusted(first), stream)
            elif first.kind == INCOMING:
                await self._welcome_circuit(Circuit(stream), stream.peer)
            elif first.kind == CALL_BACK:
                await self._dialler.dial(stream.peer, BULK, self._settings.connect_s)
                await stream.end()
            else:
                raise BadFrame(f"a {first.kind[:40]!r} stream is not known here")
        except MeshdError as error:
            stream.fail(error)
        except Exception as error:  # noqa: BLE001  # An error in one stream must not crash the node.
            _log.exception("a %s stream of %s failed", first.kind, stream.peer)
            stream.fail(error)

    async def _welcome_circuit(self, circuit: Circuit, gateway: NodeId) -> None:
        self._check_space()
        with trio.move_on_after(self._settings.greet_s):
            self.adopt(await self._handshake.welcome(circuit, LinkPath(gateway=gateway)), circuit)
            return
        raise LinkLost("no hello came")

    # --- key changes --------------------------------------------------------------------------------------------------

    def _record_key(self, guest: EstablishedConnection) -> None:
        """Record a new connection's mesh key as verified for all connections to the same peer process."""
        for link in self._links_to(guest.node_id):
            if guest.mesh_key is not None and link.run_token == guest.run_token:
                link.mesh_keys.add(guest.mesh_key)

    async def _reauthenticate(self, node_id: NodeId, ring: KeyRing) -> None:
        """Verify a peer's current key, and close its connections that have no verified key in `ring`.

        This dials a bulk connection, which also reaches a peer behind NAT or a gateway. It runs as soon as a new key is
        used, so most members have authenticated with that key before the old one is dropped.
        """
        links = self._links_to(node_id)

        def revoked() -> list[PeerLink]:
            return [link for link in links if link.mesh_keys.isdisjoint(ring.keys)]

        with trio.move_on_after(self._settings.reauthenticate_s):
            while not await self._try_handshake(node_id) and revoked():
                await trio.sleep(_REAUTHENTICATE_RETRY_S)  # The peer may not have read its new key yet.
        for link in revoked():
            link.close(KEY_DROPPED)

    async def _try_handshake(self, node_id: NodeId) -> bool:
        """Dial a new bulk connection regardless of any backoff, and return whether that succeeded."""
        try:
            self._dialler.heard(node_id)
            await self._dialler.dial(node_id, BULK, self._settings.connect_s)
        except MeshdError as error:
            _log.debug("reauthenticating %s failed: %s", node_id, error)
            return False
        return True

    # --- connection lifecycle -----------------------------------------------------------------------------------------

    def _link(self, guest: EstablishedConnection) -> PeerLink:
        if guest.takes_wide_frames:
            guest.greeting.mux.widen()
        return PeerLink(
            guest.stream,
            guest.greeting.mux,
            guest.node_id,
            run_id=guest.hello.get("boot"),
            run_token=guest.run_token,
            way=guest.way,
            accept=self._offer,
            early=guest.greeting.early,
            timing=self._settings.timing,
            is_busy=self.is_busy,
            is_interactive=self._has_watched_link,
        )

    def _has_watched_link(self) -> bool:
        return any(link.has_watchers for link in self._all())

    def _note_way(self, node_id: NodeId) -> None:
        if (link := self.live(node_id)) is not None:
            self._last_paths.pop(node_id, None)
            self._last_paths[node_id] = link.way
            if len(self._last_paths) > MAX_NODES:
                del self._last_paths[next(iter(self._last_paths))]
        self.changed.emit()

    def _is_lost(self, node_id: NodeId) -> bool:
        """Return whether a previously connected node now has no responsive main link."""
        link = self.live(node_id)
        return node_id in self._last_paths and (link is None or link.stuck(trio.current_time()))

    def _close_stuck(self, pair: dict[str, list[PeerLink]], *, dropped_out: bool) -> None:
        """Close stalled connections, on which TCP may not retransmit for seconds. Callers retry on the new connection."""
        now = trio.current_time()
        dropped_out = dropped_out or any(link.stuck(now) for link in pair[MAIN])
        for link in (*pair[MAIN], *pair[BULK]):
            is_silent = now - link.last_heard > self._settings.timing.watched_stuck_s
            if link.stuck(now) or (dropped_out and is_silent):
                link.close_as_replaced()

    async def _serve(self, link: PeerLink, role: str) -> None:
        try:
            await link.run()
        except Exception:  # noqa: BLE001  # An error in one link must not close the other links.
            _log.exception("the link to %s failed", link.peer)
        if link.is_replaced and link.way.gateway is None and (write := link.stalled_write) is not None:
            self._black_holes.stalled(link.peer, write, connected_at=link.connected_at)
        pair = self._links.get(link.peer)
        if pair is None or link not in pair[role]:
            return  # `close` has already removed the link.
        pair[role].remove(link)
        if not pair[MAIN] and not pair[BULK]:
            del self._links[link.peer]
        if role == MAIN and not self._closing:
            self._note_way(link.peer)
            if not pair[MAIN] and not link.is_replaced:
                self._on_lost(link.peer, link.reason or "")

    async def _leave_circuit(self, link: PeerLink) -> None:
        """Keep trying to connect directly, and drain the relayed link once both ends have had time to switch."""
        while link.usable:
            was_direct = self._is_direct(link.peer)
            if link is self.live(link.peer):
                with contextlib.suppress(MeshdError):
                    await self._dialler.dial(link.peer, DIRECT, self._settings.connect_s)
            await trio.sleep(self._settings.retake_s)
            if was_direct and self._is_direct(link.peer):
                await link.drain(REPLACED, grace_s=self._settings.retire_s)

    def _is_direct(self, node_id: NodeId) -> bool:
        link = self.live(node_id)
        return link is not None and link.way.gateway is None

    async def _bulk(self, main: PeerLink) -> PeerLink:
        """Return the peer's separate connection for large transfers, opening it if needed.

        If it cannot be opened, a main connection is returned instead.
        """
        if self.newest(main.peer, BULK) is None:
            try:
                await self._dialler.dial(main.peer, BULK, self._settings.bulk_wait_s)
            except MeshdError as error:
                _log.debug("no bulk link to %s: %s", main.peer, error)
        return self.newest(main.peer, BULK) or self.live(main.peer) or main

    def _links_to(self, node_id: NodeId) -> list[PeerLink]:
        return [link for links in self._links.get(node_id, {}).values() for link in links]

    def _all(self) -> list[PeerLink]:
        return [link for pair in self._links.values() for links in pair.values() for link in links]


class _Inbound:
    """An async iterator over the streams that peers open, which ends when the pool stops."""

    def __init__(self, streams: trio.MemoryReceiveChannel[PeerStream]) -> None:
        self._streams = streams

    def __aiter__(self) -> _Inbound:
        return self

    async def __anext__(self) -> tuple[NodeId, Message, PeerStream]:
        while True:
            try:
                stream = await self._streams.receive()
            except (trio.EndOfChannel, trio.ClosedResourceError):
                raise StopAsyncIteration from None
            first = stream.first()
            if first is not None:
                return stream.peer, first, stream


async def _drain(link: PeerLink, reason: str, grace_s: float) -> None:
    await link.drain(reason, grace_s=grace_s)
    await link.closed()
