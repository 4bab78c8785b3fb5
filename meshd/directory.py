"""The seam: one immutable joint view of members and admission verdicts.

Gossip knows who lives, admission knows who is proven, links know who answers; everybody else reads this. Only the daemon
builds it (`Directory.replace`) and hands each new value to whoever cares, so no reader ever sees half an update.

``version`` changes when a route could change (join, leave, state, range, admission), not when health does.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from meshd.signals import Signal
from meshd.vocabulary import BARRED, Advert, Endpoint, Health, LayerRange, NodeId, NodeStatus


@dataclass(frozen=True, slots=True)
class Member:
    """One node as seen from here. ``admitted``: True proven, False refused, None not yet probed (not routed to)."""

    advert: Advert
    state: NodeStatus = NodeStatus.ALIVE
    health: Health = field(default_factory=Health)
    admitted: bool | None = None
    admission: str = ""  # the reason behind ``admitted``
    last_heard_s: float | None = None  # age of the last packet from the node itself
    rtt_ms: float | None = None
    one_way: bool = False
    incompatible: str | None = None
    claim_ratio: float | None = None  # measured speed / claimed speed
    via: str = ""  # how it was first heard of: a discovery channel, join, hello, gossip, remembered
    source: Endpoint | None = None  # the address its packets come from

    @property
    def node_id(self) -> NodeId:
        return self.advert.node_id

    @property
    def routable(self) -> bool:
        """May get traffic: alive (or suspect, as a last resort), proven, compatible, with layers."""
        return (
            self.state in (NodeStatus.ALIVE, NodeStatus.SUSPECT)
            and self.admitted is True
            and self.incompatible is None
            and self.advert.offer.layers is not None
            and not self.advert.draining
        )

    def proven(self, *, judged: bool) -> bool:
        """Whether its layers may be relied on. ``judged``: this node proves shards of that model; of another it cannot, so there
        only a refusal counts."""
        return self.admitted is True or (self.admitted is None and not judged)

    @property
    def last_resort(self) -> bool:
        """Used only when nobody better holds the layers."""
        return self.state is NodeStatus.SUSPECT or self.health.jammed


@dataclass(frozen=True, slots=True)
class Directory:
    """Everybody known, this node included. Immutable; compare ``version`` to see whether routes may have changed."""

    self_id: NodeId
    members: Mapping[NodeId, Member] = field(default_factory=lambda: MappingProxyType({}))
    version: int = 0

    def replace(self, members: Iterable[Member]) -> Directory:
        """The next directory. The version moves only if something that routing depends on did."""
        table = MappingProxyType({member.node_id: member for member in members})
        changed = {key: _routing_facts(m) for key, m in table.items()} != {
            key: _routing_facts(m) for key, m in self.members.items()
        }
        return Directory(self.self_id, table, self.version + changed)

    def get(self, node_id: NodeId) -> Member | None:
        return self.members.get(node_id)

    @property
    def me(self) -> Member | None:
        """This node, once it has an advert."""
        return self.members.get(self.self_id)

    @property
    def peers(self) -> list[Member]:
        """Everybody else, in a stable order."""
        return [m for key, m in sorted(self.members.items()) if key != self.self_id]

    def replicas(self, layers: LayerRange, digest: str) -> list[Member]:
        """Routable members that hold all of ``layers`` of that model, in a stable order."""
        return [
            m
            for _, m in sorted(self.members.items())
            if m.routable
            and m.advert.offer.digest == digest
            and m.advert.offer.layers is not None
            and m.advert.offer.layers.covers(layers)
        ]

    def holders(self, digest: str) -> list[Member]:
        """Routable members of that model, in a stable order."""
        return [m for _, m in sorted(self.members.items()) if m.routable and m.advert.offer.digest == digest]

    def label(self, node_id: NodeId) -> str:
        """The node's name, made unique (``name~3fa2``) where two members share it."""
        member = self.members.get(node_id)
        if member is None:
            return node_id[:8]
        name = member.advert.name
        shared = sum(m.advert.name == name for m in self.members.values()) > 1
        return f"{name}~{node_id[:4]}" if shared else name

    def find(self, text: str) -> Member | None:
        """The member meant by a node id, a label or an unambiguous name."""
        by_id = self.members.get(NodeId(text))
        if by_id is not None:
            return by_id
        found = [m for m in self.members.values() if text in (m.advert.name, self.label(m.node_id))]
        exact = [m for m in found if self.label(m.node_id) == text]
        return exact[0] if exact else found[0] if len(found) == 1 else None


def _routing_facts(member: Member) -> tuple[object, ...]:
    a = member.advert
    return (
        *(member.state, member.admitted, member.incompatible),
        *(
            a.epoch,
            a.addresses,
            a.offer.digest,
            a.offer.layers,
            a.offer.generation,
            a.offer.num_layers,
            a.draining,
            a.entry,
            a.name,
        ),
    )


# --- building the directory -------------------------------------------------------------------------------------------
# Who is in the room: gossip's members joined with admission's verdicts and with this node itself.
#
# Owns the one `Directory` value that everybody else reads. Pure: it is told, and it builds. Whether a node lives is gossip's
# word alone; `--next` replicas and what links see reach it through gossip too (as candidates, and as evidence), so there is one
# opinion of every node and not two.

Verdict = tuple[bool | None, str]


def _no_verdict(_: Advert) -> Verdict:
    return True, "not probed (--no-admit)"


@dataclass(slots=True)
class Roster:
    """Collects facts; `build` makes the next directory of them. ``verdict`` says whether an advert's shard is proven. Who is
    ``barred`` lives as gossip says, but no link to it can be made: whatever it proved, nothing may be built on it here."""

    self_id: NodeId
    verdict: Callable[[Advert], Verdict] = _no_verdict
    barred: Callable[[], Container[NodeId]] = frozenset
    directory: Directory = field(init=False)
    health: Health = field(default_factory=Health)  # of this node
    changed: Signal[[Directory]] = field(default_factory=Signal)
    _me: Member | None = None
    _peers: list[Member] = field(default_factory=list)
    _claim_ratio: dict[NodeId, tuple[tuple[int, int], float]] = field(default_factory=dict)  # with epoch and generation

    def __post_init__(self) -> None:
        self.directory = Directory(self.self_id)

    def current(self) -> Directory:
        """The latest directory."""
        return self.directory

    def publish(self) -> None:
        """Build the next directory and emit ``changed``."""
        self.changed.emit(self.build())

    def set_self(self, advert: Advert) -> None:
        """Set this node's advert. It shows layers only after they passed the self-check, so they count as admitted."""
        state = NodeStatus.DRAINING if advert.draining else NodeStatus.ALIVE
        self._me = Member(
            advert,
            state,
            self.health,
            admitted=advert.offer.layers is not None or None,
            admission="self-check",
            last_heard_s=0.0,
        )

    def set_peers(self, members: Iterable[Member]) -> None:
        """Everybody gossip knows; this node is left out, it knows itself better."""
        self._peers = [member for member in members if member.node_id != self.self_id]
        present = {member.node_id for member in self._peers}
        self._claim_ratio = {node: known for node, known in self._claim_ratio.items() if node in present}

    def set_claim_ratio(self, advert: Advert, ratio: float | None) -> None:
        """Measured over claimed speed of the engine that this advert is of, once there is enough to say. It says nothing of the
        node's next engine, nor of its next run."""
        if ratio is None:
            self._claim_ratio.pop(advert.node_id, None)
        else:
            self._claim_ratio[advert.node_id] = (advert.epoch, advert.offer.generation), ratio

    def addresses(self, node: NodeId) -> list[Endpoint]:
        """Where a node may be reached: where its packets come from, then what it says itself."""
        member = self.directory.get(node)
        if member is None:
            return []
        return list(dict.fromkeys([*([member.source] if member.source else []), *member.advert.addresses]))

    def build(self) -> Directory:
        """The directory as of all that was told. Its version moves only if a route could change."""
        barred = self.barred()  # once: the answer may be a look at the disk
        members = [self._judged(member, barred) for member in self._peers]
        if self._me is not None:
            members.append(self._me)
        self.directory = self.directory.replace(members)
        return self.directory

    def _judged(self, member: Member, barred: Container[NodeId]) -> Member:
        if member.node_id in barred:
            return replace(member, admitted=False, admission=BARRED)
        admitted, reason = self.verdict(member.advert) if member.advert.offer.layers is not None else (None, "")
        run, ratio = self._claim_ratio.get(member.node_id, ((0, 0), None))
        if run != (member.advert.epoch, member.advert.offer.generation):
            ratio = None
        return replace(member, admitted=admitted, admission=reason, claim_ratio=ratio)
