"""A node's memory: what its models take, and how they share the rest as KV. Pure.

A capacity leaves out one worker. Every further one is paid from the budget for weights. All that weights and workers do not take
serves KV, so the reserve is only the least.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshd.models.sizes.kv_budget import kv_bytes_for, token_bytes
from meshd.planning.capacity import weight_budget
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, LayerRange, ModelSpec, Stride


@dataclass(frozen=True, slots=True)
class Footprint:
    """What a model takes on a node. Its worker runs only while the node holds layers."""

    spec: ModelSpec
    stride: Stride = 1
    worker_bytes: int = 0

    def size_bytes(self, layers: LayerRange) -> int:
        return self.spec.weight_bytes(layers) + self.worker_bytes


def budget_bytes(capacity_mb: float, settings: ElectionSettings, models: Sequence[Footprint]) -> int:
    """What the weights and workers of these models may take on a device."""
    first_worker = min((each.worker_bytes for each in models if each.worker_bytes), default=0)
    return weight_budget(capacity_mb, settings) + first_worker


def unused_bytes(
    capacity_mb: float, settings: ElectionSettings, free_bytes: int, parts: Sequence[tuple[ModelSpec, LayerRange]]
) -> int:
    """How much of ``free_bytes`` the parts do not need for a whole context each. The arguments are those of `kv_shares`."""
    pool_bytes = int(capacity_mb * MB) - weight_budget(capacity_mb, settings) + free_bytes
    return min(free_bytes, pool_bytes - sum(kv_bytes_for(spec, layers, spec.context) for spec, layers in parts))


def kv_shares(
    capacity_mb: float, settings: ElectionSettings, free_bytes: int, parts: Sequence[tuple[ModelSpec, LayerRange]]
) -> list[int]:
    """The KV bytes of each of a device's parts: they share the reserve, and the ``free_bytes`` left of `budget_bytes`.

    Each gets room for equally many tokens, up to its model's context. What remains then goes to all, for parallel answers.
    """
    reserve_bytes = int(capacity_mb * MB) - weight_budget(capacity_mb, settings)
    # Weights may overdraw their budget: during a move, or when a further model has lowered it. Then KV pays, up to a limit.
    pool_bytes = max(reserve_bytes + free_bytes, reserve_bytes // 4)
    costs = [token_bytes(spec, layers) for spec, layers in parts]
    needs = [kv_bytes_for(spec, layers, spec.context) for spec, layers in parts]
    shares, left, cost = [0] * len(parts), pool_bytes, sum(costs)
    for i in sorted(range(len(parts)), key=lambda i: parts[i][0].context):
        shares[i] = min(needs[i], left * costs[i] // cost)
        left, cost = left - shares[i], cost - costs[i]
    return [share + left * need // max(sum(needs), 1) for share, need in zip(shares, needs, strict=True)]
