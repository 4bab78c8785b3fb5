"""Failover: replaces lost, slow or draining hops of a route. Pure. Times are monotonic seconds.

`reroute` splices replacements into a route. `NodeFailures` and `HopLiveness` hold the evidence, `ReplacementPolicy` picks the
nodes to avoid, and `DirectoryReplicas` finds replicas. `arriving` and `LoadingPace` track layers that are still loading.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Protocol

from meshd.chain.messages import MAX_HOPS, LossReason
from meshd.directory import Directory, Member, allowance_s
from meshd.routing.candidates import missing as uncovered
from meshd.routing.planner import Planner
from meshd.vocabulary import MB, Hop, LayerRange, ModelSpec, NodeId, NodeStatus, Route


class Replicas(Protocol):
    """A session's view of the directory and the planner, for one model."""

    def replace(self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float) -> Route | None:
        """Hops that cover exactly ``layers``."""
        ...

    def pending(self, layers: LayerRange) -> bool:
        """True when a live node holds some of ``layers`` and is about to be proven."""
        ...

    def arith(self, node: NodeId) -> str: ...

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        """Return (epoch, generation), which changes when the node or its engine restarts."""
        ...

    def draining(self, node: NodeId) -> bool: ...

    def must_leave(self, node: NodeId) -> bool:
        """Whether the node drains or computes wrongly, so that an answer leaves it even if its tokens may change."""
        ...

    def copies(self, node: NodeId) -> bool:
        """Whether the node replicates its state, and so knows the messages for that."""
        ...

    def follows_turns(self, node: NodeId) -> bool:
        """`Offer.follows_turns`."""
        ...

    def stand_by(self, layers: LayerRange, standbys: Iterable[tuple[NodeId, LayerRange]]) -> None:
        """Note where the copies of the hop ``layers`` are. `replace` prefers those nodes."""
        ...

    def expected_s(self, route: Route, rows: int) -> float:
        """Return the advertised time for ``rows`` rows through ``route``, and its way between sites; 0 if unknown."""
        ...

    def far_ms(self, node: NodeId) -> float:
        """`Member.far_ms`."""
        ...

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None: ...


@dataclass(frozen=True, slots=True)
class Swap:
    """One hop replaced: ``to`` runs the first of ``layers`` now."""

    layers: LayerRange
    source: NodeId
    to: NodeId
    reason: str
    exact: bool


@dataclass(frozen=True, slots=True)
class Rerouted:
    """A new route and its swaps, or the missing layers."""

    route: Route
    swaps: tuple[Swap, ...]
    missing: tuple[LayerRange, ...] = ()


def chained(before: tuple[Swap, ...], after: tuple[Swap, ...]) -> tuple[Swap, ...]:
    """Merge two series of swaps for the client, omitting intermediate replacements."""
    merged = list(before)
    for swap in after:
        at = next((i for i, old in enumerate(merged) if old.to == swap.source and old.layers == swap.layers), None)
        if at is None:
            merged.append(swap)
        else:
            merged[at] = Swap(swap.layers, merged[at].source, swap.to, swap.reason, swap.exact)
    return tuple(merged)


def reroute(
    route: Route,
    bad: Collection[NodeId],
    *,
    reason: str,
    replicas: Replicas,
    tiers: Iterable[Collection[NodeId]],
    now: float,
) -> Rerouted:
    """``route`` with the hops at ``bad`` nodes replaced; ``tiers`` are the sets of nodes to avoid, strictest first."""
    tiers = list(tiers)
    hops: list[Hop] = []
    swaps: list[Swap] = []
    missing: list[LayerRange] = []
    for group in _groups(route, bad):
        if group[0].node_id not in bad:
            hops += group
            continue
        found = _cover(group, replicas, tiers, now)
        if found is None:
            missing.append(LayerRange(group[0].layers.start, group[-1].layers.end))
            continue
        hops += found
        for old in group:
            to = next(hop.node_id for hop in found if hop.layers.end > old.layers.start)
            heirs = (hop for hop in found if hop.layers.overlaps(old.layers))
            exact = all(replicas.arith(hop.node_id) == replicas.arith(old.node_id) for hop in heirs)
            swaps.append(Swap(old.layers, old.node_id, to, reason, exact))
    if missing:
        return Rerouted((), (), tuple(missing))
    if len(hops) > MAX_HOPS or any(a.layers.end != b.layers.start for a, b in pairwise(hops)):
        return Rerouted((), (), tuple(hop.layers for hop in route if hop.node_id in bad))
    return Rerouted(tuple(hops), tuple(swaps))


def merged(route: Route, nodes: Collection[NodeId]) -> Route:
    """``route`` with one hop in place of those that follow each other at one of ``nodes``."""
    hops: list[Hop] = []
    for hop in route:
        joins = hops and hops[-1].node_id == hop.node_id and hop.node_id in nodes
        start = hops.pop().layers.start if joins else hop.layers.start
        hops.append(Hop(hop.node_id, LayerRange(start, hop.layers.end), hop.generation))
    return tuple(hops)


def _groups(route: Route, bad: Collection[NodeId]) -> Iterable[list[Hop]]:
    """Group adjacent good or bad hops, so one replica can replace several lost hops."""
    group: list[Hop] = []
    for hop in route:
        if group and (hop.node_id in bad) != (group[0].node_id in bad):
            yield group
            group = []
        group.append(hop)
    yield group


def _cover(group: list[Hop], replicas: Replicas, tiers: list[Collection[NodeId]], now: float) -> list[Hop] | None:
    arith = replicas.arith(group[0].node_id)
    whole = LayerRange(group[0].layers.start, group[-1].layers.end)
    for avoid in tiers:
        found = replicas.replace(whole, avoid=avoid, arith=arith, now=now)
        if found:
            return list(found)
        if len(group) > 1:
            parts = [
                replicas.replace(hop.layers, avoid=avoid, arith=replicas.arith(hop.node_id), now=now) for hop in group
            ]
            if all(parts):
                return [hop for part in parts if part for hop in part]
    return None


# --- evidence of failure ----------------------------------------------------------------------------------------------
# A node is tried at most twice per token (once if silent or full), so two dead replicas cannot alternate for ever. A new epoch or
# engine generation clears its record.

PENALTY_S: Final = 30.0
QUIET_S: Final = 0.45  # a watched node answers a PING every 0.25 s
SILENCE_S: Final = 1.5  # a node silent this long is dead

Stamp = tuple[int, int]
"""(epoch, generation): changes when the node or its engine restarts."""


@dataclass(slots=True)
class _Case:
    why: LossReason | None  # None: slow or draining
    at: float
    stamp: Stamp | None
    times: int  # losses since the last token

    @property
    def hopeless(self) -> bool:
        """True if not worth a retry for this token. Each silence costs 1.5 s; other failures may be a single restart."""
        return self.times >= (1 if self.why in (LossReason.SILENT, LossReason.FULL) else 2)


class NodeFailures:
    """The nodes lost or suspected during one request."""

    def __init__(self, stamp: Callable[[NodeId], Stamp | None]) -> None:
        self._stamp = stamp
        self._cases: dict[NodeId, _Case] = {}

    def add(self, node: NodeId, why: LossReason | None, now: float) -> None:
        """``node`` was lost (``why``) or is slow (None)."""
        old, stamp = self._cases.get(node), self._stamp(node)
        times = old.times if old and old.stamp == stamp else 0
        self._cases[node] = _Case(why, now, stamp, times + (why is not None))

    def avoid(self, now: float) -> set[NodeId]:
        """Nodes to leave alone while there are others."""
        return {
            node for node, case in self._cases.items() if now < case.at + PENALTY_S and case.stamp == self._stamp(node)
        }

    def hopeless(self) -> set[NodeId]:
        """Return the nodes not to retry for this token, even as a last resort."""
        return {node for node, case in self._cases.items() if case.hopeless and case.stamp == self._stamp(node)}

    def full(self) -> set[NodeId]:
        """Return the hopeless nodes that were full."""
        return {node for node in self.hopeless() if self._cases[node].why is LossReason.FULL}

    def forgive_full(self) -> None:
        """Allow full nodes to be retried."""
        for case in self._cases.values():
            if case.why is LossReason.FULL:
                case.times = 0

    def token(self, through: Iterable[NodeId]) -> None:
        """On a new token, clear the nodes it came through and reset the others' loss counts."""
        for node in through:
            self._cases.pop(node, None)
        for case in self._cases.values():
            case.times = 0


class HopLiveness:
    """Failure detector for hops: when each watched node was last heard, or its watch began.

    Silence means death only for a node that was heard before or must be reached from here (``direct``). Other hops are reported
    by their neighbours. A far node may be silent for its `allowance_s` longer.
    """

    def __init__(self, self_id: NodeId, far_ms: Callable[[NodeId], float]) -> None:
        self._self, self._far_ms = self_id, far_ms
        self._heard: dict[NodeId, float] = {}
        self._reached: set[NodeId] = set()

    def watch(self, node: NodeId, now: float, *, direct: bool) -> bool:
        """Start watching; return False if already watched."""
        if direct:
            self._reached.add(node)
        if node in self._heard:
            return False
        self._heard[node] = now
        return True

    def drop(self, node: NodeId) -> None:
        """Stop watching."""
        self._heard.pop(node, None)
        self._reached.discard(node)

    def heard(self, node: NodeId, at: float) -> None:
        """Record traffic from ``node``."""
        if node in self._heard:
            self._reached.add(node)
            self._heard[node] = max(at, self._heard[node])

    def excuse(self, now: float) -> None:
        """Reset all timers after this process was paused."""
        for node in self._heard:
            self._heard[node] = now

    def dead_at(self, node: NodeId) -> float:
        """Return when a silent ``node`` counts as dead."""
        if node == self._self or node not in self._reached:
            return math.inf
        return self._due(node) + SILENCE_S

    def reached(self, node: NodeId) -> bool:
        """Whether this node has heard ``node`` itself."""
        return node == self._self or node in self._reached

    def quiet(self, node: NodeId, now: float) -> bool:
        """True when a PING has gone unanswered."""
        return node != self._self and node in self._heard and now >= self._due(node) + QUIET_S

    def _due(self, node: NodeId) -> float:
        return self._heard[node] + allowance_s(self._far_ms(node))


# --- choosing replacements --------------------------------------------------------------------------------------------
# `around` tries replacements for a lost hop in this order:
#
# 1. Nodes not lost or suspected in the last 30 s.
# 2. Any node that is not bad right now, ignoring penalties.
# 3. If another hop reported the loss, a replacement for that hop, once: only their link may be broken.
# 4. The lost node itself, after a broken link or a refusal: it may have restarted.


class ReplacementPolicy:
    """Chooses replacements for one request from its failures and the nodes tried for this token. `session` decides when."""

    def __init__(self, self_id: NodeId, replicas: Replicas) -> None:
        self._self = self_id
        self._replicas = replicas
        self._failures = NodeFailures(replicas.stamp)
        self._tried: set[NodeId] = set()
        self._bypassed = False

    def lost(self, node: NodeId, why: LossReason, reporter: NodeId, now: float) -> None:
        """Record a loss. Unless ``node`` was only full, penalise it for all requests of this entry."""
        self._failures.add(node, why, now)
        if why is not LossReason.FULL:
            self._replicas.penalise(node, reporter=reporter, now=now)

    def came_through(self, nodes: Iterable[NodeId]) -> None:
        """Clear the failures of ``nodes``, which produced a token."""
        self._failures.token(nodes)

    def next_token(self) -> None:
        """Reset the nodes tried."""
        self._tried.clear()
        self._bypassed = False

    def forgive_full(self) -> None:
        """Allow full nodes to be retried."""
        self._failures.forgive_full()

    def full(self, route: Route, bad: Set[NodeId], now: float) -> bool:
        """True if a route around ``bad`` would exist if the full nodes had room."""
        full = self._failures.full()
        return bool(full) and not self._reroute(route, bad, "full", [self._failures.hopeless() - full], now).missing

    def around(self, route: Route, bad: Set[NodeId], reason: str, reporter: NodeId, now: float) -> Rerouted:
        """Return ``route`` without the ``bad`` nodes, which ``reporter`` could not reach."""
        avoid, hopeless = bad | self._failures.avoid(now), self._failures.hopeless()
        found = self._reroute(route, bad, reason, [avoid, bad | hopeless], now)
        another = reason == "reset" and reporter != self._self and reporter not in bad
        if found.missing and another and not self._bypassed:  # a second report is believed
            self._bypassed = True
            instead = self._reroute(route, {reporter}, reason, [avoid | {reporter}], now)
            found = found if instead.missing else instead
        if found.missing:
            found = self._reroute(route, bad, reason, [hopeless], now)
        return found

    def beside(self, route: Route, slow: Set[NodeId], reason: str, now: float) -> Rerouted | None:
        """Return a hedging route without the ``slow`` nodes, or None. They are not retried for this token.

        The route may use lost nodes, which other hops may still reach, but never full ones.
        """
        self._tried |= slow
        for node in slow:
            self._failures.add(node, None, now)
        tiers = [self._tried | self._failures.avoid(now), self._tried | self._failures.full()]
        replaceable = {node for node in slow if not self._reroute(route, {node}, reason, tiers, now).missing}
        found = self._reroute(route, replaceable, reason, tiers, now) if replaceable else None
        return None if found is None or found.missing else found

    def before(self, route: Route, draining: Set[NodeId], now: float) -> Rerouted | None:
        """Return a route without the ``draining`` nodes, or None."""
        found = self._reroute(route, draining, "drain", [draining | self._failures.avoid(now), draining], now)
        if not all(swap.exact or self._replicas.must_leave(swap.source) for swap in found.swaps):
            return None
        new = {hop.node_id for hop in found.route} - {hop.node_id for hop in route}
        # Otherwise two nodes that yield could pass an answer to and fro.
        return None if found.missing or not found.swaps or any(map(self._replicas.draining, new)) else found

    def _reroute(
        self, route: Route, bad: Set[NodeId], reason: str, tiers: Sequence[Set[NodeId]], now: float
    ) -> Rerouted:
        return reroute(route, bad, reason=reason, replicas=self._replicas, tiers=tiers, now=now)


# --- replicas from the directory --------------------------------------------------------------------------------------
# Every call re-reads the directory, which changes during an answer. Only the arithmetic of routed nodes is cached: a dead node
# may leave the directory before it is replaced.

AGAIN_S: Final = 5.0  # when to ask again for layers of which no progress was seen
LONGEST_S: Final = 60.0


def arriving(directory: Directory, digest: str, missing: Iterable[LayerRange]) -> float | None:
    """Return the loading progress of the ``missing`` layers, 0..1; None unless each is on its way to some node.

    Loaded but unproven layers count as 1.
    """
    coming = [
        (member.advert.offer.loading.layers, member.advert.offer.loading.progress)
        if member.advert.offer.loading is not None
        else (member.advert.offer.layers, 1.0)
        for member in directory.members.values()
        if member.advert.offer.digest == digest and member.state is NodeStatus.ALIVE and member.incompatible is None
        if member.advert.offer.loading is not None or (member.admitted is None and not member.advert.draining)
    ]
    shares = [
        max((share for layers, share in coming if layers is not None and layer in layers), default=None)
        for gap in missing
        for layer in range(gap.start, gap.end)
    ]
    known = [share for share in shares if share is not None]
    return sum(known) / len(known) if known and len(known) == len(shares) else None


def undecided(directory: Directory, spec: ModelSpec) -> bool:
    """True while a node with room for a layer of the model neither holds nor loads any: it starts, or waits for its election."""
    layer_mb = min(spec.layer_bytes, default=0) / MB
    return any(
        member.advert.offer.layers is None
        and member.advert.offer.loading is None
        and member.advert.may_hold(spec.digest)
        and member.advert.capability.capacity_mb > layer_mb
        and member.state is NodeStatus.ALIVE
        and member.incompatible is None
        and not member.advert.draining
        for member in directory.members.values()
    )


class LoadingPace:
    """Estimates the retry delay for loading layers from their progress between requests."""

    def __init__(self) -> None:
        self._missing: tuple[LayerRange, ...] = ()
        self._from, self._since = 0.0, 0.0

    def left_s(self, missing: Iterable[LayerRange], progress: float, now: float) -> float:
        if tuple(missing) != self._missing or progress < self._from:
            self._missing, self._from, self._since = tuple(missing), progress, now
        done = progress - self._from
        return AGAIN_S if done <= 0.0 else min(LONGEST_S, max(1.0, (1.0 - progress) * (now - self._since) / done))


def unguided_exits(directory: Directory, layers: LayerRange) -> set[NodeId]:
    """The nodes that would draw without the constraint if they ran the end of ``layers``."""
    offers = ((node, member.advert.offer) for node, member in directory.members.items())
    return {
        node
        for node, offer in offers
        if not offer.guides and offer.layers and offer.layers.end == offer.num_layers == layers.end
    }


def blind_nodes(directory: Directory) -> set[NodeId]:
    """The nodes whose version cannot compute the rows of pictures."""
    return {node for node, member in directory.members.items() if not member.advert.offer.takes_pictures}


class DirectoryReplicas:
    """Replicas of the model ``digest``; for a ``guided`` request, only exits that read guides.

    For a request with earlier ``answers``, a released node counts as another arithmetic: it would read them in blocks.
    """

    def __init__(
        self,
        planner: Planner,
        directory: Callable[[], Directory],
        digest: str,
        route: Route = (),
        *,
        guided: bool = False,
        answers: bool = False,
        pictures: bool = False,
    ) -> None:
        self._guided, self._answers, self._pictures = guided, answers, pictures
        self._planner = planner
        self._directory = directory
        self._digest = digest
        self._standbys: list[tuple[NodeId, LayerRange]] = []
        self._ariths: dict[NodeId, str] = {}
        self._remember(route)

    def replace(self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float) -> Route | None:
        if self._guided:
            avoid = {*avoid, *unguided_exits(self._directory(), layers)}
        if self._pictures:
            avoid = {*avoid, *blind_nodes(self._directory())}
        released = {node for node in self._directory().members if self._misreads(node)}.difference(avoid)
        if released and (found := self.replace(layers, avoid={*avoid, *released}, arith=arith, now=now)):
            return found
        found = self._planner.replace(self._directory(), self._digest, layers, avoid=avoid, arith=arith, now=now)
        if found:
            found = self._over_standbys(layers, found, avoid=avoid, arith=arith, now=now) or found
        self._remember(found or ())
        return found

    def _over_standbys(
        self, layers: LayerRange, plain: Route, *, avoid: Collection[NodeId], arith: str, now: float
    ) -> Route | None:
        """A route over the standbys that are well, with other replicas between them. Never less exact than ``plain``."""
        directory, exact = self._directory(), all(self.arith(hop.node_id) == arith for hop in plain)
        hops = [
            Hop(node, part, member.advert.offer.generation)
            for node, part in self._standbys
            if layers.covers(part) and node not in avoid and (self.arith(node) == arith or not exact)
            for member in directory.replicas(part, self._digest)
            if member.node_id == node and member.state is NodeStatus.ALIVE and not member.health.yielding
        ]
        if not hops:
            return None
        for gap in uncovered([hop.layers for hop in hops], layers):
            hops += self._planner.replace(directory, self._digest, gap, avoid=avoid, arith=arith, now=now) or ()
        whole = sum(len(hop.layers) for hop in hops) == len(layers)
        return tuple(sorted(hops, key=lambda hop: hop.layers)) if whole else None

    def stand_by(self, layers: LayerRange, standbys: Iterable[tuple[NodeId, LayerRange]]) -> None:
        for node, part in standbys:
            if layers.covers(part):
                self._standbys = [*(old for old in self._standbys if not old[1].overlaps(part)), (node, part)]

    def copies(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        return member is not None and bool(member.advert.offer.layout)

    def follows_turns(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        return member is not None and member.advert.offer.follows_turns

    def _misreads(self, node: NodeId) -> bool:
        member = self._directory().get(node) if self._answers else None
        # The rehearsal model has only one kind of kernel.
        return member is not None and not member.advert.offer.follows_turns and member.advert.offer.arith != "hash"

    def pending(self, layers: LayerRange) -> bool:
        return any(self._may_serve_soon(member, layers) for member in self._directory().members.values())

    def _may_serve_soon(self, member: Member, layers: LayerRange) -> bool:
        held = member.advert.offer.layers
        return (
            member.state is NodeStatus.ALIVE
            and member.admitted is None
            and member.incompatible is None
            and member.advert.offer.digest == self._digest
            and held is not None
            and held.start < layers.end
            and layers.start < held.end
        )

    def arith(self, node: NodeId) -> str:
        member = self._directory().get(node)
        if member is None:
            return self._ariths.get(node, "")
        return member.advert.offer.arith + (" in blocks" if self._misreads(node) else "")

    def _remember(self, route: Route) -> None:
        self._ariths.update({hop.node_id: self.arith(hop.node_id) for hop in route})

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        member = self._directory().get(node)
        return (member.advert.epoch, member.advert.offer.generation) if member else None

    def draining(self, node: NodeId) -> bool:
        """True for a node that `must_leave`, or that yields while others with its arithmetic have its layers."""
        member = self._directory().get(node)
        if member is not None and member.health.yielding and (layers := member.advert.offer.layers) is not None:
            others = [
                each.advert.offer.layers
                for each in self._directory().holders(self._digest)
                if each.state is NodeStatus.ALIVE and not each.health.yielding
                if each.advert.offer.layers is not None and self.arith(each.node_id) == self.arith(node)
            ]
            if not uncovered(others, layers):
                return True
        return self.must_leave(node)

    def must_leave(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        if member is None:
            return False
        return member.advert.draining or member.state is NodeStatus.DRAINING or member.admitted is False

    def expected_s(self, route: Route, rows: int) -> float:
        total_ms = self._directory().crossing_ms(hop.node_id for hop in route)
        for hop in route:
            member = self._directory().get(hop.node_id)
            if member is None:
                continue
            claim = member.advert.capability
            per_layer = claim.layer_ms_1 if rows == 1 else claim.layer_ms_64 * max(1.0, rows / 64.0)
            total_ms += per_layer * len(hop.layers)
        return total_ms / 1000.0

    def far_ms(self, node: NodeId) -> float:
        return self._directory().far_ms(node)

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None:
        self._planner.penalise(node, reporter=reporter, now=now)
