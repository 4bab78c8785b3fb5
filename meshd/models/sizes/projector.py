"""Computes the memory needed for a model's vision projector, which runs on the nodes that hold the first layer."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from meshd.models.formats.manifest import Manifest
from meshd.vocabulary import MB, ModelSpec

PROCESS_BYTES: Final = 192 * MB  # The vision encoder's process needs this much memory besides its weights.
# The image cache holds the embeddings of at most this many image tokens.
_CACHED_ROWS: Final = 16384


def with_projector(manifest: Manifest) -> ModelSpec:
    """Return the model's spec for planning, with the projector's memory added to the first layer."""
    spec, record = manifest.spec, manifest.projector
    if record is None:
        return spec
    first = spec.layer_bytes[0] + record.size_bytes + PROCESS_BYTES + image_cache_bytes(spec)
    return replace(spec, layer_bytes=(first, *spec.layer_bytes[1:]))


def image_cache_bytes(spec: ModelSpec) -> int:
    """Return the image cache's size in bytes: a long conversation's embeddings, plus the pixels of one raw image."""
    return 4 * spec.hidden_size * min(spec.context, _CACHED_ROWS) + 16 * MB
