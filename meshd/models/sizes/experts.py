"""Computes how many weight bytes a token reads in a mixture-of-experts (MoE) model.

The results follow from the tensor shapes and the config. The digest covers both, so every node computes the same
values, whichever version stored the model.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from meshd.vocabulary import F16, LayerRange, ModelSpec

# This matches routed expert tensors, as in llama.cpp.
_ROUTED: Final = re.compile(r"blk\.([0-9]{1,4})\.ffn_(?:up|down|gate|gate_up)_(?:ch)?exps\.")


@dataclass(frozen=True, slots=True)
class Experts:
    """The size in bytes of each layer's expert tensors, and the fraction of them that one token reads."""

    tensor_bytes: tuple[tuple[int, ...], ...]
    used_shares: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class PlannedSpec(ModelSpec):
    """A model spec extended with planning data that manifests do not store."""

    experts: Experts | None = field(default=None, kw_only=True)
    # An n-gram embedding table of this size stays on disk, from where the first pipeline stage reads it.
    table_bytes: int = field(default=0, kw_only=True)
    kv_type: str = field(default=F16, kw_only=True)

    def stored_bytes(self, layers: LayerRange) -> int:
        return self.weight_bytes(layers) + (0 if layers.start else self.table_bytes)


def spec_fields(spec: ModelSpec) -> dict[str, Any]:
    """Return the fields of a spec that are saved in a manifest."""
    return {each.name: getattr(spec, each.name) for each in fields(ModelSpec)}


def with_experts(spec: ModelSpec, experts: Experts | None) -> ModelSpec:
    """Return the spec with the sizes of its experts added, if the model has any."""
    if experts is None:
        return spec
    if isinstance(spec, PlannedSpec):
        return replace(spec, experts=experts)
    return PlannedSpec(**spec_fields(spec), experts=experts)


def has_experts(spec: ModelSpec) -> bool:
    """Return whether the spec describes a mixture-of-experts model."""
    return isinstance(spec, PlannedSpec) and spec.experts is not None


def with_table(spec: ModelSpec, table_bytes: int) -> ModelSpec:
    """Return the spec with ``table_bytes`` subtracted from the embedding's memory, for a lookup table that stays on disk."""
    planned = spec if isinstance(spec, PlannedSpec) else PlannedSpec(**spec_fields(spec))
    head_bytes = spec.head_bytes - table_bytes if spec.tied else spec.head_bytes
    return replace(planned, embed_bytes=spec.embed_bytes - table_bytes, head_bytes=head_bytes, table_bytes=table_bytes)


def experts_in(spec: ModelSpec, metadata: Mapping[str, Any], shapes: Mapping[str, Sequence[int]]) -> Experts | None:
    """Return the expert sizes of a stored GGUF, or None for a dense model. ``shapes`` are measured in bytes."""
    sizes: list[list[int]] = [[] for _ in range(spec.num_layers)]
    for name, shape in sorted(shapes.items()):
        found = _ROUTED.match(name)
        if found and int(found[1]) < spec.num_layers:
            sizes[int(found[1])].append(math.prod(shape))
    if not any(sizes):
        return None
    shares = tuple(_active_expert_fraction(metadata, layer) for layer in range(spec.num_layers))
    return Experts(tuple(map(tuple, sizes)), shares)


def _active_expert_fraction(metadata: Mapping[str, Any], layer: int) -> float:
    """Return the fraction of a layer's experts that a token activates, or 1 if the metadata does not say."""
    name = metadata["general.architecture"]
    count = metadata.get(f"{name}.expert_count")
    used = metadata.get(f"{name}.expert_used_count")
    if isinstance(used, list) and layer < len(used):
        used = used[layer]
    if isinstance(used, int) and isinstance(count, int) and 0 < used <= count:
        return used / count
    return 1.0


def experts_of(spec: ModelSpec) -> Experts:
    """Return a model's expert sizes. For a dense model, every layer's list is empty."""
    if isinstance(spec, PlannedSpec) and spec.experts is not None:
        return spec.experts
    return Experts(((),) * spec.num_layers, (1.0,) * spec.num_layers)


def expert_bytes(spec: ModelSpec) -> tuple[int, ...]:
    """Return the size in bytes of each layer's routed experts."""
    return tuple(map(sum, experts_of(spec).tensor_bytes))


def missed_share(spec: ModelSpec, layers: LayerRange, kept_bytes: int) -> float:
    """Return the fraction of a token's weight reads that go to the disk if ``kept_bytes`` stay in memory.

    The weights that every token needs are kept first.
    """
    experts = experts_of(spec)
    routed = expert_bytes(spec)
    numbers = range(layers.start, layers.end)
    all_routed = sum(routed[layer] for layer in numbers)
    used_routed = sum(routed[layer] * experts.used_shares[layer] for layer in numbers)
    total = max(1, read_bytes(spec, layers))
    kept_dense = min(kept_bytes, total - used_routed)
    hit_share = min(1.0, (kept_bytes - kept_dense) / max(1, all_routed))
    return max(0.0, 1.0 - (kept_dense + hit_share * used_routed) / total)


def read_bytes(spec: ModelSpec, layers: LayerRange) -> int:
    """Return how many bytes of weights are read to compute one token in ``layers``.

    The output head is included if the range ends at the last layer. The embedding table is not, because a token reads
    only one row of it.
    """
    experts = experts_of(spec)
    total = spec.head_bytes if layers.end == spec.num_layers else 0
    for layer in range(layers.start, min(layers.end, spec.num_layers)):
        routed = sum(experts.tensor_bytes[layer])
        total += spec.layer_bytes[layer] - routed + math.ceil(routed * experts.used_shares[layer])
    return total
