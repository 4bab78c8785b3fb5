"""Assigns a layer range to each free node. The result is deterministic for a given set of advertisements.

1. A device with ample memory for the whole model takes all layers (it becomes a *lane*).
2. Gaps in the coverage are filled, starting with the largest memory budget.
3. Layers below the replica target are replicated, one level at a time.
4. The remaining devices take the layers with the lowest throughput.

A gap that needs several devices is partitioned to maximise the context length, and then to make the slowest stage as
fast as possible. Devices that are too few for another replica are included if they lengthen the context. Rendezvous
hashing breaks ties. Each node computes the choices of *all* free nodes, so two hundred nodes that start together do not
take the same layers.

If memory bandwidths differ (`speeds_matter`), the ranges that minimise single-request latency are assigned before step
2, provided that this costs no replica. The context length is preserved, unless reducing it to `ample_context` makes
decoding 10% faster.

In a room with several sites, a site whose free devices can complete a local replica does so before step 2, and a
pipeline that must span sites keeps each site's stages adjacent. Neither rule applies if it would cost a replica.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from hashlib import blake2b
from itertools import chain, pairwise
from typing import Final

from meshd.planning.capacity import capacity_for, sane_mb, weight_budget
from meshd.planning.footprint import Sizes
from meshd.planning.partition_search import TimedPartition, fast_cuts
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import speeds_matter, token_us
from meshd.status.coverage import boundaries, counts, runs_at_most
from meshd.vocabulary import Advert, LayerRange, ModelSpec, NodeId

# --- replica counts and throughput ------------------------------------------------------------------------------------


def deficit(replicas: Iterable[int], target: int) -> int:
    """Return how many replicas are missing from the ``target``, summed over all layers."""
    return sum(max(0, target - count) for count in replicas)


def share(device: RoomDevice, layers: LayerRange) -> int:
    """Return the throughput that a device adds to each of its ``layers``, in passes per million seconds.

    The device divides its time among all of these layers. The result is an integer, so sums do not depend on the order
    in which devices were discovered.
    """
    return round(1e9 / (device.layer_ms * len(layers)))


def throughput(devices: Iterable[RoomDevice], num_layers: int) -> list[int]:
    """Return each layer's throughput, summed over all devices that hold the layer.

    The slowest layer limits the throughput of the whole cluster.
    """
    total = [0] * num_layers
    for device in devices:
        if device.layers is not None:
            passes = share(device, device.layers)
            for layer in range(device.layers.start, min(device.layers.end, num_layers)):
                total[layer] += passes
    return total


def context_of(parts: Iterable[tuple[LayerRange, int]], num_layers: int) -> int:
    """Return the longest context that all layers support, given each range's token capacity, or 0 if there is a gap."""
    best = [0] * num_layers
    for layers, tokens in parts:
        best[layers.start : layers.end] = [max(tokens, known) for known in best[layers.start : layers.end]]
    return min(best, default=0)


# --- the assignment ---------------------------------------------------------------------------------------------------

# Uneven stages are used only if they speed up decode by this factor, because they slow down prefill.
_MIN_SPEEDUP: Final = 1.05
# The context length is reduced only if that speeds up decode by this factor.
_MIN_SPEEDUP_FOR_SHORTER_CONTEXT: Final = 1.1
# The planner may shorten the context to one of these lengths to gain speed. They suffice for a long chat and for a
# coding agent, respectively.
_AMPLE_TOKENS: Final = (32_768, 65_536)
_MAX_PARTITIONS_EVALUATED: Final = 6  # The full assignment is computed for only this many of the fastest partitions.

REASON_LABELS: Final = {
    "gap": "the first replica",
    "thin": "a backup replica",
    "extra": "one more replica",
    "slow": "the slowest layers",
    "fast": "the fastest answer",
    "pinned": "as set",
    "resume": "as before",
    "restore": "as before",
    "stay": "as now",
    "small": "too small",
}


@dataclass(frozen=True, slots=True)
class Decision:
    """The layer range chosen for a node, and the reason for the choice.

    ``why`` is "stay", "gap", "fast" (lowest latency), "thin" (below the replica target), "extra" (all targets are met)
    or "small" (no layer fits, and the smallest layer needs ``short_mb`` more MB).
    """

    layers: LayerRange | None
    why: str
    short_mb: int = 0


def elect(spec: ModelSpec, adverts: Iterable[Advert], me: NodeId, settings: ElectionSettings) -> LayerRange | None:
    """Return the range that ``me`` should hold, or None if no layer fits. A node that has a range keeps it."""
    return decide(spec, participants(adverts, spec.digest), me, settings).layers


def participants(adverts: Iterable[Advert], digest: str) -> list[RoomDevice]:
    """Return the devices that hold or may hold layers of this model. A range that is loading counts as held."""
    return [
        replace(RoomDevice.of(a), layers=a.offer.layers or (a.offer.loading.layers if a.offer.loading else None))
        for a in adverts
        if a.may_hold(digest) and not a.draining
    ]


def decide(spec: ModelSpec, devices: Sequence[RoomDevice], me: NodeId, settings: ElectionSettings) -> Decision:
    """Return the range that ``me`` should hold, with the reason. Raises KeyError if ``me`` is not among the devices."""
    mine = next((device for device in devices if device.node_id == me), None)
    if mine is None:
        raise KeyError(me)
    if mine.layers is not None:
        return Decision(mine.layers, "stay")
    return assign(spec, devices, settings)[me]


def assign(spec: ModelSpec, devices: Sequence[RoomDevice], settings: ElectionSettings) -> dict[NodeId, Decision]:
    """Choose a layer range for every device that has none, given the ranges that the other devices hold."""
    fast = _fast_ranges(spec, devices, settings)
    return fast | _default_assignment(spec, with_decisions(devices, fast), settings).decisions


def _default_assignment(spec: ModelSpec, devices: Sequence[RoomDevice], settings: ElectionSettings) -> _Assignment:
    """Assign layers to every free device, ignoring memory bandwidth, and return the result."""

    def cut(room: _Assignment, free: list[RoomDevice]) -> None:
        for device in filter(room.is_lane, free):
            room.take(device, spec.whole, room.why())
        for site in room.sites:
            _complete(room, site, free, generous=True)
        rest = [d for d in free if d.node_id not in room.decisions]
        for level in range(settings.target_replicas):
            rest = _fill(room, rest, level, generous=True)
        for device in rest:
            _assign_leftover(room, device)

    return _most_replicated(spec, devices, settings, cut)


def one_replica(
    spec: ModelSpec, devices: Sequence[RoomDevice], settings: ElectionSettings, *, generous: bool
) -> dict[NodeId, Decision]:
    """Choose ranges that give the least replicated layers one more replica, as the first step of `assign` does.

    The result is empty if the free devices are too small. If ``generous`` is true, extra devices may be used to
    lengthen the context or to reduce latency.
    """
    level = min(counts((d.layers for d in devices if d.layers), spec.num_layers))
    sizes = Sizes(spec, settings.stride)
    has_free_lane = any(d.layers is None and d.is_lane(sizes, settings) for d in devices)
    fast = _fast_ranges(spec, devices, settings) if generous and not has_free_lane else {}

    def cut(room: _Assignment, free: list[RoomDevice]) -> None:
        if lane := next(filter(room.is_lane, free), None):
            room.take(lane, spec.whole, room.why())
        for site in room.sites:
            if min(room.replicas) == level:
                _complete(room, site, free, generous=generous)
        _fill(room, [d for d in free if d.node_id not in room.decisions], level, generous=generous)

    room = _most_replicated(spec, with_decisions(devices, fast), settings, cut)
    return fast | room.decisions if min(room.replicas) > level else {}


def ample_context(spec: ModelSpec) -> int:
    """Return the context length in tokens beyond which the planner prefers speed to a longer context."""
    return max((tokens for tokens in _AMPLE_TOKENS if tokens <= spec.context), default=spec.context)


def _fast_ranges(spec: ModelSpec, devices: Sequence[RoomDevice], settings: ElectionSettings) -> dict[NodeId, Decision]:
    """Return layer ranges for the unassigned devices that decode clearly faster than the default assignment.

    The result is empty if there are no such ranges.
    """
    if all(device.layers is not None for device in devices) or not speeds_matter(devices):
        return {}
    able = (device for device in devices if device.layers is not None or sane_mb(device.capacity_mb))
    return dict(_search(spec, tuple(sorted(able, key=lambda device: device.node_id)), settings))


# The result is cached, because planning and assigning layers repeat the same search several times.
@lru_cache(maxsize=16)
def _search(spec: ModelSpec, devices: tuple[RoomDevice, ...], settings: ElectionSettings) -> dict[NodeId, Decision]:
    usual = _default_assignment(spec, devices, settings)
    replicas = min(*usual.replicas, settings.target_replicas)
    if not replicas:
        return {}
    with_lanes = [replace(d, layers=spec.whole) if d.layers is None and usual.is_lane(d) else d for d in devices]

    @cache
    def cuts(tokens: int) -> list[TimedPartition]:
        reach = partial(usual.reach, limit=spec.num_layers, tokens=tokens)
        return fast_cuts(usual.sizes, with_lanes, reach)[:_MAX_PARTITIONS_EVALUATED]

    best: dict[NodeId, Decision] = {}
    best_us = token_us(spec, usual.holders)
    longest = usual.context()
    for context, gain in (
        (longest, _MIN_SPEEDUP),
        (min(longest, ample_context(spec)), _MIN_SPEEDUP_FOR_SHORTER_CONTEXT),
    ):
        limit_us = best_us / gain
        # Partitions that reserve no KV cache space are tried too, because the fastest route need not support the full
        # context if another route does.
        for cut in (*cuts(0), *cuts(context)):
            if cut.time_us >= limit_us:
                continue
            fast = {node: Decision(LayerRange(start, end), "fast") for node, start, end in cut.ranges}
            room = _default_assignment(spec, with_decisions(devices, fast), settings)
            time_us = token_us(spec, room.holders)
            if time_us < limit_us and min(room.replicas) >= replicas and room.context() >= context:
                best = fast
                best_us = time_us
                limit_us = time_us
    return best


def with_decisions(devices: Iterable[RoomDevice], decisions: Mapping[NodeId, Decision]) -> list[RoomDevice]:
    """Return copies of the devices with their layers set from ``decisions``."""
    return [replace(d, layers=decisions[d.node_id].layers) if d.node_id in decisions else d for d in devices]


def as_before(
    spec: ModelSpec,
    devices: Sequence[RoomDevice],
    settings: ElectionSettings,
    stored: Mapping[NodeId, LayerRange],
    resuming: Container[NodeId],
) -> dict[NodeId, Decision]:
    """Add a replica of the least replicated layers, using only ranges that are ``stored`` on disk.

    Devices in ``resuming`` are preferred. The result is empty if the stored ranges do not suffice.
    """
    room, free = _begin(spec, devices, settings)
    level = min(room.replicas)
    able = [
        (d, stored[d.node_id]) for d in free if d.node_id in stored and fits(room.sizes, d, stored[d.node_id], settings)
    ]
    while level in room.replicas:
        thin = room.replicas.index(level)
        if not (useful := [(device, layers) for device, layers in able if thin in layers]):
            return {}
        room.take(*max(useful, key=lambda each: (each[0].node_id in resuming, each[1].end)), "resume")
    return room.decisions


def fits(sizes: Sizes, device: RoomDevice, layers: LayerRange, settings: ElectionSettings) -> bool:
    """Whether a given range has valid boundaries, and fits a device's memory and disk."""
    if layers.end > sizes.num_layers or not sizes.allows(layers):
        return False
    return sizes.bytes(layers.start, layers.end) <= device.budget(settings, sizes.table_bytes(layers.start))


def _begin(
    spec: ModelSpec, devices: Sequence[RoomDevice], settings: ElectionSettings
) -> tuple[_Assignment, list[RoomDevice]]:
    """Return the initial state of an assignment, and the unassigned devices in the order in which they get layers."""
    room = _Assignment(Sizes(spec, settings.stride), settings, devices)
    return room, sorted((d for d in devices if d.layers is None), key=lambda d: order(d, settings))


def _most_replicated(
    spec: ModelSpec,
    devices: Sequence[RoomDevice],
    settings: ElectionSettings,
    cut: Callable[[_Assignment, list[RoomDevice]], None],
) -> _Assignment:
    """Run the assignment function ``cut`` twice, and return the result that has more replicas.

    The first run groups devices by location (site), and the second ignores location. The first wins a tie.
    """
    room, free = _begin(spec, devices, settings)
    cut(room, free)
    if not room.sites:
        return room
    blind, free = _begin(spec, [replace(device, site="") for device in devices], settings)
    cut(blind, free)
    levels = range(1, settings.target_replicas + 1)
    return min(room, blind, key=lambda each: [deficit(each.replicas, level) for level in levels])


def order(device: RoomDevice, settings: ElectionSettings) -> tuple[int, bytes]:
    """Return the sort key that decides which device gets layers first: largest memory, then rendezvous hash.

    Older releases use the same key to decide between nodes that claim layers at the same time.
    """
    return -weight_budget(device.capacity_mb, settings), rendezvous(device.node_id, "order")


def rendezvous(node_id: NodeId, about: object) -> bytes:
    """Return the rendezvous hash of a node and a topic, a tie-breaker that every node computes alike."""
    return blake2b(f"{node_id}|{about}".encode(), digest_size=8).digest()


def smallest_layer_mb(spec: ModelSpec, settings: ElectionSettings) -> int:
    """Return the capacity in MB that a device needs for the smallest part of this model."""
    sizes = Sizes(spec)
    return capacity_for(min(sizes.bytes(*ends) for ends in pairwise(spec.boundaries(settings.stride))), settings)


def too_small(spec: ModelSpec, capacity_mb: float, settings: ElectionSettings) -> Decision:
    """Return the decision for a device that is too small for any layer."""
    return Decision(None, "small", max(1, math.ceil(smallest_layer_mb(spec, settings) - sane_mb(capacity_mb))))


class _Assignment:
    """The state of an assignment in progress: the decisions so far, and each layer's replicas and throughput."""

    def __init__(self, sizes: Sizes, settings: ElectionSettings, devices: Sequence[RoomDevice]) -> None:
        self.sizes = sizes
        self.settings = settings
        self.decisions: dict[NodeId, Decision] = {}
        self.holders = holders = [d for d in devices if d.layers is not None]
        sites = sorted({d.site for d in devices})
        self.sites = sites if len(sites) > 1 else []
        self.replicas = counts((d.layers for d in holders if d.layers), sizes.num_layers)
        self.passes = throughput(holders, sizes.num_layers)
        self.edges = set(boundaries(d.layers for d in holders if d.layers))

    def why(self) -> str:
        thinnest = min(self.replicas)
        return "gap" if thinnest == 0 else "thin" if thinnest < self.settings.target_replicas else "extra"

    def take(self, device: RoomDevice, layers: LayerRange, why: str) -> None:
        self.decisions[device.node_id] = Decision(layers, why)
        self.holders.append(replace(device, layers=layers))
        self.edges |= {layers.start, layers.end}
        passes = share(device, layers)
        for layer in range(layers.start, layers.end):
            self.replicas[layer] += 1
            self.passes[layer] += passes

    def context(self) -> int:
        """Return the longest context in tokens that the ranges assigned so far can hold."""
        held = [(d.layers, d.capacity_mb) for d in self.holders if d.layers and d.layers.end <= self.sizes.num_layers]
        return context_of(((layers, self.sizes.tokens(layers, mb)) for layers, mb in held), self.sizes.num_layers)

    def budget(self, device: RoomDevice, start: int) -> int:
        return device.budget(self.settings, self.sizes.table_bytes(start))

    def is_lane(self, device: RoomDevice) -> bool:
        return device.is_lane(self.sizes, self.settings)

    def reach(self, device: RoomDevice, start: int, limit: int, tokens: int) -> int:
        """Return the end of the longest layer range from ``start`` that fits on the device.

        The range ends at ``limit`` or earlier, and leaves enough memory for a KV cache of ``tokens`` tokens.
        """

        def short(end: int) -> bool:
            return self.sizes.tokens(LayerRange(start, end), device.capacity_mb) < tokens

        budget = self.budget(device, start)
        end = self.sizes.reach(start, budget, limit)
        if tokens and end > start and short(end):
            return self.sizes.reach(start, budget, start + bisect_left(range(start + 1, end), True, key=short))
        return end


def _fill(room: _Assignment, free: list[RoomDevice], level: int, *, generous: bool) -> list[RoomDevice]:
    """Assign ``free`` devices to the layers that have at most ``level`` replicas, and return the unused devices."""
    why = "gap" if level == 0 else "thin"
    for run in sorted(runs_at_most(room.replicas, level), key=lambda run: (-len(run), run.start)):
        if not free:
            break
        team = _team(room, free, run)
        if generous and team and level == 0 and len(run) == room.sizes.num_layers:
            team = _with_extra_devices(room, free, team, run)
        for device, layers in _divide(room, team, run):
            room.take(device, layers, why)
        free = [d for d in free if d.node_id not in room.decisions]
    for device in free:  # The devices cannot cover the remaining ranges together, so each takes as much as fits.
        window = _window(room, device, runs_at_most(room.replicas, level), gap=level == 0)
        if window is not None:
            room.take(device, window, why)
    return [d for d in free if d.node_id not in room.decisions]


def _complete(room: _Assignment, site: str, free: Iterable[RoomDevice], *, generous: bool) -> None:
    """Complete a replica of the model within one location (site), if its unassigned devices can hold all missing layers."""
    local = {d.node_id: d for d in free if d.site == site and d.node_id not in room.decisions}
    alone = _Assignment(room.sizes, room.settings, [d for d in room.holders if d.site == site])
    _fill(alone, list(local.values()), 0, generous=generous)
    if min(alone.replicas) > 0:
        why = room.why()
        for node_id, decision in alone.decisions.items():
            if decision.layers is not None:
                room.take(local[node_id], decision.layers, why)


def _team(room: _Assignment, free: Sequence[RoomDevice], run: LayerRange) -> list[RoomDevice]:
    """Return the smallest group of unassigned devices that can hold the layer range ``run``, in pipeline order.

    The largest devices are chosen first. The list is empty if no group is large enough.
    """
    for size in range(1, min(len(free), len(run)) + 1):
        teams = [_in_stage_order(free[:size])]
        # If the model can be sharded only at certain layers, its largest indivisible part may come last, so the
        # reversed device orders are tried too.
        if isinstance(room.sizes.stride, tuple):
            teams += [teams[0][::-1], list(reversed(free[:size]))]
        # The first stage must store the per-layer embedding table, which may fit on only a few disks. Orders that start
        # with the device that has the most space are therefore tried too.
        if room.sizes.table_bytes(run.start):
            first = max(free[:size], key=lambda device: room.budget(device, run.start))
            teams += [[first, *(device for device in team if device is not first)] for team in teams]
        for team in teams:
            if _stages(room, team, run):
                return team
    return []


def _in_stage_order(devices: Sequence[RoomDevice]) -> list[RoomDevice]:
    """Return the devices in the order in which they take consecutive layer ranges.

    Devices at the same site are adjacent. The largest devices take the first and last stages, which also hold the
    embedding and the output head.
    """
    *others, last = ([d for d in devices if d.site == site] for site in dict.fromkeys(d.site for d in devices))
    if not others:
        return [devices[0], *devices[2:], *devices[1:2]]
    return [*chain(*others), *reversed(last)]


def _with_extra_devices(
    room: _Assignment, free: Sequence[RoomDevice], team: list[RoomDevice], run: LayerRange
) -> list[RoomDevice]:
    """Return ``team`` with unassigned devices added, if they lengthen the context by more than `settings.margin`.

    No device is added if the unassigned devices could form another replica instead.
    """
    tokens = _longest(room, team, run)
    if tokens >= room.sizes.spec.context or _team(room, free[len(team) :], run):
        return team
    for size in range(len(team) + 1, min(len(free), len(run)) + 1):
        larger = _in_stage_order(free[:size])
        if (more := _longest(room, larger, run)) > tokens * (1.0 + room.settings.margin):
            team, tokens = larger, more
    return team


Stages = list[tuple[RoomDevice, LayerRange]]


def _stages(
    room: _Assignment, team: Sequence[RoomDevice], run: LayerRange, tokens: int = 0, limit_ms: float | None = None
) -> Stages:
    """Partition the layer range ``run`` among the devices in ``team``, in order. Return [] if it does not fit.

    Each stage must have memory for a KV cache of ``tokens`` tokens, and may take at most ``limit_ms`` per token.
    """
    at, stages = run.start, []
    for device in team:
        limit = run.end if limit_ms is None else min(run.end, at + int(limit_ms / device.layer_ms + 1e-9))
        end = room.reach(device, at, limit, tokens)
        if end > at:
            stages.append((device, LayerRange(at, end)))
            at = end
    return stages if at == run.end else []


def _longest(room: _Assignment, team: Sequence[RoomDevice], run: LayerRange) -> int:
    """Return the longest context in tokens that any split of the layers ``run`` among ``team`` can hold."""
    context = room.sizes.spec.context
    if _stages(room, team, run, context):
        return context
    return bisect_left(range(1, context), True, key=lambda tokens: not _stages(room, team, run, tokens))


def _divide(room: _Assignment, team: Sequence[RoomDevice], run: LayerRange) -> Stages:
    """Partition the layers ``run`` among the devices in ``team``, maximising context length first and speed second.

    A shard boundary that other nodes already use is preferred, unless it makes the slowest stage slower by more than
    the fraction `settings.margin`.
    """
    if len(team) < 2:
        return [(device, run) for device in team]
    tokens = _longest(room, team, run)
    low, high = 0.0, max(device.layer_ms for device in team) * len(run)
    for _ in range(40):
        middle = (low + high) / 2
        low, high = (low, middle) if _stages(room, team, run, tokens, middle) else (middle, high)
    stages = _stages(room, team, run, tokens, high)
    slack_ms = high * (1.0 + room.settings.margin)
    for i in range(len(stages) - 1):
        cuts = sorted(room.edges, key=lambda edge: (abs(edge - stages[i][1].end), edge))
        for cut in cuts:
            moved = _recut(room, stages, i, cut, slack_ms)
            if moved and all(room.sizes.tokens(layers, device.capacity_mb) >= tokens for device, layers in moved):
                stages = moved
                break
    return stages


def _recut(room: _Assignment, stages: Stages, i: int, cut: int, slack_ms: float) -> Stages:
    """Return the stages with the boundary after stage ``i`` moved to layer ``cut``.

    The list is empty if a stage would then exceed its device's memory, or take longer than ``slack_ms`` per token.
    """
    (left, before), (right, after) = stages[i], stages[i + 1]
    if not before.start < cut < after.end:
        return []
    pair = [(left, LayerRange(before.start, cut)), (right, LayerRange(cut, after.end))]
    for device, layers in pair:
        if device.layer_ms * len(layers) > slack_ms:
            return []
        if room.sizes.bytes(layers.start, layers.end) > room.budget(device, layers.start):
            return []
    return [*stages[:i], *pair, *stages[i + 2 :]]


def _window(room: _Assignment, device: RoomDevice, runs: Iterable[LayerRange], *, gap: bool) -> LayerRange | None:
    """Return the best layer range within ``runs`` that fits on the device, or None if no layer fits.

    1. If the layers have no replica (``gap``), prefer the first or last layers of the model. The embedding and the
       output head need the largest devices, which are assigned first.
    2. Otherwise, among ranges at least half as long as the longest, prefer those on existing shard boundaries.
    3. Then prefer the longest range, then one that leaves no fragment, and then the one with the slowest layers.
    """
    windows = _windows(room, device, runs, everywhere=False) or _windows(room, device, runs, everywhere=True)
    if not windows:
        return None
    widest = max(len(window) for window in windows)

    def value(window: LayerRange) -> tuple[int, ...]:
        at_an_end = 2 * (window.start == 0) + (window.end == room.sizes.num_layers) if gap else 0
        touching = (window.start in room.edges) + (window.end in room.edges)
        aligned = 0 if gap else (2 * len(window) >= widest) * (1 + (touching == 2))
        return at_an_end, aligned, len(window), touching, -min(room.passes[window.start : window.end])

    values = {window: value(window) for window in windows}
    best = max(values.values())
    return max(
        (window for window, worth in values.items() if worth == best),
        key=lambda window: rendezvous(device.node_id, window),
    )


def _windows(room: _Assignment, device: RoomDevice, runs: Iterable[LayerRange], *, everywhere: bool) -> set[LayerRange]:
    """Return candidate layer ranges within ``runs`` that fit on the device.

    The candidates are aligned to the ends of ``runs`` and to other nodes' shard boundaries. If ``everywhere`` is true,
    they may start at any layer.
    """
    windows: set[LayerRange] = set()
    for run in runs:
        edges = [edge for edge in room.edges if run.start < edge < run.end]
        last = room.sizes.reach_back(run.end, room.budget(device, run.end), run.start)
        for start in range(run.start, run.end) if everywhere else {run.start, last, *edges} - {run.end}:
            end = room.sizes.reach(start, room.budget(device, start), run.end)
            windows |= {LayerRange(start, cut) for cut in (end, *edges) if start < cut <= end}
    return set(filter(room.sizes.allows, windows))


def _assign_leftover(room: _Assignment, device: RoomDevice) -> None:
    """Assign a leftover device to the slowest layers, once all layers have their target of replicas."""
    slowest = min(room.passes)
    whole = LayerRange(0, room.sizes.num_layers)
    runs = runs_at_most([int(passes > slowest) for passes in room.passes], 0)
    window = _window(room, device, runs, gap=False) or _window(room, device, [whole], gap=False)
    if window is not None:
        room.take(device, window, "extra")
        return
    room.decisions[device.node_id] = too_small(room.sizes.spec, device.capacity_mb, room.settings)
