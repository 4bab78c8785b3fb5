"""Looks up a session's replicas, and the layers that are still loading, in the member directory.

Every call rereads the directory, which changes during a request. Only the numerics fingerprints of routed nodes are
cached, because a failed node may leave the directory before it is replaced. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from meshd.chain.context import context_without
from meshd.chain.routing.cost import least_step_s
from meshd.chain.routing.planner import Planner
from meshd.directory import Directory, Member
from meshd.status.coverage import Arrival, absent, mean_progress
from meshd.status.coverage import missing as uncovered
from meshd.vocabulary import MB, Hop, LayerRange, Loading, ModelSpec, NodeId, Route, slowest_s

DEFAULT_RETRY_AFTER_S: Final = 5.0  # This retry delay is suggested when no loading progress has been observed.
MAX_RETRY_AFTER_S: Final = 60.0


def arriving(directory: Directory, digest: str, missing: Iterable[LayerRange]) -> float | None:
    """Return the loading progress of the ``missing`` layers from 0 to 1, or None if some are not being loaded.

    Loaded but unverified layers count as 1, and layers that are about to run from disk count as 0.
    """
    gaps = list(missing)
    loads = [load for member in directory.members.values() if (load := _arrival(member, digest))]
    loads += [Arrival(layers, 0.0) for layers in stored(directory, digest)]
    if not gaps or absent(gaps, [load.layers for load in loads]):
        return None
    return mean_progress(gaps, loads)


def _arrival(member: Member, digest: str) -> Arrival | None:
    offer = member.advert.offer
    if offer.digest != digest or not member.is_available:
        return None
    if offer.loading is not None:
        return Arrival(offer.loading.layers, offer.loading.progress)
    if offer.layers is not None and member.admitted is None:
        return Arrival(offer.layers, 1.0)
    return None


def awaits_weights(directory: Directory, digest: str) -> bool:
    """Return whether a node is loading layers that no node can run yet, so that the model's requests are stalled."""
    usable = (member for member in directory.members.values() if member.is_present and member.admitted is not False)
    offers = [offer for member in usable if (offer := member.advert.offer).digest == digest]
    loading = [offer.loading.layers for offer in offers if offer.loading]
    loaded = [offer.layers for offer in offers if offer.layers]
    return bool(loading and absent(loading, loaded + spared(directory, digest)))


def spared(directory: Directory, digest: str) -> list[LayerRange]:
    """Return the layer ranges that spares can run from their disks."""
    return [layers for spare in directory.spares(digest) if (layers := spare.advert.offer.layers)]


def stored(directory: Directory, digest: str, avoid: Collection[NodeId] = ()) -> list[LayerRange]:
    """Return the layer ranges that nodes store on disk in addition to their assigned layers.

    The nodes run these layers from disk if no other node has them in memory.
    """
    return [
        layers
        for member in directory.members.values()
        if member.is_available and member.admitted is not False and member.node_id not in avoid
        if (offer := member.advert.offer).digest == digest and (own := offer.assigned)
        for layers in absent(offer.stored, [own])
    ]


def spare_start_s(directory: Directory, spec: ModelSpec, missing: Collection[LayerRange]) -> float:
    """Return how many seconds nodes may need to start running the ``missing`` layers from disk, or 0 if none is
    starting.

    Such a node first hashes, benchmarks and verifies the layers at disk speed. It stops advertising them as soon as one
    of these steps fails.
    """
    offers = (member.advert.offer for member in directory.members.values() if member.is_alive)
    starting = {
        spare.layers
        for offer in offers
        if offer.digest == spec.digest
        for spare in offer.spares
        if not spare.proven and spec.whole.covers(spare.layers) and not uncovered(offer.stored, spare.layers)
        if any(map(spare.layers.within, missing))
    }
    return slowest_s(sum(map(spec.weight_bytes, starting)))


def awaits_placement(directory: Directory, spec: ModelSpec) -> bool:
    """Return whether some node could hold a layer but has none yet, because it is starting or awaiting placement."""
    layer_mb = min(spec.layer_bytes, default=0) / MB
    return any(
        member.advert.offer.layers is None
        and member.advert.offer.loading is None
        and member.advert.may_hold(spec.digest)
        and member.advert.capability.capacity_mb > layer_mb
        and member.is_available
        for member in directory.members.values()
    )


class LoadingPace:
    """Estimates when a client should retry, from how fast the missing layers have loaded since an earlier request."""

    def __init__(self) -> None:
        self._missing: tuple[LayerRange, ...] = ()
        self._from, self._since = 0.0, 0.0

    def left_s(self, missing: Iterable[LayerRange], progress: float, now: float) -> float:
        if tuple(missing) != self._missing or progress < self._from:
            self._missing, self._from, self._since = tuple(missing), progress, now
        done = progress - self._from
        return (
            DEFAULT_RETRY_AFTER_S
            if done <= 0.0
            else min(MAX_RETRY_AFTER_S, max(1.0, (1.0 - progress) * (now - self._since) / done))
        )


def exits_without_constrained_sampling(directory: Directory, layers: LayerRange) -> set[NodeId]:
    """Return the nodes that could be the exit stage for ``layers``, but do not support constrained sampling."""
    offers = ((node, member.advert.offer) for node, member in directory.members.items())
    return {
        node
        for node, offer in offers
        if not offer.guides and offer.layers and offer.layers.end == offer.num_layers == layers.end
    }


def nodes_without_vision(directory: Directory) -> set[NodeId]:
    """Return the nodes whose release does not support image inputs."""
    return {node for node, member in directory.members.items() if not member.advert.offer.accepts_images}


class DirectoryReplicas:
    """The replicas of the model ``digest`` that a request can use.

    ``guided`` means that the last stage must support constrained sampling. ``answers`` means that the prompt contains
    earlier responses. Older releases prefill those like other prompt text, which rounds differently, so they do not
    count as bit-exact replacements for such a request.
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
        row_bytes: int = 0,
        spec: ModelSpec | None = None,
    ) -> None:
        self._row_bytes = row_bytes
        self._spec = spec
        self._guided, self._answers, self._images = guided, answers, pictures
        self._planner = planner
        self._directory = directory
        self._digest = digest
        self._standbys: list[tuple[NodeId, LayerRange]] = []
        # This caches the hash of each node's floating-point arithmetic, keyed by the node and by whether it runs the
        # layers from disk.
        self._ariths: dict[tuple[NodeId, bool], str] = {}
        self._remember(route)

    def replace(
        self, layers: LayerRange, *, avoid: Collection[NodeId], arith: str, now: float, spares: bool = False
    ) -> Route | None:
        if self._guided:
            avoid = {*avoid, *exits_without_constrained_sampling(self._directory(), layers)}
        if self._images:
            avoid = {*avoid, *nodes_without_vision(self._directory())}
        released = {
            node for node in self._directory().members if self._prefills_responses_differently(node)
        }.difference(avoid)
        if released and (found := self.replace(layers, avoid={*avoid, *released}, arith=arith, now=now)):
            return found
        plan = partial(
            self._planner.replace, self._directory(), self._digest, avoid=avoid, arith=arith, now=now, spares=spares
        )
        found = plan(layers)
        if found:
            found = self._over_standbys(layers, found, plan, avoid=avoid, arith=arith) or found
        self._remember(found or ())
        return found

    def _over_standbys(
        self,
        layers: LayerRange,
        plain: Route,
        plan: Callable[[LayerRange], Route | None],
        *,
        avoid: Collection[NodeId],
        arith: str,
    ) -> Route | None:
        """Return a route for ``layers`` that uses the healthy nodes holding their replicated KV cache, or None.

        Other replicas cover the remaining layers. If the planner's default choice, ``plain``, gives bit-identical
        results, only standbys that also do so are used.
        """
        directory, exact = self._directory(), all(self.arith(hop) == arith for hop in plain)
        hops = [
            Hop(node, part, member.advert.offer.generation)
            for node, part in self._standbys
            if layers.covers(part) and node not in avoid
            for member in directory.replicas(part, self._digest)
            if member.node_id == node and member.is_alive and not member.health.yielding
            if self._arith_of(member) == arith or not exact
        ]
        if not hops:
            return None
        for gap in uncovered([hop.layers for hop in hops], layers):
            hops += plan(gap) or ()
        whole = sum(len(hop.layers) for hop in hops) == len(layers)
        return tuple(sorted(hops, key=lambda hop: hop.layers)) if whole else None

    def stand_by(self, layers: LayerRange, standbys: Iterable[tuple[NodeId, LayerRange]]) -> None:
        for node, part in standbys:
            if layers.covers(part):
                self._standbys = [*(old for old in self._standbys if not old[1].overlaps(part)), (node, part)]

    def standbys(self, layers: LayerRange) -> set[NodeId]:
        return {node for node, part in self._standbys if part.overlaps(layers)}

    def awaits_copy(self, hop: Hop) -> bool:
        copied = [part for node, part in self._standbys if node == hop.node_id]
        return self.copies(hop.node_id) and bool(uncovered(copied, hop.layers))

    def copies_locally(self, source: Hop, target: Hop) -> bool:
        if not (source.from_disk and source.node_id == target.node_id and source.layers.overlaps(target.layers)):
            return False
        spare, replica = map(self._directory().stage, (source, target))
        return bool(spare and replica and spare.advert.offer.layout == replica.advert.offer.layout)

    def context_without(self, lost: Collection[NodeId], num_layers: int) -> int:
        return context_without(self._directory(), self._digest, num_layers, lost, self._spec)

    def has_spare(self, hop: Hop) -> bool:
        spare = self._directory().stage(hop) if hop.from_disk else None
        return spare is not None and spare.routable

    def unhealthy_nodes(self) -> set[NodeId]:
        return {node for node, member in self._directory().members.items() if not member.is_alive}

    def member(self, node: NodeId) -> Member | None:
        return self._directory().get(node)

    def members_overlapping(self, layers: LayerRange) -> list[Member]:
        def has_some(member: Member) -> bool:
            offers = (stage.advert.offer for stage in (member, *member.spares))
            return any(each.digest == self._digest and each.layers and each.layers.overlaps(layers) for each in offers)

        return list(filter(has_some, self._directory().members.values()))

    def copies(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        return member is not None and bool(member.advert.offer.layout)

    def follows_turns(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        return member is not None and member.advert.offer.follows_turns

    def _prefills_responses_differently(self, node: NodeId) -> bool:
        member = self._directory().get(node) if self._answers else None
        # The synthetic test model ("hash") is exempt, because its results are the same for prefilled and decoded
        # tokens.
        return member is not None and not member.advert.offer.follows_turns and member.advert.offer.arith != "hash"

    def pending(self, layers: LayerRange) -> bool:
        return any(self._may_serve_soon(member, layers) for member in self._directory().members.values())

    def loads(self) -> dict[NodeId, Loading]:
        return self._directory().loads(self._digest)

    def on_disks(self, missing: Iterable[LayerRange], avoid: Collection[NodeId]) -> bool:
        directory = self._directory()
        stages = (
            each
            for each in (*directory.holders(self._digest), *directory.spares(self._digest))
            if each.node_id not in avoid
        )
        gaps = absent(missing, [layers for each in stages if (layers := each.advert.offer.layers)])
        return bool(gaps) and not absent(gaps, stored(directory, self._digest, avoid))

    def _may_serve_soon(self, member: Member, layers: LayerRange) -> bool:
        held = member.advert.offer.layers
        return (
            member.is_alive
            and member.admitted is None
            and member.incompatible is None
            and member.advert.offer.digest == self._digest
            and held is not None
            and held.start < layers.end
            and layers.start < held.end
        )

    def arith(self, hop: Hop) -> str:
        member = self._directory().stage(hop)
        if member is None or not member.advert.offer.arith:
            return self._ariths.get((hop.node_id, hop.from_disk), "")
        return self._arith_of(member)

    def _arith_of(self, member: Member) -> str:
        return member.advert.offer.arith + (
            " in blocks" if self._prefills_responses_differently(member.node_id) else ""
        )

    def _remember(self, route: Route) -> None:
        self._ariths.update({(hop.node_id, hop.from_disk): self.arith(hop) for hop in route})

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        member = self._directory().get(node)
        return (member.advert.epoch, member.advert.offer.generation) if member else None

    def draining(self, node: NodeId) -> bool:
        """Return whether requests should migrate away from ``node``.

        They should if `must_leave` is true, or if the node is freeing resources for its owner's programs and other
        replicas give bit-identical results.
        """
        member = self._directory().get(node)
        if member is not None and member.health.yielding and (layers := member.advert.offer.layers) is not None:
            others = [
                each.advert.offer.layers
                for each in self._directory().holders(self._digest)
                if each.is_alive and not each.health.yielding
                if each.advert.offer.layers is not None and self._arith_of(each) == self._arith_of(member)
            ]
            if not uncovered(others, layers):
                return True
        return self.must_leave(node)

    def must_leave(self, node: NodeId) -> bool:
        member = self._directory().get(node)
        if member is None:
            return False
        return member.is_draining or member.admitted is False

    def expected_s(self, route: Route, rows: int) -> float:
        return least_step_s(self._directory(), route, rows, self._row_bytes)

    def far_ms(self, node: NodeId) -> float:
        return self._directory().far_ms(node)

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None:
        self._planner.penalise(node, reporter=reporter, now=now)
