"""The splice of a new route: who takes the place of hops that are lost, slow or leave. Pure.

Owns what a replacement is (`Swap`) and how several become one (`chained`). It must not know why a hop is replaced, nor who was
lost before: `detours` says whom to leave alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Protocol

from meshd.chain.messages import MAX_HOPS, LossReason
from meshd.directory import Directory, Member
from meshd.routing.planner import Planner
from meshd.vocabulary import MB, Hop, LayerRange, ModelSpec, NodeId, NodeStatus, Route


class Replicas(Protocol):
    """What the session may know of the room: the directory and the planner behind one model."""

    def replace(self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float) -> Route | None:
        """Hops that cover exactly ``layers``."""
        ...

    def pending(self, layers: LayerRange) -> bool:
        """True when somebody alive holds some of ``layers`` and is about to be proven."""
        ...

    def arith(self, node: NodeId) -> str: ...

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        """(epoch, generation): another one is another run of the node or its engine."""
        ...

    def draining(self, node: NodeId) -> bool: ...

    def expected_s(self, route: Route, rows: int) -> float:
        """What the members claim for ``rows`` rows through ``route``; 0 if they claim nothing."""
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
    """A new route and what changed, or what nobody holds."""

    route: Route
    swaps: tuple[Swap, ...]
    missing: tuple[LayerRange, ...] = ()


def chained(before: tuple[Swap, ...], after: tuple[Swap, ...]) -> tuple[Swap, ...]:
    """Both as the client sees them: a replacement that was replaced itself never counted."""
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
            exact = replicas.arith(old.node_id) == replicas.arith(to)
            swaps.append(Swap(old.layers, old.node_id, to, reason, exact))
    if missing:
        return Rerouted((), (), tuple(missing))
    if len(hops) > MAX_HOPS or any(a.layers.end != b.layers.start for a, b in pairwise(hops)):
        return Rerouted((), (), tuple(hop.layers for hop in route if hop.node_id in bad))
    return Rerouted(tuple(hops), tuple(swaps))


def _groups(route: Route, bad: Collection[NodeId]) -> Iterable[list[Hop]]:
    """Neighbours with the same fate together, so that one replica may take the layers of several lost hops."""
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
# What an entry holds against the nodes of one request: who was lost, when and how often (`NodeFailures`), and who was heard
# last (`HopLiveness`). Pure. Monotonic seconds.
#
# For one token a node is tried at most twice (once if it was silent or full), so two dead replicas do not play ping-pong. A
# node that came back with another epoch or engine is forgiven.

PENALTY_S: Final = 30.0
QUIET_S: Final = 0.45  # a watched node answers a PING every 0.25 s
SILENCE_S: Final = 1.5  # silent that long is dead

Stamp = tuple[int, int]
"""(epoch, generation): another one is another run of the node or its engine."""


@dataclass(slots=True)
class _Case:
    why: LossReason | None  # None: slow or draining
    at: float
    stamp: Stamp | None
    times: int  # losses since the last token

    @property
    def hopeless(self) -> bool:
        """Not worth another try for this token: each costs silence its 1.5 s, and the rest may have restarted once."""
        return self.times >= (1 if self.why in (LossReason.SILENT, LossReason.FULL) else 2)


class NodeFailures:
    """Who was lost or suspected while this request ran."""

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
        """Nodes that are not tried again for this token even if nobody else is left."""
        return {node for node, case in self._cases.items() if case.hopeless and case.stamp == self._stamp(node)}

    def full(self) -> set[NodeId]:
        """Nodes of those that had no room."""
        return {node for node in self.hopeless() if self._cases[node].why is LossReason.FULL}

    def forgive_full(self) -> None:
        """Nodes that had no room may have some now."""
        for case in self._cases.values():
            if case.why is LossReason.FULL:
                case.times = 0

    def token(self, through: Iterable[NodeId]) -> None:
        """A token came: the nodes it came through are forgiven, the others may be tried again if need be."""
        for node in through:
            self._cases.pop(node, None)
        for case in self._cases.values():
            case.times = 0


class HopLiveness:
    """When each watched node was last heard. A node counts as heard when its watch begins.

    Silence is evidence of death only for a node that this one has heard before, or must reach itself (``direct``): a hop that
    only its neighbour can reach is its neighbour's to report.
    """

    def __init__(self, self_id: NodeId) -> None:
        self._self = self_id
        self._heard: dict[NodeId, float] = {}
        self._reached: set[NodeId] = set()

    def watch(self, node: NodeId, now: float, *, direct: bool) -> bool:
        """Begin; False if it is watched already."""
        if direct:
            self._reached.add(node)
        if node in self._heard:
            return False
        self._heard[node] = now
        return True

    def drop(self, node: NodeId) -> None:
        """End."""
        self._heard.pop(node, None)
        self._reached.discard(node)

    def heard(self, node: NodeId, at: float) -> None:
        """Anything came from ``node``."""
        if node in self._heard:
            self._reached.add(node)
            self._heard[node] = max(at, self._heard[node])

    def excuse(self, now: float) -> None:
        """This process itself was paused: nobody could be heard."""
        for node in self._heard:
            self._heard[node] = now

    def dead_at(self, node: NodeId) -> float:
        """When silence becomes death."""
        if node == self._self or node not in self._reached:
            return math.inf
        return self._heard[node] + SILENCE_S

    def quiet(self, node: NodeId, now: float) -> bool:
        """True when a PING has gone unanswered."""
        return node != self._self and node in self._heard and now >= self._heard[node] + QUIET_S


# --- choosing replacements --------------------------------------------------------------------------------------------
# Who replaces whom: the choice an entry makes from its evidence. Pure.
#
# Owns what is held against nodes (`NodeFailures`) and who was tried for the token that is waited for. It must not know steps or
# timers; `session` decides when to ask.
#
# The order in which hops are tried for the layers of a lost one (`around`):
#
# 1. nobody who was lost or suspected in the last 30 s;
# 2. anybody but who is bad right now: if everybody is penalised the penalty is ignored;
# 3. if another hop reported the loss: somebody else in that hop's place, once, for it may be their link that broke;
# 4. the lost node itself, if it was a broken link or a refusal: perhaps it has restarted.


class ReplacementPolicy:
    """Of one request."""

    def __init__(self, self_id: NodeId, replicas: Replicas) -> None:
        self._self = self_id
        self._replicas = replicas
        self._blame = NodeFailures(replicas.stamp)
        self._tried: set[NodeId] = set()
        self._bypassed = False

    def lost(self, node: NodeId, why: LossReason, reporter: NodeId, now: float) -> None:
        """``node`` is out. All requests of this entry hear of it, unless it only had no room."""
        self._blame.add(node, why, now)
        if why is not LossReason.FULL:
            self._replicas.penalise(node, reporter=reporter, now=now)

    def came_through(self, nodes: Iterable[NodeId]) -> None:
        """A token: ``nodes`` are forgiven."""
        self._blame.token(nodes)

    def next_token(self) -> None:
        """Nobody has been tried for it."""
        self._tried.clear()
        self._bypassed = False

    def forgive_full(self) -> None:
        """Try those again that had no room."""
        self._blame.forgive_full()

    def full(self, route: Route, bad: Set[NodeId], now: float) -> bool:
        """True when there would be a way around the ``bad`` if those that had no room had it."""
        full = self._blame.full()
        return bool(full) and not self._reroute(route, bad, "full", [self._blame.hopeless() - full], now).missing

    def around(self, route: Route, bad: Set[NodeId], reason: str, reporter: NodeId, now: float) -> Rerouted:
        """``route`` without the ``bad``, whom ``reporter`` could not reach."""
        avoid, hopeless = bad | self._blame.avoid(now), self._blame.hopeless()
        found = self._reroute(route, bad, reason, [avoid, bad | hopeless], now)
        another = reason == "reset" and reporter != self._self and reporter not in bad
        if found.missing and another and not self._bypassed:  # two who cannot reach a node are right
            self._bypassed = True
            instead = self._reroute(route, {reporter}, reason, [avoid | {reporter}], now)
            found = found if instead.missing else instead
        if found.missing:
            found = self._reroute(route, bad, reason, [hopeless], now)
        return found

    def beside(self, route: Route, slow: Set[NodeId], reason: str, now: float) -> Rerouted | None:
        """A second route without the ``slow``, nobody of whom is tried again for this token; None if nobody can stand in. It may
        go through who was lost, whom others may reach, and not through who had no room, which nobody gets."""
        self._tried |= slow
        for node in slow:
            self._blame.add(node, None, now)
        tiers = [self._tried | self._blame.avoid(now), self._tried | self._blame.full()]
        replaceable = {node for node in slow if not self._reroute(route, {node}, reason, tiers, now).missing}
        found = self._reroute(route, replaceable, reason, tiers, now) if replaceable else None
        return None if found is None or found.missing else found

    def before(self, route: Route, draining: Set[NodeId], now: float) -> Rerouted | None:
        """A route for when the ``draining`` are gone; None if there is none."""
        found = self._reroute(route, draining, "drain", [draining | self._blame.avoid(now), draining], now)
        return None if found.missing or not found.swaps else found

    def _reroute(
        self, route: Route, bad: Set[NodeId], reason: str, tiers: Sequence[Set[NodeId]], now: float
    ) -> Rerouted:
        return reroute(route, bad, reason=reason, replicas=self._replicas, tiers=tiers, now=now)


# --- replicas from the directory --------------------------------------------------------------------------------------
# What one request may know of the room: a planner and the newest directory, behind `recovery.Replicas`. Pure.
#
# Reads the directory anew at every question, because it changes while an answer runs. Remembers only the arithmetic of the
# nodes that were on a route: a node that died may have left the directory by the time it is replaced.

AGAIN_S: Final = 5.0  # when to ask again for layers of which no progress was seen
LONGEST_S: Final = 60.0


def arriving(directory: Directory, digest: str, missing: Iterable[LayerRange]) -> float | None:
    """How far the ``missing`` layers are on their way, 0..1; None unless nodes take all of them, one alone or several together.
    Layers that are loaded and not yet proven are at 1."""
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
        and member.advert.offer.digest in ("", spec.digest)
        and member.advert.capability.capacity_mb > layer_mb
        and member.state is NodeStatus.ALIVE
        and member.incompatible is None
        and not member.advert.draining
        for member in directory.members.values()
    )


class LoadingPace:
    """When it is worth asking again for layers that are being loaded, by how far they were when they were asked for before."""

    def __init__(self) -> None:
        self._missing: tuple[LayerRange, ...] = ()
        self._from, self._since = 0.0, 0.0

    def left_s(self, missing: Iterable[LayerRange], progress: float, now: float) -> float:
        if tuple(missing) != self._missing or progress < self._from:
            self._missing, self._from, self._since = tuple(missing), progress, now
        done = progress - self._from
        return AGAIN_S if done <= 0.0 else min(LONGEST_S, max(1.0, (1.0 - progress) * (now - self._since) / done))


class DirectoryReplicas:
    """Replicas of the model ``digest``."""

    def __init__(self, planner: Planner, directory: Callable[[], Directory], digest: str, route: Route = ()) -> None:
        self._planner = planner
        self._directory = directory
        self._digest = digest
        self._ariths: dict[NodeId, str] = {}
        self._remember(route)

    def replace(self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float) -> Route | None:
        found = self._planner.replace(self._directory(), self._digest, layers, avoid=avoid, arith=arith, now=now)
        self._remember(found or ())
        return found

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
        return member.advert.offer.arith if member else self._ariths.get(node, "")

    def _remember(self, route: Route) -> None:
        self._ariths.update({hop.node_id: self.arith(hop.node_id) for hop in route})

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        member = self._directory().get(node)
        return (member.advert.epoch, member.advert.offer.generation) if member else None

    def draining(self, node: NodeId) -> bool:
        """True for a node that leaves, or that was found to compute nonsense."""
        member = self._directory().get(node)
        if member is None:
            return False
        return member.advert.draining or member.state is NodeStatus.DRAINING or member.admitted is False

    def expected_s(self, route: Route, rows: int) -> float:
        total_ms = 0.0
        for hop in route:
            member = self._directory().get(hop.node_id)
            if member is None:
                continue
            claim = member.advert.capability
            per_layer = claim.layer_ms_1 if rows == 1 else claim.layer_ms_64 * max(1.0, rows / 64.0)
            total_ms += per_layer * len(hop.layers)
        return total_ms / 1000.0

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None:
        self._planner.penalise(node, reporter=reporter, now=now)
