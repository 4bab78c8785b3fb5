"""Forecasts which device will hold which layers, by simulating the planner and then the moves that close gaps.

A forecast assumes that all devices start together. A device that joins later plans around the others, which may give a
different partition. Minutes later, rebalancing may also move layers to gain speed or a replica.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from meshd.models.sizes.kv_budget import tokens_held
from meshd.models.sizes.offload import DeviceShare, shares_of, single_device_placement
from meshd.planning import planner
from meshd.planning.assign import Decision, context_of, order, too_small, with_decisions
from meshd.planning.capacity import capacity_for
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import EMPTY, Layout, PlannedModel
from meshd.planning.node_memory import MemoryGrants, ModelUse, budget_bytes, divide_memory, draft_size
from meshd.planning.rebalance import best_move
from meshd.planning.room import Room, RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import placed
from meshd.status.coverage import counts, runs_at_most
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId

# A forecast simulates at most this many layer reassignments per device, which bounds its running time.
_MAX_MOVES_PER_DEVICE: Final = 4


@dataclass(frozen=True, slots=True)
class DeviceForecast:
    """One device's layers and memory use in a forecast.

    ``index`` is the device's zero-based position in the input. ``draft_mb`` is the memory that the draft model would
    use there, or 0 if it does not fit. ``tokens`` is the longest context that the device's layers support.
    """

    index: int
    capacity_mb: float
    layers: LayerRange | None
    weight_mb: float
    why: str
    short_mb: int
    draft_mb: float
    tokens: int
    placement: tuple[DeviceShare, ...]
    kv_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RoomPlan:
    """The forecast for one model.

    ``context`` is the maximum context length, and ``single`` lists the layers with only one replica. ``short_mb`` is
    the capacity (weights and KV cache) that additional devices would need for the ``missing`` layers.
    """

    seats: tuple[DeviceForecast, ...]
    missing: tuple[LayerRange, ...]
    single: tuple[LayerRange, ...]
    short_mb: int
    context: int
    replicas: int

    @property
    def covered(self) -> bool:
        return not self.missing

    @property
    def uses_gpus(self) -> bool:
        return any(len(seat.placement) > 1 for seat in self.seats)


@dataclass(frozen=True, slots=True)
class ModelPlan:
    """The forecast for one of several models. ``layers`` is keyed by zero-based device index.

    ``state`` is "loaded", "idle" (a request would load the model by evicting others) or "too large".
    """

    name: str
    state: str
    replicas: int
    layers: dict[int, LayerRange]
    context: int


def plan(room: Room, model: Footprint, *, without: int | None = None, draft: Footprint | None = None) -> RoomPlan:
    """Forecast each device's layers, the replicas and the context in a room that serves only this model.

    ``without`` is the index of a device to remove afterwards, before any rebalancing. The ``draft`` model is counted on
    every device where it fits, because any of them may generate draft tokens.
    """
    spec = model.spec
    decisions = _elected(room, model)
    seats = [
        _device_forecast(room, index, model, decisions[device.node_id], draft)
        for index, device in enumerate(room.devices)
        if index != without
    ]
    replicas = counts((seat.layers for seat in seats if seat.layers), spec.num_layers)
    missing = runs_at_most(replicas, 0)
    single = runs_at_most([abs(count - 1) for count in replicas], 0)
    context = context_of(((seat.layers, seat.tokens) for seat in seats if seat.layers), spec.num_layers)
    short_mb = sum(capacity_for(spec.weight_bytes(gap), room.settings) for gap in missing)
    return RoomPlan(tuple(seats), tuple(missing), tuple(single), short_mb, context, min(replicas))


def _elected(room: Room, model: Footprint) -> dict[NodeId, Decision]:
    """Simulate how the nodes assign layers among themselves until nothing changes, and return each device's layers."""
    settings = replace(room.settings, stride=model.stride)
    decisions = {device.node_id: too_small(model.spec, device.capacity_mb, settings) for device in room.devices}
    goal = planner.plan(EMPTY.resolved(model, room.devices, frozenset(decisions)), settings)
    decisions |= {part.node: Decision(part.layers, part.why) for part in goal.parts}
    for _ in range(_MAX_MOVES_PER_DEVICE * len(decisions)):
        moved = _move_into_gap(model, with_decisions(room.devices, decisions), settings)
        if not moved:
            break
        decisions |= moved
    return decisions


def _move_into_gap(
    model: Footprint, devices: Sequence[RoomDevice], settings: ElectionSettings
) -> dict[NodeId, Decision]:
    """Return the next layer reassignment that helps to cover layers that the planner left out, or {} if there is none."""
    holders = sorted((device for device in devices if device.layers), key=lambda device: order(device, settings))
    has_gap = 0 in counts((device.layers for device in holders if device.layers), model.spec.num_layers)
    if not has_gap or sum(device.budget(settings) for device in holders) < model.weight_bytes:
        return {}
    sizes = Sizes(model.spec, model.stride, model.worker_bytes)
    for mover in holders:
        others = [device for device in holders if device is not mover]
        if move := best_move(sizes, mover, others, settings, cooled=False):
            return {mover.node_id: Decision(move.layers, move.why)}
    return {}


def plan_models(wanted: Sequence[tuple[Room, Footprint]], *, without: int | None = None) -> list[ModelPlan]:
    """Forecast the layer placement of several models before any request, assuming that every device serves them all.

    ``without`` is the index of a device to remove afterwards. Each model is paired with its own `Room` of the same
    devices, because a disk may already store one model and have no space for another.
    """
    room = wanted[0][0]
    settings = room.settings
    nodes = [device.node_id for device in room.devices]
    footprints = [footprint for _, footprint in wanted]
    models = tuple(_planned_model(*each, position) for position, each in enumerate(wanted))
    free = {device.node_id: budget_bytes(device.capacity_mb, settings, footprints) for device in room.devices}
    layout = Layout(models, frozenset(), free)
    while (after := planner.plan(layout, settings)) != layout:
        layout = after
    if without is not None:
        left = frozenset(part for part in layout.parts if part.node != nodes[without])
        layout = replace(layout.fixing([nodes[without]]), parts=left)
    plans = []
    for footprint, model in zip(footprints, models, strict=True):
        covered = planner.layout_if_requested(layout, model, settings)
        replicas = model.replicas(layout.parts)
        state = "loaded" if replicas else "idle" if covered else "too large"
        layers = dict(sorted((nodes.index(part.node), part.layers) for part in layout.movable(model)))
        context = planner.context_in(covered, model, settings, bounded_log=True) if covered else 0
        plans.append(ModelPlan(footprint.spec.name, state, replicas, layers, context))
    return plans


def _planned_model(room: Room, model: Footprint, position: int) -> PlannedModel:
    devices = {device.node_id: device for device in room.devices}
    spec = model.spec
    return PlannedModel(spec.digest, spec.num_layers, frozenset(devices), model, position=position, devices=devices)


def _device_forecast(
    room: Room, index: int, model: Footprint, decision: Decision, draft: Footprint | None
) -> DeviceForecast:
    """Build one device's forecast, dividing its memory as the running node would."""
    device = room.devices[index]
    spec = model.spec
    layers = decision.layers
    divided = partial(divide_memory, device.capacity_mb, room.settings, [ModelUse(model, [layers] if layers else [])])
    draft_bytes = _draft_bytes(draft, spec, divided()) if draft else 0
    grants = divided(lent_bytes=draft_bytes)
    return DeviceForecast(
        index,
        device.capacity_mb,
        layers,
        weight_mb=spec.weight_bytes(layers) / MB if layers else 0.0,
        why=decision.why,
        short_mb=decision.short_mb,
        draft_mb=draft_bytes / MB,
        tokens=min(tokens_held(spec, layers, grants.kv_bytes[0]), spec.context) if layers else 0,
        placement=_placement(spec, device, layers) if layers else (),
        kv_bytes=grants.kv_bytes[0] if layers else 0,
    )


def _draft_bytes(draft: Footprint, large: ModelSpec, grants: MemoryGrants) -> int:
    size_bytes = draft_size(draft, large.context, grants.unused_bytes).size_bytes
    return size_bytes if size_bytes <= grants.left_bytes else 0


def _placement(spec: ModelSpec, device: RoomDevice, held: LayerRange) -> tuple[DeviceShare, ...]:
    if not device.gpus:
        return single_device_placement("", spec, held)
    names = [gpu_name(index) for index in range(len(device.gpus))]
    return shares_of(names, held, *placed(spec, device.gpus, held), spec.embed_bytes if held.start == 0 else 0)


def gpu_name(index: int) -> str:
    """Return a generic name such as ``GPU 1``, because advertisements do not include the driver's device names."""
    return f"GPU {index + 1}"
