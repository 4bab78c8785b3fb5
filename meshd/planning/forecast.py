"""Forecasts for a hypothetical room: assignments, gaps, context, and the effect of one device less or more.

Serves ``meshd plan`` and ``meshd doctor``. ``short_mb`` is the capacity (weights and KV) that one more device would need to fill
all gaps. ``context`` is the longest conversation, in tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshd.models.sizes.offload import DeviceShare, shares_of, undivided_shares
from meshd.planning import planner
from meshd.planning.assign import Decision, assign, context_of
from meshd.planning.capacity import capacity_for, sane_ms
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import Layout, PlannedModel
from meshd.planning.node_memory import ModelUse, budget_bytes, divide_memory, draft_size
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import placed
from meshd.status.coverage import counts, runs_at_most
from meshd.vocabulary import MB, Capability, LayerRange, ModelSpec, NodeId


@dataclass(frozen=True, slots=True)
class Seat:
    """What one device of the planned room does. ``index`` is its place in the list that was given, from 0.
    ``draft_mb`` is what the draft model would take there, or 0 if it has no room."""

    index: int
    capacity_mb: float
    layers: LayerRange | None
    weight_mb: float
    why: str
    short_mb: int
    draft_mb: float = 0.0
    placement: tuple[DeviceShare, ...] = ()


@dataclass(frozen=True, slots=True)
class RoomPlan:
    """``single``: layers that one device alone holds."""

    seats: tuple[Seat, ...]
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
    """``state``: loaded, idle (a request loads it in place of others) or too large. ``layers``: by device, counted from 0."""

    name: str
    state: str
    replicas: int
    layers: dict[int, LayerRange]
    context: int


def plan(
    spec: ModelSpec,
    capacities_mb: Sequence[float],
    settings: ElectionSettings,
    *,
    speeds: Sequence[float] = (),
    memories: Sequence[Capability] = (),
    without: int | None = None,
    draft: Footprint | None = None,
) -> RoomPlan:
    """Return the assignment for devices that start together. ``speeds`` are relative, 1 by default.
    ``memories`` has each device's GPUs and the speed of its RAM, where they are known.

    ``without`` removes that device afterwards, before any rebalancing. The ``draft`` model counts on every device that has room
    for it, as each may come to guess.
    """
    devices = _devices(capacities_mb, speeds, memories)
    decisions = assign(spec, devices, settings)
    sizes = Sizes(spec)
    seats = [_seat(sizes, i, device, decisions[device.node_id]) for i, device in enumerate(devices)]
    if without is not None:
        del seats[without]
    if draft is not None:
        seats = [replace(seat, draft_mb=_draft_bytes(spec, seat, draft, settings) / MB) for seat in seats]
    held = [seat.layers for seat in seats if seat.layers is not None]
    replicas = counts(held, spec.num_layers)
    missing = runs_at_most(replicas, 0)
    single = runs_at_most([abs(count - 1) for count in replicas], 0)
    tokens = [
        (seat.layers, sizes.tokens(seat.layers, seat.capacity_mb - seat.draft_mb)) for seat in seats if seat.layers
    ]
    context, short = context_of(tokens, spec.num_layers), short_mb(sizes, missing, settings)
    return RoomPlan(tuple(seats), tuple(missing), tuple(single), short, context, min(replicas))


def one_more(
    spec: ModelSpec, capacities_mb: Sequence[float], settings: ElectionSettings, draft: Footprint | None = None
) -> RoomPlan:
    """The plan with one more device like the largest. Its ``context`` and ``replicas`` say what that would add."""
    return plan(spec, [*capacities_mb, max(capacities_mb, default=0)], settings, draft=draft)


def plan_models(
    footprints: Sequence[Footprint],
    capacities_mb: Sequence[float],
    settings: ElectionSettings,
    *,
    speeds: Sequence[float] = (),
    memories: Sequence[Capability] = (),
    without: int | None = None,
) -> list[ModelPlan]:
    """Return what devices that all serve all these models hold before the first request. The options are those of `plan`."""
    devices = {device.node_id: device for device in _devices(capacities_mb, speeds, memories)}
    nodes = list(devices)
    models = tuple(
        PlannedModel(each.spec.digest, each.spec.num_layers, frozenset(nodes), each, position=position, devices=devices)
        for position, each in enumerate(footprints)
    )
    free = {node: budget_bytes(device.capacity_mb, settings, footprints) for node, device in devices.items()}
    layout = Layout(models, frozenset(), free)
    while (after := planner.plan(layout, settings)) != layout:
        layout = after
    if without is not None:
        left = frozenset(part for part in layout.parts if part.node != nodes[without])
        layout = replace(layout.fixing([nodes[without]]), parts=left)
    plans = []
    for footprint, model in zip(footprints, models, strict=True):
        covered, replicas = planner.if_asked(layout, model, settings), model.replicas(layout.parts)
        state = "loaded" if replicas else "idle" if covered else "too large"
        layers = {nodes.index(part.node): part.layers for part in layout.movable(model)}
        context = planner.context_in(covered, model, settings) if covered else 0
        plans.append(ModelPlan(footprint.spec.name, state, replicas, layers, context))
    return plans


def _devices(
    capacities_mb: Sequence[float], speeds: Sequence[float], memories: Sequence[Capability]
) -> list[RoomDevice]:
    devices = [
        RoomDevice(NodeId(f"{i:032x}"), capacity, sane_ms(1 / speeds[i] if i < len(speeds) and speeds[i] > 0 else 1))
        for i, capacity in enumerate(capacities_mb)
    ]
    for index, can in enumerate(memories):
        devices[index] = replace(devices[index], gpus=can.gpus, ram_mb_per_s=can.ram_mb_per_s)
    return devices


def short_mb(sizes: Sizes, missing: Sequence[LayerRange], settings: ElectionSettings) -> int:
    """The capacity in MB that would hold the missing ranges, each on a device of its own."""
    return sum(capacity_for(sizes.bytes(gap.start, gap.end), settings) for gap in missing)


def _draft_bytes(spec: ModelSpec, seat: Seat, draft: Footprint, settings: ElectionSettings) -> int:
    large = ModelUse(Footprint(spec, worker_bytes=draft.worker_bytes), [seat.layers] if seat.layers else [])
    grants = divide_memory(seat.capacity_mb, settings, [large])
    size = draft_size(draft, spec.context, grants.unused_bytes).size_bytes
    return size if size <= grants.left_bytes else 0


def _seat(sizes: Sizes, index: int, device: RoomDevice, decision: Decision) -> Seat:
    layers = decision.layers
    weight_mb = sizes.bytes(layers.start, layers.end) / MB if layers else 0.0
    shares = _placement(sizes.spec, device, layers) if layers else ()
    return Seat(index, device.capacity_mb, layers, weight_mb, decision.why, decision.short_mb, placement=shares)


def _placement(spec: ModelSpec, device: RoomDevice, held: LayerRange) -> tuple[DeviceShare, ...]:
    if not device.gpus:
        return undivided_shares("", spec, held)
    names = [gpu_name(index) for index in range(len(device.gpus))]
    return shares_of(names, held, *placed(spec, device.gpus, held), spec.embed_bytes if held.start == 0 else 0)


def gpu_name(index: int) -> str:
    """A GPU in a plan. Adverts do not carry the names that its driver gives."""
    return f"GPU {index + 1}"
