"""How each architecture takes picture embeddings; meshd refuses pictures where it does not know how. Pure."""

from __future__ import annotations

from typing import Final

from meshd.models.gguf.architectures import Metadata, listed

_SURVEYED: Final = ("qwen2vl", "lfm2", "lfm2moe", "llama4", "muse-glimmer", "gemma4")
"""Architectures beyond the table whose graphs take a picture's rows as they take embeddings, except for `picture_scale`."""

_ON_A_GRID: Final = ("qwen2vl_merger", "qwen2.5vl_merger", "qwen3vl_merger", "qwen2.5o")


def has_grid(metadata: Metadata) -> bool:
    """Whether the model rotates a picture's rows by their place in it (M-RoPE)."""
    return any(metadata.get(f"{metadata['general.architecture']}.rope.dimension_sections") or ())


def picture_scale(metadata: Metadata) -> float:
    """Return the factor that scales a projector's picture embeddings to a stage's input."""
    name = metadata["general.architecture"]
    if listed(metadata):  # its stages take rows that are scaled already
        return float(metadata.get(f"{name}.embedding_scale") or 1.0)
    # The library takes every row for a token's, and Gemma scales only those.
    return float(metadata[f"{name}.embedding_length"] ** -0.5) if name == "gemma4" else 1.0


def why_no_pictures(metadata: Metadata, projector_type: str | None) -> str:
    """Return why a model cannot take the rows of such a projector; "" if it can."""
    name = metadata["general.architecture"]
    if listed(metadata) is None and name not in _SURVEYED:
        return f"meshd cannot give images to this model of the architecture {name!r} yet"
    if has_grid(metadata) and projector_type not in _ON_A_GRID:
        return f"meshd cannot place the rows of a projector of type {projector_type!r} yet"
    return ""
