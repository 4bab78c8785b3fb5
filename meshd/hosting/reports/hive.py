"""Determines which members hold a model's layers, and computes their combined coverage.

Coverage counts this node once it is ready, plus live, admitted, compatible peers with the same digest. This node cannot
verify models that it does not serve, so for those it counts every peer that has not been rejected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from meshd.chain.routing.cost import Pace, RequestShape, route_cost
from meshd.directory import Directory, Member
from meshd.hosting.hosted_model import HostedModel, NodeFacts
from meshd.status.coverage import CoverageSegment, counts, covered, format_ranges, missing, segments
from meshd.status.model import ModelState
from meshd.vocabulary import Hop, LayerRange, ModelSpec, NodeId, Route

# Advertised times per layer are raised to this minimum, because the synthetic test model may advertise zero.
_MIN_LAYER_S: Final = 5e-5

View = tuple[Directory, NodeFacts, ModelSpec | None]
"""The inputs for building a status document: the member directory, this node's status and the model's spec."""


@dataclass(frozen=True, slots=True)
class Hive:
    """A map of which nodes hold which layers of one model. Each of the ``stages`` refers to ``holders`` by index."""

    model: str
    digest: str
    num_layers: int
    holders: tuple[Member, ...]
    stages: tuple[CoverageSegment, ...]
    covered: tuple[LayerRange, ...]
    missing: tuple[LayerRange, ...]
    idle: bool = False  # The model was unloaded deliberately, and a request will load it.
    on_demand: bool = False  # At least one node can load the model on demand.
    task: str = ""  # This names the model's task, such as embedding, and is empty for a chat model (see `Offer.task`).
    sees: bool = False  # At least one node can encode images for the model.
    # Each range of fallback layers that can run from a node's disk is represented as a member (see `Member.spares`).
    spares: tuple[Member, ...] = ()

    @property
    def whole(self) -> bool:
        """True while every layer is in some node's memory."""
        return self.num_layers > 0 and not self.missing

    @property
    def answers(self) -> bool:
        """Whether the room can serve requests, because every layer is in memory or can run from a disk."""
        return self.num_layers > 0 and all(self.spare_replicas(gap) for gap in self.missing)

    def spare_replicas(self, layers: LayerRange, holders: Collection[NodeId] = ()) -> int:
        """Return the lowest number of on-disk fallbacks (spares) of any of these layers, ignoring those on ``holders``."""
        spares = (spare.advert.offer.layers for spare in self.spares if spare.node_id not in holders)
        return min(counts(filter(None, spares), layers.end)[layers.start :])

    def slowdowns(self, directory: Directory) -> dict[NodeId, float | None]:
        """Return how many times slower decoding would be if a node failed, for each node with unreplicated layers.

        A value of None means that the model would become unavailable.
        """
        directory = directory.focused(self.digest)
        now_s = self._token_s(directory) if self.answers else None
        if not now_s:
            return {}
        needed = [self.holders[stage.holders[0]] for stage in self.stages if stage.replicas == 1]
        needed += [spare for spare in self.spares if any(_has(spare, gap) for gap in self.missing)]
        without_s = {member.node_id: self._token_s(directory, without=member.node_id) for member in needed}
        return {
            node: None if then_s is None else max(1.0, round(then_s / now_s, 1)) for node, then_s in without_s.items()
        }

    def _token_s(self, directory: Directory, without: NodeId | None = None) -> float | None:
        """Estimate the compute time per token, or return None if a layer is unavailable.

        Links are left out, so that every node reports the same slowdown.
        """
        route = self._fastest_route(without)
        return route_cost(directory, route, RequestShape(), _pace).compute_s if route else None

    def _fastest_route(self, without: NodeId | None) -> Route:
        """Return the route through each layer's fastest holder, or else its fastest spare; () if a layer has neither."""
        stages: dict[int, tuple[NodeId, int]] = {}
        # Later entries overwrite earlier ones, so the fastest in-memory holder wins.
        for members in (self.spares, self.holders):
            for member in sorted(members, key=lambda member: -_pace(member).token_s):
                offer = member.advert.offer
                if offer.layers and member.node_id != without:
                    held = range(offer.layers.start, min(offer.layers.end, self.num_layers))
                    stages |= dict.fromkeys(held, (member.node_id, offer.generation))
        if len(stages) < self.num_layers:
            return ()
        hops = []
        for (node, generation), run in groupby(range(self.num_layers), stages.__getitem__):
            layers = list(run)
            hops.append(Hop(node, LayerRange(layers[0], layers[-1] + 1), generation))
        return tuple(hops)

    @property
    def min_replicas(self) -> int:
        return min((stage.replicas for stage in self.stages), default=0) if self.whole else 0

    @property
    def status(self) -> str:
        if not self.digest or not self.num_layers:
            return "no model"
        if self.missing:
            return f"broken: layers {format_ranges(self.missing)} missing"
        return "healthy" if self.min_replicas > 1 else "healthy (no redundancy)"


def hive_of(directory: Directory, facts: NodeFacts, digest: str, spec: ModelSpec | None = None) -> Hive:
    """Return the map of which nodes hold which layers of the model with this digest."""
    serving = [member for member in _here(directory.focused(digest)) if member.advert.offer.digest == digest and digest]
    judged = spec is not None and spec.digest == digest
    holders = tuple(member for member in serving if _counts(member, directory, facts, judged=judged))
    if spec is not None and spec.digest == digest:
        model, num_layers = spec.name, spec.num_layers
    else:
        model = next((member.advert.offer.model for member in serving), "")
        num_layers = max((member.advert.offer.num_layers for member in serving), default=0)
    held = segments([member.advert.offer.layers for member in holders if member.advert.offer.layers is not None])
    whole = covered(segment.layers for segment in held)
    gaps = tuple(missing(whole, LayerRange(0, num_layers))) if num_layers else ()
    movable = [each for member in serving if (each := member.advert.offer.residence) and each.movable]
    idle = bool(gaps) and any(each.idle for each in movable)
    task = max((member.advert.offer.task for member in serving), default="")
    sees = any(member.advert.offer.projector for member in serving)
    spares = tuple(spare for member in serving for spare in member.spares if _stands_by(spare, judged=judged))
    return Hive(
        model, digest, num_layers, holders, tuple(held), tuple(whole), gaps, idle, bool(movable), task, sees, spares
    )


def room_digest(directory: Directory, spec: ModelSpec | None) -> str:
    """Return the room's model digest: this node's own, else the one that most members serve."""
    if spec is not None:
        return spec.digest
    me = directory.me
    if me is not None and me.advert.offer.digest:
        return me.advert.offer.digest
    offered = Counter(member.advert.offer.digest for member in present_members(directory) if member.advert.offer.digest)
    return min(offered, key=lambda digest: (-offered[digest], digest), default="")


def view_of(models: Sequence[HostedModel], digest: str = "") -> View:
    """Return the member directory, node status and spec of this node's model ``digest``, or else of its first model.

    Each model has its own directory, because peers are verified separately for each model.
    """
    model = next((each for each in models if (spec := each.spec()) and spec.digest == digest), models[0])
    return model.directory(), model.facts(), model.spec()


def known_models(models: Sequence[HostedModel]) -> list[Hive]:
    """Return the layer coverage of every model that a member advertises, starting with this node's own models."""
    directory = models[0].directory()
    own = [spec.digest for model in models if (spec := model.spec())] or [room_digest(directory, None)]
    offered = sorted(offer.digest for member in _here(directory) for offer in member.advert.offers)
    found = {digest: view_of(models, digest) for digest in dict.fromkeys([*own, *offered]) if digest}
    return [hive_of(seen, facts, digest, spec) for digest, (seen, facts, spec) in found.items()]


def present_members(directory: Directory) -> list[Member]:
    """Return the members that are present, in a stable order."""
    return [member for _, member in sorted(directory.members.items()) if member.is_present]


def _here(directory: Directory) -> list[Member]:
    """Return `present_members` plus the members expected back, so that a model stays known during a brief network outage."""
    return [member for _, member in sorted(directory.members.items()) if member.is_here]


def _pace(member: Member) -> Pace:
    return Pace(token_s=max(Pace.advertised(member).token_s, _MIN_LAYER_S))


def _has(member: Member, some_of: LayerRange) -> bool:
    layers = member.advert.offer.layers
    return layers is not None and layers.overlaps(some_of)


def _stands_by(spare: Member, *, judged: bool) -> bool:
    return spare.is_available and spare.proven(judged=judged)


def _counts(member: Member, directory: Directory, facts: NodeFacts, *, judged: bool) -> bool:
    """Return whether a member counts towards coverage.

    ``judged`` means that this node can verify the model. Requests for other models are forwarded to an entry node that
    can.
    """
    if member.advert.offer.layers is None or member.advert.draining:
        return False
    if member.node_id == directory.self_id:
        return facts.state == ModelState.READY
    return member.is_available and member.proven(judged=judged)
