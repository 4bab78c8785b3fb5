"""What a model's layers cost on one device: weights, KV, an engine's worker and disk, and where the model may be cut.

The embedding counts with layer 0, norm and head with the last layer (`ModelSpec.weight_bytes`).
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
    """A model's memory needs on a node: its weights, where they may be cut, and its worker's overhead.

    Its worker runs only while the node holds layers.
    """

    spec: ModelSpec
    stride: Stride = 1
    worker_bytes: int = 0

    @property
    def weight_bytes(self) -> int:
        return self.spec.weight_bytes(self.spec.whole)

    @property
    def uncut_bytes(self) -> int:
        """The bytes of the largest group of layers that cannot be split; 0 if the model may be cut anywhere."""
        pieces = (LayerRange(*ends) for ends in pairwise(self.spec.boundaries(self.stride)))
        return max((self.spec.weight_bytes(piece) for piece in pieces if len(piece) > 1), default=0)

    def size_bytes(self, layers: LayerRange) -> int:
        return self.spec.weight_bytes(layers) + self.worker_bytes


@dataclass(frozen=True, slots=True)
class Estimate:
    """A model of which only the size is known, as in a catalog. It counts as divisible anywhere, unless it runs ``only_whole``.

    So it errs towards fitting: real layers may leave a little of each device unused.
    """

    weight_bytes: int
    only_whole: bool = False

    @property
    def uncut_bytes(self) -> int:
        """The bytes of weights that must be on a single device: all if the model runs only whole, else 0."""
        return self.weight_bytes if self.only_whole else 0


class Sizes:
    """Computes the weight bytes of any layer range in constant time, and how many layers fit a budget.

    ``worker_bytes`` is what a further engine of the model takes before its first layer.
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
        """Return the extra disk bytes for the model's lookup table, which only a range from layer 0 needs."""
        return 0 if start else self._table_bytes

    def allows(self, layers: LayerRange) -> bool:
        """True when the model may be cut at both ends of ``layers``."""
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

    def tokens(self, layers: LayerRange, capacity_mb: float) -> int:
        """The longest conversation that these layers hold in this capacity, up to the model's context."""
        left = math.floor(sane_mb(capacity_mb) * MB) - self.bytes(layers.start, layers.end)
        return min(tokens_held(self.spec, layers, left), self.spec.context)

    def reach(self, start: int, budget: int, limit: int) -> int:
        """The largest boundary ``end <= limit`` such that ``start..end`` fits; ``start`` if not even one layer does."""
        left = budget - (self.spec.embed_bytes if start == 0 else 0)
        end = min(limit, bisect_right(self._sums, self._sums[start] + left) - 1)
        while end > start and self.bytes(start, end) > budget:  # only the head can make this step, once
            end -= 1
        if end == self.num_layers - 1 and limit == self.num_layers and self.bytes(start, limit) <= budget:
            return limit  # a tied head may cost less than the embedding it replaces
        return max(self._boundaries[bisect_right(self._boundaries, max(end, 0)) - 1], start)

    def reach_back(self, end: int, budget: int, limit: int) -> int:
        """The smallest boundary ``start >= limit`` such that ``start..end`` fits; ``end`` if not even one layer does."""
        start = end
        while start > limit and self.bytes(start - 1, end) <= budget:
            start -= 1
        return min(self._boundaries[bisect_left(self._boundaries, start)], end)


def check_fit(spec: ModelSpec, layers: LayerRange, capacity_mb: float, settings: ElectionSettings) -> None:
    """Check that a device may hold a pinned range. Raises DoesNotFit with the cause, and the MB that are short."""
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


def uncut_note(spec: ModelSpec, stride: Stride) -> str:
    """Return a note for users if the model cannot be split across devices, else ""."""
    if spec.num_layers <= 1 or spec.boundaries(stride)[1:-1]:
        return ""
    return f"{spec.name} cannot be sharded: one device must hold all its layers, and further devices are replicas"


def cut_note(spec: ModelSpec, stride: Stride) -> str:
    """Return a note for users if the model, or a group of its layers, must stay on one device, else ""."""
    return uncut_note(spec, stride) or _tied_note(spec, stride)


def _tied_note(spec: ModelSpec, stride: Stride) -> str:
    piece = max((LayerRange(*ends) for ends in pairwise(spec.boundaries(stride))), key=len)
    if isinstance(stride, int) or len(piece) == 1:
        return ""
    size_mb = math.ceil(spec.weight_bytes(piece) / MB)
    return f"layers {piece} of {spec.name} share a cache or a table, so one device must hold their {size_mb} MB"
