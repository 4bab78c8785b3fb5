"""Divides a node's memory among its models, draft models and spares. Running nodes and forecasts use the same rules.

1. Weights and workers come first. The capacity already excludes one worker, and each additional worker is charged to
   the weight budget.
2. A draft model borrows from the rest of that budget (`draft_size`).
3. All remaining memory is KV cache (`divide_memory`), so the KV reserve is only a minimum.
4. A model's spares use part of that model's KV cache memory (`spare_memory.py`).

The capacity includes GPU memory. `GpuLedger` decides how much of it each engine may use.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from meshd.models.dtypes import GGUF, SAFETENSORS
from meshd.models.sizes.kv_budget import as_stored, kv_bytes_for, token_bytes, tokens_held
from meshd.models.sizes.offload import WORKING_MB, GpuLimit, reserved_kv_tokens
from meshd.planning.capacity import weight_budget
from meshd.planning.footprint import Footprint
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, LayerRange, ModelSpec

# --- models -----------------------------------------------------------------------------------------------------------

# A KV pool exceeds its sessions' needs by at least this factor, even when memory is short.
MIN_POOL_GROWTH: Final = 1.125
_LEGACY_KV_RESERVE_FRACTION: Final = 0.2
_LEGACY_KV_STEP_TOKENS: Final = 256


@dataclass(frozen=True, slots=True)
class ModelUse:
    """One model's use of a node's memory.

    ``in_memory`` lists the layer range of each engine that is running or starting. The serving engine comes first.
    """

    footprint: Footprint
    in_memory: Sequence[LayerRange] = ()

    @property
    def occupied_bytes(self) -> int:
        return sum(map(self.footprint.size_bytes, self.in_memory))


@dataclass(frozen=True, slots=True)
class MemoryGrants:
    """The result of dividing a node's memory. ``kv_bytes`` lists the KV cache size of each loaded model, in order.

    ``left_bytes`` is the part of `budget_bytes` that remains after weights, workers and draft models. ``unused_bytes``
    is the part of that which remains after a full context for each model.
    """

    left_bytes: int
    unused_bytes: int
    kv_bytes: Sequence[int]


def divide_memory(
    capacity_mb: float, settings: ElectionSettings, models: Sequence[ModelUse], lent_bytes: int = 0
) -> MemoryGrants:
    """Divide a node's memory among the weights and KV caches of ``models``.

    ``lent_bytes`` is the memory already used for other purposes, such as draft models, and is subtracted first.
    """
    budget = budget_bytes(capacity_mb, settings, [each.footprint for each in models])
    left_bytes = budget - lent_bytes - sum(each.occupied_bytes for each in models)
    parts = [(each.footprint.spec, each.in_memory[0]) for each in models if each.in_memory]
    needed_bytes = sum(kv_bytes_for(spec, layers, spec.context) for spec, layers in parts)
    unused_bytes = left_bytes - max(needed_bytes - _reserve_bytes(capacity_mb, settings), 0)
    return MemoryGrants(left_bytes, unused_bytes, kv_shares(capacity_mb, settings, left_bytes, parts))


def budget_bytes(capacity_mb: float, settings: ElectionSettings, models: Sequence[Footprint]) -> int:
    """Return the bytes that the weights and workers of these models may use on a device."""
    first_worker = min((each.worker_bytes for each in models if each.worker_bytes), default=0)
    return weight_budget(capacity_mb, settings) + first_worker


def _reserve_bytes(capacity_mb: float, settings: ElectionSettings) -> int:
    return int(capacity_mb * MB) - weight_budget(capacity_mb, settings)


def kv_shares(
    capacity_mb: float, settings: ElectionSettings, free_bytes: int, parts: Sequence[tuple[ModelSpec, LayerRange]]
) -> list[int]:
    """Return the KV cache bytes of each shard on a device.

    The shards share the KV reserve and the ``free_bytes`` left of `budget_bytes`. Each gets space for the same number
    of tokens, up to its model's context length. Any remainder is divided among all of them for concurrent requests.
    """
    reserve_bytes = _reserve_bytes(capacity_mb, settings)
    # Weights may exceed their budget while the node switches to another layer range, or after adding a model has
    # lowered the budget. The KV cache then shrinks, but keeps at least a quarter of its reserved memory.
    pool_bytes = max(reserve_bytes + free_bytes, reserve_bytes // 4)
    costs = [token_bytes(spec, layers) for spec, layers in parts]
    needs = [kv_bytes_for(spec, layers, spec.context, bounded_log=False) for spec, layers in parts]
    shares = [0] * len(parts)
    left = pool_bytes
    cost = sum(costs)
    for i in sorted(range(len(parts)), key=lambda i: parts[i][0].context):
        shares[i] = min(needs[i], left * costs[i] // cost)
        left -= shares[i]
        cost -= costs[i]
    return [share + left * need // max(sum(needs), 1) for share, need in zip(shares, needs, strict=True)]


def legacy_context_limit(spec: ModelSpec, layers: LayerRange, capacity_mb: int, models: int) -> int:
    """Estimate the maximum context length of a peer whose meshd version is too old to advertise it.

    Such a peer uses 20% of its capacity as KV cache, divided evenly among its ``models``.
    """
    kv_bytes = int(capacity_mb * MB * _LEGACY_KV_RESERVE_FRACTION) // models
    tokens = tokens_held(
        as_stored(spec), layers, kv_bytes * 3 // 4 if spec.dtype in GGUF else kv_bytes, bounded_log=False
    )
    # Older nodes round their KV cache buffers up to a multiple of the step size, so only whole steps are usable.
    if spec.dtype in SAFETENSORS:
        tokens -= tokens % _LEGACY_KV_STEP_TOKENS
    # Older nodes grow a session's KV cache in fixed steps, so one step is left as headroom.
    if spec.dtype in GGUF or spec.dtype in SAFETENSORS:
        tokens -= _LEGACY_KV_STEP_TOKENS
    return max(1, tokens)


# --- draft models -----------------------------------------------------------------------------------------------------

# A draft model gets one of these context lengths. The KV cache of a longer context would be far larger than its
# weights.
_DRAFT_CONTEXTS: Final = (8192, 4096, 2048)


@dataclass(frozen=True, slots=True)
class DraftSize:
    """A draft model's memory: ``size_bytes`` in all, with ``kv_bytes`` for ``context`` tokens."""

    context: int
    kv_bytes: int
    size_bytes: int


def draft_size(small: Footprint, most_tokens: int, unused_bytes: int) -> DraftSize:
    """Return the memory for a draft model whose target model has a context of ``most_tokens``.

    This memory would otherwise be KV cache, so the draft model gets the shortest context unless a longer one fits into
    `MemoryGrants.unused_bytes`.
    """
    spec = small.spec
    sizes = []
    for context in (min(each, most_tokens, spec.context) for each in _DRAFT_CONTEXTS):
        kv_bytes = kv_bytes_for(spec, spec.whole, context)
        sizes.append(DraftSize(context, kv_bytes, small.size_bytes(spec.whole) + kv_bytes))
    return next((size for size in sizes if size.size_bytes <= unused_bytes), sizes[-1])


# --- GPUs -------------------------------------------------------------------------------------------------------------

# A model gets at least this fraction of the remaining GPU memory, because it may serve several conversations.
_MIN_GPU_FRACTION: Final = 0.5
_METAL_PREFIXES: Final = ("MTL", "Metal", "mps")  # The engines' names for Metal devices start with these prefixes.


class GpuLedger:
    """Divides GPU memory among a node's engines, each of which knows only its own limit.

    ``most_mb`` (``--gpu-mb``) is a strict total. If it is None, an engine uses whatever memory is free. Metal reports
    only the calling process's usage and overcommits, so on Metal the ledger subtracts the other engines' usage.
    """

    def __init__(self, most_mb: int | None) -> None:
        self._most_mb = most_mb
        self.divided = "the GPU" if most_mb is None else "--gpu-mb"  # Messages use this name for the limit.
        # This is the largest size seen for each GPU, before any model's limit was reduced.
        self._sizes_mb: dict[str, int] = {}
        self._granted: dict[object, dict[str, int]] = {}
        self._occupied: dict[object, dict[str, int]] = {}

    def grant(
        self, owner: object, gpus: Sequence[GpuLimit], spec: ModelSpec, layers: LayerRange
    ) -> tuple[GpuLimit, ...]:
        """Reserve GPU memory for these layers, and return the resulting limit for each GPU.

        This replaces any earlier reservation by ``owner``. GPUs that other engines have already filled are omitted.
        """
        self.release(owner)
        for gpu in gpus:
            self._sizes_mb[gpu.name] = max(gpu.size_mb, self._sizes_mb.get(gpu.name, 0))
        parts = (replace(gpu, size_mb=self._part_mb(gpu, spec, layers)) for gpu in gpus)
        granted = tuple(part for part in parts if part.size_mb > 0)
        self._granted[owner] = {gpu.name: gpu.size_mb for gpu in granted}
        self._occupied[owner] = {gpu.name: _baseline_gpu_mb(gpu, spec, layers) for gpu in granted}
        return granted

    def _part_mb(self, gpu: GpuLimit, spec: ModelSpec, layers: LayerRange) -> int:
        left_mb = gpu.size_mb
        if gpu.name.startswith(_METAL_PREFIXES):
            occupied_mb = sum(its.get(gpu.name, 0) for its in self._occupied.values())
            left_mb = min(left_mb, self._sizes_mb[gpu.name] - occupied_mb)
        if self._most_mb is None:
            return left_mb
        granted_mb = sum(its.get(gpu.name, 0) for its in self._granted.values())
        left_mb = min(left_mb, self._most_mb - granted_mb)
        wanted_mb = max(_needed_mb(spec, layers, spec.context), int(_MIN_GPU_FRACTION * left_mb))
        return min(left_mb, wanted_mb)

    def occupied_mb(self, owner: object) -> Mapping[str, int]:
        """Return the MB that the owner's engine is expected to use on each granted GPU, except for very long contexts."""
        return self._occupied[owner]

    def release(self, owner: object) -> None:
        """Release the GPU memory that was granted to an owner whose engine has exited."""
        self._granted.pop(owner, None)
        self._occupied.pop(owner, None)


def _needed_mb(spec: ModelSpec, layers: LayerRange, tokens: int) -> int:
    return (spec.weight_bytes(layers) + kv_bytes_for(spec, layers, tokens)) // MB + WORKING_MB


def _baseline_gpu_mb(gpu: GpuLimit, spec: ModelSpec, layers: LayerRange) -> int:
    """Return the MB that layers use on a GPU, including the KV cache that their engine always reserves."""
    kv_a_token = kv_bytes_for(spec, layers, spec.context) // max(spec.context, 1)
    tokens = reserved_kv_tokens(kv_a_token, spec.context, gpu.size_mb * MB)
    return min(gpu.size_mb, _needed_mb(spec, layers, tokens))
