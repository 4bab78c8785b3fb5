"""Divides a node's memory among its models, draft models and spares. A running node and every forecast follow these rules.

1. Weights and workers come first. A capacity leaves out one worker, and every further one is paid from the budget for weights.
2. A draft model borrows from what they leave of that budget (`draft_size`).
3. All the rest is the models' KV (`divide_memory`), so the KV reserve is only the least.
4. A model's spares live on that model's KV (`divide_kv`).

The capacity includes the GPUs. `GpuLedger` says how much of them each engine may fill.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from meshd.models.dtypes import GGUF, SAFETENSORS
from meshd.models.sizes.kv_budget import as_stored, kv_bytes_for, token_bytes, tokens_held
from meshd.models.sizes.offload import WORKING_MB, GpuLimit, standing_tokens
from meshd.planning.capacity import weight_budget
from meshd.planning.footprint import Footprint
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, LayerRange, ModelSpec

# --- models -----------------------------------------------------------------------------------------------------------

_RELEASED_RESERVE: Final = 0.2
_RELEASED_GRAIN: Final = 256


@dataclass(frozen=True, slots=True)
class ModelUse:
    """One model's use of a node's memory.

    ``in_memory`` has the range of each engine that runs or starts, the serving one first.
    """

    footprint: Footprint
    in_memory: Sequence[LayerRange] = ()

    @property
    def occupied_bytes(self) -> int:
        return sum(map(self.footprint.size_bytes, self.in_memory))


@dataclass(frozen=True, slots=True)
class MemoryGrants:
    """A node's memory once it is divided. ``kv_bytes`` has the KV of each model that has layers in memory, in their order.

    Weights, workers and borrowers leave ``left_bytes`` of the `budget_bytes`, and ``unused_bytes`` of
    those are not even needed for a whole context of each model.
    """

    left_bytes: int
    unused_bytes: int
    kv_bytes: Sequence[int]


def divide_memory(
    capacity_mb: float, settings: ElectionSettings, models: Sequence[ModelUse], lent_bytes: int = 0
) -> MemoryGrants:
    """Divide a capacity among these models, beside the ``lent_bytes`` of borrowers such as draft models."""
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
    """The KV bytes of each of a device's parts: they share the reserve, and the ``free_bytes`` left of `budget_bytes`.

    Each gets space for equally many tokens, up to its model's context. What remains then goes to all, for parallel answers.
    """
    reserve_bytes = _reserve_bytes(capacity_mb, settings)
    # Weights may overdraw their budget: during a move, or when a further model has lowered it. Then KV pays, up to a limit.
    pool_bytes = max(reserve_bytes + free_bytes, reserve_bytes // 4)
    costs = [token_bytes(spec, layers) for spec, layers in parts]
    needs = [kv_bytes_for(spec, layers, spec.context) for spec, layers in parts]
    shares = [0] * len(parts)
    left = pool_bytes
    cost = sum(costs)
    for i in sorted(range(len(parts)), key=lambda i: parts[i][0].context):
        shares[i] = min(needs[i], left * costs[i] // cost)
        left -= shares[i]
        cost -= costs[i]
    return [share + left * need // max(sum(needs), 1) for share, need in zip(shares, needs, strict=True)]


def released_tokens(spec: ModelSpec, layers: LayerRange, capacity_mb: int, models: int) -> int:
    """The longest session on a node too old to advertise it. Its ``models`` share a fifth of the capacity as KV."""
    kv_bytes = int(capacity_mb * MB * _RELEASED_RESERVE) // models
    tokens = tokens_held(as_stored(spec), layers, kv_bytes * 3 // 4 if spec.dtype in GGUF else kv_bytes)
    if spec.dtype in SAFETENSORS:  # their buffers are rounded up
        tokens -= tokens % _RELEASED_GRAIN
    if spec.dtype in GGUF or spec.dtype in SAFETENSORS:  # their sessions grow by whole steps
        tokens -= _RELEASED_GRAIN
    return max(1, tokens)


# --- draft models -----------------------------------------------------------------------------------------------------

_DRAFT_CONTEXTS: Final = (8192, 4096, 2048)  # the state for more would far outweigh the model itself


@dataclass(frozen=True, slots=True)
class DraftSize:
    """A draft model's memory: ``size_bytes`` in all, with ``kv_bytes`` for ``context`` tokens."""

    context: int
    kv_bytes: int
    size_bytes: int


def draft_size(small: Footprint, most_tokens: int, unused_bytes: int) -> DraftSize:
    """Return the memory for a draft model beside a large one with a context of ``most_tokens``.

    That memory would otherwise hold conversations, so it has the shortest of its contexts unless a longer one fits into
    `MemoryGrants.unused_bytes`.
    """
    spec = small.spec
    sizes = []
    for context in (min(each, most_tokens, spec.context) for each in _DRAFT_CONTEXTS):
        kv_bytes = kv_bytes_for(spec, spec.whole, context)
        sizes.append(DraftSize(context, kv_bytes, small.size_bytes(spec.whole) + kv_bytes))
    return next((size for size in sizes if size.size_bytes <= unused_bytes), sizes[-1])


# --- spares -----------------------------------------------------------------------------------------------------------
# While the engines from the disk only stand by, the node's own keeps its whole context. They keep copies in what its ledger
# does not claim for sessions and live chats, and its other cached prompts give way.
# Once one of them serves, both get space for equally many tokens.
#
# The node's own engine gives way only by and by. Copies may count on that, as they grow slowly. But weights and pools fill their
# space at a stroke, so they leave out the ``occupied_bytes`` that this engine still has of it.

LEAST_GROWTH: Final = 1.125  # a pool keeps so much more than its sessions need, however short memory is
WORKING_ROWS: Final = 40  # hidden states that a row's intermediate results weigh in a pass; 35 were measured
RESERVED_ROWS: Final = 128  # weights from the disk leave space for such a pass; moving a pool takes as much
_GROWTH: Final = 1.5  # of a pool that is enlarged
_STEPS: Final = 64  # spaces change by so small a part of the memory at least


@dataclass(frozen=True, slots=True)
class KvUse:
    """One engine's use of KV cache memory.

    ``cost`` is what a conversation takes in it, in any unit. Its sessions were granted ``used_bytes``, and with all that it
    keeps it occupies ``held_bytes``. One from the disk is ``needed`` while it does not stand by. Its ``state_bytes`` are
    for recurrent layers, and are taken as soon as it wakes.
    """

    cost: int
    used_bytes: int = 0
    held_bytes: int = 0
    needed: bool = False
    state_bytes: int = 0
    claimed_bytes: int = 0  # Its ledger gives none of this memory to a spare.

    @property
    def serves(self) -> bool:
        return self.needed or self.used_bytes > 0


@dataclass(frozen=True, slots=True)
class CopyReserve:
    """The memory that an engine's caches leave free, so that other engines can keep copies of its running sessions.

    The engine works it out itself, because its pool grows at a stroke when a prompt arrives, before anybody else knows of that.
    """

    fixed_bytes: int = 0
    ratio: float = 0.0  # to the bytes of its sessions

    def beside(self, sessions_bytes: int) -> int:
        return self.fixed_bytes + int(self.ratio * sessions_bytes) if sessions_bytes else 0


NO_RESERVE: Final = CopyReserve()


@dataclass(frozen=True, slots=True)
class KvGrant:
    """An engine's part of its model's KV. Its sessions may take ``kv_bytes``, which sets its context.

    Whatever it only keeps because memory is free (cached prompts, copies, weights from the disk) must fit into ``space_bytes``,
    together with the sessions. Without that, ``kv_bytes`` is the only limit.
    """

    kv_bytes: int
    space_bytes: int | None = None
    occupied_bytes: int = 0
    reserve: CopyReserve = NO_RESERVE


def divide_kv(
    kv_bytes: int, own: KvUse, from_disk: Sequence[KvUse], working_bytes: int, *, copies: bool
) -> tuple[KvGrant, list[KvGrant]]:
    """Divide a model's KV cache memory between its in-memory engine (``own``) and its engines ``from_disk``.

    Each engine from the disk takes ``working_bytes`` more while it is awake.

    ``copies``: whether the node keeps any.
    """
    serving = [use for use in from_disk if use.serves]
    shared_bytes = max(kv_bytes - working_bytes * max(1, len(serving)), kv_bytes // 2)
    serving_cost = own.cost + sum(use.cost for use in serving)
    total_cost = sum(use.cost for use in from_disk)
    step_bytes = max(1, kv_bytes // _STEPS)

    def share_of(use: KvUse) -> int:
        return shared_bytes * use.cost // (serving_cost if use.serves else serving_cost + use.cost)

    def margin_of(uses: Sequence[KvUse]) -> int:
        return step_bytes * len(uses) + max((use.state_bytes for use in uses), default=0)

    if serving:
        own_bytes = shared_bytes * own.cost // serving_cost
        # Weights fill whatever they are given, but not before a session has been restored from its copy.
        growth = _GROWTH if any(use.used_bytes for use in serving) else 1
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

_LEAST_SHARE: Final = 0.5  # of what is left, for a model that needs less: it may have several conversations
_METAL: Final = ("MTL", "Metal", "mps")  # how the engines' names for it begin


class GpuLedger:
    """Divides the GPUs among a node's engines, which each know only their own limit.

    ``most_mb`` (``--gpu-mb``) is divided strictly. Without it an engine takes what it finds free. But Metal tells a process only
    of its own memory, and grants more than there is. So there the ledger takes off what the other engines occupy.
    """

    def __init__(self, most_mb: int | None) -> None:
        self._most_mb = most_mb
        self.divided = "the GPU" if most_mb is None else "--gpu-mb"  # for messages
        self._sizes_mb: dict[str, int] = {}  # before any model had to take less
        self._granted: dict[object, dict[str, int]] = {}
        self._occupied: dict[object, dict[str, int]] = {}

    def grant(
        self, owner: object, gpus: Sequence[GpuLimit], spec: ModelSpec, layers: LayerRange
    ) -> tuple[GpuLimit, ...]:
        """Reserve GPU memory for these layers in place of the owner's last grant, and return the limit for each GPU.

        GPUs that other engines fill are left out.
        """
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
        """Return the MB that the owner's engine is expected to use on each granted GPU, unless a text is very long."""
        return self._occupied[owner]

    def release(self, owner: object) -> None:
        """Release the GPU memory that was granted to an owner whose engine has ended."""
        self._granted.pop(owner, None)
        self._occupied.pop(owner, None)


def _needed_mb(spec: ModelSpec, layers: LayerRange, tokens: int) -> int:
    return (spec.weight_bytes(layers) + kv_bytes_for(spec, layers, tokens)) // MB + WORKING_MB


def _standing_mb(gpu: GpuLimit, spec: ModelSpec, layers: LayerRange) -> int:
    """Return the MB that layers use on a GPU, including the KV cache that their engine always reserves."""
    kv_a_token = kv_bytes_for(spec, layers, spec.context) // max(spec.context, 1)
    tokens = standing_tokens(kv_a_token, spec.context, gpu.size_mb * MB)
    return min(gpu.size_mb, _needed_mb(spec, layers, tokens))
