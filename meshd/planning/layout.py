"""The planner's input and output: the models and their demand, the shards that nodes hold, and free memory.

A node either *shares* its memory among models or is *exclusive* to one model. A sharing node advertises its free bytes
and evicts shards for other models. An exclusive node gives all its memory to its model, so the planner needs only its
capacity.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from meshd.directory import Directory, Member
from meshd.planning.footprint import Footprint
from meshd.planning.room import RoomDevice
from meshd.status.coverage import counts
from meshd.vocabulary import Advert, Demand, LayerRange, NodeId


@dataclass(frozen=True, slots=True, order=True)
class ModelPart:
    """A shard of a model: a layer range that is assigned to a node.

    ``serving`` is true if the layers are loaded and reachable. `Residence` describes the other fields.
    """

    node: NodeId
    digest: str
    layers: LayerRange
    size_bytes: int = 0
    movable: bool = True
    # If this is true, the shard cannot be evicted yet, because it is still loading or its model's guaranteed time in
    # memory has not ended.
    pinned_by_turn: bool = True
    serving: bool = False
    # This records why the node was assigned these layers. `Decision` lists the possible values.
    why: str = field(default="stay", compare=False)


@dataclass(frozen=True, slots=True)
class PlannedModel:
    """One model as the planner sees it: its size, its demand and the devices that serve it.

    - ``footprint`` is None if this node lacks the model.
    - ``devices`` gives the capacity and speed of each node that serves the model. Among these, ``nodes`` share their
      memory and may be assigned layers now, and ``exclusive`` nodes have no other model.
    - ``position`` is the model's lowest index in any node's list of models.
    - ``dedicated`` prevents eviction. It is set if the model is served by an older node that cannot request a reload.
    - ``stored`` gives the layers that each node last held, and ``resuming`` lists the nodes that served those layers
      until a recent restart.
    - ``can_spare`` lists the nodes without layers that would keep spares beside a shard. ``has_spares`` lists those that
      keep some, and ``cannot_spare`` those that report why they lack a needed one.
    - ``short_of_kv`` lists the holders whose KV cache is too small for a request that is waiting.
    - ``has_lost_context`` is true while the room still advertises a context that it no longer holds.
    """

    digest: str
    num_layers: int
    nodes: frozenset[NodeId]
    footprint: Footprint | None
    demand: Demand = Demand.KEPT
    used: int = 0
    position: int = 0
    dedicated: bool = False
    devices: Mapping[NodeId, RoomDevice] = field(default_factory=dict)
    exclusive: frozenset[NodeId] = frozenset()
    stored: Mapping[NodeId, LayerRange] = field(default_factory=dict)
    resuming: frozenset[NodeId] = frozenset()
    overflows: bool = False  # If this is true, layers that do not fit in memory may run from disk.
    can_spare: frozenset[NodeId] = frozenset()
    has_spares: frozenset[NodeId] = frozenset()
    cannot_spare: frozenset[NodeId] = frozenset()
    short_of_kv: frozenset[NodeId] = frozenset()
    has_lost_context: bool = False

    @property
    def resumed_share(self) -> float:
        """The fraction of the model's layers that were being served before a recent restart."""
        ranges = [layers for node, layers in self.stored.items() if node in self.resuming]
        return sum(map(bool, counts(ranges, self.num_layers))) / max(self.num_layers, 1) if ranges else 0.0

    def replicas(self, parts: Iterable[ModelPart]) -> int:
        """Return the replica count of the model's least replicated layer in ``parts``."""
        return min(counts((part.layers for part in parts if part.digest == self.digest), self.num_layers), default=0)

    def is_placed(self, parts: Collection[ModelPart]) -> bool:
        """Return whether ``parts`` can serve the model, either by covering it or by running the rest from disk."""
        if self.overflows:
            return any(part.digest == self.digest for part in parts)
        return self.replicas(parts) > 0


@dataclass(frozen=True, slots=True)
class Layout:
    """A snapshot of which node holds which layers of each model, and of the free memory.

    ``free_bytes`` has an entry for each node that shares its memory and that the planner may change.
    """

    models: tuple[PlannedModel, ...]
    parts: frozenset[ModelPart]
    free_bytes: Mapping[NodeId, int]

    def changed(self, *, without: Collection[ModelPart] = (), adding: Collection[ModelPart] = ()) -> Layout:
        free = dict(self.free_bytes)
        for parts, sign in ((without, 1), (adding, -1)):
            for part in parts:
                if part.node in free:
                    free[part.node] += sign * part.size_bytes
        return Layout(self.models, self.parts.difference(without).union(adding), free)

    def fixing(self, nodes: Collection[NodeId]) -> Layout:
        """Return a copy of the layout in which the planner may not change the layers of ``nodes``."""
        return Layout(self.models, self.parts, {key: free for key, free in self.free_bytes.items() if key not in nodes})

    def model(self, digest: str) -> PlannedModel | None:
        return next((model for model in self.models if model.digest == digest), None)

    def resolved(self, footprint: Footprint, devices: Iterable[RoomDevice], exclusive: frozenset[NodeId]) -> Layout:
        """Return a copy of the layout with one model's layer ranges replaced by those of ``devices``.

        The caller passes the ranges that it expects the nodes to hold once their pending claims are resolved.
        """
        spec, known = footprint.spec, {device.node_id: device for device in devices}
        old = self.model(spec.digest) or PlannedModel(spec.digest, spec.num_layers, frozenset(), footprint)
        model = replace(old, footprint=footprint, devices=known, exclusive=exclusive.intersection(known))
        before = {part for part in self.parts if part.digest == spec.digest}
        stay = {part for part in before if part.node in known and known[part.node].layers == part.layers}
        new = [
            ModelPart(node, spec.digest, device.layers, footprint.size_bytes(device.layers), node in model.nodes)
            for node, device in known.items()
            if device.layers is not None and all(part.node != node for part in stay)
        ]
        models = (*(other for other in self.models if other is not old), model)
        return replace(self, models=models).changed(without=before - stay, adding=new)

    def part(self, node: NodeId, digest: str) -> ModelPart | None:
        return next((part for part in self.parts if (part.node, part.digest) == (node, digest)), None)

    def movable(self, model: PlannedModel) -> list[ModelPart]:
        return sorted(p for p in self.parts if p.digest == model.digest and p.movable and p.node in self.free_bytes)

    def of_node(self, node: NodeId) -> dict[str, LayerRange]:
        """Return a node's layer ranges, keyed by model digest."""
        return {part.digest: part.layers for part in self.parts if part.node == node}


EMPTY: Final = Layout((), frozenset(), {})


def is_exclusive(advert: Advert) -> bool:
    """Whether all of a node's memory goes to one model."""
    return advert.free_bytes is None and len(advert.offers) <= 1


def working(directory: Directory) -> list[Member]:
    """Return the members that count in plans: present, compatible and not draining."""
    return [member for member in directory.members.values() if member.counts_in_plans]


def awaited_context(members: Iterable[Member], digest: str) -> int:
    """Return the length of the longest request for a model that waits for the eviction of other models, or 0."""
    offers = (member.advert.offer for member in members if member.is_alive)
    return max((offer.awaited_context for offer in offers if offer.digest == digest), default=0)


def layout_of(directory: Directory, views: Mapping[str, Directory], footprints: Mapping[str, Footprint]) -> Layout:
    """Build a snapshot of which node holds which layers, from the members' gossip advertisements.

    ``views`` and ``footprints`` describe this node's own models and are keyed by digest. Each view lists the members,
    and says whether their outputs for that model passed verification.
    """
    members = working(directory)
    models, parts = [], set[ModelPart]()
    for digest in sorted({offer.digest for member in members for offer in member.advert.offers}):
        view = views.get(digest) or directory.focused(digest)
        if serving := [m for m in working(view) if m.advert.offer.digest == digest and m.admitted is not False]:
            models.append(_model(digest, serving, footprints.get(digest)))
            parts.update(filter(None, (_part(member, judged=digest in views) for member in serving)))
    alive = [member.advert for member in members if member.is_alive]
    free = {advert.node_id: advert.free_bytes for advert in alive if advert.free_bytes is not None}
    return Layout(tuple(models), frozenset(parts), free)


def _model(digest: str, members: list[Member], footprint: Footprint | None) -> PlannedModel:
    known = {m.node_id: residence for m in members if (residence := m.advert.offer.residence)}
    awaited = awaited_context(members, digest)
    return PlannedModel(
        digest,
        footprint.spec.num_layers if footprint else max(m.advert.offer.num_layers for m in members),
        frozenset(node for node, residence in known.items() if residence.movable),
        footprint,
        demand=max((residence.demand for residence in known.values()), default=Demand.KEPT),
        used=max((residence.used for residence in known.values()), default=0),
        position=min(m.advert.focus for m in members),
        dedicated=any(m.advert.offer.residence is None and m.advert.free_bytes is None for m in members),
        devices={m.node_id: replace(RoomDevice.of(m.advert), layers=None) for m in members},
        exclusive=frozenset(m.node_id for m in members if is_exclusive(m.advert)),
        stored={node: residence.stored for node, residence in known.items() if residence.stored},
        resuming=frozenset(node for node, residence in known.items() if residence.resuming),
        overflows=any(m.advert.offer.overflows for m in members),
        can_spare=frozenset(m.node_id for m in members if m.advert.offer.can_spare),
        has_spares=frozenset(m.node_id for m in members if m.advert.offer.spares),
        cannot_spare=frozenset(m.node_id for m in members if m.advert.offer.no_spare),
        short_of_kv=frozenset(m.node_id for m in members if m.advert.offer.is_too_small_for(awaited)),
        has_lost_context=any(m.advert.offer.held_context for m in members),
    )


def _part(member: Member, *, judged: bool) -> ModelPart | None:
    offer, residence = member.advert.offer, member.advert.offer.residence
    if (layers := offer.assigned) is None:
        return None
    serving = layers == offer.layers and member.is_alive and member.proven(judged=judged)
    if residence is None:
        return ModelPart(member.node_id, offer.digest, layers, movable=False, serving=serving)
    return ModelPart(
        member.node_id, offer.digest, layers, residence.size_bytes, residence.movable, residence.young, serving
    )
