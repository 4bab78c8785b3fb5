"""How many layers fit into a device: budgets in bytes, never rounded up.

Owns the arithmetic from a capacity in MB (2**20 bytes, for weights and KV, without the runtime) to the widest range that
fits at some layer. Embedding counts with layer 0, norm and head with the last layer (`ModelSpec.weight_bytes`). Capacities
that are not positive, or beyond any device, hold nothing; they are data from other devices and must not stop an election.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

from meshd.errors import DoesNotFit
from meshd.models.sizes.experts import PlannedSpec
from meshd.models.sizes.kv_budget import tokens_held
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, Advert, GpuMemory, LayerRange, ModelSpec, NodeId, Stride

RUNTIME_MB: Final = 330  # an engine worker before its first layer (measured: torch and transformers, CPU)
MOST_MB: Final = 1 << 40  # an exabyte: larger claims are bogus
HEADROOM_MB: Final = 256  # what the rest of the device keeps
_UNKNOWN_LAYER_MS: Final = 5.0


def measured_capacity_mb(available_mb: float, runtime_mb: int = RUNTIME_MB) -> int:
    """What a device with this much free memory may use for weights and KV, beside an engine's ``runtime_mb``."""
    return max(0, math.floor(sane_mb(available_mb) - runtime_mb - HEADROOM_MB))


def weight_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """Bytes of weights that this capacity allows: the rest is KV."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(1.0 - settings.kv_reserve, 0.0), 1.0))


def capacity_with(weight_bytes: int, settings: ElectionSettings) -> float:
    """The inverse of `weight_budget`: these bytes with their part of the KV reserve, in MB."""
    return (weight_bytes + 0.5) / max(1.0 - settings.kv_reserve, 0.01) / MB


def lane_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """A whole model of at most this many bytes is taken whole."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(settings.lane_fraction, 0.0), 1.0))


def capacity_for(weight_bytes: int, settings: ElectionSettings) -> int:
    """The smallest capacity in whole MB whose weight budget holds so many bytes."""
    share = min(max(1.0 - settings.kv_reserve, 0.01), 1.0)
    capacity_mb = math.ceil(weight_bytes / share / MB)
    while weight_budget(capacity_mb, settings) < weight_bytes:  # float division may have come out a hair low
        capacity_mb += 1
    return capacity_mb


@dataclass(frozen=True, slots=True)
class Participant:
    """A node as an election sees it. ``layers`` is what it holds or is taking; None: free. See `Capability`."""

    node_id: NodeId
    capacity_mb: float
    layer_ms: float
    layers: LayerRange | None = None
    site: str = ""
    gpus: tuple[GpuMemory, ...] = ()
    ram_mb_per_s: int = 0
    disk_mb: int | None = None
    shares: bool = False  # its memory among models, so it never loads beyond its `budget`

    @classmethod
    def of(cls, advert: Advert) -> Participant:
        can = advert.capability
        return cls(
            advert.node_id,
            can.capacity_mb,
            sane_ms(can.layer_ms_1),
            advert.offer.layers,
            advert.site,
            can.gpus,
            can.ram_mb_per_s,
            can.disk_mb,
        )

    def budget(self, settings: ElectionSettings, table_bytes: int = 0) -> int:
        """The bytes of weights that both its memory and its disk hold, the latter beside a table."""
        return self._on_disk(weight_budget(self.capacity_mb, settings), table_bytes)

    def is_lane(self, sizes: Sizes, settings: ElectionSettings) -> bool:
        """Whether it fits the whole model so easily that it takes it whole. A node's only model may use the KV reserve."""
        budget = self._on_disk(lane_budget(self.capacity_mb, settings), sizes.table_bytes(0))
        if self.shares:
            budget = min(budget, weight_budget(self.capacity_mb, settings))
        return sizes.bytes(0, sizes.num_layers) <= budget

    def _on_disk(self, size_bytes: int, table_bytes: int) -> int:
        return size_bytes if self.disk_mb is None else min(size_bytes, max(self.disk_mb * MB - table_bytes, 0))


def check_fit(spec: ModelSpec, layers: LayerRange, capacity_mb: float, settings: ElectionSettings) -> None:
    """Raises DoesNotFit, by how many MB, for a range that the budget does not hold."""
    if layers.end > spec.num_layers:
        raise DoesNotFit(f"layers {layers} cannot be: {spec.name} has {spec.num_layers} layers (--layers)")
    if not Sizes(spec, settings.stride).allows(layers):
        legal = ", ".join(map(str, spec.boundaries(settings.stride)))
        refusal = f"layers {layers} cannot be: ranges of {spec.name} begin and end at {legal} only (--layers)"
        raise DoesNotFit("; ".join(filter(None, (refusal, _tied_note(spec, settings.stride)))))
    needed_mb = capacity_for(spec.weight_bytes(layers), settings)
    if needed_mb > sane_mb(capacity_mb):
        short_mb = math.ceil(needed_mb - sane_mb(capacity_mb))
        raise DoesNotFit(
            f"layers {layers} of {spec.name} need {needed_mb} MB with room for KV, this device has"
            f" {math.floor(sane_mb(capacity_mb))}: {short_mb} MB short; take fewer layers or raise --capacity-mb"
        )


def uncut_note(spec: ModelSpec, stride: Stride) -> str:
    """What users are told of a model that cannot be cut; empty for any other."""
    if spec.num_layers <= 1 or spec.boundaries(stride)[1:-1]:
        return ""
    return f"{spec.name} runs only whole: one device must hold all its layers, and further devices are replicas"


def cut_note(spec: ModelSpec, stride: Stride) -> str:
    """What users are told of a model that cannot be cut, or of its largest part that cannot; empty for any other."""
    return uncut_note(spec, stride) or _tied_note(spec, stride)


def _tied_note(spec: ModelSpec, stride: Stride) -> str:
    piece = max((LayerRange(*ends) for ends in pairwise(spec.boundaries(stride))), key=len)
    if isinstance(stride, int) or len(piece) == 1:
        return ""
    size_mb = math.ceil(spec.weight_bytes(piece) / MB)
    return f"layers {piece} of {spec.name} share a cache or a table, so one device must hold their {size_mb} MB"


def sane_mb(capacity_mb: float) -> float:
    """Return a claimed capacity, or 0 if it is implausible."""
    return capacity_mb if 0 < capacity_mb <= MOST_MB else 0.0


def sane_ms(layer_ms: float) -> float:
    """Return a positive layer time; an unknown one counts as a slow laptop's."""
    return layer_ms if math.isfinite(layer_ms) and layer_ms > 0.0 else _UNKNOWN_LAYER_MS


class Sizes:
    """Weight bytes of any range of one model in constant time, and how far a budget reaches.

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
        """What a range from ``start`` takes of a disk beside its `bytes`."""
        return 0 if start else self._table_bytes

    def allows(self, layers: LayerRange) -> bool:
        """True when the model may be cut at both ends of ``layers``."""
        return layers.start in self._boundaries and layers.end in self._boundaries

    def bytes(self, start: int, end: int) -> int:
        """Same as `ModelSpec.weight_bytes`."""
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
        room = budget - (self.spec.embed_bytes if start == 0 else 0)
        end = min(limit, bisect_right(self._sums, self._sums[start] + room) - 1)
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
