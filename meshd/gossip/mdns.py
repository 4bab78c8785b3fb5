"""mDNS: announces this node, browses for seed addresses, answers for the room's name, and surveys multicast.

zeroconf runs in its own threads; results reach trio through ``TrioToken.run_sync_soon``. No failure is fatal (port 5353 in use,
no network, a taken name): it shows in ``/status`` and is retried after a minute. Dropped multicast raises no error; the state
then reads "no peers heard".

The instance name is the node id, so names do not clash. If it is taken anyway, zeroconf appends a number and the TXT record still
has the id.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import trio

from meshd.config import Config
from meshd.gossip.addresses import advertised, interfaces, is_literal
from meshd.vocabulary import Endpoint, NodeId, is_node_id

SERVICE: Final = "_meshd._udp.local."
ROOM_SERVICE: Final = "_meshd-room._tcp.local."
# Resolvers cache the room's address this long. A node that takes the name over also announces it, but that may be lost.
ROOM_TTL_S: Final = 3
# After an error, mDNS is restarted after this delay.
RETRY_S: Final = 60.0
# At most this many addresses are announced or accepted per node, because an mDNS response must fit in one packet.
_MAX_ADDRESSES: Final = 8
# Resolving a discovered service to its addresses may take at most this long.
_INFO_TIMEOUT_MS: Final = 2000
_CLOSE_TIMEOUT_S: Final = 2.0
_MAX_DISCOVERED_PEERS: Final = 256
# The multicast test (`survey`) listens for responses for this long.
SURVEY_S: Final = 2.0
# The multicast test sends this many queries on each interface.
_SURVEY_QUERIES: Final = 2
# These are the mDNS port, the PTR record type, the IN class and the maximum packet size.
_PORT, _PTR, _IN, _LONGEST = 5353, 12, 1, 9000

_log = logging.getLogger(__name__)

Found = Callable[[Sequence[Endpoint]], None]


class RoomRecord(NamedTuple):
    """The room's ``host`` name with the addresses and HTTP port of the node that answers for it (see `RoomName`)."""

    host: str
    addresses: tuple[str, ...]
    port: int
    rotations: int


_Heard = tuple[Endpoint, ...] | RoomRecord | None
"""What a discovered service resolves to: a node's mesh addresses or a room's name. It is None for one that has left."""


def mdns_channel(config: Config, node_id: NodeId, bound: Endpoint) -> MdnsChannel | None:
    """Return the mDNS channel, or None if it is switched off or the node listens on loopback only."""
    return MdnsChannel(node_id, bound) if config.mdns and not bound.is_loopback else None


class MdnsChannel:
    """A `DiscoveryChannel` that announces this node and browses for others."""

    def __init__(self, node_id: NodeId, bound: Endpoint) -> None:
        self._node_id = node_id
        self._addresses: tuple[Endpoint, ...] = ()
        self._bound = bound
        self._changed = trio.Event()
        self._has_moved = False  # The addresses have changed since zeroconf was started.
        self._heard: dict[str, tuple[Endpoint, ...]] = {}
        self._rooms: dict[str, RoomRecord] = {}
        self._room: RoomRecord | None = None
        self._fault: str | None = None
        self._running = False

    @property
    def has_failed(self) -> bool:
        return self._fault is not None

    @property
    def neighbours(self) -> set[NodeId]:
        """The nodes that this node's multicast reaches."""
        return {NodeId(name[: len(self._node_id)]) for name in self._heard}

    def rotations_of(self, host: str) -> int:
        """Return the most key rotations that another node claims for the room's name ``host``, or 0."""
        return max((room.rotations for room in self._rooms.values() if room.host == host), default=0)

    def answer_for(self, room: RoomRecord | None) -> None:
        """Answer queries for the room's name, or with None stop doing so."""
        if room != self._room:
            self._room = room
            self._changed.set()

    @property
    def state(self) -> str:
        """The channel's state in one line, for ``/status``."""
        if self._fault is not None:
            return f"unavailable: {self._fault} (tried again each minute)"
        if not self._running:
            return "starting"
        return f"on, {len(self._heard)} heard" if self._heard else "on, no peers heard"

    def announce(self, addresses: tuple[Endpoint, ...]) -> None:
        self._addresses = addresses
        self._has_moved = True
        self._changed.set()

    async def run(self, found: Found, gone: Found) -> None:
        """Announce this node and report discovered nodes until cancelled. Network errors are retried and never raised."""
        while True:
            self._changed, self._has_moved = trio.Event(), False
            session = _Session(self._node_id, self._bound, self._addresses, self._listener(found, gone))
            try:
                await trio.to_thread.run_sync(session.open, abandon_on_cancel=True)
                self._fault, self._running = None, True
                while not self._has_moved:
                    await trio.to_thread.run_sync(session.answer_for, self._room, abandon_on_cancel=True)
                    await self._changed.wait()
                    self._changed = trio.Event()
            except Exception as error:  # noqa: BLE001 - no zeroconf error may stop the node
                self._fault = _reason(error)
                _log.warning("mDNS is unavailable: %s", self._fault)
                with trio.move_on_after(RETRY_S):
                    while not self._has_moved:
                        self._changed = trio.Event()
                        await self._changed.wait()
            finally:
                self._running = False
                await _close(session)

    def _listener(self, found: Found, gone: Found) -> Callable[[str, _Heard], None]:
        token = trio.lowlevel.current_trio_token()

        def heard(name: str, service: _Heard) -> None:
            try:
                token.run_sync_soon(self._take, name, service, found, gone)
            except trio.RunFinishedError:
                _log.debug("mDNS heard %s after the end", name)

        return heard

    def _take(self, name: str, service: _Heard, found: Found, gone: Found) -> None:
        self._rooms.pop(name, None)
        before = self._heard.pop(name, ())
        if service and len(self._heard) + len(self._rooms) < _MAX_DISCOVERED_PEERS:
            if isinstance(service, RoomRecord):
                self._rooms[name] = service
            else:
                self._heard[name] = service
        now = self._heard.get(name, ())
        if lost := [e for e in before if e not in now]:
            gone(lost)
        if now:
            found(now)


class _Session:
    """One zeroconf instance, used only from worker threads.

    It is closed only after all its users have finished. Closing zeroconf during a registration, browse or request
    raises errors in its threads and abandons coroutines.
    """

    def __init__(
        self,
        node_id: NodeId,
        bound: Endpoint,
        addresses: tuple[Endpoint, ...],
        heard: Callable[[str, _Heard], None],
    ) -> None:
        self._node_id = node_id
        self._bound = bound
        self._addresses = addresses
        self._heard = heard
        self._room_name = f"{node_id}.{ROOM_SERVICE}"
        self._room_info: Any = None
        self._zeroconf: Any = None
        self._browser: Any = None
        self._requests: dict[str, Any] = {}
        self._in_use = threading.Lock()
        self._closed = False

    def open(self) -> None:
        """Register this node's mDNS service and start browsing for peers. The check for name conflicts takes about a second."""
        with self._in_use:
            if not self._closed:
                self._open()

    def _open(self) -> None:
        import zeroconf  # noqa: PLC0415 - importing lazily saves 6 MB and 60 ms when mDNS is off

        logging.getLogger("zeroconf").addFilter(_without_traceback)

        where = _interfaces(self._bound, zeroconf)
        self._zeroconf = zeroconf.Zeroconf(interfaces=where, ip_version=_version(self._bound, zeroconf))
        literals = [e for e in self._addresses if is_literal(e.host)][:_MAX_ADDRESSES]
        if literals:
            info = zeroconf.ServiceInfo(
                SERVICE,
                f"{self._node_id}.{SERVICE}",
                port=literals[0].port,
                properties={"id": self._node_id},
                server=f"meshd-{self._node_id}.local.",
                parsed_addresses=[e.host for e in literals],
            )
            self._zeroconf.register_service(info, allow_name_change=True)
        self._browser = zeroconf.ServiceBrowser(self._zeroconf, [SERVICE, ROOM_SERVICE], handlers=[self._browsed])

    def answer_for(self, room: RoomRecord | None) -> None:
        """Replace the record of the room's name. It is announced at once, and displaces its predecessor in caches."""
        import zeroconf  # noqa: PLC0415 - this is imported only when mDNS is used

        with self._in_use:
            if self._closed:
                return
            if self._room_info is not None:
                self._zeroconf.unregister_service(self._room_info)
                self._room_info = None
            if room is not None:
                self._room_info = zeroconf.ServiceInfo(
                    ROOM_SERVICE,
                    self._room_name,
                    port=room.port,
                    properties={"rotations": str(room.rotations)},
                    server=f"{room.host}.",
                    parsed_addresses=list(room.addresses[:_MAX_ADDRESSES]),
                    host_ttl=ROOM_TTL_S,
                )
                # Gossip has already decided who answers, so there is no need to probe for a conflict.
                self._zeroconf.register_service(self._room_info, cooperating_responders=True)

    def close(self) -> None:
        """Unregister the mDNS service and stop zeroconf's threads, after waiting for `open` to finish."""
        with self._in_use:
            self._closed = True
            if self._browser is not None:
                self._browser.cancel()
            for request in self._requests.values():
                request.cancel()
            if self._zeroconf is not None:
                self._zeroconf.close()

    def _browsed(self, zeroconf: Any, service_type: str, name: str, state_change: Any) -> None:
        """Handle a service that was added, updated or removed. This runs in zeroconf's browser thread.

        Services are resolved concurrently, because resolving a failed node's service blocks until it times out.
        """
        import asyncio  # noqa: PLC0415 - this is imported only when mDNS is used

        if (request := self._requests.pop(name, None)) is not None:
            request.cancel()
        if state_change.name == "Removed":
            self._heard(name, None)
        elif name != self._room_name and len(self._requests) < _MAX_DISCOVERED_PEERS:
            self._requests[name] = asyncio.run_coroutine_threadsafe(
                self._ask(zeroconf, service_type, name), zeroconf.loop
            )

    async def _ask(self, instance: Any, service_type: str, name: str) -> None:
        """Resolve an mDNS service name to its addresses."""
        import zeroconf  # noqa: PLC0415 - this is imported only when mDNS is used

        info = zeroconf.ServiceInfo(service_type, name)
        if not await info.async_request(instance, _INFO_TIMEOUT_MS) or info.port is None:
            return
        if service_type == ROOM_SERVICE:
            digits = info.properties.get(b"rotations") or b""
            host = (info.server or "").removesuffix(".")
            self._heard(name, RoomRecord(host, (), info.port, int(digits) if digits.isdigit() else 0))
            return
        node = (info.properties.get(b"id") or b"").decode("ascii", "replace")
        if node != self._node_id and is_node_id(node):
            hosts = [host for host in info.parsed_scoped_addresses() if "%" not in host][:_MAX_ADDRESSES]
            self._heard(name, tuple(Endpoint(host, info.port) for host in hosts))


async def survey(bound: Endpoint) -> list[str]:
    """Test whether multicast works, to diagnose a node that finds no peers.

    The test takes `SURVEY_S`, and returns one line of packet counts per interface. The query enumerates all mDNS
    services, so printers and phones respond too. Any response shows that multicast works.
    """
    import zeroconf  # noqa: PLC0415 - this is imported only when mDNS is used

    query = zeroconf.DNSOutgoing(0)
    query.add_question(zeroconf.DNSQuestion("_services._dns-sd._udp.local.", _PTR, _IN))
    present = await trio.to_thread.run_sync(interfaces)
    lines: list[str] = []
    async with trio.open_nursery() as nursery:
        # Tunnels are skipped because they carry no multicast.
        for interface in (each for each in present if each.is_lan):
            reachable = {endpoint.host for endpoint in advertised(bound, None, [replace(interface, up=True)])}
            for host in [host for host in interface.addresses if host in reachable][:1]:
                if interface.up:
                    nursery.start_soon(_ask_on, interface.name, host, query.packets()[0], lines)
                else:
                    lines.append(f"{interface.name} {host}: down")
    return sorted(lines)


async def _ask_on(name: str, host: str, query: bytes, lines: list[str]) -> None:
    sent = received = 0
    fault = ""
    try:
        with trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            to = _multicast_on(sock, name, host)
            for _ in range(_SURVEY_QUERIES):
                await sock.sendto(query, to)
                sent += 1
                with trio.move_on_after(SURVEY_S / _SURVEY_QUERIES):
                    while await sock.recvfrom(_LONGEST):
                        received += 1
    except OSError as error:  # The interface went down or changed its address.
        fault = f" ({error.strerror or error})"
    lines.append(f"{name} {host}: {sent} sent, {received} received{fault}")


def _multicast_on(sock: trio.socket.SocketType, name: str, host: str) -> tuple[str, int]:
    """Set a socket to multicast on one interface without loopback, and return the mDNS group's address."""
    if ":" in host:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, socket.if_nametoindex(name))
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        return "ff02::fb", _PORT
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(host))
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
    return "224.0.0.251", _PORT


def _without_traceback(record: logging.LogRecord) -> bool:
    """Remove the traceback from a zeroconf log record, because one line is enough to report an interface that is down."""
    record.exc_info = None
    return True


async def _close(session: _Session) -> None:
    """Close a zeroconf session. The timeout is short, because the mDNS goodbye packet may be lost anyway."""
    with trio.CancelScope(deadline=trio.current_time() + _CLOSE_TIMEOUT_S, shield=True):
        try:
            await trio.to_thread.run_sync(session.close, abandon_on_cancel=True)
        except Exception as error:  # noqa: BLE001 - no zeroconf error may stop the node
            _log.warning("mDNS did not close well: %s", _reason(error))


def _interfaces(bound: Endpoint, zeroconf: Any) -> Any:
    """Return the interfaces that zeroconf should use: the bound IP address if it is specific, and otherwise all."""
    if is_literal(bound.host) and not ipaddress.ip_address(bound.host).is_unspecified:
        return [bound.host]
    return zeroconf.InterfaceChoice.All


def _version(bound: Endpoint, zeroconf: Any) -> Any:
    return zeroconf.IPVersion.V6Only if ":" in bound.host else zeroconf.IPVersion.V4Only


def _reason(error: Exception) -> str:
    return str(error) or type(error).__name__
