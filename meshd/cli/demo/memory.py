"""Chooses the memory sizes of the demo's nodes, from which they elect their layers. This module is pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.planning.capacity import capacity_for, fractions_for
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB

# A node has KV memory for this many requests, because a survivor also holds the lost node's cache and a replicated one.
_KV_REQUESTS: Final = 3


@dataclass(frozen=True, slots=True)
class DemoMemory:
    """Memory sizes for ``model``, under ``settings`` that leave enough for the KV cache. ``flags`` give a node those."""

    model: Footprint
    settings: ElectionSettings
    flags: tuple[str, ...] = ()

    @classmethod
    def of(cls, model: Footprint, tokens: int) -> DemoMemory:
        """Return the sizes for requests of ``tokens``. Only long requests need other settings than the defaults."""
        spec = model.spec
        kv_bytes = _KV_REQUESTS * kv_bytes_for(spec, spec.whole, min(tokens, spec.context))
        if (fractions := fractions_for(model.weight_bytes, kv_bytes)) is None:
            return cls(model, ElectionSettings())
        reserve, lane = fractions
        flags = "--kv-reserve", str(reserve), "--lane-fraction", str(lane)
        return cls(model, ElectionSettings(kv_reserve=reserve, lane_fraction=lane), flags)

    @property
    def whole_mb(self) -> int:
        """The memory of a node that loads the whole model."""
        return math.ceil(self.model.weight_bytes / self.settings.lane_fraction / MB) + 1

    def shards_mb(self, count: int) -> list[int]:
        """Return ``count`` sizes of which any two hold the model, but none alone. It is empty if there are none."""
        spec, whole_bytes = self.model.spec, self.model.weight_bytes
        sizes = Sizes(spec, self.model.stride)
        cuts = spec.boundaries(self.model.stride)[1:-1]
        half_bytes = min(
            (max(sizes.bytes(0, at), sizes.bytes(at, spec.num_layers)) for at in cuts), default=whole_bytes
        )
        steps = (half_bytes + (whole_bytes - half_bytes) * step // (2 * count) for step in range(count, 0, -1))
        found = [capacity_for(size_bytes, self.settings) for size_bytes in steps]
        return found if found[0] < capacity_for(whole_bytes, self.settings) else []

    def room_mb(self, count: int) -> dict[str, int]:
        """Return each node's size. The first holds the whole model, and so do the others if they cannot share it."""
        others = self.shards_mb(count - 1) if count > 2 else []
        sizes = [self.whole_mb, *(others or (self.whole_mb * (10 + step) // 10 for step in range(1, count)))]
        return {f"n{number}": size_mb for number, size_mb in enumerate(sizes, 1)}
