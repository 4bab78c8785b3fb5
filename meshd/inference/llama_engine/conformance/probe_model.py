"""A tiny model with random weights, on which the conformance check tries a library."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.weights.slices import GgufSlice, without_tokenizer
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part

LAYERS: Final = 2
HEAD_WIDTH: Final = 64
WIDTH: Final = 2 * HEAD_WIDTH
VOCABULARY: Final = 32
_MATRICES: Final = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")


def probe_model(folder: Path, *, windowed: bool = False) -> GgufSlice:
    """Return a Llama, or with ``windowed`` a Gemma 2 whose first layer has a sliding window of 16 tokens."""
    name = "gemma2" if windowed else "llama"
    norms = ["attn_norm", "ffn_norm"]
    counts = {
        "block_count": LAYERS,
        "context_length": 256,
        "embedding_length": WIDTH,
        "feed_forward_length": WIDTH,
        "attention.head_count": WIDTH // HEAD_WIDTH,
    }
    if windowed:
        norms += ["post_attention_norm", "post_ffw_norm"]
        counts["attention.sliding_window"] = 16
    shapes: dict[str, tuple[int, ...]] = {"token_embd": (VOCABULARY, WIDTH), "output_norm": (WIDTH,)}
    for layer in range(LAYERS):
        shapes |= {f"blk.{layer}.{role}": (WIDTH,) for role in norms}
        shapes |= {f"blk.{layer}.{role}": (WIDTH, WIDTH) for role in _MATRICES}
    parts = [
        Part(f"{tensor}.weight", TYPES["F32"], shape, partial(iter, (_weights(tensor, shape).tobytes(),)))
        for tensor, shape in shapes.items()
    ]
    metadata: dict[str, tuple[str, Any]] = {
        "general.architecture": ("STRING", name),
        f"{name}.attention.layer_norm_rms_epsilon": ("FLOAT32", 1e-5),
        **{f"{name}.{key}": ("UINT32", count) for key, count in counts.items()},
    }
    return GgufSlice(folder, metadata | without_tokenizer(name, parts), parts)


def embedding_table() -> Array:
    """Return the model's token embeddings as ``[VOCABULARY, WIDTH]``."""
    return _weights("token_embd", (VOCABULARY, WIDTH))


def _weights(tensor: str, shape: tuple[int, ...]) -> Array:
    values = np.random.default_rng(list(tensor.encode())).standard_normal(shape, np.float32) / np.float32(WIDTH**0.5)
    return values + np.float32(1) if len(shape) == 1 else values
