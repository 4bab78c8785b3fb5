"""Describes how each architecture accepts image embeddings. meshd rejects images for any other architecture."""

from __future__ import annotations

from typing import Final

from meshd.models.gguf.architectures import Metadata, listed

_SURVEYED: Final = ("qwen2vl", "lfm2", "lfm2moe", "llama4", "muse-glimmer", "gemma4")
"""The architectures that support images although they are not in the main architecture table.

They accept image embeddings just like token embeddings, apart from the factor that `image_embedding_scale` returns.
"""

_MROPE_PROJECTOR_TYPES: Final = ("qwen2vl_merger", "qwen2.5vl_merger", "qwen3vl_merger", "qwen2.5o")


def uses_mrope(metadata: Metadata) -> bool:
    """Return whether the model encodes each patch's position within the image (M-RoPE)."""
    return any(metadata.get(f"{metadata['general.architecture']}.rope.dimension_sections") or ())


def image_embedding_scale(metadata: Metadata) -> float:
    """Return the factor by which image embeddings are scaled before they enter a stage."""
    name = metadata["general.architecture"]
    if listed(metadata):  # Stages of these architectures expect embeddings that are already scaled.
        return float(metadata.get(f"{name}.embedding_scale") or 1.0)
    # llama.cpp treats all of this model's inputs as token embeddings, which Gemma multiplies by the square root of the
    # hidden size. Image embeddings must not be scaled, so they are divided by that factor first.
    return float(metadata[f"{name}.embedding_length"] ** -0.5) if name == "gemma4" else 1.0


def why_no_images(metadata: Metadata, projector_type: str | None) -> str:
    """Return why a model cannot use this type of vision projector, or "" if it can."""
    name = metadata["general.architecture"]
    if listed(metadata) is None and name not in _SURVEYED:
        return f"meshd cannot give images to this model of the architecture {name!r} yet"
    if uses_mrope(metadata) and projector_type not in _MROPE_PROJECTOR_TYPES:
        return f"meshd cannot place the rows of a projector of type {projector_type!r} yet"
    return ""
