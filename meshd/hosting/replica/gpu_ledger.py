"""Divides the GPUs among a node's models, whose engines each know only their own limit. Pure.

``--gpu-mb`` is divided strictly. Otherwise an engine takes what it finds free. But Metal tells a process only of its own
memory, and grants more than there is. So there the ledger takes off what the other engines occupy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.models.sizes.offload import WORKING_MB, GpuLimit, standing_tokens
from meshd.vocabulary import MB, LayerRange, ModelSpec

_LEAST_SHARE: Final = 0.5  # of what is left, for a model that needs less: it may have several conversations
_METAL: Final = ("MTL", "Metal", "mps")  # how the engines' names for it begin


class GpuLedger:
    """Who has how much of each GPU, of which all together get ``most_mb``, if that is given."""

    def __init__(self, most_mb: int | None) -> None:
        self._most_mb = most_mb
        self.divided = "the GPU" if most_mb is None else "--gpu-mb"  # for messages
        self._sizes_mb: dict[str, int] = {}  # before any model had to take less
        self._granted: dict[object, dict[str, int]] = {}
        self._occupied: dict[object, dict[str, int]] = {}

    def grant(
        self, owner: object, gpus: Sequence[GpuLimit], spec: ModelSpec, layers: LayerRange
    ) -> tuple[GpuLimit, ...]:
        """The part of ``gpus`` for these layers, in place of the owner's former one. Those that others fill are left out."""
        self.release(owner)
        for gpu in gpus:
            self._sizes_mb[gpu.name] = max(gpu.size_mb, self._sizes_mb.get(gpu.name, 0))
        parts = (replace(gpu, size_mb=self._part_mb(gpu, spec, layers)) for gpu in gpus)
        granted = tuple(part for part in parts if part.size_mb > 0)
        self._granted[owner] = {gpu.name: gpu.size_mb for gpu in granted}
        self._occupied[owner] = {gpu.name: _standing_mb(gpu, spec, layers) for gpu in granted}
        return granted

    def _part_mb(self, gpu: GpuLimit, spec: ModelSpec, layers: LayerRange) -> int:
        left_mb = gpu.size_mb
        if gpu.name.startswith(_METAL):
            occupied_mb = sum(its.get(gpu.name, 0) for its in self._occupied.values())
            left_mb = min(left_mb, self._sizes_mb[gpu.name] - occupied_mb)
        if self._most_mb is None:
            return left_mb
        granted_mb = sum(its.get(gpu.name, 0) for its in self._granted.values())
        left_mb = min(left_mb, self._most_mb - granted_mb)
        wanted_mb = max(_needed_mb(spec, layers, spec.context), int(_LEAST_SHARE * left_mb))
        return min(left_mb, wanted_mb)

    def occupied_mb(self, owner: object) -> Mapping[str, int]:
        """What the owner's engine is expected to fill of each GPU that it was granted, unless a text is very long."""
        return self._occupied[owner]

    def release(self, owner: object) -> None:
        """Its engine has ended."""
        self._granted.pop(owner, None)
        self._occupied.pop(owner, None)


def _needed_mb(spec: ModelSpec, layers: LayerRange, tokens: int) -> int:
    return (spec.weight_bytes(layers) + kv_bytes_for(spec, layers, tokens)) // MB + WORKING_MB


def _standing_mb(gpu: GpuLimit, spec: ModelSpec, layers: LayerRange) -> int:
    """What layers take of a GPU, with the KV for which their engine always leaves room."""
    token_bytes = kv_bytes_for(spec, layers, spec.context) // max(spec.context, 1)
    tokens = standing_tokens(token_bytes, spec.context, gpu.size_mb * MB)
    return min(gpu.size_mb, _needed_mb(spec, layers, tokens))
