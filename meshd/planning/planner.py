"""The planner decides which node holds which layers, given the members, the models and their demand.

It is pure and deterministic. Every node computes the plan from the same advertisements, and each model's election
carries out the node's own part. A room with one model follows the same steps, but never has to evict anything.

1. Models whose keep-alive has expired are unloaded.
2. Every other model is placed, in priority order. It takes free memory first, then the shards of incomplete models,
   then surplus replicas. Until it can serve requests, it is repartitioned if that improves context length or speed.
3. If that is not enough and a request is waiting, idle models are evicted, least recently used first. For an overdue
   request, a busy model is also evicted once its running requests finish. A model that is still too large, and may
   overflow to disk, fills the nodes that the other models vacate.
4. Models get replicas up to the target, and may evict the surplus replicas of lower-priority models to do so.
5. Devices that still hold nothing get extra replicas. Leftover memory on other devices becomes KV cache.
6. The default model outranks models that are in no greater demand. It evicts their surplus replicas to gain a replica
   or a longer context. For a longer context, it also takes free memory beside them. While it is in use, no idle
   model or surplus replica is loaded that would shorten that context, or any beside its spares during a failover.
7. If no other holder of the default model can stand in for some node, another node loads a shard beside its own models,
   and so keeps a spare. That outranks a longer context, and idle models that were last used before the default model.
8. While a request waits for KV cache memory, idle models are evicted from the nodes that are too small for it.

`assign` partitions the layers in every step, but ranges that are already on disk are kept unless a new partition is
better by the margin. A shard is never evicted during its time slice (``pinned_by_turn``). A model that needs its memory
waits, so that a worse victim is not chosen instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain, product
from typing import Final

from meshd.models.sizes.kv_budget import tokens_held
from meshd.planning.assign import Decision, ample_context, as_before, assign, context_of, fits, one_replica, rendezvous
from meshd.planning.capacity import capacity_with, sane_ms
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import Layout, ModelPart, PlannedModel
from meshd.planning.node_memory import kv_shares
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import speeds_matter, token_us
from meshd.status.coverage import counts
from meshd.vocabulary import MB, Demand, GpuMemory, LayerRange, NodeId

MAX_REPLICAS_ADDED: Final = 8  # Limiting the replicas added per plan bounds the planning time in a large room.


def plan(layout: Layout, settings: ElectionSettings) -> Layout:
    """Return the layout that the room should move to, which equals ``layout`` if no change is needed."""
    wanted = sorted((m for m in layout.models if m.demand > Demand.EXPIRED or m.dedicated), key=_priority)
    for model in layout.models:
        if model not in wanted and not any(part.pinned_by_turn for part in layout.movable(model)):
            layout = layout.changed(without=layout.movable(model))
    for model in wanted:
        before = layout
        if not model.replicas(layout.parts):
            layout = _cover(layout, model, settings)
        if before.movable(model) and not model.replicas(part for part in layout.parts if part.serving):
            layout = _recut(layout, model, {*layout.movable(model), *(layout.parts - before.parts)}, settings)
    covered = [model for model in wanted if model.replicas(layout.parts)]
    goal = _strengthen(_replicate(layout, covered, settings), covered, settings)
    for model in wanted:
        goal = goal.changed(without=_unneeded_loads_in_failover(goal, layout, model))
        goal = goal.changed(without=_idle_beside_long_request(goal, model))
    default = next((model for model in covered if model.position == 0), None)
    if default is None:
        return goal
    extended = _add_default_shards(_extend_default_context(goal, layout, default, settings), default, settings)
    if protected := _protect_default(extended, layout, default, settings):
        return protected
    # Of a model's two replicas only one can make way, so protection may need the one that was to go for context.
    unextended = extended.changed(adding=(goal.parts - extended.parts) & layout.parts)
    protected = _protect_default(unextended, layout, default, settings)
    return protected or _protect_by_evicting_stale(extended, layout, default, settings)


def layout_if_requested(layout: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout | None:
    """Return the layout after a request has loaded the model, evicting others as needed; None if it cannot fit."""
    if model.replicas(layout.parts):
        return layout
    return _whole_if_asked(layout, model, settings) or _overflowing(layout, model, _rivals(layout, model), settings)


def _whole_if_asked(layout: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout | None:
    unneeded = ([part] for part in _unneeded(layout, model))
    return _with_replica(layout, model, chain(unneeded, _rivals(layout, model)), settings)


def _rivals(layout: Layout, model: PlannedModel) -> list[list[ModelPart]]:
    """Return the evictable shards of the other models, grouped by model, lowest priority first."""
    return [layout.movable(other) for other in _others(layout, model) if not other.dedicated]


def context_in(layout: Layout, model: PlannedModel, settings: ElectionSettings, *, bounded_log: bool = False) -> int:
    """Return the model's maximum context length in an idle room, or 0 if layers are missing.

    The default is the cautious estimate on which all releases base their placement (see `token_cost`).
    """
    parts = [part for part in layout.parts if part.digest == model.digest and part.node in model.devices]
    held = ((part.layers, _tokens(layout, model, part, settings, bounded_log=bounded_log)) for part in parts)
    return context_of(held, model.num_layers)


def _tokens(
    layout: Layout, model: PlannedModel, part: ModelPart, settings: ElectionSettings, *, bounded_log: bool
) -> int:
    if model.footprint is None or part.layers.end > model.num_layers:
        return 0
    spec, capacity_mb = model.footprint.spec, model.devices[part.node].capacity_mb
    if part.node in model.exclusive:
        return Sizes(spec).tokens(part.layers, capacity_mb, bounded_log=bounded_log)
    specs = {each.digest: each.footprint.spec for each in layout.models if each.footprint}
    beside = [other for other in layout.parts if other.node == part.node and other != part]
    # If this node lacks another model's spec, assume that it needs as much KV cache as this model.
    others = [(specs[p.digest], p.layers) if p.digest in specs else (spec, part.layers) for p in beside]
    kv_bytes, *_ = kv_shares(capacity_mb, settings, layout.free_bytes.get(part.node, 0), [(spec, part.layers), *others])
    return min(tokens_held(spec, part.layers, kv_bytes, bounded_log=bounded_log), spec.context)


def _priority(model: PlannedModel) -> tuple[bool, int, int, float, int, str]:
    """Return a sort key that puts the highest-priority model first.

    Among waiting models, the least recently served comes first, which prevents starvation. After a restart, previously
    loaded models come first.
    """
    recency = model.used if model.demand >= Demand.WAITING else -model.used
    return not model.dedicated, -model.demand, recency, -model.resumed_share, model.position, model.digest


def _others(layout: Layout, model: PlannedModel) -> list[PlannedModel]:
    """Return the other models, lowest priority first."""
    return sorted((other for other in layout.models if other is not model), key=_priority, reverse=True)


def _cover(layout: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout:
    if _awaits_others(layout, model):
        return layout.fixing(model.resuming)
    victims = [[part] for part in _unneeded(layout, model)]
    victims += [layout.movable(other) for other in _others(layout, model) if _yields(other, model)]
    after = _with_replica(layout, model, victims, settings)
    if after is None and model.overflows and _whole_if_asked(layout, model, settings) is None:
        after = _overflowing(layout, model, victims, settings)
    if after is None or _is_stale_reload_harmful(layout, after, model, settings):
        return layout
    if any(part.pinned_by_turn and part.digest != model.digest for part in layout.parts - after.parts):
        # A shard that must be evicted is still within its guaranteed time in memory. The nodes are reserved for the
        # waiting request until then, because any other model loaded there would get the same guarantee and delay the
        # request further.
        taken = {part.node for part in after.parts - layout.parts}
        return layout.fixing(taken) if model.demand >= Demand.WAITING else layout
    return after


def _awaits_others(layout: Layout, model: PlannedModel) -> bool:
    """Return whether placement should wait for more nodes to finish restarting, for example after a power cut.

    Placement waits if some nodes have just restarted, and the nodes that are back do not store all layers between them.
    """
    held = (part.layers for part in layout.parts if part.digest == model.digest)
    return bool(model.resuming) and 0 in counts(chain(held, model.stored.values()), model.num_layers)


def _recut(layout: Layout, model: PlannedModel, parts: Collection[ModelPart], settings: ElectionSettings) -> Layout:
    """Repartition the shards in ``parts`` from scratch, if that improves context length or speed by `settings.margin`.

    This corrects the greedy choices of devices that joined one at a time.
    """
    rest = layout.changed(without=parts)
    if (
        not model.replicas(layout.parts)
        or model.replicas(rest.parts)
        or not (replanned := _filled(rest, model, settings))
    ):
        return layout
    return _better(replanned, layout, model, settings)


def _better(replanned: Layout, usual: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout:
    """Return the layout ``replanned`` if it is better than ``usual`` by `settings.margin`, and otherwise ``usual``.

    A layout is better if it has a longer context, or if it is faster and its context is still long enough.
    """
    is_faster = 0 < _token_us(replanned, model) * (1.0 + settings.margin) < _token_us(usual, model)
    if is_faster and model.footprint is not None:
        enough = min(context_in(usual, model, settings), ample_context(model.footprint.spec))
        if context_in(replanned, model, settings) >= enough:
            return replanned
    return _longer(replanned, usual, model, settings)


def _token_us(layout: Layout, model: PlannedModel) -> int:
    """Return the microseconds per token on the fastest route, or 0 if bandwidth is ignored or layers are missing."""
    held = {part.node: part.layers for part in layout.parts if part.digest == model.digest}
    devices = [replace(device, layers=held.get(node)) for node, device in model.devices.items()]
    if model.footprint is None or not speeds_matter(devices):
        return 0
    return token_us(model.footprint.spec, devices)


def _longer(replanned: Layout, usual: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout:
    """Return the layout ``replanned`` if it lengthens the model's context by `settings.margin`, and otherwise ``usual``."""
    gains = context_in(replanned, model, settings) > context_in(usual, model, settings) * (1.0 + settings.margin)
    return replanned if gains else usual


def _is_idle(model: PlannedModel) -> bool:
    """Return whether a model has no requests, and its next one could load it."""
    return model.demand <= Demand.RECENT and not model.dedicated


def _yields(other: PlannedModel, model: PlannedModel) -> bool:
    """Return whether the last replica of ``other`` may be evicted for ``model``."""
    if other.dedicated or not (model.dedicated or model.demand >= Demand.WAITING):
        return False
    return other.demand <= (Demand.BUSY if model.demand is Demand.OVERDUE else Demand.RECENT)


def _replicate(layout: Layout, covered: Iterable[PlannedModel], settings: ElectionSettings) -> Layout:
    """Add replicas up to the target, first for models in use."""
    models, target, added = list(covered), settings.target_replicas, 0
    while added < MAX_REPLICAS_ADDED and (
        models := [model for model in models if model.replicas(layout.parts) < target]
    ):
        _, _, at = min((m.demand < Demand.RECENT, m.replicas(layout.parts), at) for at, m in enumerate(models))
        victims = ([part] for part in _surplus(layout, models[at], target) if not part.pinned_by_turn)
        if (after := _with_replica(layout, models[at], victims, settings)) is None:
            del models[at]
        else:
            layout, added = after, added + 1
    return layout


def _strengthen(layout: Layout, covered: Collection[PlannedModel], settings: ElectionSettings) -> Layout:
    """Assign layers to the devices that still hold nothing.

    A device that serves only one model gets layers of that model, even if the model is incomplete. For other devices,
    recently used models are preferred.
    """
    chosen = {
        node: max(
            served, key=lambda m: (m.demand >= Demand.RECENT, node in m.resuming, rendezvous(node, m.digest))
        ).digest
        for node in layout.free_bytes.keys() - {part.node for part in layout.parts}
        if (served := [model for model in covered if node in model.nodes])
    }
    for model in layout.models:
        if (footprint := model.footprint) is not None:
            nodes = {node for node, digest in chosen.items() if digest == model.digest}
            layout = _resumed(layout, model, footprint, nodes & model.resuming, settings)
            devices = _devices(layout, model, footprint, nodes, settings)
            decisions = assign(footprint.spec, devices, replace(settings, stride=footprint.stride))
            layout = _adding(layout, model, footprint, decisions)
    return layout


def _resumed(
    layout: Layout, model: PlannedModel, footprint: Footprint, nodes: Collection[NodeId], settings: ElectionSettings
) -> Layout:
    """Return the layout in which ``nodes`` hold their former layers of the model, where those still fit."""
    sizes = Sizes(footprint.spec, footprint.stride)
    back = {
        each.node_id: Decision(layers, "resume")
        for each in _devices(layout, model, footprint, nodes, settings)
        if each.node_id in nodes and (layers := model.stored.get(each.node_id)) and fits(sizes, each, layers, settings)
    }
    return _adding(layout, model, footprint, back)


def _unneeded_loads_in_failover(goal: Layout, before: Layout, model: PlannedModel) -> list[ModelPart]:
    """Return the unneeded shards that the plan adds beside the spares of a default model that has lost some layers.

    Its requests need that memory. The model's planned context does not show this, because it ignores spares.
    """
    if model.position or model.demand < Demand.RECENT or model.replicas(p for p in before.parts if p.serving):
        return []
    return _unneeded_loads(goal, before, model, model.has_spares)


def _idle_beside_long_request(goal: Layout, model: PlannedModel) -> list[ModelPart]:
    """Return the shards of idle models on the nodes where a request for ``model`` waits for KV cache memory."""
    idle = (other for other in _others(goal, model) if _is_idle(other))
    shards = (part for other in idle for part in goal.movable(other))
    return [part for part in shards if part.node in model.short_of_kv and not part.pinned_by_turn]


def _extend_default_context(goal: Layout, before: Layout, default: PlannedModel, settings: ElectionSettings) -> Layout:
    """Lengthen the default model's context by evicting other models' surplus replicas from its nodes.

    Nothing is evicted unless the gain exceeds `settings.margin`. Of two replicas, older releases evict only the one on the
    node with more free memory. That choice comes first, so that a mixed room does not lose both.
    """
    shards = [part for part in goal.parts if part.digest == default.digest]
    leaving = _yielding_to_default(goal, before, default, frozenset(part.node for part in shards))
    if not leaving:
        return goal
    if (usual := _longer(goal.changed(without=leaving), goal, default, settings)) is not goal:
        return usual
    rest = goal
    for part in sorted(shards, key=lambda part: (goal.free_bytes.get(part.node, 0), part)):
        rest = rest.changed(without=_yielding_to_default(rest, before, default, frozenset([part.node])))
    return _longer(rest, goal, default, settings)


def _yielding_to_default(
    goal: Layout, before: Layout, default: PlannedModel, nodes: frozenset[NodeId]
) -> list[ModelPart]:
    """Return the surplus replicas and the unneeded loads on ``nodes`` that the default model may evict."""
    # A shard that this plan has only just added is not loaded yet, so dropping it costs nothing. Loading it for a burst of
    # requests would cut the chats that the default model is serving.
    unloaded = _unneeded_loads(goal, before, default, nodes) if default.demand >= Demand.RECENT else []
    rest, taker = goal.changed(without=unloaded), replace(default, nodes=nodes)
    yielding = (other for other in _others(rest, default) if _should_yield(other, default))
    loaded = (part for other in yielding for part in _dispensable(rest, other, taker, 1) if not part.pinned_by_turn)
    return [*unloaded, *loaded]


def _unneeded_loads(goal: Layout, before: Layout, default: PlannedModel, nodes: frozenset[NodeId]) -> list[ModelPart]:
    """Return the other models' shards on ``nodes`` that are yet to be loaded, and that no request needs.

    These are surplus replicas and, once the default model serves, all shards of an idle model. A model that has never
    been used is exempt, because an operator may have just ordered its load.
    """
    unneeded = _new_surplus(goal, before, default, nodes)
    if any(part.serving for part in goal.parts if part.digest == default.digest):
        for other in (each for each in _others(goal, default) if each.used and _is_idle(each)):
            unloaded = [part for part in goal.movable(other) if not (part.serving or part.pinned_by_turn)]
            if any(part.node in nodes for part in unloaded if part not in unneeded):
                unneeded += [part for part in unloaded if part not in unneeded]
    return unneeded


def _new_surplus(goal: Layout, before: Layout, default: PlannedModel, nodes: frozenset[NodeId]) -> list[ModelPart]:
    """Return the other models' shards that the plan adds on ``nodes``, although other shards have or will have their layers."""
    surplus = []
    for other in _others(goal, default):
        kept = {part for part in goal.parts if part.digest == other.digest}
        for part in sorted(kept - before.parts, key=lambda part: (part.why == "gap", part)):
            rest = counts((each.layers for each in kept - {part}), other.num_layers)
            if part.node in nodes and 0 not in rest[part.layers.start : part.layers.end]:
                kept.remove(part)
                surplus.append(part)
    return surplus


def _add_default_shards(goal: Layout, default: PlannedModel, settings: ElectionSettings) -> Layout:
    """Give nodes that hold only other models their former shard of the default model, if that lengthens its context.

    A device that has just restarted takes it back in any case, because the room still advertises the context that it had.
    While it does so for another reason, such as an engine's crash, any gain suffices. Older releases lack this step. It
    evicts nothing, so they agree on the rest of the plan.
    """
    if (footprint := default.footprint) is None:
        return goal
    choosing = replace(settings, margin=0.0) if default.has_lost_context else settings
    holders = {part.node for part in goal.parts if part.digest == default.digest}
    for node in sorted((default.nodes - holders) & default.stored.keys()):
        resumed = _resumed(goal, default, footprint, {node}, settings)
        goal = resumed if node in default.resuming else _longer(resumed, goal, default, choosing)
    return goal


def _protect_default(goal: Layout, before: Layout, default: PlannedModel, settings: ElectionSettings) -> Layout | None:
    """Give another node a shard of the default model, because a node keeps spares only beside layers of their model.

    Surplus replicas make way if necessary. The step waits until nothing else loads, because a whole replica may become
    possible, which the shard would then block. Return None if such a shard is needed, but fits on no node.
    """
    holders = {part.node for part in goal.parts if part.digest == default.digest}
    if _is_protected(goal, default) or settings.target_replicas < 2:
        return goal
    for evicts, node in product((False, True), sorted((default.can_spare & default.nodes) - holders)):
        rest = goal.changed(without=_yielding_to_default(goal, before, default, frozenset([node])) if evicts else ())
        if after := _with_harmless_shard(rest, default, node, settings):
            return after if all(part.serving for part in rest.parts) else goal
    return None


def _protect_by_evicting_stale(
    goal: Layout, before: Layout, default: PlannedModel, settings: ElectionSettings
) -> Layout:
    """Evict stale models, least recently used first, if that makes space for the shard of `_protect_default`."""
    removed: list[ModelPart] = []
    for other in _others(goal, default):
        if _is_stale(other, default) and not any(part.pinned_by_turn for part in goal.movable(other)):
            removed += goal.movable(other)
            if protected := _protect_default(goal.changed(without=removed), before, default, settings):
                return _restored(protected, reversed(removed))
    return goal


def _is_stale(model: PlannedModel, default: PlannedModel) -> bool:
    """Return whether a model has not been used recently, and the default model has been used since.

    A model that has never been used is not stale, because an operator may have just ordered its load.
    """
    return model.demand is Demand.KEPT and not model.dedicated and 0 < model.used < default.used


def _is_stale_reload_harmful(before: Layout, after: Layout, model: PlannedModel, settings: ElectionSettings) -> bool:
    """Return whether ``after`` loads a stale model at the cost of the default model's last standby."""
    defaults = (other for other in before.models if other.position == 0 and _is_stale(model, other))
    is_harmful = any(_is_protected(before, default) and not _is_protected(after, default) for default in defaults)
    return is_harmful and settings.target_replicas > 1


def _is_protected(layout: Layout, model: PlannedModel) -> bool:
    """Return whether, after the loss of any one node, the others have all layers or one of them can keep spares."""
    shards = {part for part in layout.parts if part.digest == model.digest}
    return all(
        model.replicas(rest) or any(part.node not in model.cannot_spare for part in rest)
        for rest in (shards - {lost} for lost in shards)
    )


def _with_harmless_shard(
    layout: Layout, model: PlannedModel, node: NodeId, settings: ElectionSettings
) -> Layout | None:
    """Add the largest shard that fits on ``node`` and shortens no other model's context by `settings.margin`, if any.

    The shard ends with the output head, which a spare would have to read in full for every token.
    """
    if (footprint := model.footprint) is None:
        return None
    sizes = Sizes(footprint.spec, footprint.stride)
    devices = [each for each in _devices(layout, model, footprint, {node}, settings) if each.node_id == node]
    others = [(other, context_in(layout, other, settings)) for other in _others(layout, model)]
    for start in footprint.spec.boundaries(footprint.stride)[:-1]:
        layers = LayerRange(start, model.num_layers)
        if any(fits(sizes, device, layers, settings) for device in devices):
            after = _adding(layout, model, footprint, {node: Decision(layers, "thin")})
            if all(context_in(after, other, settings) * (1.0 + settings.margin) >= tokens for other, tokens in others):
                return after
    return None


def _should_yield(other: PlannedModel, model: PlannedModel) -> bool:
    """Return whether ``model`` has priority because it is the default model and ``other`` is not in higher demand."""
    is_default = model.position == 0 < other.position
    return is_default and other.demand <= min(model.demand, Demand.RECENT)


# --- eviction candidates ----------------------------------------------------------------------------------------------


def _unneeded(layout: Layout, model: PlannedModel) -> list[ModelPart]:
    """Return the shards of other models that can be evicted without interrupting service, in eviction order."""
    others = sorted(_others(layout, model), key=lambda other: other.replicas(layout.parts) > 0)
    return sorted(
        (part for other in others for part in _dispensable(layout, other, model, 1)),
        key=lambda part: part.pinned_by_turn,
    )


def _surplus(layout: Layout, model: PlannedModel, target: int) -> Iterator[ModelPart]:
    """Yield the shards of other models that may be evicted to make space for another replica of ``model``."""
    for other in _others(layout, model):
        less_wanted = other.demand < Demand.RECENT <= model.demand or _should_yield(other, model)
        yield from _dispensable(layout, other, model, 1 if less_wanted else target)


def _dispensable(layout: Layout, owner: PlannedModel, taker: PlannedModel, keep: int) -> Iterator[ModelPart]:
    """Yield the shards of the model ``owner`` that can be evicted to make space for the model ``taker``.

    Only shards on nodes that serve ``taker`` are considered, and ``keep`` replicas remain even if all are evicted. If
    ``owner`` has missing layers, it cannot serve anyway, so any of its shards may be evicted.
    """
    stranded = not owner.is_placed(layout.parts)
    serving = {part for part in layout.parts if part.digest == owner.digest and part.serving}
    for part in sorted(layout.movable(owner), key=lambda part: (part.pinned_by_turn, -layout.free_bytes[part.node])):
        rest = counts((other.layers for other in serving if other != part), owner.num_layers)
        if part.node in taker.nodes and (stranded or min(rest[part.layers.start : part.layers.end], default=0) >= keep):
            serving.discard(part)
            yield part


# --- placement --------------------------------------------------------------------------------------------------------


def _with_replica(
    layout: Layout, model: PlannedModel, victims: Iterable[Collection[ModelPart]], settings: ElectionSettings
) -> Layout | None:
    """Add a replica of the least replicated layers, evicting groups of ``victims`` in order until it fits.

    Return the new layout, or None if the replica does not fit even after all evictions.
    """
    # A model without a full replica cannot serve, so it may be repartitioned.
    own = [] if model.replicas(layout.parts) else layout.movable(model)
    removed: list[ModelPart] = []
    for group in chain([()], victims):
        more = sorted(layout.parts.intersection(group))
        layout, removed = layout.changed(without=more), removed + more
        after = _filled(layout, model, settings)
        if after is None and own:
            after = _filled(layout.changed(without=own), model, settings)
        if after is not None:
            return _restored(after, reversed(removed))
    return None


def _overflowing(
    layout: Layout, model: PlannedModel, victims: Iterable[Collection[ModelPart]], settings: ElectionSettings
) -> Layout | None:
    """Place as much of a model in memory as fits. Return None if it may not overflow to disk, or if nothing fits.

    A node gets a shard only when all other models can be evicted from it. A small shard placed beside them would never
    grow, which would make the model permanently slow.
    """
    footprint = model.footprint
    if footprint is None or not model.overflows:
        return None
    leaving = set(chain.from_iterable(victims))
    staying = set(chain.from_iterable(_rivals(layout, model))) - leaving
    nodes = model.nodes - {part.node for part in (*staying, *layout.movable(model))}
    removed = sorted(part for part in leaving if part.node in nodes)
    layout = layout.changed(without=removed)
    devices = _devices(layout, model, footprint, nodes, settings)
    decisions = assign(footprint.spec, devices, replace(settings, stride=footprint.stride))
    layout = _adding(layout, model, footprint, {node: each for node, each in decisions.items() if each.why == "gap"})
    return _restored(layout, removed) if model.is_placed(layout.parts) else None


def _restored(layout: Layout, parts: Iterable[ModelPart]) -> Layout:
    """Return the layout with the evicted ``parts`` put back where their memory was not needed after all."""
    for part in parts:
        if part.size_bytes <= layout.free_bytes[part.node]:
            layout = layout.changed(adding=[part])
    return layout


def _filled(layout: Layout, model: PlannedModel, settings: ElectionSettings) -> Layout | None:
    """Add a replica of the model's least replicated layers using only free memory; None if it does not fit."""
    if (footprint := model.footprint) is None:
        return None
    devices = _devices(layout, model, footprint, model.nodes, settings)
    # Use extra devices for a longer context only when all models in equal or greater demand are fully placed.
    rivals = [other for other in layout.models if other is not model and other.demand >= model.demand]
    generous = all(other.replicas(layout.parts) for other in rivals)
    cutting = replace(settings, stride=footprint.stride)
    cuts = (
        one_replica(footprint.spec, devices, cutting, generous=generous),
        as_before(footprint.spec, devices, cutting, model.stored, model.resuming),
    )
    replanned, stored = (_adding(layout, model, footprint, decisions) if decisions else None for decisions in cuts)
    return _better(replanned, stored, model, settings) if replanned and stored else replanned or stored


def _devices(
    layout: Layout, model: PlannedModel, footprint: Footprint, sharing: Collection[NodeId], settings: ElectionSettings
) -> list[RoomDevice]:
    """Return the devices to consider when placing a model.

    These are the devices that hold its layers, those that serve no other model, and the ``sharing`` nodes, which divide
    their memory among models. Only the free memory of a sharing node counts as capacity.
    """
    held = {part.node: part.layers for part in layout.parts if part.digest == model.digest}
    devices = []
    for node in sorted({*held, *model.exclusive, *(layout.free_bytes.keys() & sharing)}):
        device = replace(model.devices.get(node) or RoomDevice(node, 0, sane_ms(0)), layers=held.get(node))
        if node in held or node in model.exclusive:
            devices.append(device)
        elif (left := layout.free_bytes[node] - footprint.worker_bytes) >= min(footprint.spec.layer_bytes):
            taken_bytes = sum(part.size_bytes for part in layout.parts if part.node == node)
            gpus = _gpus_left(device.gpus, taken_bytes // MB)
            devices.append(replace(device, capacity_mb=capacity_with(left, settings), gpus=gpus, shares=True))
    return devices


def _gpus_left(gpus: Iterable[GpuMemory], taken_mb: int) -> tuple[GpuMemory, ...]:
    """Return the GPUs with ``taken_mb`` subtracted from their memory, in order.

    This accounts for the node's loaded models, which use GPU memory before RAM.
    """
    left = []
    for gpu in gpus:
        left.append(GpuMemory(max(gpu.size_mb - taken_mb, 0), gpu.mb_per_s))
        taken_mb = max(taken_mb - gpu.size_mb, 0)
    return tuple(left)


def _adding(layout: Layout, model: PlannedModel, footprint: Footprint, decisions: Mapping[NodeId, Decision]) -> Layout:
    """Return the layout with new shards. They have no time slice yet, so a later step of this plan may drop them."""
    parts = [
        ModelPart(
            node,
            model.digest,
            each.layers,
            footprint.size_bytes(each.layers),
            movable=node in model.nodes,
            pinned_by_turn=False,
            why=each.why,
        )
        for node, each in decisions.items()
        if each.layers is not None
    ]
    return layout.changed(adding=parts)
