"""Searches for the partition of layers among free devices that minimises single-request latency.

A token passes through the stages in sequence, so their times add up. The search finds a shortest path over the layers,
for every subset and order of the fastest devices. An edge is either a new range or a hop through a range that is
already held. After one device has claimed its range, the others therefore still arrive at the same partition. The
module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from typing import Final, NamedTuple

from meshd.planning.footprint import Sizes
from meshd.planning.room import RoomDevice
from meshd.planning.token_time import TimedHop, fastest_hops, hop_times_us
from meshd.vocabulary import GpuMemory, LayerRange, ModelSpec, NodeId

# The search tries every subset and order of this many of the fastest devices. Each extra device doubles its running
# time.
_MAX_PERMUTED_DEVICES: Final = 5
# The search considers at most this many devices. Those beyond `_MAX_PERMUTED_DEVICES` are tried only for the first
# layers and in a fixed order.
_MAX_DEVICES: Final = 12


class TimedPartition(NamedTuple):
    """A candidate partition: its estimated per-token latency, and its new ranges as (node, start, end)."""

    time_us: int
    ranges: tuple[tuple[NodeId, int, int], ...]


Reach = Callable[[RoomDevice, int], int]
"""A function that returns the largest end of a range that a device can hold from a given start layer."""
_Reached = dict[int, TimedPartition]  # This maps each layer to the fastest partial route that reaches it.
# This maps a stage's start layer to its possible end layers, each with the time per token in microseconds.
_Steps = dict[int, list[tuple[int, int]]]


def fast_cuts(sizes: Sizes, devices: Sequence[RoomDevice], reach: Reach) -> list[TimedPartition]:
    """Return the best partition of the layers for each searched subset of unassigned devices, sorted fastest first."""
    free = sorted((device for device in devices if device.layers is None), key=_fastest_first)
    hops = fastest_hops(sizes.spec, devices)
    ordered = [(device.node_id, _steps(sizes, device, reach)) for device in free[:_MAX_PERMUTED_DEVICES]]
    begun = _through({0: TimedPartition(0, ())}, hops)
    for device in free[_MAX_PERMUTED_DEVICES:_MAX_DEVICES]:
        _extend(begun, dict(begun), device.node_id, _steps(sizes, device, reach))
        _through(begun, hops)
    teams = [begun]  # The list is indexed by a bit mask that selects a subset of `ordered`.
    for subset in range(1, 1 << len(ordered)):
        reached: _Reached = {}
        for index, (node, steps) in enumerate(ordered):
            if subset >> index & 1:
                _extend(reached, teams[subset ^ 1 << index], node, steps)
        teams.append(_through(reached, hops))
    return sorted(reached[sizes.num_layers] for reached in teams if sizes.num_layers in reached)


def _fastest_first(device: RoomDevice) -> tuple[int, float, NodeId]:
    fastest = max([device.ram_mb_per_s, *(gpu.mb_per_s for gpu in device.gpus)])
    return -fastest, -device.capacity_mb, device.node_id


def _extend(reached: _Reached, before: _Reached, node: NodeId, steps: _Steps) -> None:
    """Extend each partial route in ``before`` by a range on ``node``, and keep the fastest in ``reached``."""
    for start, way in sorted(before.items()):
        for end, step_us in steps.get(start, ()):
            time_us = way.time_us + step_us
            if end not in reached or time_us < reached[end].time_us:
                reached[end] = TimedPartition(time_us, (*way.ranges, (node, start, end)))


def _through(reached: _Reached, hops: Sequence[TimedHop]) -> _Reached:
    """Extend the partial routes in ``reached`` through ranges that nodes already hold, and keep the fastest."""
    for hop in hops:
        if (way := reached.get(hop.layers.start)) is None:
            continue
        time_us = way.time_us + hop.time_us
        if hop.layers.end not in reached or time_us < reached[hop.layers.end].time_us:
            reached[hop.layers.end] = TimedPartition(time_us, way.ranges)
    return reached


def _steps(sizes: Sizes, device: RoomDevice, reach: Reach) -> _Steps:
    cuts = sizes.spec.boundaries(sizes.stride)
    # The local cache avoids hashing the spec on every call, which is slow.
    width_us = cache(partial(_width_us, sizes.spec, device.gpus, device.ram_mb_per_s))
    steps: _Steps = {}
    for index, start in enumerate(cuts[:-1]):
        ends = cuts[index + 1 : bisect_right(cuts, reach(device, start))]
        steps[start] = [(end, width_us(end - start, last=end == sizes.num_layers)) for end in ends]
    return steps


@lru_cache(maxsize=4096)
def _width_us(spec: ModelSpec, gpus: tuple[GpuMemory, ...], ram_mb_per_s: int, width: int, *, last: bool) -> int:
    """Estimate the microseconds per token of a stage with ``width`` layers, including the output head if ``last``.

    Layers differ little, and evaluating every possible range would take seconds, so one range represents all ranges of
    the same width.
    """
    end = spec.num_layers if last else spec.num_layers - 1
    return hop_times_us(spec, gpus, ram_mb_per_s, LayerRange(end - width, end))[0]
