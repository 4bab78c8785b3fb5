"""Divides ``--gpu-mb`` among a node's models, whose engines each know only their own limit. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.models.kv_budget import kv_bytes_for
from meshd.models.offload import WORKING_MB, GpuLimit
from meshd.vocabulary import MB, LayerRange, ModelSpec

_LEAST_SHARE: Final = 0.5  # of what is left, for a model that needs less: it may have several conversations


class GpuLedger:
    """Who has how much of each GPU's ``most_mb``. Without that limit, each engine takes what it finds free."""

    def __init__(self, most_mb: int | None) -> None:
        self._most_mb = most_mb
        self._granted: dict[object, tuple[GpuLimit, ...]] = {}

    def grant(
        self, owner: object, gpus: Sequence[GpuLimit], spec: ModelSpec, layers: LayerRange
    ) -> tuple[GpuLimit, ...]:
        """The part of ``gpus`` for these layers, in place of the owner's former one. Those that others fill are left out."""
        if self._most_mb is None:
            return tuple(gpus)
        self.release(owner)
        needed_mb = (spec.weight_bytes(layers) + kv_bytes_for(spec, layers, spec.context)) // MB + WORKING_MB
        granted = []
        for gpu in gpus:
            taken_mb = sum(each.size_mb for its in self._granted.values() for each in its if each.name == gpu.name)
            left_mb = min(gpu.size_mb, self._most_mb - taken_mb)
            wanted_mb = max(needed_mb, int(_LEAST_SHARE * left_mb))
            if left_mb > 0:
                granted.append(GpuLimit(gpu.name, min(left_mb, wanted_mb)))
        self._granted[owner] = tuple(granted)
        return self._granted[owner]

    def release(self, owner: object) -> None:
        """Its engine has ended."""
        self._granted.pop(owner, None)
