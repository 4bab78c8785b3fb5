"""The multi-armed bandit route planner, with route signatures, penalties, pinned routes and the routing table.

It owns one entry node's route statistics, epochs, penalties and outstanding requests, and handles no sessions or I/O.
Time is an argument, and randomness is seeded at construction.

A candidate is *clean* when no hop is suspect, jammed or penalised.

1. If there are clean candidates, one is sampled. They may include a split over idle nodes (`splits.py`).
   In an idle room there is no load to spread, so only the fastest take part.
2. Otherwise ``greedy-fallback`` prefers the fewest possibly failed hops, then the fewest jammed, then the longest hops.
3. Layers without a live, verified replica run on spares, also as ``greedy-fallback``.
4. A request is refused only when some layer has no spare either.

A route that crosses between sites is a candidate only if it is expected to be faster (`crossings.py`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, Final

from meshd.chain.routing.candidates import SLOW_PENALTY, UNREACHABLE_PENALTY, Holder, cover, routes
from meshd.chain.routing.cost import (
    ADVERTISED_TOLERANCE,
    MIN_RELATIVE_SPEED,
    Pace,
    RequestShape,
    loaded_cost,
    route_cost,
    wire_s,
)
from meshd.chain.routing.crossings import routes_by_site, worth_crossing
from meshd.chain.routing.peer_stats import PeerRouteStats, RouteSample, report_of
from meshd.chain.routing.planner import PlannedRoute
from meshd.chain.routing.policy import Candidate, RoundRobin, RouteDistribution, route_distribution
from meshd.chain.routing.splits import Paces, Split, best_split, can_split, sharded_split
from meshd.chain.routing.stats import ArmStats, Topology
from meshd.directory import Directory, Member
from meshd.errors import BadRoute, StageUnavailable
from meshd.status.coverage import missing
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# --- route signatures -------------------------------------------------------------------------------------------------
# Routes are identified by node names for display, and by node ids in statistics.


def label(directory: Directory, digest: str, hops: Route) -> str:
    """Return a route's display name, such as ``smollm2-135m|n1[0:15]->n2[15:30]``.

    The result is not a reliable key, because node names can change and need not be unique.
    """
    models = (
        m.advert.offer.model for hop in hops if (m := directory.get(hop.node_id)) is not None and m.advert.offer.model
    )
    stages = "->".join(directory.label(hop.node_id) + hop.layers.signature() for hop in hops)
    return f"{next(models, digest)}|{stages}"


def arm_key(digest: str, hops: Route) -> str:
    """Return a route's statistics key, stable across renames and restarts."""
    return f"{digest}|" + "->".join(hop.node_id + hop.layers.signature() for hop in hops)


def _node_set_key(digest: str, hops: Route) -> str:
    """Return a statistics key shared by all routes over the same nodes, whatever their shard boundaries."""
    return f"{digest}|" + "+".join(sorted(hop.node_id for hop in hops))


# --- penalties --------------------------------------------------------------------------------------------------------
# After a loss, the pair (reporter, node) is avoided for `PENALTY_S`. The node itself is avoided only after two reporters lost it,
# because one may have a bad cable. Penalties only rank routes and never leave a request without one. Each report prunes expired
# pairs.

# After one node fails to reach another, routes avoid that link for this long.
PENALTY_S: Final = 30.0
# At most this many penalised links are tracked.
_MAX_PAIRS: Final = 4096


class Penalties:
    """Temporary routing penalties for failed links, as (reporter, node) pairs with expiry times."""

    def __init__(self) -> None:
        self._until: dict[tuple[NodeId, NodeId], float] = {}

    def report(self, node: NodeId, reporter: NodeId, now: float) -> None:
        """Penalise the link from ``reporter`` to ``node``, which it failed to reach."""
        self._until = {pair: until for pair, until in self._until.items() if now < until}
        if len(self._until) < _MAX_PAIRS or (reporter, node) in self._until:
            self._until[reporter, node] = now + PENALTY_S

    def lift(self, node: NodeId) -> None:
        """End the penalties of all links to ``node``."""
        self._until = {pair: until for pair, until in self._until.items() if pair[1] != node}

    def pair(self, reporter: NodeId, node: NodeId, now: float) -> bool:
        """Return whether the link from ``reporter`` to ``node`` is currently penalised."""
        return now < self._until.get((reporter, node), now)

    def nodes(self, now: float) -> frozenset[NodeId]:
        """Return the nodes that two or more other nodes recently reported as lost."""
        seen: dict[NodeId, int] = {}
        for (_, node), until in self._until.items():
            if now < until:
                seen[node] = seen.get(node, 0) + 1
        return frozenset(node for node, reporters in seen.items() if reporters >= 2)

    def touched(self, now: float) -> frozenset[NodeId]:
        """Return the nodes that at least one other node has recently failed to reach.

        They are ranked last when it is not yet known which node would send to them.
        """
        return frozenset(node for (_, node), until in self._until.items() if now < until)


# --- pinned routes ----------------------------------------------------------------------------------------------------
# A pinned route is one whose nodes the client specifies.


def pinned_route(directory: Directory, digest: str, num_layers: int, pinned: tuple[NodeId, ...]) -> Route:
    """Build a route through the nodes that the client specified.

    Each stage starts where the previous one ended, and runs to the last layer that its node holds. Raises BadRoute.
    """
    at = 0
    hops: list[Hop] = []
    for node_id in pinned:
        member = directory.get(node_id)
        if member is None:
            raise BadRoute(f"route: no node {node_id!r} in this room", param="route")
        label = directory.label(node_id)
        held = member.advert.offer.layers
        if held is None or member.advert.offer.digest != digest:
            raise BadRoute(f"route: {label} holds no layers of this model", param="route")
        if not member.routable:
            raise BadRoute(f"route: {label} takes no requests: {_why_not(member)}", param="route")
        if at >= min(held.end, num_layers):
            raise BadRoute(f"route: {label} holds {held} and adds nothing after layer {at}", param="route")
        if at not in held:
            raise BadRoute(f"route: {label} holds {held} and lacks layer {at}", param="route")
        hops.append(Hop(node_id, LayerRange(at, min(held.end, num_layers)), member.advert.offer.generation))
        at = hops[-1].layers.end
    if at < num_layers:
        raise BadRoute(f"route: ends at layer {at} of {num_layers}", param="route")
    return tuple(hops)


def _why_not(member: Member) -> str:
    if member.beacon_only:
        return "it is heard by beacon only"
    if not member.is_present:
        return f"it is {member.state}"
    if member.incompatible is not None:
        return member.incompatible
    if member.is_draining:
        return "it is draining"
    return member.admission or ("its admission is pending" if member.admitted is None else "it was not admitted")


# --- the routing table ------------------------------------------------------------------------------------------------
# These functions format the bandit's statistics as the rows of ``/v1/routing``.


def candidate_rows(
    directory: Directory, digest: str, candidates: Sequence[Candidate], shares: Sequence[float]
) -> list[dict[str, Any]]:
    """Return a routing table row for each candidate route, in descending order of advertised speed.

    ``shares`` holds each route's probability of being chosen. The values are not rounded, so that they sum to 1.
    """
    proven = [c.arm.tps for c in candidates if c.arm.status == "proven" and c.arm.tps is not None]
    best = max(proven, default=0.0)
    paired = sorted(zip(candidates, shares, strict=True), key=lambda pair: -pair[0].prior_tps)
    return [_row(directory, digest, candidate, share, best) for candidate, share in paired]


def _row(directory: Directory, digest: str, candidate: Candidate, share: float, best: float) -> dict[str, Any]:
    arm = candidate.arm
    return {
        "signature": label(directory, digest, candidate.hops),
        "hops": [
            {"node": hop.node_id, "name": directory.label(hop.node_id), "layers": hop.layers.json()}
            for hop in candidate.hops
        ],
        "tps": arm.tps,
        "prior_tps": candidate.prior_tps,
        "coefficient": arm.tps / best if arm.tps is not None and best > 0.0 else None,
        "expected_share": share,
        "samples": arm.samples,
        "weight": arm.mass,
        "status": arm.status,
        **({"shared_by": arm.reporters} if arm.reporters else {}),
    }


# --- the planner ------------------------------------------------------------------------------------------------------

# The planner chooses among at most this many routes, those with the best advertised speeds.
MAX_CANDIDATES: Final = 8
# In an idle room, routes are weighted by their speed raised to this power. There is no load to spread, so nearly every
# request should take the fastest route.
_IDLE_ALPHA: Final = 16.0
# A route that divides the layers among several replicas is tried until its decayed sample count reaches this value. One
# sample is not enough, since the draft model starts cold and texts vary.
_SPLIT_TRIALS: Final = 4.5
# A prompt with at least this many uncached tokens may be prefilled on all idle nodes, even in a busy room.
_LONG_PROMPT_TOKENS: Final = 1024
# Routes count as equally fast if a request's times on them differ by less than this, which is mostly jitter.
_NEGLIGIBLE_S: Final = 0.1
# A route's estimated speed is multiplied by this factor for each unhealthy node on it. Such a route stays in the
# routing table, but rarely ranks first.
_UNHEALTHY_HOP_FACTOR: Final = 0.1


@dataclass(slots=True)
class _ModelRouting:
    """One model's routing state: its epoch, the cached route search, and the requests per route since that search."""

    paces: Paces
    topology: Topology = field(default_factory=Topology)
    searched: object = None
    found: list[Route] = field(default_factory=list)
    begun: Counter[Route] = field(default_factory=Counter)
    # This counts the requests that took other routes since each route's last one.
    skipped: Counter[Route] = field(default_factory=Counter)
    turns: RoundRobin = field(default_factory=RoundRobin)
    # This is the most recent promising route that divides the layers among several replicas.
    split: Split | None = None
    work: RequestShape | None = None  # Routes are compared for this request, which is the latest.


class BanditPlanner:
    """The `Planner` that chooses routes as a multi-armed bandit, by their measured speed.

    Each daemon has one, for all models. With ``round_robin``, measured routes are picked by weighted round-robin
    instead of at random.
    """

    def __init__(
        self,
        *,
        explore_share: float = 0.3,
        weight_alpha: float = 1.0,
        half_life_s: float = 600.0,
        min_sample_tokens: int = 8,
        seed: int | None = None,
        round_robin: bool = False,
    ) -> None:
        self._config = {
            "explore_share": explore_share,
            "weight_alpha": weight_alpha,
            "half_life_s": half_life_s,
            "min_sample_tokens": min_sample_tokens,
        }
        self._explore_share = explore_share
        self._alpha = weight_alpha
        self._round_robin = round_robin
        self._rng = Random(seed)  # noqa: S311 - this is used for load balancing, not for security
        self._stats = ArmStats(half_life_s=half_life_s, min_sample_tokens=min_sample_tokens)
        # These statistics cover only uncontended decoding, so that different requests are comparable.
        self._decoding = ArmStats(half_life_s=half_life_s, min_sample_tokens=min_sample_tokens)
        self.peer_stats = PeerRouteStats(half_life_s)
        self._penalties = Penalties()
        self._outstanding: dict[NodeId, int] = {}
        self._models: dict[str, _ModelRouting] = {}
        self._last_now = 0.0

    # --- Planner ------------------------------------------------------------------------------------------------------

    @property
    def running(self) -> Mapping[NodeId, int]:
        """The number of this entry node's running requests on each node. Idle nodes are omitted."""
        return self._outstanding

    def choose(
        self,
        directory: Directory,
        digest: str,
        num_layers: int,
        *,
        pinned: tuple[NodeId, ...] = (),
        work: RequestShape | None = None,
        now: float,
    ) -> PlannedRoute:
        """Return a route for a new request. Raises StageUnavailable(missing) or BadRoute."""
        self._last_now = now
        if pinned:
            hops = pinned_route(directory, digest, num_layers, pinned)
            return self._planned(directory, digest, hops, "pinned")
        self._routing_of(digest).work = work
        holders = self._holders(directory, digest, num_layers, now)
        spares = self._spares(directory, digest, holders, LayerRange(0, num_layers), now)
        gaps = missing((h.layers for h in (*holders, *spares)), LayerRange(0, num_layers))
        if gaps:
            raise _unavailable(directory, digest, gaps)
        candidates = [] if spares else self._clean(directory, digest, num_layers, holders, now)
        if not candidates:
            return self._planned(
                directory,
                digest,
                self._fallback(directory, digest, holders + spares, num_layers, self._rng, now=now),
                "greedy-fallback",
            )
        if (
            work
            and work.may_split
            and (together := self._on_idle_nodes(directory, digest, holders, candidates, work, now=now))
        ):
            return self._planned(directory, digest, *together)
        self.peer_stats.spend(arm_key(digest, each.hops) for each in candidates if each.arm.reporters)
        draw = self._draw(candidates)
        index, mode = draw.pick(self._rng)
        if self._round_robin and mode == "exploit":
            index = self._routing_of(digest).turns.pick([each.hops for each in candidates], draw.weights)
        return self._planned(directory, digest, candidates[index].hops, mode)

    def replace(
        self,
        directory: Directory,
        digest: str,
        layers: LayerRange,
        *,
        avoid: Collection[NodeId],
        arith: str,
        now: float,
        spares: bool = False,
    ) -> Route | None:
        """Return replacement hops over exactly ``layers`` without the nodes in ``avoid``, or None.

        In order of priority, it prefers healthy nodes, the same numerics (``arith``), nearby nodes, fewer hops and
        higher speed.
        """
        self._last_now = now
        lost = self._penalties.touched(now)
        holders = [h for h in self._holders(directory, digest, layers.end, now) if h.node_id not in avoid]
        if spares:
            holders += [h for h in self._spares(directory, digest, holders, layers, now) if h.node_id not in avoid]

        def cost(holder: Holder, hop: Hop) -> tuple[float, ...]:
            foreign = bool(arith) and holder.arith != arith
            return _after_losses(holder, lost), float(foreign), holder.far_ms, 1.0, self._hop_s(directory, digest, hop)

        return cover(holders, layers, self._rng, cost)

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None:
        """Penalise the link from ``reporter`` to ``node`` for 30 s.

        If two different nodes report ``node``, all routes through it are penalised.
        """
        self._last_now = now
        self._penalties.report(node, reporter, now)

    def clear_penalties(self, node: NodeId) -> None:
        """Remove the penalties of a node that has returned from a brief network outage."""
        self._penalties.lift(node)

    def begin(self, route: PlannedRoute, now: float) -> None:
        """Record that a request has started on ``route``, which adds to the load of the route's nodes."""
        self._last_now = now
        model = self._routing_of(route.digest)
        model.begun[route.hops] += 1
        model.skipped = Counter({hops: model.skipped[hops] + 1 for hops in model.found if hops != route.hops})
        for hop in route.hops:
            self._outstanding[hop.node_id] = self._outstanding.get(hop.node_id, 0) + 1

    def finish(
        self,
        route: PlannedRoute,
        ran: Route,
        *,
        tokens: int,
        seconds: float,
        failed: bool,
        now: float,
        ttft_s: float = 0.0,
        paces: Mapping[NodeId, Pace] | None = None,
    ) -> None:
        """Record a request's outcome.

        Its speed is credited to the route ``ran``, which produced the tokens. If that differs from the planned route,
        the planned route is counted as having failed.
        """
        self._last_now = now
        for hop in route.hops:
            left = self._outstanding.get(hop.node_id, 0) - 1
            if left > 0:
                self._outstanding[hop.node_id] = left
            else:
                self._outstanding.pop(hop.node_id, None)
        if any(hop.from_disk for hop in route.hops):
            # Record nothing for a route that runs from disk, since an in-memory route could have the same statistics
            # key.
            return
        planned = arm_key(route.digest, route.hops)
        produced = arm_key(route.digest, ran) if ran else planned
        if failed or produced != planned:
            self._stats.fail(planned, now)
        if not failed and not any(hop.from_disk for hop in ran):
            epoch = self._routing_of(route.digest).topology.epoch
            if self._stats.record(produced, tokens=tokens, seconds=seconds, epoch=epoch, now=now):
                self.peer_stats.renew(produced)
            if not self._outstanding:
                key = _node_set_key(route.digest, ran or route.hops)
                self._decoding.record(key, tokens=tokens - 1, seconds=seconds - ttft_s, epoch=epoch, now=now)
                self._routing_of(route.digest).paces.record(paces or {}, now)

    # --- reporting and persistence ------------------------------------------------------------------------------------

    def table(self, directory: Directory, names: Mapping[str, str], *, now: float | None = None) -> dict[str, Any]:
        """Return the body of ``/v1/routing``. ``names`` maps digests to model names; ``now`` defaults to the last call's."""
        self._last_now = self._last_now if now is None else now
        models = {name: self._model_table(directory, digest, self._last_now) for digest, name in names.items()}
        return {"config": dict(self._config), "models": models}

    def report(self, now: float) -> list[RouteSample]:
        """Return this entry node's own route measurements, for sharing with peers."""
        return report_of(self._stats.measured(), now)

    def dump(self, now: float) -> dict[str, Any]:
        """Return the route statistics as plain data, to be saved in the state folder."""
        return self._stats.dump(now)

    def load(self, data: object, now: float) -> None:
        """Load the route statistics that an earlier run saved, and mark them as stale."""
        self._stats.load(data, now)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _routing_of(self, digest: str) -> _ModelRouting:
        return self._models.setdefault(digest, _ModelRouting(Paces(self._config["half_life_s"])))

    def _holders(self, directory: Directory, digest: str, num_layers: int, now: float) -> list[Holder]:
        members = directory.holders(digest)
        self._routing_of(digest).topology.observe((m.node_id, m.advert.offer.layers) for m in members)
        return [holder for holder in self._as_holders(directory, members, now) if holder.layers.start < num_layers]

    def _spares(
        self, directory: Directory, digest: str, holders: Iterable[Holder], layers: LayerRange, now: float
    ) -> list[Holder]:
        """Return the nodes that can run layers from disk, each limited to a part of ``layers`` that no holder has in memory."""
        return [
            replace(spare, layers=part)
            for gap in missing((holder.layers for holder in holders), layers)
            for spare in self._as_holders(directory, directory.spares(digest), now)
            if (part := spare.layers.within(gap))
        ]

    def _as_holders(self, directory: Directory, members: Iterable[Member], now: float) -> list[Holder]:
        penalised = self._penalties.nodes(now)
        return [
            Holder(
                node_id=m.node_id,
                layers=m.advert.offer.layers,
                generation=m.advert.offer.generation,
                arith=m.advert.offer.arith,
                layer_ms=1000 * self._pace(directory, m).token_s,
                doubt=_health_penalty(m, m.node_id in penalised),
                far_ms=m.far_ms,
            )
            for m in members
            if m.advert.offer.layers is not None
        ]

    def _clean(
        self, directory: Directory, digest: str, num_layers: int, holders: Iterable[Holder], now: float
    ) -> list[Candidate]:
        """Return the candidate routes whose hops are all healthy, in descending order of prior speed."""
        clean = [h for h in holders if not h.doubtful]
        model = self._routing_of(digest)
        facts = (
            num_layers,
            frozenset((h.node_id, h.layers, h.generation, directory.site_of(h.node_id)) for h in clean),
        )
        if model.searched != facts:
            model.searched, model.found = facts, routes_by_site(directory, clean, num_layers, self._rng)
            model.begun.clear()
        unpunished = [route for route in model.found if not self._crosses_penalty(directory.self_id, route, now)]
        useful = worth_crossing(directory, unpunished, model.work or RequestShape(), self._outstanding)
        candidates = self._scored(directory, digest, useful, clean, now)
        if model.work and len(candidates) > 1 and self._is_quiet(directory):
            return self._fastest(directory, digest, candidates, model.work, now)
        return candidates

    def _fastest(
        self, directory: Directory, digest: str, candidates: Sequence[Candidate], work: RequestShape, now: float
    ) -> list[Candidate]:
        """Return the candidates that may be about the fastest for a request in an idle room.

        An unmeasured route is worth exploring if its estimate is about the best, or far better than every measurement.
        Both can be wrong, so any other route is retried too, as often as `MIN_RELATIVE_SPEED` allows on average.
        """
        model = self._routing_of(digest)
        estimated_s = {each.hops: work.response_tokens * each.arm.success / each.prior_tps for each in candidates}
        expected_s = {hops: ADVERTISED_TOLERANCE * seconds for hops, seconds in estimated_s.items()}
        promising = _near_best(estimated_s)
        for each in candidates:
            arm = self._decoding.view(_node_set_key(digest, each.hops), epoch=model.topology.epoch, now=now)
            if arm.status == "proven":
                promising.discard(each.hops)
            elif each.arm.reporters:
                arm = each.arm
            if arm.tps:
                prefill_s = route_cost(directory, each.hops, work).prefill_s(work)
                expected_s[each.hops] = prefill_s + work.response_tokens / arm.tps
        credit_s = (1.0 - MIN_RELATIVE_SPEED) * min(expected_s.values()) / len(candidates)
        overdue = {hops for hops, seconds in expected_s.items() if seconds <= credit_s * model.skipped[hops]}
        # Past failures let slower routes take part, but exclude none: the bandit already weighs them.
        reliable = _near_best({each.hops: expected_s[each.hops] / each.arm.success for each in candidates})
        eligible = _near_best(expected_s) | reliable | promising | overdue
        return [each for each in candidates if each.hops in eligible]

    def _scored(
        self, directory: Directory, digest: str, found: Iterable[Route], holders: Iterable[Holder], now: float
    ) -> list[Candidate]:
        by_id = {h.node_id: h for h in holders}
        model = self._routing_of(digest)
        epoch = model.topology.epoch
        work = model.work or RequestShape()
        scored: list[Candidate] = []
        for route in found:
            key = arm_key(digest, route)
            arm = self.peer_stats.view(key, self._stats.view(key, epoch=epoch, now=now), now)
            request_s = route_cost(directory, route, work, partial(self._pace, directory)).request_s(work)
            doubts = sum(by_id[hop.node_id].doubtful for hop in route)
            running = [self._outstanding.get(hop.node_id, 0) for hop in route]
            prior_tps = work.response_tokens / request_s * arm.success * _UNHEALTHY_HOP_FACTOR**doubts
            scored.append(Candidate(route, prior_tps, arm, max(running), sum(running), model.begun[route]))
        scored.sort(key=lambda candidate: -candidate.prior)
        return scored[:MAX_CANDIDATES]

    def _on_idle_nodes(
        self,
        directory: Directory,
        digest: str,
        holders: Sequence[Holder],
        lanes: list[Candidate],
        work: RequestShape,
        *,
        now: float,
    ) -> tuple[Route, str] | None:
        """Choose a route for a request whose layers could be divided among idle replicas.

        Returns the route and its selection mode, or None if the normal route selection should be used.
        """
        model = self._routing_of(digest)
        is_quiet = self._is_quiet(directory)
        is_long = work.prompt_len - work.cached >= _LONG_PROMPT_TOKENS
        if not (is_quiet or is_long):
            return None
        clean = {holder.node_id for holder in holders if not holder.doubtful}
        free = clean if is_quiet else clean - self._busy_nodes(directory, model.split, work)
        # Use only nodes at one site, because the latency between sites would outweigh the gain from pipelining.
        site = directory.site_of(lanes[0].hops[0].node_id)
        idle = [directory.members[node] for node in sorted(free) if directory.site_of(node) == site]
        team = list(filter(can_split, idle))
        paces = model.paces.known(now)
        split = best_split(directory, team, work, paces, model.split.hops if model.split else ())
        if is_long and len(team) < len(idle):
            split = sharded_split(directory, idle, split.hops if split else lanes[0].hops, work, paces) or split
        if split and self._crosses_penalty(directory.self_id, split.hops, now):
            split = None
        model.split = split or model.split
        if split and split.for_prompt:
            return split.hops, "exploit"
        if not is_quiet or len(team) < 2 or not work.draft_estimate.chance:
            return None
        candidates = [
            replace(
                each, arm=self._decoding.view(_node_set_key(digest, each.hops), epoch=model.topology.epoch, now=now)
            )
            for each in ([self._split_candidate(directory, digest, split, holders, now), *lanes] if split else lanes)
        ]
        if split and candidates[0].arm.mass < _SPLIT_TRIALS:
            return split.hops, "scout"
        lanes_tps = [each.speed for each in candidates[1:] if each.arm.status == "proven"]
        if split and lanes_tps and candidates[0].speed >= max(lanes_tps):
            return split.hops, "exploit"
        alpha = max(self._alpha, _IDLE_ALPHA)
        index, mode = route_distribution(candidates, explore_share=self._explore_share, alpha=alpha).pick(self._rng)
        return candidates[index].hops, mode

    def _busy_nodes(self, directory: Directory, last: Split | None, work: RequestShape) -> set[NodeId]:
        """Return the nodes that are too busy to take part in the prefill of a long prompt.

        ``last`` is the most recent route that divided the layers among replicas. A much shorter request on that route,
        such as an agent's request for a title, does not make its nodes count as busy.
        """
        entries = {member.node_id for member in directory.peers if member.health.in_flight}
        computing = {node for node, member in directory.members.items() if entries and member.health.queue_depth}
        is_dwarfed = last is not None and 2 * last.prompt_len <= work.prompt_len - work.cached
        if last and is_dwarfed and self._outstanding == {hop.node_id: 1 for hop in last.hops}:
            return entries | computing
        return {*entries, *computing, *self._outstanding}

    def _split_candidate(
        self, directory: Directory, digest: str, split: Split, holders: Sequence[Holder], now: float
    ) -> Candidate:
        """Build the `Candidate` for a route that divides the layers among several replicas."""
        (candidate,) = self._scored(directory, digest, [split.hops], holders, now)
        return replace(candidate, prior_tps=split.tokens_per_s * candidate.arm.success)

    def _draw(self, candidates: list[Candidate]) -> RouteDistribution:
        return route_distribution(candidates, explore_share=self._explore_share, alpha=self._alpha)

    def _crosses_penalty(self, entry: NodeId, route: Route, now: float) -> bool:
        senders = (entry, *(hop.node_id for hop in route))
        return any(self._penalties.pair(sender, hop.node_id, now) for sender, hop in zip(senders, route, strict=False))

    def _fallback(
        self, directory: Directory, digest: str, holders: list[Holder], num_layers: int, rng: Random, *, now: float
    ) -> Route:
        lost = self._penalties.touched(now)

        def cost(holder: Holder, hop: Hop) -> tuple[float, ...]:
            return _after_losses(holder, lost), holder.far_ms, 1.0, self._hop_s(directory, digest, hop)

        found = cover(holders, LayerRange(0, num_layers), rng, cost)
        assert found is not None, "holders without a gap always make a route"  # noqa: S101 - the callers check for gaps
        return found

    def _hop_s(self, directory: Directory, digest: str, hop: Hop) -> float:
        """Return a stage's time per token. Its neighbours are not known yet, so this node stands in for them."""
        work = self._routing_of(digest).work or RequestShape()
        link_s = wire_s(directory, (Hop(directory.self_id, hop.layers), hop), work.row_bytes)
        return link_s + loaded_cost(directory, (hop,), RequestShape(), self._outstanding).pass_s()

    def _pace(self, directory: Directory, member: Member) -> Pace:
        """Return a member's pace under the load from other entry nodes. `Candidate` accounts for this node's own."""
        queued = max(0, member.health.queue_depth - self._outstanding.get(member.node_id, 0))
        coordinated = 0 if member.node_id == directory.self_id else member.health.in_flight
        return Pace.expected(member, queued + coordinated)

    def _is_quiet(self, directory: Directory) -> bool:
        """Return whether no other request is running. A peer without layers may only be forwarding this one."""
        entries = [each for each in directory.peers if each.accepts_work and each.health.in_flight]
        is_computing = any(each.routable and each.health.queue_depth for each in directory.members.values())
        return not (self._outstanding or any(each.routable or is_computing for each in entries))

    def _planned(self, directory: Directory, digest: str, hops: Route, mode: str) -> PlannedRoute:
        return PlannedRoute(hops, mode, label(directory, digest, hops), digest)

    def _model_table(self, directory: Directory, digest: str, now: float) -> dict[str, Any]:
        num_layers = max((m.advert.offer.num_layers for m in directory.holders(digest)), default=0)
        rows: list[dict[str, Any]] = []
        if num_layers:
            rows = candidate_rows(directory, digest, *self._shown(directory, digest, num_layers, now))
        return {"epoch": self._routing_of(digest).topology.epoch, "candidates": rows}

    def _shown(
        self, directory: Directory, digest: str, num_layers: int, now: float
    ) -> tuple[list[Candidate], list[float]]:
        """Return the routing table's candidates, and each one's probability of getting the next request.

        Some routes are listed last, with probability 0: the latest one that divided the layers among replicas, those
        with unhealthy nodes, and in an idle room the slower ones.
        """
        holders = self._holders(directory, digest, num_layers, now)
        if missing((h.layers for h in holders), LayerRange(0, num_layers)):
            return [], []
        shown = self._clean(directory, digest, num_layers, holders, now)
        shares = self._draw(shown).shares() if shown else [1.0]
        split, present = self._routing_of(digest).split, {holder.node_id for holder in holders}
        if shown and split and present.issuperset(hop.node_id for hop in split.hops):
            shown.append(self._split_candidate(directory, digest, split, holders, now))
        if len(shown) < MAX_CANDIDATES:
            taken = {candidate.hops for candidate in shown}
            # Use a separate generator, so that reading the table does not affect a seeded planner's next choice.
            others = routes(holders, num_layers, Random(0))  # noqa: S311 - this only breaks ties
            if not shown:
                fallback = self._fallback(directory, digest, holders, num_layers, Random(0), now=now)  # noqa: S311 - this only breaks ties
                shown = self._scored(directory, digest, [fallback], holders, now)
                taken = {fallback}
            shown += self._scored(directory, digest, [route for route in others if route not in taken], holders, now)
        shown = shown[:MAX_CANDIDATES]
        return shown, shares + [0.0] * (len(shown) - len(shares))


def _near_best(times_s: Mapping[Route, float]) -> set[Route]:
    best_s = min(times_s.values())
    limit_s = max(best_s / MIN_RELATIVE_SPEED, best_s + _NEGLIGIBLE_S)
    return {hops for hops, seconds in times_s.items() if seconds <= limit_s}


def _unavailable(directory: Directory, digest: str, gaps: list[LayerRange]) -> StageUnavailable:
    """Return the error that names the missing layers.

    It is marked ``pending`` if nodes that are still being verified would cover all of them.
    """
    probed = [
        m.advert.offer.layers
        for m in directory.members.values()
        if m.advert.offer.digest == digest
        and m.advert.offer.layers is not None
        and (m.routable or _may_become_routable(m))
    ]
    pending = not any(missing(probed, gap) for gap in gaps)
    return StageUnavailable(gaps, pending=pending, why="admission is pending" if pending else "")


def _health_penalty(member: Member, penalised: bool) -> float:
    """Return the routing penalty for a member's health. Members with higher values are tried later.

    An overloaded node responds late, whereas an unreachable one may not respond at all. A node that the gossip failure
    detector suspects is tried last.
    """
    if member.is_suspect:
        return 2 * UNREACHABLE_PENALTY
    if penalised:
        return UNREACHABLE_PENALTY
    if member.health.yielding:  # Prefer even an overloaded replica to a device that its owner is using.
        return 2 * SLOW_PENALTY
    return SLOW_PENALTY if member.last_resort else 0.0


def _after_losses(holder: Holder, lost: Collection[NodeId]) -> float:
    """Return a node's health penalty, raised if it was recently reported lost."""
    return max(holder.doubt, UNREACHABLE_PENALTY if holder.node_id in lost else 0.0)


def _may_become_routable(member: Member) -> bool:
    return member.admitted is None and member.is_available
