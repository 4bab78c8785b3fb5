"""Sets up a node's networking: peer links, gossip, handshakes, ``--next`` replicas, the block list and key rotation."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import trio
from msgspec import Struct, structs

from meshd import __version__
from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import MeshdError, WrongPeer
from meshd.eventlog import EventLog
from meshd.gossip.addresses import advertised, advertised_http, interfaces
from meshd.gossip.beacons.service import beacon_service
from meshd.gossip.channels import CHANNELS
from meshd.gossip.mdns import MdnsChannel, survey
from meshd.gossip.service import GossipOptions, GossipService
from meshd.gossip.settings import PRESETS
from meshd.hosting.replica.placement import cpu_placement
from meshd.links.codec import Amount, convert_untrusted
from meshd.links.handshake import LinkTls
from meshd.links.identity import mesh_key
from meshd.links.identity.block_list import BlockList
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.node_key import Identity
from meshd.links.interface import Links
from meshd.links.pool import LinkPool
from meshd.node.bandwidth import BandwidthMeter
from meshd.node.clones import keeps_identity_untrusted
from meshd.node.join_check import JoinCheck
from meshd.node.listen import Sockets, guards_of
from meshd.node.remote.gate import RemoteGate
from meshd.node.remote.home_check import HomeCheck
from meshd.node.remote.service import RemoteService
from meshd.signals import Signal
from meshd.ticks import tick
from meshd.vocabulary import WIRE, Advert, Capability, Endpoint, NodeId, is_compatible_wire

# This file in the state folder holds the list of blocked nodes.
BLOCKED: Final = "blocked"
# A handshake carries at most this many of a node's addresses.
MAX_ADDRESSES: Final = 16


class NodeHello(Struct):
    """The handshake message that two nodes exchange when a link opens.

    ``mesh`` lists the addresses at which the sender receives gossip. The link pool adds the sender's node id.
    """

    boot: bytes
    wire: int
    mesh: list[tuple[str, int]]
    age_s: Amount | None = None  # This is the sender's uptime. Older releases omit it.

    def addresses(self) -> list[Endpoint]:
        """The entries of ``mesh`` that are valid addresses."""
        found = []
        for host, port in self.mesh[:MAX_ADDRESSES]:
            with contextlib.suppress(ValueError):
                found.append(Endpoint.parse(str(Endpoint(host, port))))
        return found


class Network:
    """Creates and runs this node's peer links and its gossip service.

    ``former`` is the identity that this device gave up to a clone. The ``cloned`` event is set when this node must give
    up its identity. ``guards`` holds the access rules for the current key ring, and ``rekeyed`` is emitted when they
    change.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        *,
        config: Config,
        identity: Identity,
        ring: KeyRing | None,
        sockets: Sockets,
        former: NodeId | None,
    ) -> None:
        self._roster, self._log = roster, log
        self._config, self._identity, self._sockets = config, identity, sockets
        self._began = trio.current_time()
        self.barred = BlockList(config.state / BLOCKED)
        roster.barred = self.barred.current
        self.ring, self.guards = ring, guards_of(config, ring)
        self.rekeyed: Signal[[]] = Signal()
        self.cloned = trio.Event()
        self.first_advert = _first_advert(config, identity, sockets, former, keyed=ring is not None)
        made = {name: make(config, identity.node_id, sockets.mesh) for name, make in CHANNELS.items()}
        self._channels = {name: channel for name, channel in made.items() if channel is not None}
        self.mdns = mdns if isinstance(mdns := made.get("mdns"), MdnsChannel) else None
        self.links = LinkPool(
            identity.node_id,
            security=LinkTls(identity.key, ring) if ring else None,
            say_hello=self._hello,
            on_hello=self._on_hello,
            addresses=self._addresses_of,
            on_lost=self._on_lost,
            on_refused=self._on_refused,
            gateways=self._gateways_to,
            barred=self.barred,
        )
        self.gossip = GossipService(
            roster,
            log,
            self.links,
            identity=identity,
            ring=ring,
            advert=self.first_advert,
            settings=replace(PRESETS[config.preset], detector="window" if config.detector == "window" else "swim"),
            sockets=sockets.udp,
            bound=sockets.mesh,
            options=GossipOptions(
                (*config.join, *config.next),
                config.advertise,
                self._channels,
                config.state / "peers",
                beacon_service(config, ring, log),
            ),
        )
        self.remote = RemoteService(
            log,
            identity.node_id,
            state=config.state,
            mesh=sockets.mesh,
            addresses=self._own_addresses,
            keyed=ring is not None,
            may_install=config.may_install,
        )
        self.gate = RemoteGate(roster, log, self.links, state=config.state, seeds=(*config.join, *config.next))
        self.gossip.accepts_datagram = self.gate.accepts_datagram
        self.gossip.may_send_to = self.gate.may_send_to
        self.home_check = HomeCheck(self._lost_home, self._own_addresses, self.links.dial)
        roster.changed.subscribe(lambda _directory: self.home_check.wake())
        self.remote.changed.subscribe(self.home_check.wake)
        self.join_check = JoinCheck(
            config.join,
            lambda: bool(roster.directory.peers),
            lambda text: log.emit("alone", level="warning", text=text),
            self.links.dial,
            partial(survey, sockets.mesh) if "mdns" in self._channels else None,
        )

    async def start(self, nursery: trio.Nursery, is_busy: Callable[[], bool]) -> None:
        """Start listening and gossiping. ``is_busy`` returns whether this node takes part in a request."""
        self.links.is_busy = is_busy
        await nursery.start(self.links.run, self._sockets.links)
        await nursery.start(self.gossip.run)
        if self.ring is not None:
            nursery.start_soon(watch_key, self._config.mesh_key_path, self.ring, self._on_key, self._log)
        nursery.start_soon(BandwidthMeter(self._roster, self.links, is_busy).run)
        nursery.start_soon(self.remote.run)
        nursery.start_soon(self.home_check.run)
        nursery.start_soon(watch_block_list, self.links, self.barred, self._log)
        nursery.start_soon(keep_links, self.links, self._config.next, self._log)

    @property
    def age_s(self) -> float:
        """The node's uptime in seconds."""
        return trio.current_time() - self._began

    @property
    def channel_states(self) -> dict[str, str]:
        """The state of each discovery channel, and of the beacon."""
        states = {name: self._channels[name].state if name in self._channels else "off" for name in CHANNELS}
        return {**states, "beacon": self.gossip.beacon_state}

    def reached_at(self) -> tuple[Endpoint, Endpoint]:
        """Return the HTTP and mesh addresses to display. They are loopback addresses while there is no network."""
        mesh, http = self._sockets.mesh, advertised_http(self._sockets.http, self._config.advertise_http)
        addresses = self.gossip.addresses or (Endpoint("::1" if ":" in mesh.host else "127.0.0.1", mesh.port),)
        return http.reached_at(addresses) or http, addresses[0]

    def _own_addresses(self) -> Sequence[Endpoint]:
        """Return the mesh port's local interface addresses, ignoring ``--advertise``."""
        with contextlib.suppress(OSError):
            return advertised(self._sockets.mesh, None, interfaces())
        return ()

    def _lost_home(self) -> Endpoint | None:
        is_home = self.remote.outside is not None
        return None if is_home else self.gossip.homing.lost_home(self._roster.directory.peers)

    def _addresses_of(self, node: NodeId) -> Sequence[Endpoint]:
        return self.gossip.addresses_of(node) or self._roster.addresses(node)

    def _gateways_to(self, node: NodeId) -> Sequence[NodeId]:
        return self.gossip.gateways_to(node)

    def _on_lost(self, node: NodeId, _reason: str) -> None:
        self.gossip.lost(node)

    def _on_refused(self, node: NodeId) -> None:
        self.gossip.refused(node)

    def _hello(self) -> Mapping[str, Any]:
        mesh = [(endpoint.host, endpoint.port) for endpoint in self.gossip.addresses[:MAX_ADDRESSES]]
        return structs.asdict(NodeHello(self._identity.boot, WIRE, mesh, self.age_s))

    def _on_hello(self, node: NodeId, head: Mapping[str, Any], source: Endpoint | None) -> None:
        """Handle a peer's handshake. A handshake relayed by a gateway has no ``source``, so no address is learned from it."""
        hello = hello_untrusted(head)
        theirs = [] if source is None else [source] if source.port else hello.addresses()
        if node != self._identity.node_id:
            if source is not None:
                self.gate.check_hello(node, source, hello.addresses())
            if self.links.has_other_live_run(node, hello.boot):
                where = " or ".join(map(str, self.gossip.addresses_of(node)[:1]))
                raise WrongPeer(f"another device answers with this identity{where and ' at '}{where}: a cloned disk")
            self.gossip.heard(node)
            self.gossip.join(theirs, via="hello")
            if source is not None and not source.port:
                self.remote.note_inbound(source.host)
        elif hello.boot != self._identity.boot and source is not None:
            self.gossip.cloned(theirs[0] if theirs else source)
            if self.first_advert.former is None and keeps_identity_untrusted(head, self._identity, self.age_s):
                self.cloned.set()

    def _on_key(self, ring: KeyRing) -> None:
        """Apply a new key ring atomically, or raise. Gossip and peer links must use the same keys, or the node is isolated."""
        self.links.security, self.guards = LinkTls(self._identity.key, ring), guards_of(self._config, ring)
        self.ring = ring
        self.gossip.rekey(ring)
        self.rekeyed.emit()


def hello_untrusted(head: Mapping[str, Any]) -> NodeHello:
    """Decode a peer's handshake message.

    Raises WrongPeer if its wire protocol version is incompatible, and BadFrame if the message is malformed.
    """
    wire = convert_untrusted(head.get("wire"), int)
    if not is_compatible_wire(wire):
        raise WrongPeer(f"wire versions {wire} and {WIRE} cannot talk to each other: upgrade the older node")
    return convert_untrusted(head, NodeHello)


def _first_advert(
    config: Config, identity: Identity, sockets: Sockets, former: NodeId | None, *, keyed: bool
) -> Advert:
    addresses = advertised(sockets.mesh, config.advertise, ())
    with contextlib.suppress(OSError):  # The gossip service logs this error and retries.
        addresses = advertised(sockets.mesh, config.advertise, interfaces())
    return Advert(
        identity.node_id,
        config.name,
        identity.epoch,
        incarnation=0,
        addresses=addresses,
        http=advertised_http(sockets.http, config.advertise_http),
        https=config.speaks_https(keyed=keyed),
        version=__version__,
        capability=Capability(capacity_mb=cpu_placement(config).capacity_mb),
        former=former,
    )


# --- --next replicas --------------------------------------------------------------------------------------------------
# The node keeps a link open to each --next address, so that it monitors the replica there and reconnects within a
# second when that replica comes back. `REDIAL_S` is the delay between connection attempts.

REDIAL_S: Final = 0.4


async def keep_links(links: Links, endpoints: Sequence[Endpoint], log: EventLog) -> None:
    """Keep a link open to each of the ``endpoints``, redialling whenever one closes, until cancelled."""
    async with trio.open_nursery() as nursery:
        for endpoint in endpoints:
            nursery.start_soon(_keep, links, endpoint, log)


async def _keep(links: Links, endpoint: Endpoint, log: EventLog) -> None:
    last = ""
    peer: NodeId | None = None
    while True:
        try:
            # Reuse an existing link. Connections per peer are limited, so redialling would evict the link that replaced
            # this one.
            link = links.live(peer) if peer is not None else None
            if link is None:
                link = await links.dial(endpoint)
            peer, last = link.peer, ""
            await link.closed()
        except MeshdError as error:
            if error.message != last:
                last = error.message
                log.emit("next", text=f"--next {endpoint}: {error.message}")
        await trio.sleep(REDIAL_S)


# --- the block list ---------------------------------------------------------------------------------------------------
# The list is checked when a link opens, but a device reported stolen already has links, which must be closed too.

BLOCK_LIST_POLL_S: Final = 2.0


class Closable(Protocol):
    """The part of the link pool that `watch_block_list` uses."""

    @property
    def peers(self) -> Sequence[NodeId]: ...

    def close(self, node_id: NodeId, reason: str = ...) -> None: ...


async def watch_block_list(links: Closable, barred: Container[NodeId], log: EventLog) -> None:
    """Close and log any links to blocked nodes, until cancelled."""
    while True:
        for node_id in links.peers:
            if node_id in barred:
                links.close(node_id, "barred")
                log.emit("barred", level="warning", peer=node_id)
        await tick(BLOCK_LIST_POLL_S)


# --- key rotation -----------------------------------------------------------------------------------------------------
# The mesh key is reloaded at run time, so a rotation interrupts no request. `meshd key add | use | drop` rewrite the
# key file, which is polled twice a second. A damaged or missing file, or an unusable key, is logged once and retried at
# each poll. The current keys stay in use, so a half-written file cannot stop the cluster.

# The key file is polled at this interval. Together with `PoolSettings.reauthenticate_s`, the interval bounds how long a
# dropped key still works.
KEY_POLL_S: Final = 0.5


async def watch_key(path: Path, ring: KeyRing, use: Callable[[KeyRing], None], log: EventLog) -> None:
    """Watch the mesh key file until cancelled, and call ``use`` whenever its keys change.

    If ``use`` raises MeshdError, it must have changed nothing.
    """
    # This value forces a first reload, because the file may have changed since ``ring`` was read.
    seen: tuple[int, int] | None = (0, 0)
    said = ""
    while True:
        await tick(KEY_POLL_S)
        now = _stamp(path)
        if now == seen:
            continue
        try:
            changed = mesh_key.load(path)
            if changed != ring:
                use(changed)
                ring = changed
                log.emit("key", text=f"{ring.mesh_id()} sends, {len(ring.keys)} accepted")
        except MeshdError as error:
            if error.message != said:
                log.emit("key", level="warning", text=f"kept the keys in use for now: {error.message}")
            said = error.message
        else:
            seen, said = now, ""


def _stamp(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ino
