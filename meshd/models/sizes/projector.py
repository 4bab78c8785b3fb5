"""The memory that a model's projector takes (`sidecars.PROJECTOR`). The nodes that hold the first layer run it. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from meshd.models.formats.manifest import Manifest
from meshd.vocabulary import MB, ModelSpec

PROCESS_BYTES: Final = 192 * MB  # of the encoder, beside its weights
_CACHED_ROWS: Final = 16384


def with_projector(manifest: Manifest) -> ModelSpec:
    """The model's sizes for planning: the memory of its projector counts with the first layer."""
    spec, record = manifest.spec, manifest.projector
    if record is None:
        return spec
    first = spec.layer_bytes[0] + record.size_bytes + PROCESS_BYTES + picture_cache_bytes(spec)
    return replace(spec, layer_bytes=(first, *spec.layer_bytes[1:]))


def picture_cache_bytes(spec: ModelSpec) -> int:
    """Return the picture cache's size in bytes: a long conversation's embeddings, plus one unencoded picture's pixels."""
    return 4 * spec.hidden_size * min(spec.context, _CACHED_ROWS) + 16 * MB
