"""Estimates per-token decode latency from the bytes of weights read and the memory bandwidth.

Weights are placed by the engine's own offload rule (`sizes.offload`). KV cache reads are ignored, so the estimates
apply to short contexts. Times are whole microseconds, so that every node computes the same sums.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Final

from meshd.models.sizes.experts import experts_of
from meshd.models.sizes.kv_budget import states_bytes, token_bytes
from meshd.models.sizes.offload import RAM, LayerBytes, LayerPlace, offload, reserved_kv_tokens, states_budget
from meshd.planning.capacity import sane_mb
from meshd.planning.room import RoomDevice
from meshd.vocabulary import MB, GpuMemory, LayerRange, ModelSpec

HOP_US: Final = 2000  # The daemon and the LAN add this much latency to each stage.
# Devices count as unequal only if their memory bandwidths differ by this factor. Less is measurement noise.
_MIN_BANDWIDTH_RATIO: Final = 1.2
# This higher factor applies if there are no GPUs. CPU measurements vary more, because other programs may have been
# using some cores.
_MIN_CPU_BANDWIDTH_RATIO: Final = 2.0


@dataclass(frozen=True, slots=True)
class TimedHop:
    """A stage of a route and its latency. ``device`` computes ``layers``, which are a suffix of its range."""

    device: RoomDevice
    layers: LayerRange
    time_us: int


def speeds_matter(devices: Iterable[RoomDevice]) -> bool:
    """Return whether the planner should partition the layers by memory bandwidth.

    This requires a single site, bandwidths that differ, and a measurement from every device that can hold layers. Older
    releases report no bandwidth. If the result is false, all nodes plan exactly as those releases do.
    """
    able = [device for device in devices if device.layers is not None or sane_mb(device.capacity_mb)]
    speeds = [device.ram_mb_per_s for device in able]
    if not able or not all(speeds) or len({device.site for device in able}) > 1:
        return False
    of_gpus = [gpu.mb_per_s for device in able for gpu in device.gpus]
    speeds += of_gpus
    factor = _MIN_BANDWIDTH_RATIO if of_gpus else _MIN_CPU_BANDWIDTH_RATIO
    return max(speeds) > factor * min(speeds)


def placed(
    spec: ModelSpec, gpus: Sequence[GpuMemory], held: LayerRange
) -> tuple[list[LayerBytes], tuple[LayerPlace, ...]]:
    """Return the sizes of the layers ``held``, and the GPU or RAM placement of each.

    If the range ends the model, the output head is appended as an extra layer.
    """
    gpu_bytes = [gpu.size_mb * MB for gpu in gpus]
    kv_a_token = token_bytes(spec, held)
    kv_bytes = kv_a_token * reserved_kv_tokens(kv_a_token, spec.context, sum(gpu_bytes)) // len(held)
    kv_bytes += states_bytes(spec, held, states_budget(sum(gpu_bytes))) // len(held)
    tensors = experts_of(spec).tensor_bytes
    layers = [
        LayerBytes(spec.layer_bytes[layer] - sum(tensors[layer]), tensors[layer], kv_bytes)
        for layer in range(held.start, held.end)
    ]
    if held.end == spec.num_layers:
        layers.append(LayerBytes(spec.head_bytes))
    return layers, offload(layers, gpu_bytes)


def reads(spec: ModelSpec, gpus: Sequence[GpuMemory], held: LayerRange) -> list[dict[int, int]]:
    """Return the bytes read per token from each GPU and `RAM`, for each layer of ``held``. The last includes the head."""
    used_shares = experts_of(spec).used_shares
    found: list[dict[int, int]] = [{} for _ in range(len(held))]
    for number, (layer, place) in enumerate(zip(*placed(spec, gpus, held), strict=True)):
        by_memory = found[min(number, len(held) - 1)]
        by_memory[place.device] = by_memory.get(place.device, 0) + layer.shared
        for size, memory in zip(layer.experts, place.experts, strict=True):
            by_memory[memory] = by_memory.get(memory, 0) + round(size * used_shares[held.start + number])
    return found


def reading_us(size_bytes: int, memory: int, gpus: Sequence[GpuMemory], ram_mb_per_s: int) -> int:
    """Return the microseconds needed to read ``size_bytes`` from one of the ``gpus``, or from `RAM`."""
    mb_per_s = ram_mb_per_s if memory == RAM else gpus[memory].mb_per_s
    return size_bytes * 1_000_000 // (mb_per_s * MB)


@lru_cache(maxsize=128)
def hop_times_us(spec: ModelSpec, gpus: tuple[GpuMemory, ...], ram_mb_per_s: int, held: LayerRange) -> tuple[int, ...]:
    """Return a stage's time per token in microseconds, for each layer of ``held`` at which the stage could start.

    The stage always runs to the end of ``held``, and its time includes one network hop.
    """
    layers_us = [
        sum(reading_us(size, memory, gpus, ram_mb_per_s) for memory, size in by_memory.items())
        for by_memory in reads(spec, gpus, held)
    ]
    return tuple(HOP_US + rest_us for rest_us in accumulate(reversed(layers_us)))[::-1]


def fastest_hops(spec: ModelSpec, devices: Iterable[RoomDevice]) -> list[TimedHop]:
    """Return the fastest pipeline stage for each layer range that some device can compute, sorted by end layer."""
    hops: dict[tuple[int, int], TimedHop] = {}
    for device in devices:
        held = device.layers
        if held is None or held.end > spec.num_layers:
            continue
        for start, time_us in enumerate(hop_times_us(spec, device.gpus, device.ram_mb_per_s, held), held.start):
            known = hops.get((held.end, start))
            if known is None or time_us < known.time_us:
                hops[held.end, start] = TimedHop(device, LayerRange(start, held.end), time_us)
    return [hops[ends] for ends in sorted(hops)]


def fastest_route(spec: ModelSpec, devices: Iterable[RoomDevice]) -> tuple[TimedHop, ...]:
    """Return the fastest route through the held ranges, or () if there is a gap. Every holder needs a known bandwidth."""
    routes: dict[int, tuple[int, tuple[TimedHop, ...]]] = {0: (0, ())}
    for hop in fastest_hops(spec, devices):
        if hop.layers.start not in routes:
            continue
        time_us, route = routes[hop.layers.start]
        time_us += hop.time_us
        if hop.layers.end not in routes or time_us < routes[hop.layers.end][0]:
            routes[hop.layers.end] = time_us, (*route, hop)
    return routes.get(spec.num_layers, (0, ()))[1]


def token_us(spec: ModelSpec, devices: Iterable[RoomDevice]) -> int:
    """Return a token's time in microseconds on the fastest route; 0 if there is no route."""
    return sum(hop.time_us for hop in fastest_route(spec, devices))
