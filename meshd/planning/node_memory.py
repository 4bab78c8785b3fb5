"""Divides a node's memory among its models, draft models and spares. Running nodes and forecasts use the same rules.

1. Weights and workers come first. The capacity already excludes one worker, and each additional worker is charged to
   the weight budget.
2. A draft model borrows from the rest of that budget (`draft_size`).
3. All remaining memory is KV cache (`divide_memory`), so the KV reserve is only a minimum.
4. A model's spares use part of that model's KV cache memory (`divide_kv`).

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


# --- spares -----------------------------------------------------------------------------------------------------------
# While the disk-backed engines are on standby, the in-memory engine keeps its full context length. Replicated KV caches
# use the memory that its ledger does not claim for sessions and active chats, and its other cached prompts are evicted
# for them. Once a disk-backed engine serves requests, both engines get space for the same number of tokens.
#
# The in-memory engine frees memory only gradually. That is fast enough for replicated KV caches, which grow slowly.
# Weights and KV pools are allocated all at once, so they must exclude the ``occupied_bytes`` that it has not yet freed.

# A KV pool exceeds its sessions' needs by at least this factor, even when memory is short.
MIN_POOL_GROWTH: Final = 1.125
# A token's activations in a forward pass take as much memory as this many hidden states (35 were measured).
WORKING_ROWS: Final = 40
# An engine that runs layers from disk leaves enough memory free of cached weights for a forward pass of this many
# tokens. Reallocating a KV cache needs the same amount.
RESERVED_ROWS: Final = 128
# While disk-backed engines serve sessions, the in-memory engine keeps space to grow its KV cache by this factor.
_POOL_GROWTH_FACTOR: Final = 1.5
# An engine's memory allocation changes in steps of the model's total KV cache memory divided by this number.
_MEMORY_STEPS: Final = 64


@dataclass(frozen=True, slots=True)
class KvUse:
    """One engine's use of KV cache memory.

    ``cost`` is the relative size of one conversation in this engine. ``used_bytes`` were granted to its sessions, and
    ``held_bytes`` also includes its caches. ``needed`` is true for a disk-backed engine that is not on standby, or
    that has a session. ``state_bytes`` is the recurrent state, which is allocated as soon as the engine wakes.
    """

    cost: int
    used_bytes: int = 0
    held_bytes: int = 0
    needed: bool = False
    state_bytes: int = 0
    claimed_bytes: int = 0  # The engine never lends this part of its memory to a disk-backed engine.

    @property
    def serves(self) -> bool:
        return self.needed or self.used_bytes > 0


@dataclass(frozen=True, slots=True)
class CopyReserve:
    """The memory that an engine keeps free of cached data, so that the node can store replicated KV caches.

    The amount depends on the size of the running sessions. The engine computes it itself, because its KV cache grows as
    soon as a prompt arrives, before any other component is notified.
    """

    fixed_bytes: int = 0
    ratio: float = 0.0  # This many bytes are reserved per byte of session KV cache.

    def beside(self, sessions_bytes: int) -> int:
        return self.fixed_bytes + int(self.ratio * sessions_bytes) if sessions_bytes else 0


NO_RESERVE: Final = CopyReserve()


@dataclass(frozen=True, slots=True)
class KvGrant:
    """An engine's allocation of its model's KV cache memory.

    Sessions may use ``kv_bytes``, which determines the context length. If ``space_bytes`` is set, the sessions and all
    evictable data (cached prompts, replicated KV caches and disk-backed weights) must fit into it together. Otherwise
    ``kv_bytes`` is the only limit.
    """

    kv_bytes: int
    space_bytes: int | None = None
    occupied_bytes: int = 0
    reserve: CopyReserve = NO_RESERVE


def divide_kv(
    kv_bytes: int, own: KvUse, from_disk: Sequence[KvUse], working_bytes: int, *, copies: bool
) -> tuple[KvGrant, list[KvGrant]]:
    """Divide a model's KV cache memory between its in-memory engine (``own``) and its disk-backed engines.

    Each disk-backed engine needs an extra ``working_bytes`` while it is awake. ``copies`` says whether the node stores
    replicated KV caches.
    """
    serving = [use for use in from_disk if use.serves]
    shared_bytes = max(kv_bytes - working_bytes * max(1, len(serving)), kv_bytes // 2)
    serving_cost = own.cost + sum(use.cost for use in serving)
    total_cost = sum(use.cost for use in from_disk)
    step_bytes = max(1, kv_bytes // _MEMORY_STEPS)

    def share_of(use: KvUse) -> int:
        return shared_bytes * use.cost // (serving_cost if use.serves else serving_cost + use.cost)

    def margin_of(uses: Sequence[KvUse]) -> int:
        return step_bytes * len(uses) + max((use.state_bytes for use in uses), default=0)

    if serving:
        own_bytes = shared_bytes * own.cost // serving_cost
        # An engine that serves sessions from disk fills all the memory that it is granted with weights, so the
        # in-memory engine then reserves extra space to grow. That starts only after a session has been restored from
        # its replicated KV cache.
        growth = _POOL_GROWTH_FACTOR if any(use.used_bytes for use in serving) else 1
        claim_bytes = min(own_bytes, int(growth * own.held_bytes))
        own_grant = KvGrant(own_bytes)
    else:
        claim_bytes = max(own.claimed_bytes, min(own.held_bytes, own.used_bytes))
        keeping = [use for use in from_disk if use.held_bytes]
        lent_bytes = sum(use.held_bytes for use in keeping) + margin_of(keeping)
        lent_bytes += -lent_bytes % step_bytes
        space_bytes = max(claim_bytes - claim_bytes % step_bytes, shared_bytes - lent_bytes)
        reserve = NO_RESERVE
        if copies:
            reserve = CopyReserve(kv_bytes - shared_bytes + margin_of(from_disk), total_cost / max(1, own.cost))
        own_grant = KvGrant(kv_bytes, space_bytes if lent_bytes else None, reserve=reserve)

    surplus_bytes = max(0, shared_bytes - claim_bytes - sum(map(share_of, serving)))
    surplus_bytes -= surplus_bytes % step_bytes
    spaces = [share_of(use) * use.serves + surplus_bytes * use.cost // total_cost for use in from_disk]
    occupied_bytes = max(0, own.held_bytes + sum(spaces) - shared_bytes)
    occupied_bytes += -occupied_bytes % step_bytes
    return own_grant, [
        KvGrant(share_of(use), space, min(space, occupied_bytes)) for use, space in zip(from_disk, spaces, strict=True)
    ]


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
