"""Failover: replaces lost, slow or draining hops of a route.

`reroute` splices replacements into a route. `NodeFailures` and `HopLiveness` hold the evidence, `ReplacementPolicy` picks the
nodes to avoid, and `replicas.py` finds the others.

This module does no I/O. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Final, Protocol

from meshd.chain.messages import MAX_HOPS, LossReason
from meshd.directory import Member, allowance_s
from meshd.inference.engine import is_repeatable
from meshd.vocabulary import Hop, LayerRange, Loading, NodeId, Route


class Replicas(Protocol):
    """The interface through which a request finds replacement nodes for its model and queries their state."""

    def replace(
        self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float, spares: bool = False
    ) -> Route | None:
        """Return stages that cover exactly ``layers``, or None.

        If ``spares`` is True, layers that no replica has in memory may be run from disk.
        """
        ...

    def on_disks(self, missing: Iterable[LayerRange], avoid: Collection[NodeId]) -> bool:
        """Return whether nodes not in ``avoid`` store the ``missing`` layers on disk, but are not serving them yet."""

    def pending(self, layers: LayerRange) -> bool:
        """Return whether a live node holds some of ``layers`` and is about to be verified."""
        ...

    def loads(self) -> dict[NodeId, Loading]:
        """Return what each available node is loading of the model."""
        ...

    def arith(self, hop: Hop) -> str: ...

    def has_spare(self, hop: Hop) -> bool:
        """Return whether ``hop`` runs from disk on a spare that still accepts work."""
        ...

    def unhealthy_nodes(self) -> set[NodeId]:
        """Return the nodes whose status in gossip is not alive."""
        ...

    def member(self, node: NodeId) -> Member | None: ...

    def members_overlapping(self, layers: LayerRange) -> list[Member]:
        """Return the members that have some of ``layers``, in memory or as a spare, whatever their state."""
        ...

    def awaits_copy(self, hop: Hop) -> bool:
        """Return whether the node of ``hop`` supports KV replication but is not yet known to have the hop's state."""
        ...

    def copies_locally(self, source: Hop, target: Hop) -> bool:
        """Return whether one node runs both hops, and copies the KV cache of ``source`` into the engine of ``target``."""
        ...

    def context_without(self, lost: Collection[NodeId], num_layers: int) -> int:
        """Return the longest chat that the other nodes hold, or 0 if that is not known."""
        ...

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        """Return (epoch, generation), which changes when the node or its engine restarts."""
        ...

    def draining(self, node: NodeId) -> bool: ...

    def must_leave(self, node: NodeId) -> bool:
        """Return whether requests must migrate away from the node, even if the move could change their output.

        This applies to a node that is draining or has failed verification.
        """
        ...

    def copies(self, node: NodeId) -> bool:
        """Return whether the node supports KV cache replication."""
        ...

    def follows_turns(self, node: NodeId) -> bool:
        """Return whether the node can cache a response for the chat's next turn (`Offer.follows_turns`)."""
        ...

    def stand_by(self, layers: LayerRange, standbys: Iterable[tuple[NodeId, LayerRange]]) -> None:
        """Record which standbys hold the replicated KV cache for ``layers``. `replace` prefers those nodes."""
        ...

    def standbys(self, layers: LayerRange) -> set[NodeId]:
        """Return the nodes that `stand_by` has recorded for any of ``layers``."""
        ...

    def expected_s(self, route: Route, rows: int) -> float:
        """Return the advertised seconds for ``rows`` tokens on ``route``, including cross-site latency, or 0 if unknown."""
        ...

    def far_ms(self, node: NodeId) -> float:
        """Return the network delay to a node of another site (`Member.far_ms`)."""
        ...

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None: ...


@dataclass(frozen=True, slots=True)
class Swap:
    """The replacement of one hop: ``layers`` moved from node ``source`` to one or more nodes, starting with ``to``."""

    layers: LayerRange
    source: NodeId
    to: NodeId
    reason: str
    exact: bool
    from_disk: bool = False  # This is True if some of the layers now run from disk instead of from memory.


@dataclass(frozen=True, slots=True)
class Rerouted:
    """The result of rerouting: the new route and its node replacements, or the layers for which no node was found."""

    route: Route
    swaps: tuple[Swap, ...]
    missing: tuple[LayerRange, ...] = ()


def chained(before: tuple[Swap, ...], after: tuple[Swap, ...]) -> tuple[Swap, ...]:
    """Merge two consecutive lists of node replacements, so that A to B followed by B to C is reported as A to C."""
    merged = list(before)
    for swap in after:
        at = next((i for i, old in enumerate(merged) if old.to == swap.source and old.layers == swap.layers), None)
        if at is None:
            merged.append(swap)
        else:
            merged[at] = replace(swap, source=merged[at].source)
    return tuple(merged)


def reroute(
    route: Route,
    bad: Collection[Hop],
    *,
    reason: str,
    replicas: Replicas,
    tiers: Iterable[Collection[NodeId]],
    now: float,
    spares: bool = False,
) -> Rerouted:
    """Return ``route`` with its ``bad`` stages replaced.

    ``tiers`` lists sets of nodes to avoid. They are tried in order, strictest first, until a replacement is found.
    """
    tiers = list(tiers)
    hops: list[Hop] = []
    swaps: list[Swap] = []
    missing: list[LayerRange] = []
    for group in _groups(route, bad):
        if group[0] not in bad:
            hops += group
            continue
        found = _cover(group, replicas, tiers, now, spares=spares)
        if found is None:
            missing.append(LayerRange(group[0].layers.start, group[-1].layers.end))
            continue
        hops += found
        for old in group:
            to = next(hop.node_id for hop in found if hop.layers.end > old.layers.start)
            heirs = [hop for hop in found if hop.layers.overlaps(old.layers)]
            arith = replicas.arith(old)
            exact = is_repeatable(arith) and all(replicas.arith(hop) == arith for hop in heirs)
            swaps.append(Swap(old.layers, old.node_id, to, reason, exact, any(hop.from_disk for hop in heirs)))
    if missing:
        return Rerouted((), (), tuple(missing))
    if len(hops) > MAX_HOPS or any(a.layers.end != b.layers.start for a, b in pairwise(hops)):
        return Rerouted((), (), tuple(hop.layers for hop in route if hop in bad))
    return Rerouted(tuple(hops), tuple(swaps))


def merged(route: Route, nodes: Collection[NodeId]) -> Route:
    """Return ``route`` with consecutive hops in the same engine merged into one, on the given ``nodes`` only."""
    hops: list[Hop] = []
    for hop in route:
        same_engine = hops and (hops[-1].node_id, hops[-1].generation) == (hop.node_id, hop.generation)
        joins = same_engine and hop.node_id in nodes
        start = hops.pop().layers.start if joins else hop.layers.start
        hops.append(Hop(hop.node_id, LayerRange(start, hop.layers.end), hop.generation))
    return tuple(hops)


def joined(route: Route, node: NodeId) -> Route:
    """Return ``route`` with all hops in each engine of ``node`` merged into one, including the layers between them."""
    hops = list(route)
    for generation in {hop.generation for hop in route if hop.node_id == node}:
        if places := [at for at, hop in enumerate(hops) if (hop.node_id, hop.generation) == (node, generation)]:
            layers = LayerRange(hops[places[0]].layers.start, hops[places[-1]].layers.end)
            hops[places[0] : places[-1] + 1] = [Hop(node, layers, generation)]
    return tuple(hops)


def _groups(route: Route, bad: Collection[Hop]) -> Iterable[list[Hop]]:
    """Group adjacent good or bad hops, so one replica can replace several lost hops."""
    group: list[Hop] = []
    for hop in route:
        if group and (hop in bad) != (group[0] in bad):
            yield group
            group = []
        group.append(hop)
    yield group


def _cover(
    group: list[Hop], replicas: Replicas, tiers: list[Collection[NodeId]], now: float, *, spares: bool
) -> list[Hop] | None:
    arith = replicas.arith(group[0])
    whole = LayerRange(group[0].layers.start, group[-1].layers.end)
    for avoid in tiers:
        found = replicas.replace(whole, avoid=avoid, arith=arith, now=now, spares=spares)
        if found:
            return list(found)
        if len(group) > 1:
            parts = [
                replicas.replace(hop.layers, avoid=avoid, arith=replicas.arith(hop), now=now, spares=spares)
                for hop in group
            ]
            if all(parts):
                return [hop for part in parts if part for hop in part]
    return None


# --- failure detection ------------------------------------------------------------------------------------------------
# A node is tried at most twice per token or prefill chunk (once if silent or full), so two failed replicas cannot
# alternate for ever. Its record is cleared by a new epoch or engine generation, or when it returns from a brief outage
# (`entry/outages.py`).

# A request avoids a failed or slow node for this long, unless there is no alternative.
PENALTY_S: Final = 30.0
MISSED_PING_S: Final = 0.45  # Silence this long means a missed PING, since a monitored node answers one every 0.25 s.
SILENCE_TIMEOUT_S: Final = 1.5  # A node that is silent for this long is replaced.

Stamp = tuple[int, int]
"""A node's (epoch, generation) pair, which changes when the node or its engine restarts."""


@dataclass(slots=True)
class _FailureRecord:
    why: LossReason | None  # None means that the node is only slow or draining.
    at: float
    stamp: Stamp | None
    times: int  # This counts the node's failures since the last token.

    @property
    def unrecoverable(self) -> bool:
        """Whether the node has failed too often to be retried for the current token.

        An unresponsive or full node is not retried; each timeout costs 1.5 s. Other failures allow one retry, because
        the node may only have restarted.
        """
        return self.times >= (1 if self.why in (LossReason.SILENT, LossReason.FULL) else 2)


class NodeFailures:
    """The nodes lost or suspected during one request."""

    def __init__(self, stamp: Callable[[NodeId], Stamp | None]) -> None:
        self._stamp = stamp
        self._cases: dict[NodeId, _FailureRecord] = {}

    def add(self, node: NodeId, why: LossReason | None, now: float) -> None:
        """Record that ``node`` has failed for the reason ``why``, or that it is only slow if ``why`` is None."""
        old, stamp = self._cases.get(node), self._stamp(node)
        times = old.times if old and old.stamp == stamp else 0
        self._cases[node] = _FailureRecord(why, now, stamp, times + (why is not None))

    def avoid(self, now: float) -> set[NodeId]:
        """Return the recently lost or slow nodes, which are used only if there are no others."""
        return {
            node for node, case in self._cases.items() if now < case.at + PENALTY_S and case.stamp == self._stamp(node)
        }

    def unrecoverable(self) -> set[NodeId]:
        """Return the nodes not to retry for this token, even as a last resort."""
        return {node for node, case in self._cases.items() if case.unrecoverable and case.stamp == self._stamp(node)}

    def full(self) -> set[NodeId]:
        """Return the nodes that are excluded for this token because they were full."""
        return {node for node in self.unrecoverable() if self._cases[node].why is LossReason.FULL}

    def allow_retry_of_full(self) -> None:
        """Allow full nodes to be retried."""
        for case in self._cases.values():
            if case.why is LossReason.FULL:
                case.times = 0

    def allow_retry(self, node: NodeId) -> None:
        """Allow a node to be retried."""
        self._cases.pop(node, None)

    def progressed(self, through: Iterable[NodeId]) -> None:
        """Record that the nodes in ``through`` have computed a token or a prefill chunk.

        Their failure records are deleted, and the failure counts of all other nodes are reset.
        """
        for node in through:
            self._cases.pop(node, None)
        for case in self._cases.values():
            case.times = 0


class HopLiveness:
    """A failure detector for hops, based on when each monitored node last sent traffic.

    Silence counts as failure only for a node that has responded before or must be reachable from here (``direct``).
    Failures of other hops are reported by adjacent hops. A node at another site gets an extra `allowance_s`.
    """

    def __init__(self, self_id: NodeId, far_ms: Callable[[NodeId], float]) -> None:
        self._self, self._far_ms = self_id, far_ms
        self._heard: dict[NodeId, float] = {}
        self._reached: set[NodeId] = set()

    def watch(self, node: NodeId, now: float, *, direct: bool) -> bool:
        """Start monitoring ``node``. Returns False if it is already monitored."""
        if direct:
            self._reached.add(node)
        if node in self._heard:
            return False
        self._heard[node] = now
        return True

    def drop(self, node: NodeId) -> None:
        """Stop monitoring ``node``."""
        self._heard.pop(node, None)
        self._reached.discard(node)

    def heard(self, node: NodeId, at: float) -> None:
        """Record traffic from ``node``."""
        if node in self._heard:
            self._reached.add(node)
            self._heard[node] = max(at, self._heard[node])

    def discount_suspension(self, now: float) -> None:
        """Restart every node's silence timer, because this process was suspended and could not receive traffic."""
        for node in self._heard:
            self._heard[node] = now

    def dead_at(self, node: NodeId) -> float:
        """Return when a silent ``node`` counts as dead."""
        if node == self._self or node not in self._reached:
            return math.inf
        return self._due(node) + SILENCE_TIMEOUT_S

    def reached(self, node: NodeId) -> bool:
        """Return whether this node is in direct contact with ``node``."""
        return node == self._self or node in self._reached

    def quiet(self, node: NodeId, now: float) -> bool:
        """Return whether ``node`` has been silent for long enough to have missed a PING."""
        return node != self._self and node in self._heard and now >= self._due(node) + MISSED_PING_S

    def unheard_since(self, node: NodeId, at: float) -> bool:
        """Return whether a directly connected node has sent nothing since ``at``."""
        return node != self._self and node in self._reached and self._heard[node] <= at

    def _due(self, node: NodeId) -> float:
        return self._heard[node] + allowance_s(self._far_ms(node))


# --- choosing replacements --------------------------------------------------------------------------------------------
# `around` tries replacements for a lost hop in this order:
#
# 1. Nodes not lost or suspected in the last 30 s.
# 2. Any node that is not bad right now, ignoring penalties.
# 3. If another hop reported the loss, a replacement for that hop, once: only their link may be broken.
# 4. The lost node itself, after a broken link or a refusal: it may have restarted.
# 5. Spares, unless a replica is only full. A hedge takes one only for a frozen engine: a spare is slower than any
#    replica, and would otherwise be woken in vain.
#
# A node that is awaited (`await_memory`) is not replaced for being full or slow.

REPLICATION_WAIT_S: Final = 7.0
"""A request keeps running from disk for this long, if necessary, while its KV cache is sent to an in-memory replica.

A long conversation waits for as long as recomputing it would take. Whatever has not arrived by then is recomputed, which
also stalls the earlier stages if they have dropped their logged outputs. A copy within one node has no such limit: it needs
no link, so it is late only if the node is short of CPU time or memory, and recomputation would need more of both.
"""


class ReplacementPolicy:
    """Chooses replacement nodes for one request, based on its failures and the nodes already tried for this token.

    `Session` decides when a replacement is needed.
    """

    def __init__(self, self_id: NodeId, replicas: Replicas) -> None:
        self._self = self_id
        self._replicas = replicas
        self._failures = NodeFailures(replicas.stamp)
        self._tried: set[NodeId] = set()
        self._frozen: set[NodeId] = set()  # The engines of these nodes were frozen during the current token.
        self._reloading: set[NodeId] = set()  # These nodes have lost only their in-memory engine during this token.
        self._bypassed = False
        self._awaited: set[NodeId] = set()
        # Since this time, in-memory replicas have been available for the layers that run from disk.
        self._memory_since: float | None = None

    def lost(self, node: NodeId, why: LossReason, reporter: NodeId, now: float) -> None:
        """Record that ``node`` has failed.

        Unless it was only out of capacity, it also gets a routing penalty that applies to all requests from this entry
        node.
        """
        self._failures.add(node, why, now)
        if why is not LossReason.FULL:
            self._awaited.discard(node)
            self._replicas.penalise(node, reporter=reporter, now=now)

    def engine_lost(self, hop: Hop) -> None:
        """Record a node's own report that the engine of ``hop`` is gone. A replica's loss leaves its spares intact."""
        self._reloading = self._reloading - {hop.node_id} if hop.from_disk else self._reloading | {hop.node_id}

    def await_memory(self, node: NodeId, *, is_awaited: bool) -> None:
        """Set whether the request stays on a full node until the next token, although other replicas are free."""
        self._awaited = self._awaited | {node} if is_awaited else self._awaited - {node}

    def frozen(self, node: NodeId) -> bool:
        """Record that the engine of ``node`` is frozen, and return whether that is news."""
        is_news = node not in self._frozen
        self._frozen.add(node)
        self._awaited.discard(node)
        return is_news

    def record_success(self, nodes: Iterable[NodeId]) -> None:
        """Clear the failures of ``nodes``, which produced a token or a chunk of the prefill."""
        self._failures.progressed(nodes)

    def returned(self, nodes: Iterable[NodeId]) -> None:
        """Clear the failures of ``nodes``, which have returned from a brief network outage."""
        for node in nodes:
            self._failures.allow_retry(node)
            self._tried.discard(node)

    def next_token(self) -> None:
        """Forget which nodes were tried for the previous token."""
        self._tried.clear()
        self._frozen.clear()
        self._reloading.clear()
        self._awaited.clear()
        self._bypassed = False

    def allow_retry_of_full(self) -> None:
        """Allow full nodes to be retried."""
        self._failures.allow_retry_of_full()

    def full(self, route: Route, bad: Set[NodeId], now: float, *, spares: bool = True) -> bool:
        """Return whether the ``bad`` nodes could be replaced if the nodes that are at capacity had free space."""
        full = self._failures.full()
        tiers = [self._failures.unrecoverable() - full]
        return bool(full) and not self._reroute(route, bad, "full", tiers, now, spares=spares).missing

    def awaits_spares(self, missing: Iterable[LayerRange]) -> bool:
        """Whether nodes that have not failed this request are about to run the ``missing`` layers from their disks."""
        return self._replicas.on_disks(missing, self._failures.unrecoverable())

    def around(self, route: Route, bad: Set[NodeId], reason: str, reporter: NodeId, now: float) -> Rerouted:
        """Return ``route`` without the ``bad`` nodes, which ``reporter`` could not reach."""
        avoid, unrecoverable = bad | self._failures.avoid(now), self._failures.unrecoverable()
        found = self._reroute(route, bad, reason, [avoid, bad | unrecoverable], now)
        another = reason == "reset" and reporter != self._self and reporter not in bad
        # The fault may be in the reporting node's own link, so try replacing that node instead. This is done only once
        # per token.
        if found.missing and another and not self._bypassed:
            self._bypassed = True
            instead = self._reroute(route, {reporter}, reason, [avoid | {reporter}], now)
            found = found if instead.missing else instead
        if found.missing:
            found = self._reroute(route, bad, reason, [unrecoverable], now)
        if found.missing and not self.full(route, bad, now, spares=False):
            found = self._over_spares(route, bad, reason, unrecoverable, now)
        return found

    def _over_spares(
        self, route: Route, bad: Set[NodeId], reason: str, unrecoverable: Set[NodeId], now: float
    ) -> Rerouted:
        """Replace the stages on the ``bad`` nodes, running layers from disk where no replica is left.

        A node that is only reloading its in-memory layers keeps the state of the stages that it runs from disk, so
        those stages are not replaced.
        """
        lost = self._lost_hops(route, bad, keeping_spares=bad)
        return reroute(route, lost, reason=reason, replicas=self._replicas, tiers=[unrecoverable], now=now, spares=True)

    def _lost_hops(self, route: Route, bad: Set[NodeId], *, keeping_spares: Set[NodeId]) -> list[Hop]:
        """Return the hops on the ``bad`` nodes, except those that the nodes in ``keeping_spares`` still run from disk."""
        intact = keeping_spares - self._failures.unrecoverable()
        at_bad = [hop for hop in route if hop.node_id in bad]
        return [hop for hop in at_bad if not (hop.node_id in intact and self._replicas.has_spare(hop))] or at_bad

    def beside(
        self, route: Route, slow: Set[NodeId], reason: str, now: float, *, spares: bool = False
    ) -> Rerouted | None:
        """Return a route to run in parallel that avoids the ``slow`` nodes, or None.

        The slow nodes are not tried again for this token. The route may use nodes that were reported unreachable, since
        other stages may still reach them, but never nodes that are at capacity.
        """
        self._tried |= slow
        for node in slow:
            self._failures.add(node, None, now)
        tiers = [self._tried | self._failures.avoid(now), self._tried | self._failures.full()]
        replaceable = {
            node for node in slow if not self._reroute(route, {node}, reason, tiers, now, spares=spares).missing
        }
        found = self._reroute(route, replaceable, reason, tiers, now, spares=spares) if replaceable else None
        return None if found is None or found.missing else found

    def before(self, route: Route, draining: Set[NodeId], now: float, *, max_length: int) -> Rerouted | None:
        """Return a route without the ``draining`` nodes for a session of up to ``max_length`` tokens, or None.

        A session that might outgrow a spare finishes where it is, unless its node has failed verification.
        """
        found = self._reroute(route, draining, "drain", [draining | self._failures.avoid(now), draining], now)
        if found.missing and all(map(self._replicas.must_leave, draining)):
            found = self._reroute(route, draining, "drain", [draining], now, spares=True)
            may_stay = all(member and member.admitted is not False for member in map(self._replicas.member, draining))
            if may_stay and any(self._outgrows_spare(hop, max_length) for hop in found.route if hop not in route):
                return None
        if not all(swap.exact or self._replicas.must_leave(swap.source) for swap in found.swaps):
            return None
        new = {hop.node_id for hop in found.route} - {hop.node_id for hop in route}
        # Never migrate to a node that is itself shedding load, or two such nodes could pass a request back and forth.
        return None if found.missing or not found.swaps or any(map(self._replicas.draining, new)) else found

    def _outgrows_spare(self, hop: Hop, tokens: int) -> bool:
        member = self._replicas.member(hop.node_id)
        spares = member.advert.offer.spares if member else ()
        return any(spare.generation == hop.generation and 0 < spare.kv_tokens < tokens for spare in spares)

    def into_memory(self, route: Route, tokens: int, now: float, *, exactly: bool) -> Rerouted | None:
        """Return a route that replaces spares with in-memory replicas for a session of ``tokens``, or None.

        With ``exactly``, the replicas must have the same numerics. Recently lost nodes are eligible, since the current
        route keeps running until the new one is ready.
        """

        def without(hops: Collection[Hop]) -> Rerouted:
            return reroute(route, hops, reason="memory", replicas=self._replicas, tiers=[avoid], now=now)

        def is_acceptable(found: Rerouted) -> bool:
            return bool(found.swaps) and (not exactly or all(swap.exact for swap in found.swaps))

        avoid = self._replicas.unhealthy_nodes() | self._failures.full()
        found = without([hop for hop in route if hop.from_disk and is_acceptable(without([hop]))])
        if not is_acceptable(found):
            self._memory_since = None
            return None
        if self._memory_since is None:
            self._memory_since = now
        # Before its first chunk, a session has no KV cache to wait for.
        awaited = [hop for hop in found.route if tokens and hop not in route and self._replicas.awaits_copy(hop)]
        if any(self._replicas.copies_locally(source, target) for source in route for target in awaited):
            return None
        wait_s = max(REPLICATION_WAIT_S, self._replicas.expected_s(found.route, tokens))
        return None if awaited and now < self._memory_since + wait_s else found

    def _reroute(
        self,
        route: Route,
        bad: Set[NodeId],
        reason: str,
        tiers: Sequence[Set[NodeId]],
        now: float,
        *,
        spares: bool = False,
    ) -> Rerouted:
        hops = self._lost_hops(route, bad, keeping_spares=self._reloading if reason == "reset" else set())
        attempt = partial(reroute, route, hops, reason=reason, replicas=self._replicas, now=now, spares=spares)
        if reason in ("full", "slow") and bad <= self._awaited:
            others = {each.node_id for hop in hops for each in self._replicas.members_overlapping(hop.layers)} - bad
            if not attempt(tiers=[others]).missing:
                tiers = [tier | others for tier in tiers]
        return attempt(tiers=tiers)
