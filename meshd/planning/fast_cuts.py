"""The search for the ranges with which free devices make one answer fastest. Pure.

A token passes through all stages in turn, so their times add up. The search is a shortest path over the layers, for every team
of the fastest devices in every order. Its steps are new ranges and hops through the ranges that are held. So once a device has
claimed its part of a cut, the others still find theirs.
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

_MOST_ORDERED: Final = 5  # devices of which every team and order is tried: the cost doubles with each
_MOST_DEVICES: Final = 12  # the others of these take the first layers, in one order


class FastCut(NamedTuple):
    """The new ranges of a route, as node, start and end. ``time_us`` is an estimate."""

    time_us: int
    ranges: tuple[tuple[NodeId, int, int], ...]


Reach = Callable[[RoomDevice, int], int]
"""The furthest end of a range that a device can hold from a start."""
_Reached = dict[int, FastCut]  # the best way to each layer
_Steps = dict[int, list[tuple[int, int]]]  # from each start: the ends, with the time to each


def fast_cuts(sizes: Sizes, devices: Sequence[RoomDevice], reach: Reach) -> list[FastCut]:
    """Return the best split of the layers for each subset of free devices that is tried, the fastest first."""
    free = sorted((device for device in devices if device.layers is None), key=_fastest_first)
    hops = fastest_hops(sizes.spec, devices)
    ordered = [(device.node_id, _steps(sizes, device, reach)) for device in free[:_MOST_ORDERED]]
    begun = _through({0: FastCut(0, ())}, hops)
    for device in free[_MOST_ORDERED:_MOST_DEVICES]:
        _extend(begun, dict(begun), device.node_id, _steps(sizes, device, reach))
        _through(begun, hops)
    teams = [begun]  # by subset of the ordered devices, as a bit mask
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
                reached[end] = FastCut(time_us, (*way.ranges, (node, start, end)))


def _through(reached: _Reached, hops: Sequence[TimedHop]) -> _Reached:
    """Extend the partial routes in ``reached`` through ranges that nodes already hold, and keep the fastest."""
    for hop in hops:
        if (way := reached.get(hop.layers.start)) is None:
            continue
        time_us = way.time_us + hop.time_us
        if hop.layers.end not in reached or time_us < reached[hop.layers.end].time_us:
            reached[hop.layers.end] = FastCut(time_us, way.ranges)
    return reached


def _steps(sizes: Sizes, device: RoomDevice, reach: Reach) -> _Steps:
    cuts = sizes.spec.boundaries(sizes.stride)
    width_us = cache(partial(_width_us, sizes.spec, device.gpus, device.ram_mb_per_s))  # a spec is slow to hash
    steps: _Steps = {}
    for index, start in enumerate(cuts[:-1]):
        ends = cuts[index + 1 : bisect_right(cuts, reach(device, start))]
        steps[start] = [(end, width_us(end - start, last=end == sizes.num_layers)) for end in ends]
    return steps


@lru_cache(maxsize=4096)
def _width_us(spec: ModelSpec, gpus: tuple[GpuMemory, ...], ram_mb_per_s: int, width: int, *, last: bool) -> int:
    """Estimate a token's microseconds in a stage of ``width`` layers, with the head if they are the ``last``.

    Layers differ little, and placing every possible range would take seconds. So one range stands for all of its width.
    """
    end = spec.num_layers if last else spec.num_layers - 1
    return hop_times_us(spec, gpus, ram_mb_per_s, LayerRange(end - width, end))[0]
