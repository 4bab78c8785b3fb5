"""The gossip service runs the core on trio, with sockets, a clock and links.

It only performs the core's effects. One nursery holds a reader per socket, the timer, a bounded number of exchanges and
checks, tunnelled datagrams, the address watcher, and optionally discovery channels, beacons and the peers file.

The timer drains the sockets before each tick. After a process stall, acks may be waiting, and checking deadlines first
would mark healthy members as suspect.
"""

from __future__ import annotations

import contextlib
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from meshd.directory import Member, Roster
from meshd.errors import BadDatagram, MeshdError
from meshd.eventlog import EventLog
from meshd.gossip import addresses as own_addresses
from meshd.gossip import seeds
from meshd.gossip.addresses import is_literal
from meshd.gossip.beacons.messages import Beacon
from meshd.gossip.beacons.service import BeaconService
from meshd.gossip.channels import DiscoveryChannel
from meshd.gossip.core import GossipCore
from meshd.gossip.homing import PublicAddressTracker, fallback_ports
from meshd.gossip.member import LinkAddress
from meshd.gossip.messages.adverts import MAX_BLACK_HOLES
from meshd.gossip.messages.encoding import EXCHANGE_BYTES
from meshd.gossip.settings import GossipSettings
from meshd.gossip.state import Changed, Check, Effect, Event, Exchange, SendDatagram
from meshd.gossip.transport import UdpSocket, UdpTransport
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.node_key import Identity, Signer, verify_untrusted
from meshd.links.identity.sealed import Opener, Sealer
from meshd.links.interface import Link, Message, Stream
from meshd.links.pool import LinkPool
from meshd.links.rpc import ask_peer
from meshd.signals import Signal
from meshd.ticks import tick
from meshd.vocabulary import Advert, Endpoint, Health, NodeId

# These are the kinds of stream that gossip opens on a TCP link: a state sync, a liveness check and a tunnelled
# datagram.
PUSH_PULL: Final = "gossip.pushpull"
CHECK: Final = "gossip.check"
DATAGRAM: Final = "gossip.datagram"

# The member list is republished at least this often, because last-seen times and health change without an event.
_REFRESH_S: Final = 1.0
_WATCH_S: Final = 5.0  # The service checks this often for address changes and system suspends.
# Host names given with ``--join`` are resolved again at this interval.
_RESOLVE_INTERVAL_S: Final = 30.0
_PUBLIC_ADDRESS_RETRY_S: Final = 1.0
# This is both the timeout and the interval for DNS lookups of an unreachable member's public host name.
_DNS_LOOKUP_INTERVAL_S: Final = 5.0
# A public address must be unresponsive for this long before its fallback ports are also tried.
_FALLBACK_PORT_DELAY_S: Final = 4.0
_SAVE_PEERS_INTERVAL_S: Final = 10.0
# This limits the duration of one state sync or liveness check with a peer.
_EXCHANGE_TIMEOUT_S: Final = 10.0
# This limits the time to connect for a liveness check, and to deliver a tunnelled datagram.
_CHECK_TIMEOUT_S: Final = 3.0
# At most this many state syncs and TCP liveness checks run at once. Further ones are dropped, and retried later.
_MAX_CONCURRENT_TASKS: Final = 32
_MAX_TUNNELLED: Final = 256  # Tunnelled datagrams in flight beyond this limit are dropped, as with UDP.
_MAX_TUNNELLED_PER_PEER: Final = 16
_MAX_LISTED_SENDERS: Final = 8  # The status line lists at most this many unreachable beacon senders.
# The announcement that this node is leaving is sent once after each of these delays, to cover packet loss.
_LEAVE_DELAYS_S: Final = (0.0, 0.1, 0.1)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class GossipOptions:
    """The options of the gossip service, such as addresses to join and discovery channels."""

    join: tuple[Endpoint, ...] = ()
    advertise: Endpoint | None = None
    channels: Mapping[str, DiscoveryChannel] = field(default_factory=dict)
    remembered: Path | None = None
    beacons: BeaconService | None = None


class GossipService:
    """Runs the gossip protocol, keeps the member list up to date, and logs membership events.

    ``bound`` is the mesh address with the port that was actually bound. The signal ``moved`` is emitted when
    ``addresses`` or ``black_holes`` change, and its subscriber must then call `set_advert`.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: LinkPool,
        *,
        identity: Identity,
        ring: KeyRing | None,
        advert: Advert,
        settings: GossipSettings,
        sockets: Sequence[UdpSocket],
        bound: Endpoint,
        options: GossipOptions,
        rng: random.Random | None = None,
    ) -> None:
        self.rejected: Counter[str] = Counter()  # This counts the rejected datagrams by reason.
        self.moved: Signal[[]] = Signal()
        self._roster, self._log, self._links = roster, log, links
        self._options = options
        self.beacons = options.beacons
        # These two filters accept everything by default. The node replaces them to reject remote peers after `meshd
        # remote off`.
        self.accepts_datagram: Callable[[NodeId, Endpoint], bool] = lambda _sender, _source: True
        self.may_send_to: Callable[[Endpoint], bool] = lambda _target: True
        self._transport = UdpTransport(sockets)
        self._bound = bound
        self._sealer, self._opener, self._boot = (
            Sealer(ring, identity.node_id, identity.boot),
            Opener(ring),
            identity.boot,
        )
        self._muted = False
        self._core = GossipCore(
            advert,
            settings,
            sign=Signer(identity.key),
            verify=verify_untrusted,
            rng=rng or random.SystemRandom(),
            now=trio.current_time(),
        )
        self._sleep = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._busy = 0
        self._carrying: Counter[NodeId] = Counter()
        self.addresses = advert.addresses
        self.homing = PublicAddressTracker(())
        self.black_holes: tuple[NodeId, ...] = ()
        links.changed.subscribe(self._follow_links)

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def node_id(self) -> NodeId:
        return self._core.node_id

    @property
    def send_errors(self) -> Mapping[str, int]:
        """The number of failed sends, by errno name."""
        return self._transport.errors

    @property
    def traffic(self) -> Mapping[str, int]:
        """The numbers of datagrams and bytes sent and received, valid or not."""
        sockets = self._transport
        return {
            "sent_datagrams": sockets.sent_datagrams,
            "sent_bytes": sockets.sent_bytes,
            "received_datagrams": sockets.received_datagrams,
            "received_bytes": sockets.received_bytes,
        }

    @property
    def beacon_state(self) -> str:
        """A one-line beacon summary for ``/status``, listing the senders that are unreachable over the network."""
        if self.beacons is None:
            return "off"
        if self.beacons.fault:
            return f"unavailable: {self.beacons.fault}"
        unreached = ", ".join(str(beacon) for beacon, _ in self._core.sightings.unreached()[:_MAX_LISTED_SENDERS])
        return f"on, {len(self._core.sightings)} heard" + (f"; not reached: {unreached}" if unreached else "")

    @property
    def counters(self) -> Mapping[str, int]:
        """The counts of rejected datagrams and of beacons, as shown in ``/status``."""
        counters = {"rejected_datagrams": self.rejected.total()}
        if self.beacons is not None:
            counters |= {f"{outcome}_beacons": count for outcome, count in self.beacons.traffic.items()}
            counters["rejected_beacons"] = self.beacons.rejected.total()
        return counters

    def members(self) -> list[Member]:
        """Return all members, this node first."""
        return self._core.members(trio.current_time())

    def addresses_of(self, node_id: NodeId) -> tuple[Endpoint, ...]:
        """Return a member's addresses in order of preference."""
        return self._core.addresses_of(node_id)

    def gateways_to(self, node_id: NodeId) -> list[NodeId]:
        """Return the members to try as relays to a node, best first."""
        return self._core.gateways_to(node_id)

    # --- inputs from the daemon ---------------------------------------------------------------------------------------

    def join(self, endpoints: Sequence[Endpoint], *, via: str = "join") -> None:
        """Add IP addresses at which to look for peers. Host names must be given in `GossipOptions.join` instead."""
        self._perform(self._core.join(endpoints, trio.current_time(), via=via))

    def set_advert(self, advert: Advert) -> None:
        """Publish a new advertisement."""
        before = self._core.advert.addresses
        self._perform(self._core.set_advert(advert, trio.current_time()))
        if advert.addresses != before:
            for channel in self._options.channels.values():
                channel.announce(advert.addresses)
        self._publish()

    def rekey(self, ring: KeyRing) -> None:
        """Switch the key ring that encrypts and decrypts datagrams and beacons."""
        self._sealer.rekey(ring)
        self._opener.rekey(ring)
        if self.beacons is not None:
            self.beacons.codec.rekey(ring)

    def set_health(self, health: Health) -> None:
        self._perform(self._core.set_health(health, trio.current_time()))

    def heard(self, node_id: NodeId) -> None:
        """Record that the node responded on a link, which shows that it is alive."""
        self._perform(self._core.heard(node_id, trio.current_time()))

    def lost(self, node_id: NodeId) -> None:
        """Mark a node as suspect because a request could not reach it, and notify it so that it can refute."""
        self._perform(self._core.lost(node_id, trio.current_time()))

    def refused(self, node_id: NodeId) -> None:
        """Record that a connection to the node was refused, which means that its daemon is not running."""
        self._perform(self._core.refused(node_id, trio.current_time()))

    def cloned(self, source: Endpoint) -> None:
        """Handle a cloned device at ``source``, which presented this node's identity key with a different boot id."""
        self._perform(self._core.cloned(source, trio.current_time()))

    def mute(self) -> None:
        """Stop sending, because another device holds this identity. Membership state is kept."""
        self._muted = True

    async def leave(self) -> None:
        """Announce to all members that this node is leaving. The message is sent three times over 0.2 s."""
        for pause in _LEAVE_DELAYS_S:
            await trio.sleep(pause)
            self._perform(self._core.leave(trio.current_time()))

    async def serve(self, peer: NodeId, first: Message, stream: Stream) -> None:
        """Serve a ``gossip.*`` stream that a peer opened. Peer errors fail the stream and are not raised."""
        try:
            with trio.fail_after(_EXCHANGE_TIMEOUT_S):
                if first.kind == CHECK:
                    await stream.send(Message(CHECK))
                    self.heard(peer)
                elif first.kind == DATAGRAM:
                    self._perform(self._core.receive(first.body, peer, LinkAddress(peer), trio.current_time()))
                else:
                    await self._serve_exchange(peer, first, stream)
                await stream.end()
        except MeshdError as error:
            stream.fail(error)
        except trio.TooSlowError:
            stream.cancel()

    # --- running ------------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Gossip until cancelled. Closes the sockets."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for sock in self._transport.sockets:
                    nursery.start_soon(self._read, sock)
                nursery.start_soon(self._time)
                nursery.start_soon(self._refresh)
                nursery.start_soon(self._watch)
                self._start_options(nursery)
                task_status.started()
        finally:
            self._nursery = None
            self._transport.close()

    def _start_options(self, nursery: trio.Nursery) -> None:
        options = self._options
        self.join([endpoint for endpoint in options.join if is_literal(endpoint.host)])
        for endpoint in options.join:
            if not is_literal(endpoint.host):
                nursery.start_soon(self._resolve, endpoint)
        if options.remembered is not None:
            remembered = seeds.read_peers(options.remembered)
            self.join(remembered, via="remembered")
            self.homing = PublicAddressTracker(seeds.outside_addresses(remembered))
            nursery.start_soon(self._retry_public_addresses, self.homing, remembered)
            nursery.start_soon(self._remember, options.remembered)
        for name, channel in options.channels.items():
            channel.announce(self.addresses)
            nursery.start_soon(channel.run, partial(self.join, via=name), partial(self._core.withdraw, via=name))
        if self.beacons is not None:
            nursery.start_soon(self.beacons.run, lambda: self._core.advert, self._sighted)

    def _sighted(self, beacon: Beacon, lifetime_s: float) -> None:
        if self._bound.is_loopback and beacon.address and not beacon.address.is_loopback:
            # Ignore the address in the beacon, because a node that listens only on loopback must not connect to other
            # hosts.
            beacon = replace(beacon, address=None)
        self._perform(self._core.sighted(beacon, lifetime_s, trio.current_time()))

    async def _read(self, sock: UdpSocket) -> None:
        while True:
            await self._transport.readable(sock)
            self._drain([sock])

    async def _time(self) -> None:
        """Fire the gossip core's timers at their deadlines. `_perform` adjusts the sleep whenever the next deadline changes."""
        while True:
            with trio.CancelScope(deadline=self._core.deadline()) as self._sleep:
                await trio.sleep_forever()
            self._drain(self._transport.sockets)
            self._perform(self._core.tick(trio.current_time()))

    def _drain(self, sockets: Sequence[UdpSocket]) -> None:
        for data, source in self._transport.drain(sockets):
            try:
                sender, boot, payload = self._opener.open_untrusted(data)
                if sender == self._core.node_id:
                    self._core.echo(source) if boot == self._boot else self.cloned(source)
                elif not self.accepts_datagram(sender, source):
                    self.rejected["remote_off"] += 1
                elif self._links.has_other_live_run(sender, boot):
                    self._perform(self._core.on_member_cloned(sender, source, trio.current_time()))
                else:
                    self._perform(self._core.receive(payload, sender, source, trio.current_time()))
                    self._links.heard(sender)
                    self._links.redial_preferred_address(sender, self._core.detours_to(sender))
            except BadDatagram as error:
                self.rejected[getattr(error, "reason", "schema")] += 1

    async def _refresh(self) -> None:
        while True:
            # Refresh the members' network paths here too, because a connection may open before gossip knows its peer.
            self._follow_links()
            self._follow_black_holes()
            self._publish()
            await tick(_REFRESH_S)

    def _follow_black_holes(self) -> None:
        """Update the advertised list of members that this node's large packets do not reach (MTU black holes)."""
        members = filter(None, map(self._roster.directory.get, self._links.find_black_holes()))
        found = tuple(member.node_id for member in members if member.is_here and not member.one_way)[:MAX_BLACK_HOLES]
        if found != self.black_holes:
            self.black_holes = found
            self.moved.emit()

    def _follow_links(self) -> None:
        self._perform(self._core.linked(self._links.ways, trio.current_time()))

    async def _watch(self) -> None:
        """Watch for address changes, and for suspends that the monotonic clock misses."""
        asleep_s = _suspended_s()
        while True:
            try:
                present = await trio.to_thread.run_sync(own_addresses.interfaces)
            except OSError as error:
                # Keep the current addresses if listing fails, for example when file descriptors run out.
                _log.info("the addresses of this device cannot be read: %s", error)
            else:
                self._moved(own_addresses.advertised(self._bound, self._options.advertise, present))
            await trio.sleep(_WATCH_S)
            gap_s, asleep_s = _suspended_s() - asleep_s, _suspended_s()
            if gap_s >= self._core.settings.pause_s:
                self._perform(self._core.resumed(gap_s, trio.current_time()))

    def _moved(self, addresses: tuple[Endpoint, ...]) -> None:
        if addresses != self.addresses:
            self.addresses = addresses
            self.moved.emit()

    async def _resolve(self, name: Endpoint) -> None:
        """Periodically resolve a ``--join`` host name, whose DNS record may appear late or change.

        Each name has its own task, because a lookup can hang.
        """
        while True:
            self.join(await literals(name), via="join")
            await trio.sleep(_RESOLVE_INTERVAL_S)

    async def _retry_public_addresses(self, homing: PublicAddressTracker, remembered: Sequence[Endpoint]) -> None:
        """Keep trying the public addresses of unreachable members. Names are resolved each time, as DNS may change."""
        tried: list[Endpoint] = []
        heard_at = trio.current_time()
        dialled_at = heard_at
        while True:
            sought = homing.addresses_to_dial(self._roster.directory.peers)
            found = []
            for address in sought:
                with trio.move_on_after(_DNS_LOOKUP_INTERVAL_S):
                    found += [address] if is_literal(address.host) else await literals(address)
            is_urgent = bool(found) and homing.is_urgent(self._roster.directory.peers)
            if not is_urgent:
                heard_at = trio.current_time()
            if trio.current_time() - heard_at >= _FALLBACK_PORT_DELAY_S:
                found += [Endpoint(each.host, port) for each in found for port in fallback_ports(each.port)]
            self._core.withdraw(set(tried) - {*found, *remembered}, via="remembered")
            tried = found
            if found:
                self.join(found, via="remembered")
            if is_urgent:
                self._perform(self._core.greet(found, trio.current_time()))
            if (
                homing.lost_home(self._roster.directory.peers)
                and trio.current_time() - dialled_at >= _FALLBACK_PORT_DELAY_S
            ):
                # Connect to every candidate port. If UDP is blocked, trying one random seed at a time could take long
                # to find the right one.
                dialled_at = trio.current_time()
                self._perform([Exchange(None, (each,)) for each in found])
            has_names = not all(is_literal(address.host) for address in sought)
            await tick(_DNS_LOOKUP_INTERVAL_S if has_names else _PUBLIC_ADDRESS_RETRY_S)

    async def _remember(self, path: Path) -> None:
        remembered = seeds.read_peers(path)
        while True:
            await tick(_SAVE_PEERS_INTERVAL_S)
            known = seeds.addresses_to_remember(self.members())
            if known and known != remembered:
                await trio.to_thread.run_sync(seeds.write_peers, path, known)
                remembered = known

    # --- effects ------------------------------------------------------------------------------------------------------

    def _perform(self, effects: list[Effect]) -> None:
        changed, events = False, []
        for effect in () if self._muted else effects:
            match effect:
                case SendDatagram(LinkAddress(node), payload):
                    self._start_carrying(NodeId(node), payload)
                case SendDatagram() if self.may_send_to(effect.to):
                    self._transport.send(effect.to, self._sealer.seal(effect.payload))
                case Check():
                    self._start(self._check, effect)
                case Exchange():
                    self._start(self._exchange, effect)
                case Changed():
                    changed = True
                case Event():
                    events.append(effect)
        if changed or events:
            self._publish(events)
        self._sleep.deadline = self._core.deadline()

    def _publish(self, events: Sequence[Event] = ()) -> None:
        me, *peers = self.members()
        self._roster.set_self(me.advert)
        self._roster.set_peers(peers)
        directory = self._roster.build()
        # Look up display names after the update, because a new member with a duplicate name changes both members'
        # labels.
        for event in events:
            self._log.emit(event.name, node=event.node, name=directory.label(event.node), **event.fields)
        self._roster.changed.emit(directory)

    def _start(self, task: Callable[[Any], Any], effect: Effect) -> None:
        if self._nursery is not None and self._busy < _MAX_CONCURRENT_TASKS:
            self._busy += 1
            self._nursery.start_soon(self._bounded, task, effect)

    async def _bounded(self, task: Callable[[Any], Any], effect: Effect) -> None:
        """Run one state sync or liveness check, with a timeout.

        Errors are only logged, because the gossip core already handles unreachable and faulty peers.
        """
        try:
            with trio.move_on_after(_EXCHANGE_TIMEOUT_S):
                await task(effect)
        except MeshdError as error:
            _log.debug("%s: %s", effect, error)
        finally:
            self._busy -= 1

    def _start_carrying(self, node: NodeId, payload: bytes) -> None:
        if (
            self._nursery is not None
            and self._carrying[node] < _MAX_TUNNELLED_PER_PEER
            and self._carrying.total() < _MAX_TUNNELLED
        ):
            self._carrying[node] += 1
            self._nursery.start_soon(self._carry, node, payload)

    async def _carry(self, node: NodeId, payload: bytes) -> None:
        """Tunnel a datagram over a member's authenticated link. The datagram is dropped on timeout."""
        with trio.move_on_after(_CHECK_TIMEOUT_S), contextlib.suppress(MeshdError):
            await ask_peer(self._links, node, Message(DATAGRAM, body=payload))
        self._carrying -= Counter([node])

    async def _check(self, check: Check) -> None:
        """Check over its link that a member is alive.

        A link that tunnels datagrams is also monitored during the check, because nothing else would detect that it has
        stalled.
        """
        link = await self._links.get(check.node, deadline_s=_CHECK_TIMEOUT_S)
        stream = await link.open(Message(CHECK))
        with _cancel_on_error(stream):
            async with link.watch() if LinkAddress(check.node) in check.endpoints else contextlib.nullcontext():
                answer = await stream.receive()
            if answer is not None:
                self._perform(self._core.checked(check.node, True, trio.current_time()))
            await stream.end()

    async def _exchange(self, exchange: Exchange) -> None:
        link = await self._reach(exchange)
        if link.peer == self._core.node_id:
            return
        stream = await link.open(Message(PUSH_PULL, body=self._core.exchange_begin()))
        with _cancel_on_error(stream):
            while True:
                answer = await stream.receive()
                if answer is None:
                    break
                reply, effects = self._core.exchange_reply(link.peer, _body(answer), trio.current_time())
                self._perform(effects)
                self._follow_links()
                if reply is None:
                    break
                await stream.send(Message(PUSH_PULL, body=reply))
            await stream.end()

    async def _reach(self, exchange: Exchange) -> Link:
        if exchange.node is not None:
            return await self._links.get(exchange.node)
        link = await self._links.dial(exchange.endpoints[0])
        self._core.met(exchange.endpoints[0], link.peer)
        return link

    async def _serve_exchange(self, peer: NodeId, first: Message, stream: Stream) -> None:
        message: Message | None = first
        while message is not None:
            answer, effects = self._core.exchange_serve(peer, _body(message), trio.current_time())
            self._perform(effects)
            self._follow_links()
            if answer is not None:
                await stream.send(Message(PUSH_PULL, body=answer))
            message = await stream.receive()


@contextlib.contextmanager
def _cancel_on_error(stream: Stream) -> Iterator[None]:
    """Cancel the stream on any exception, so that it is not left half-open."""
    try:
        yield
    except BaseException:
        stream.cancel()
        raise


def _body(message: Message) -> bytes:
    if len(message.body) > EXCHANGE_BYTES:
        raise BadDatagram(f"a push-pull message of {len(message.body)} bytes")
    return bytes(message.body)


def _suspended_s() -> float:
    """Return the time spent suspended since boot; 0 if unknown."""
    suspended = 0.0
    if sys.platform != "win32" and (boottime := getattr(time, "CLOCK_BOOTTIME", None)) is not None:
        suspended = time.clock_gettime(boottime) - time.clock_gettime(time.CLOCK_MONOTONIC)
    if sys.platform == "darwin":  # On macOS, CLOCK_MONOTONIC_RAW advances during sleep and CLOCK_UPTIME_RAW does not.
        suspended = time.clock_gettime(time.CLOCK_MONOTONIC_RAW) - time.clock_gettime(time.CLOCK_UPTIME_RAW)
    return suspended


async def literals(name: Endpoint) -> list[Endpoint]:
    """Resolve a host name to its IP addresses. Returns an empty list if the lookup fails."""
    try:
        found = await trio.socket.getaddrinfo(name.host, name.port, type=trio.socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        _log.info("%s cannot be resolved for now: %s", name.host, error)
        return []
    return [Endpoint(str(address[0]), name.port) for *_, address in found]
