"""Computes the memory and disk space that a model's layers need on one device, and the valid shard boundaries.

The embedding counts towards layer 0. The final norm and the output head count towards the last layer
(`ModelSpec.weight_bytes`).
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from itertools import accumulate, pairwise

from meshd.errors import DoesNotFit
from meshd.models.sizes.experts import PlannedSpec
from meshd.models.sizes.kv_budget import tokens_held
from meshd.planning.capacity import RUNTIME_MB, capacity_for, sane_mb
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, LayerRange, ModelSpec, Stride


@dataclass(frozen=True, slots=True)
class Footprint:
    """A model's memory needs on a node: its weights, its valid shard boundaries and its worker's overhead.

    The worker process runs only while the node holds layers.
    """

    spec: ModelSpec
    stride: Stride = 1
    worker_bytes: int = 0

    @property
    def weight_bytes(self) -> int:
        return self.spec.weight_bytes(self.spec.whole)

    @property
    def uncut_bytes(self) -> int:
        """The bytes of the largest indivisible group of layers, or 0 if the model can be sharded at any layer."""
        pieces = (LayerRange(*ends) for ends in pairwise(self.spec.boundaries(self.stride)))
        return max((self.spec.weight_bytes(piece) for piece in pieces if len(piece) > 1), default=0)

    def size_bytes(self, layers: LayerRange) -> int:
        return self.spec.weight_bytes(layers) + self.worker_bytes


@dataclass(frozen=True, slots=True)
class Estimate:
    """A model of which only the total size is known, such as a catalogue entry.

    The model is assumed to be shardable at any point unless ``only_whole`` is set. The estimate is optimistic, because
    real layers may leave some memory unused on each device.
    """

    weight_bytes: int
    only_whole: bool = False

    @property
    def uncut_bytes(self) -> int:
        """The bytes of weights that must be on one device: all of them if the model cannot be sharded, or else 0."""
        return self.weight_bytes if self.only_whole else 0


class Sizes:
    """Computes the weight bytes of any layer range in constant time, and how many layers fit a budget.

    ``worker_bytes`` is the memory that an additional engine uses before it loads any layer.
    """

    def __init__(self, spec: ModelSpec, stride: Stride = 1, worker_bytes: int = RUNTIME_MB * MB) -> None:
        self.worker_bytes = worker_bytes
        self.stride = stride
        self.spec = spec
        self.num_layers = spec.num_layers
        self._boundaries = spec.boundaries(stride)
        self._sums = [0, *accumulate(spec.layer_bytes)]
        self._table_bytes = spec.table_bytes if isinstance(spec, PlannedSpec) else 0

    def table_bytes(self, start: int) -> int:
        """Return the disk space in bytes that a range from layer ``start`` needs for the per-layer embedding table.

        Only the first pipeline stage stores that table.
        """
        return 0 if start else self._table_bytes

    def allows(self, layers: LayerRange) -> bool:
        """Return whether both ends of ``layers`` are valid shard boundaries."""
        return layers.start in self._boundaries and layers.end in self._boundaries

    def bytes(self, start: int, end: int) -> int:
        """Return the bytes of weights in layers ``start..end``, as `ModelSpec.weight_bytes` counts them."""
        spec = self.spec
        total = self._sums[end] - self._sums[start]
        if start == 0:
            total += spec.embed_bytes
        if end == self.num_layers:
            total += spec.head_bytes - (spec.embed_bytes if spec.tied and start == 0 else 0)
        return total

    def tokens(self, layers: LayerRange, capacity_mb: float, *, bounded_log: bool = False) -> int:
        """Return how many tokens of KV cache fit beside these layers' weights, up to the model's context length.

        The default is the cautious estimate on which all releases base their placement (see `token_cost`).
        """
        left = math.floor(sane_mb(capacity_mb) * MB) - self.bytes(layers.start, layers.end)
        return min(tokens_held(self.spec, layers, left, bounded_log=bounded_log), self.spec.context)

    def reach(self, start: int, budget: int, limit: int) -> int:
        """Return the last shard boundary, up to ``limit``, such that the layers from ``start`` fit in ``budget`` bytes.

        Return ``start`` if nothing fits.
        """
        left = budget - (self.spec.embed_bytes if start == 0 else 0)
        end = min(limit, bisect_right(self._sums, self._sums[start] + left) - 1)
        # This loop runs at most once, when the output head does not fit.
        while end > start and self.bytes(start, end) > budget:
            end -= 1
        if end == self.num_layers - 1 and limit == self.num_layers and self.bytes(start, limit) <= budget:
            return limit  # A tied output head may cost less than the embedding that it replaces.
        return max(self._boundaries[bisect_right(self._boundaries, max(end, 0)) - 1], start)

    def reach_back(self, end: int, budget: int, limit: int) -> int:
        """Return the start of the longest layer range that ends at ``end`` and fits in ``budget`` bytes.

        The start is a valid shard boundary and is not before ``limit``. Return ``end`` if nothing fits.
        """
        start = end
        while start > limit and self.bytes(start - 1, end) <= budget:
            start -= 1
        return min(self._boundaries[bisect_left(self._boundaries, start)], end)


def check_fit(spec: ModelSpec, layers: LayerRange, capacity_mb: float, settings: ElectionSettings) -> None:
    """Check that a device can hold a layer range that the user chose with ``--layers``.

    Raises DoesNotFit with the cause and the shortfall in MB.
    """
    if layers.end > spec.num_layers:
        raise DoesNotFit(f"layers {layers} are not a valid range: {spec.name} has {spec.num_layers} layers (--layers)")
    if not Sizes(spec, settings.stride).allows(layers):
        legal = ", ".join(map(str, spec.boundaries(settings.stride)))
        refusal = (
            f"layers {layers} are not a valid range: ranges of {spec.name} begin and end at {legal} only (--layers)"
        )
        raise DoesNotFit("; ".join(filter(None, (refusal, _tied_note(spec, settings.stride)))))
    needed_mb = capacity_for(spec.weight_bytes(layers), settings)
    if needed_mb > sane_mb(capacity_mb):
        short_mb = math.ceil(needed_mb - sane_mb(capacity_mb))
        raise DoesNotFit(
            f"layers {layers} of {spec.name} need {needed_mb} MB with their KV reserve, this device has"
            f" {math.floor(sane_mb(capacity_mb))}: {short_mb} MB short; take fewer layers or raise --capacity-mb"
        )


def unshardable_note(spec: ModelSpec, stride: Stride) -> str:
    """Return a note for users if the model cannot be split across devices, else ""."""
    if spec.num_layers <= 1 or spec.boundaries(stride)[1:-1]:
        return ""
    return f"{spec.name} cannot be sharded: one device must hold all its layers, and further devices are replicas"


def cut_note(spec: ModelSpec, stride: Stride) -> str:
    """Return a note for users if the model, or a group of its layers, must stay on one device, else ""."""
    return unshardable_note(spec, stride) or _tied_note(spec, stride)


def _tied_note(spec: ModelSpec, stride: Stride) -> str:
    groups = [LayerRange(start, end) for start, end in pairwise(spec.boundaries(stride)) if end - start > 1]
    if isinstance(stride, int) or not groups:
        return ""
    piece = max(groups, key=spec.weight_bytes)
    size_mb = math.ceil(spec.weight_bytes(piece) / MB)
    return f"layers {piece} of {spec.name} share a cache or a table, so one device must hold their {size_mb} MB"
