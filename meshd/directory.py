"""The `Directory`, an immutable snapshot of the cluster's members, and the `Roster` that builds it.

A directory combines each member's liveness from gossip, the result of verifying its output (admission), and its
reachability. Each snapshot is published whole, so readers never see a partial update. ``version`` changes whenever
routing could change: when a node joins or leaves, or its state, layers or admission change. Health updates do not
change the version.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from types import MappingProxyType
from typing import Final

from meshd import node_names
from meshd.signals import Signal
from meshd.status.translator import BARRED
from meshd.vocabulary import (
    F16,
    FIRST_SPARE_GENERATION,
    Advert,
    Endpoint,
    Health,
    Hop,
    LayerRange,
    Loading,
    NodeId,
    NodeStatus,
    Offer,
    Spare,
)

REMOTE_RTT_MS: Final = 15.0  # A peer whose minimum round-trip time reaches this value is not on the LAN.
# Timeouts for a remote peer are extended by this many round trips: three for a new connection, and one for its first
# response.
_EXTRA_ROUND_TRIPS: Final = 4
_MAX_EXTRA_TIMEOUT_S: Final = 4.0


def allowance_s(far_ms: float) -> float:
    """Return the extra seconds of timeout, beyond the LAN's, for a node with a network delay of ``far_ms``."""
    return min(_EXTRA_ROUND_TRIPS * far_ms / 1000, _MAX_EXTRA_TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class Member:
    """This node's view of one member of the room (cluster).

    ``admitted`` is True if the member's output passed verification, and False if the member was rejected. It is None
    before verification, and no requests are routed to the member until then.
    """

    advert: Advert
    state: NodeStatus = NodeStatus.ALIVE
    health: Health = field(default_factory=Health)
    admitted: bool | None = None
    admission: str = ""  # This is the reason for the value of ``admitted``.
    last_heard_s: float | None = None  # This is the age of the last packet received directly from the node.
    rtt_ms: float | None = None
    bytes_per_s: float | None = None  # This is the bandwidth from this node to the member, once it is measured.
    one_way: bool = False
    incompatible: str | None = None
    claim_ratio: float | None = None  # This is the measured speed divided by the advertised speed.
    # This names how the node was discovered: a discovery channel, "join", "hello", "gossip" or "remembered".
    via: str = ""
    source: Endpoint | None = None  # The node's packets arrive from this address.
    gateway: NodeId | None = None  # Traffic to the node is relayed through this member.
    behind_nat: bool = False  # The node is reached directly, but at an address that it does not advertise.
    # This is true if the node's discovery beacons still arrive, although gossip has declared it dead.
    beacon_only: bool = False
    far_ms: float = 0.0  # This is the minimum recent round-trip time for a node at another site, and 0 otherwise.
    # A node is trusted if it passed the latest check of its output since it started, even if it has loaded other layers
    # since that check.
    trusted: bool = False
    blocked: bool = False  # The node is on the block list, so it is not admitted even if it is healthy.
    # The node is suspect or dead, but the cause may be a brief network outage (`gossip/reprobe.py`).
    awaited: bool = False
    refuses: bool = False  # The device refuses connections: nothing listens at the node's address.

    @property
    def is_alive(self) -> bool:
        """Whether the member responds to gossip, and is neither suspected nor draining."""
        return self.state is NodeStatus.ALIVE

    @property
    def is_suspect(self) -> bool:
        """Whether the member has missed probes, but has not been declared dead yet."""
        return self.state is NodeStatus.SUSPECT

    @property
    def is_dead(self) -> bool:
        """Whether gossip has declared the member failed. It may still be expected back (`is_here`)."""
        return self.state is NodeStatus.DEAD

    @property
    def has_left(self) -> bool:
        """Whether the member has announced its shutdown."""
        return self.state is NodeStatus.LEFT

    @property
    def is_draining(self) -> bool:
        """Whether the member has announced that it finishes its requests and accepts no new ones."""
        return self.advert.draining or self.state is NodeStatus.DRAINING

    @property
    def is_present(self) -> bool:
        """Whether a message may reach the member now: it has neither died nor left."""
        return self.state not in (NodeStatus.DEAD, NodeStatus.LEFT)

    @property
    def is_here(self) -> bool:
        """Whether the member is in the room, or is expected back after a brief network outage."""
        return self.awaited or self.is_present

    @property
    def accepts_work(self) -> bool:
        """Whether new work may be sent to the member now, if only as a last resort."""
        return self.is_present and self.counts_in_plans

    @property
    def is_available(self) -> bool:
        """Whether the member accepts work and is not suspected. Optional work goes only to such members."""
        return self.is_alive and self.counts_in_plans

    @property
    def counts_in_plans(self) -> bool:
        """Whether the member accepts work, or is expected to after a brief outage, during which no layers should move."""
        return self.is_here and not self.is_draining and self.incompatible is None

    @property
    def is_unresponsive(self) -> bool:
        """Whether the member has stopped responding, but is not yet considered to have left the cluster."""
        return self.awaited or self.is_suspect

    @property
    def may_return(self) -> bool:
        """Whether the member could return from an outage: it is not known to have exited, and was not rejected."""
        return not (self.has_left or self.refuses) and self.admitted is not False

    @property
    def may_return_behind_router(self) -> bool:
        """Whether the member is remote and could return even if connections are refused, which its router may be doing."""
        is_behind_router = self.advert.outside is not None and self.far_ms > 0
        return is_behind_router and not self.has_left and self.admitted is not False

    @property
    def reported_state(self) -> NodeStatus:
        """The membership state shown to users, in which a node whose discovery beacons still arrive is only suspect.

        Decisions use ``state`` instead, because such a node cannot do any work.
        """
        return NodeStatus.SUSPECT if self.beacon_only else self.state

    @property
    def node_id(self) -> NodeId:
        return self.advert.node_id

    @property
    def routable(self) -> bool:
        """Whether requests may be routed to the member: it accepts work, and holds layers that were admitted."""
        return self.accepts_work and self.admitted is True and self.advert.offer.layers is not None

    def proven(self, *, judged: bool) -> bool:
        """Return whether the member's layers count as verified.

        ``judged`` says whether the local node is able to verify this model's output. If it is not, every member that
        was not rejected counts as verified.
        """
        return self.admitted is True or (self.admitted is None and not judged)

    def focused(self, digest: str) -> Member:
        """Return a view of the member in which ``advert.offer`` describes the model ``digest``.

        A verification result for one of the member's other models does not carry over.
        """
        advert = self.advert.focused(digest)
        if advert is self.advert:
            return self
        if self.blocked:
            return replace(self, advert=advert)
        return replace(self, advert=advert, admitted=None, admission="", claim_ratio=None, trusted=False)

    def with_compatible_layers(self, digest: str, *, divided: bool, kv_type: str = F16) -> Member:
        """Return the member, with its layers hidden if it runs the model ``digest`` with incompatible settings.

        Nodes can use each other's layers only if they agree on the KV cache type and on whether the model is shardable
        (`Offer.divided`).
        """
        offer = self.advert.offer
        if (offer.divided, offer.kv_type) == (divided, kv_type) or offer.digest != digest:
            return self
        return replace(self, advert=self.advert.as_entry_only())

    @property
    def spares(self) -> list[Member]:
        """One `Member` for each verified layer range that this node can run from disk (a spare).

        A node verifies its own spares, because a peer's test request would force it to load them. Each spare inherits
        the node's admission status.
        """
        return [self._holding(spare) for spare in self.advert.offer.spares if spare.proven]

    def _holding(self, spare: Spare) -> Member:
        offer = replace(
            self.advert.offer,
            layers=spare.layers,
            generation=spare.generation,
            arith=spare.arith,
            layout=spare.layout,
            loading=None,
            split_tokens=0,
            spares=(),
        )
        speeds = replace(self.advert.capability, layer_ms_1=spare.layer_ms_1, layer_ms_64=spare.layer_ms_64)
        advert = replace(self.advert, offers=(offer,), focus=0, capability=speeds)
        return replace(self, advert=advert, admitted=self.trusted or self.admitted, claim_ratio=None)

    def running(self, layers: LayerRange) -> Member:
        """Return the `Member` object that describes how this node would run ``layers``.

        If the node has those layers only on disk, the result is the matching entry of `spares`. Otherwise it is
        ``self``.
        """
        stages = (each for each in (self, *self.spares) if (held := each.advert.offer.layers) and held.covers(layers))
        return next(stages, self)

    @property
    def from_disk(self) -> bool:
        """Whether this member object stands for a spare, whose layers run from the disk."""
        return self.advert.offer.generation >= FIRST_SPARE_GENERATION

    @property
    def last_resort(self) -> bool:
        """Whether the member is suspect or overloaded (jammed), and so is used only if no better node holds its layers."""
        return self.is_suspect or self.health.jammed


@dataclass(frozen=True, slots=True)
class Directory:
    """All known members, this node included. Immutable; compare ``version`` to see whether routes may have changed."""

    self_id: NodeId
    members: Mapping[NodeId, Member] = field(default_factory=lambda: MappingProxyType({}))
    version: int = 0

    def replace(self, members: Iterable[Member]) -> Directory:
        """Return a new directory with these members. The version increases only if something that affects routing changed."""
        table = MappingProxyType({member.node_id: member for member in members})
        changed = {key: _routing_facts(m) for key, m in table.items()} != {
            key: _routing_facts(m) for key, m in self.members.items()
        }
        return Directory(self.self_id, table, self.version + changed)

    def focused(self, digest: str) -> Directory:
        """Return a view of the directory in which each member's ``advert.offer`` describes the model ``digest``."""
        return Directory(self.self_id, {key: m.focused(digest) for key, m in self.members.items()}, self.version)

    def presuming_admitted(self, nodes: Container[NodeId]) -> Directory:
        """Return a view of the directory in which ``nodes`` count as admitted, unless they have been rejected."""
        members = {
            key: replace(member, admitted=True) if key in nodes and member.admitted is None else member
            for key, member in self.members.items()
        }
        return Directory(self.self_id, members, self.version)

    def get(self, node_id: NodeId) -> Member | None:
        return self.members.get(node_id)

    @property
    def me(self) -> Member | None:
        """This node's own entry, or None until it has an advertisement."""
        return self.members.get(self.self_id)

    @property
    def peers(self) -> list[Member]:
        """All other members, in a stable order."""
        return [m for key, m in sorted(self.members.items()) if key != self.self_id]

    @property
    def announced(self) -> tuple[int, list[Advert]]:
        """The version and all advertisements. Unlike the directory itself, they stay equal across health updates."""
        return self.version, [member.advert for member in self.members.values()]

    def replicas(self, layers: LayerRange, digest: str) -> list[Member]:
        """Return the routable members that hold all of ``layers`` of the model ``digest``, in a stable order."""
        return [
            m
            for _, m in sorted(self.members.items())
            if m.routable
            and m.advert.offer.digest == digest
            and m.advert.offer.layers is not None
            and m.advert.offer.layers.covers(layers)
        ]

    def offers_of(self, digest: str) -> list[Offer]:
        """Return what each node advertises for the model ``digest``.

        Nodes without layers are included, since a request may fail over to them.
        """
        return [member.advert.offer for member in self.members.values() if member.advert.offer.digest == digest]

    def holders(self, digest: str) -> list[Member]:
        """Return the routable members that hold layers of the model ``digest``, in a stable order."""
        return [m for _, m in sorted(self.members.items()) if m.routable and m.advert.offer.digest == digest]

    def spares(self, digest: str) -> list[Member]:
        """Return a `Member` for each routable on-disk layer range (spare) of the model ``digest``, in a stable order."""
        members = (member for _, member in sorted(self.members.items()) if member.advert.offer.digest == digest)
        return [spare for member in members for spare in member.spares if spare.routable]

    def loads(self, digest: str) -> dict[NodeId, Loading]:
        """Return what each available member is loading of the model ``digest``."""
        offers = ((node, member.advert.offer) for node, member in self.members.items() if member.is_available)
        return {node: offer.loading for node, offer in offers if offer.digest == digest and offer.loading}

    def stage(self, hop: Hop) -> Member | None:
        """Return the member that runs ``hop``. For a hop that runs from disk, return the matching `Member.spares` entry."""
        member = self.members.get(hop.node_id)
        if member is None or not hop.from_disk:
            return member
        return next((spare for spare in member.spares if spare.advert.offer.generation == hop.generation), None)

    def far_ms(self, node_id: NodeId) -> float:
        """Return the round-trip time to a node at another site, or 0 for a local or unknown node."""
        member = self.members.get(node_id)
        return member.far_ms if member else 0.0

    def site_of(self, node_id: NodeId) -> str | None:
        """Return a remote node's site name, or None for a local node. Nodes of older releases report an empty name."""
        return self.members[node_id].advert.site if self.far_ms(node_id) else None

    def crossing_ms(self, nodes: Iterable[NodeId]) -> float:
        """Estimate the inter-site latency of one token that travels from here through ``nodes`` and back.

        This node knows only its own round-trip times, so it uses the larger of the two as the estimate between two
        other sites.
        """
        legs = pairwise((self.self_id, *nodes, self.self_id))
        return sum(max(self.far_ms(a), self.far_ms(b)) / 2 for a, b in legs if self.site_of(a) != self.site_of(b))

    def label(self, node_id: NodeId) -> str:
        """The node's name, made unique (``name~3fa2``) where two members share it."""
        member = self.members.get(node_id)
        if member is None:
            return node_id[:8]
        name = member.advert.name
        shared = sum(m.advert.name == name for m in self.members.values()) > 1
        return f"{name}~{node_id[:4]}" if shared else name

    def find(self, text: str) -> Member | None:
        """Look up a member by node id, label or unambiguous name."""
        by_id = self.members.get(NodeId(text))
        if by_id is not None:
            return by_id
        text = "~".join(map(node_names.spelled, text.split("~")))
        found = [m for m in self.members.values() if text in (m.advert.name, self.label(m.node_id))]
        exact = [m for m in found if self.label(m.node_id) == text]
        return exact[0] if exact else found[0] if len(found) == 1 else None


def _routing_facts(member: Member) -> tuple[object, ...]:
    a = member.advert
    offer = a.offer
    return (
        *(member.state, member.admitted, member.trusted, member.incompatible, member.awaited, member.bytes_per_s),
        *(
            a.epoch,
            a.addresses,
            offer.digest,
            offer.divided,
            offer.kv_type,
            offer.layers,
            offer.generation,
            offer.num_layers,
            offer.spares,
            offer.stored,
            offer.overflows,
            a.draining,
            a.entry,
            a.name,
        ),
    )


def trial_progress(members: Iterable[Member], digest: str) -> float | None:
    """Return how far (0..1) these members are in recording the model's reference outputs (its trial run).

    The result is the progress of the most advanced member, or None if no member is recording them.
    """
    offers = (offer for member in members if member.is_here for offer in member.advert.offers)
    return max((each.trial for each in offers if each.digest == digest and each.trial is not None), default=None)


# The code below builds the directory and does no I/O. Only gossip decides whether a node is alive. Peers given with
# `--next` and connection events are passed to gossip as inputs, so each node has a single state.

Verdict = tuple[bool | None, str]


def _no_verdict(_: Advert) -> Verdict:
    return True, "not probed (--no-admit)"


@dataclass(slots=True)
class Roster:
    """Builds the directory from gossip membership, admission verdicts and this node's advertisement.

    ``verdict`` returns whether an advertised shard is verified. ``barred`` returns the blocked nodes. They keep their
    gossip state but are never admitted, because no link to them can be opened.
    """

    self_id: NodeId
    verdict: Callable[[Advert], Verdict] = _no_verdict
    barred: Callable[[], Container[NodeId]] = frozenset
    directory: Directory = field(init=False)
    health: Health = field(default_factory=Health)  # This is the local node's health.
    changed: Signal[[Directory]] = field(default_factory=Signal)
    _me: Member | None = None
    _peers: list[Member] = field(default_factory=list)
    # This holds each node's ratio of measured to advertised speed, with the restart counters of the node and its engine
    # (epoch, generation) at the time of measurement.
    _claim_ratio: dict[NodeId, tuple[tuple[int, int], float]] = field(default_factory=dict)
    # This maps each node that passed verification to its restart counter (epoch) at that time.
    _trusted: dict[NodeId, int] = field(default_factory=dict)
    _bytes_per_s: dict[NodeId, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.directory = Directory(self.self_id)

    def current(self) -> Directory:
        """The latest directory."""
        return self.directory

    def publish(self) -> None:
        """Build the next directory and emit ``changed``."""
        self.changed.emit(self.build())

    def follow(self, room: Roster, digest: str, *, divided: bool = False, kv_type: str = F16) -> None:
        """Copy the members of the node-wide roster ``room``, restricted to the model ``digest``, and publish the
        result.

        A peer's layers are hidden unless they match ``divided`` (see `Offer.divided`) and the KV cache type.
        """
        self.health, self.barred = room.health, room.barred
        self._bytes_per_s = room._bytes_per_s
        if room._me is not None:
            self.set_self(room._me.advert.focused(digest))
        self.set_peers(
            member.focused(digest).with_compatible_layers(digest, divided=divided, kv_type=kv_type)
            for member in room._peers
        )
        self.publish()

    def set_self(self, advert: Advert) -> None:
        """Set the description that this node advertises to its peers.

        The advertised layers count as verified, because a node advertises layers only after they have passed its
        self-check.
        """
        state = NodeStatus.DRAINING if advert.draining else NodeStatus.ALIVE
        self._me = Member(
            advert,
            state,
            self.health,
            admitted=advert.offer.layers is not None or None,
            admission="self-check",
            last_heard_s=0.0,
            trusted=True,
        )

    def set_peers(self, members: Iterable[Member]) -> None:
        """Replace the list of peers with gossip's members. The local node is skipped, because `set_self` sets its entry."""
        self._peers = [member for member in members if member.node_id != self.self_id]
        present = {member.node_id for member in self._peers}
        self._claim_ratio = {node: known for node, known in self._claim_ratio.items() if node in present}
        self._trusted = {node: epoch for node, epoch in self._trusted.items() if node in present}
        self._bytes_per_s = {node: rate for node, rate in self._bytes_per_s.items() if node in present}

    def set_bandwidth(self, node: NodeId, bytes_per_s: float) -> None:
        """Publish the measured bandwidth to a peer."""
        self._bytes_per_s[node] = bytes_per_s
        self.publish()

    def set_claim_ratio(self, advert: Advert, ratio: float | None) -> None:
        """Record the ratio of a node's measured speed to its advertised speed, once there are enough samples.

        The ratio expires when the engine or the node restarts.
        """
        if ratio is None:
            self._claim_ratio.pop(advert.node_id, None)
        else:
            self._claim_ratio[advert.node_id] = (advert.epoch, advert.offer.generation), ratio

    def has_other_kv_type(self, node: NodeId) -> bool:
        """Whether a node is known to serve this node's model with another KV type."""
        member = self.directory.get(node)
        if member is None or self._me is None:
            return False
        theirs = member.advert.offer
        ours = self._me.advert.offer
        return theirs.digest == ours.digest and theirs.kv_type != ours.kv_type

    def addresses(self, node: NodeId) -> list[Endpoint]:
        """Return a node's addresses: its packets' source first, then the advertised ones."""
        member = self.directory.get(node)
        if member is None:
            return []
        return list(dict.fromkeys([*([member.source] if member.source else []), *member.advert.all_addresses]))

    def build(self) -> Directory:
        """Build the current directory. Its version changes only if a routing input has changed."""
        barred = self.barred()  # This is called only once, because it may read the disk.
        members = [self._judged(member, barred) for member in self._peers]
        if self._me is not None:
            members.append(self._me)
        self.directory = self.directory.replace(members)
        return self.directory

    def _judged(self, member: Member, barred: Container[NodeId]) -> Member:
        if member.node_id in barred:
            return replace(member, admitted=False, admission=BARRED, blocked=True)
        admitted, reason = self.verdict(member.advert) if member.advert.offer.layers is not None else (None, "")
        run, ratio = self._claim_ratio.get(member.node_id, ((0, 0), None))
        if run != (member.advert.epoch, member.advert.offer.generation):
            ratio = None
        trusted = self._trusts(member.advert, admitted=admitted)
        rate = self._bytes_per_s.get(member.node_id)
        before = member.admitted, member.admission, member.claim_ratio, member.trusted, member.bytes_per_s
        if before == (admitted, reason, ratio, trusted, rate) and not member.blocked:
            return member
        return replace(
            member,
            admitted=admitted,
            admission=reason,
            claim_ratio=ratio,
            trusted=trusted,
            blocked=False,
            bytes_per_s=rate,
        )

    def _trusts(self, advert: Advert, *, admitted: bool | None) -> bool:
        """Record a node's verification result, and return whether its latest result since it started was a pass.

        A pass still counts after the verified layers are unloaded, so that the node can serve layers from disk (spares)
        while it loads others.
        """
        if admitted:
            self._trusted[advert.node_id] = advert.epoch
        elif admitted is False:
            self._trusted.pop(advert.node_id, None)
        return self._trusted.get(advert.node_id) == advert.epoch
