"""Decides which of a node's weights are offloaded to which GPU, and which stay in RAM.

Every token reads a layer's *shared* weights (attention, norms, shared experts) and its KV cache, but only a few of its
experts. The shared weights and KV cache are therefore offloaded first, from the last layer backwards. If they all fit,
experts fill the remaining space one tensor at a time, from the first layer on. A dense model is simply split by layers.
Each GPU gets consecutive layers, to minimise transfers between devices. llama.cpp's ``--fit`` uses the same order.

A device is the index of a GPU, or `RAM`. Sizes are in bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from meshd.vocabulary import MB, LayerRange, ModelSpec

RAM: Final = -1
PROCESSOR: Final = "cpu"
"""The device name that placement reports use for `RAM`."""
GPU_PASS_ROWS: Final = 1024
"""The prefill batch size on a GPU, in tokens.

It is large because the weights kept in RAM are copied to the GPU once per batch, whatever the batch size.
"""
WORKING_MB: Final = 512
"""The approximate GPU memory needed for the intermediate results of a forward pass."""
OOM_BACKOFF_FACTOR: Final = 0.75
"""After an out-of-memory error, a GPU is limited to this fraction of the memory that it was using."""
_MAX_RESERVED_KV_TOKENS: Final = 32_768
# At most this fraction of GPU memory is reserved for the KV cache.
_RESERVED_KV_FRACTION: Final = 0.2
# Placement reports show this text for a device without weights.
_NOTHING: Final = "nothing"


@dataclass(frozen=True, slots=True)
class GpuLimit:
    """The memory limit for the GPU that the engine calls ``name``.

    ``share`` is the maximum fraction of the weights and KV cache to offload, even if more would fit. The self-test uses
    it to measure a small GPU. ``resets`` counts how often the driver has reset the GPU under this model's engines.
    """

    name: str
    size_mb: int
    share: float = 1.0
    resets: int = 0


@dataclass(frozen=True, slots=True)
class LayerBytes:
    """The bytes that one layer needs for its non-expert (``shared``) weights, its experts and its KV cache.

    ``experts`` has the size of each expert tensor. The model's output head is treated as an additional layer.
    """

    shared: int
    experts: tuple[int, ...] = ()
    kv: int = 0

    @property
    def fixed(self) -> int:
        """Return the bytes that must be on the layer's own device: its shared weights and its KV cache."""
        return self.shared + self.kv


@dataclass(frozen=True, slots=True)
class LayerPlace:
    """The placement of one layer.

    ``device`` holds its non-expert weights and KV cache, and ``experts`` gives the device of each expert tensor.
    """

    device: int
    experts: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class DeviceShare:
    """The weights on one GPU or the CPU, as a row of ``placement`` in /status. ``holds`` describes them in words."""

    device: str
    weights_mb: int
    holds: str


def reserved_kv_tokens(token_bytes: int, context: int, gpu_bytes: int) -> int:
    """Return the number of tokens for which KV cache space is always reserved on the GPUs.

    A longer context moves weights to RAM.
    """
    affordable = int(_RESERVED_KV_FRACTION * gpu_bytes) // max(token_bytes, 1)
    return min(context, _MAX_RESERVED_KV_TOKENS, affordable)


def states_budget(gpu_bytes: int) -> int:
    """Return the memory budget in bytes from which the number of recurrent states on GPUs is derived.

    The budget is only a fraction of GPU memory, because the states are allocated at startup and leave less space for
    weights.
    """
    return int(_RESERVED_KV_FRACTION * gpu_bytes)


def offload(layers: Sequence[LayerBytes], gpu_bytes: Sequence[int]) -> tuple[LayerPlace, ...]:
    """Assign each layer to a GPU or to RAM, given each GPU's space for weights and KV in ``gpu_bytes``.

    Earlier GPUs are filled first.
    """
    whole = [LayerBytes(layer.fixed + sum(layer.experts)) for layer in layers]
    if _starts(whole, gpu_bytes)[0] > 0:
        return _fill(layers, gpu_bytes)
    # Everything fits, so no layer has to be split across devices.
    devices = (place.device for place in _fill(whole, gpu_bytes))
    return tuple(
        LayerPlace(device, (device,) * len(layer.experts)) for layer, device in zip(layers, devices, strict=True)
    )


def _starts(layers: Sequence[LayerBytes], gpu_bytes: Sequence[int]) -> list[int]:
    """Return the index of each GPU's first layer, followed by the total number of layers.

    The GPUs are filled backwards, starting with the last layer on the last GPU. Expert weights are not counted.
    """
    starts = [len(layers)]
    for size in reversed(gpu_bytes):
        start = starts[0]
        left = size
        while start > 0 and layers[start - 1].fixed <= left:
            start -= 1
            left -= layers[start].fixed
        starts.insert(0, start)
    return starts


def _fill(layers: Sequence[LayerBytes], gpu_bytes: Sequence[int]) -> tuple[LayerPlace, ...]:
    starts = _starts(layers, gpu_bytes)
    devices = [RAM] * starts[0]
    experts = [[RAM] * len(layer.experts) for layer in layers]
    # This queue holds the expert tensors that are not on a GPU yet, each as (layer, index).
    waiting: deque[tuple[int, int]] = deque()
    if starts[0] == 0:
        waiting.extend((number, index) for number, layer in enumerate(layers) for index in range(len(layer.experts)))
    for gpu, size in enumerate(gpu_bytes):
        required = layers[len(devices) : starts[gpu + 1]]  # The later GPUs have no space for these layers.
        devices += [gpu] * len(required)
        left = size - sum(layer.fixed for layer in required)
        while waiting or len(devices) < len(layers):
            expert_is_next = bool(waiting) and waiting[0][0] < len(devices)
            if expert_is_next:
                number, index = waiting[0]
                left -= layers[number].experts[index]
            else:
                left -= layers[len(devices)].fixed
            if left < 0:
                break
            if expert_is_next:
                number, index = waiting.popleft()
                experts[number][index] = gpu
            else:
                devices.append(gpu)
    return tuple(LayerPlace(device, tuple(own)) for device, own in zip(devices, experts, strict=True))


def bytes_on(device: int, layers: Sequence[LayerBytes], places: Sequence[LayerPlace]) -> LayerBytes:
    """Return the bytes of shared weights, experts and KV cache on a device, over all layers."""
    pairs = list(zip(layers, places, strict=True))
    own = [layer for layer, place in pairs if place.device == device]
    experts = (
        size for layer, place in pairs for size, at in zip(layer.experts, place.experts, strict=True) if at == device
    )
    return LayerBytes(sum(layer.shared for layer in own), tuple(experts), sum(layer.kv for layer in own))


def weights_on(device: int, layers: Sequence[LayerBytes], places: Sequence[LayerPlace]) -> int:
    """Return the size in bytes of the weights on a device."""
    held = bytes_on(device, layers, places)
    return held.shared + sum(held.experts)


def shares_of(
    gpus: Sequence[str], held: LayerRange, layers: Sequence[LayerBytes], places: Sequence[LayerPlace], table_bytes: int
) -> tuple[DeviceShare, ...]:
    """Return the placement rows for /status: one for each of the ``gpus``, and one for the CPU.

    ``layers`` describes the layers in ``held``, followed by the output head in the last stage. The embedding table, of
    size ``table_bytes``, stays in RAM because a token reads only one row of it.
    """
    rows = []
    for device, name in [*enumerate(gpus), (RAM, PROCESSOR)]:
        size = weights_on(device, layers, places)
        parts = _parts_on(device, held, places)
        if device == RAM and table_bytes:
            size += table_bytes
            parts.append("the token table")
        rows.append(DeviceShare(name, -(-size // MB), ", ".join(parts) or _NOTHING))
    return tuple(rows)


def single_device_placement(gpu: str, spec: ModelSpec, held: LayerRange) -> tuple[DeviceShare, ...]:
    """Return the placement rows for layers that are all on one GPU, or all in RAM if ``gpu`` is ""."""
    whole = DeviceShare(gpu or PROCESSOR, -(-spec.weight_bytes(held) // MB), f"layers {held}")
    return (whole, DeviceShare(PROCESSOR, 0, _NOTHING)) if gpu else (whole,)


def _parts_on(device: int, held: LayerRange, places: Sequence[LayerPlace]) -> list[str]:
    wordings: dict[str, list[int]] = {}
    for number, place in zip(range(held.start, held.end), places, strict=False):
        if wording := _wording(device, place):
            wordings.setdefault(wording, []).append(number)
    parts = [wording.format(_ranges(numbers)) for wording, numbers in wordings.items()]
    if any(head.device == device for head in places[len(held) :]):
        parts.append("the head")
    return parts


def _wording(device: int, place: LayerPlace) -> str:
    """Return a phrase for a device's part of a layer, such as ``experts of {}``, with ``{}`` for the layer numbers."""
    experts = place.experts.count(device)
    if place.device == device:
        if experts == len(place.experts):
            return "layers {}"
        return "layers {} with some experts" if experts else "layers {} without experts"
    if not experts:
        return ""
    return "experts of {}" if experts == len(place.experts) else "some experts of {}"


def _ranges(numbers: Iterable[int]) -> str:
    """Format ascending numbers as half-open ranges, such as ``0..4 and 6..7``."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return " and ".join(f"{run[0]}..{run[-1] + 1}" for run in runs)
