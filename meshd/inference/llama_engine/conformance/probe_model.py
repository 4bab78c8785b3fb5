"""Tiny models with random weights, one for each kind of cache, on which the conformance check tries a library."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.weights.slices import GgufSlice, without_tokenizer
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part

LAYERS: Final = 2
HEAD_WIDTH: Final = 64
WIDTH: Final = 2 * HEAD_WIDTH
VOCABULARY: Final = 32

# These architectures have a plain KV cache, a sliding window of 16 tokens in the first layer, a gated delta rule in the
# first layer, and only Mamba layers.
PLAIN, WINDOWED, HYBRID, RECURRENT = "llama", "gemma2", "qwen35", "mamba2"

_Shapes: TypeAlias = dict[str, tuple[int, ...]]
_HEADS: Final = WIDTH // HEAD_WIDTH
_TAPS: Final = 4  # A recurrent layer's convolution spans this many tokens.


def _named(shape: tuple[int, ...], *roles: str) -> _Shapes:
    return {f"{role}.weight": shape for role in roles}


_ATTENTION: Final = _named((WIDTH, WIDTH), "attn_q", "attn_k", "attn_v", "attn_output")
_FFN: Final = _named((WIDTH, WIDTH), "ffn_gate", "ffn_up", "ffn_down")
_LLAMA: Final = _named((WIDTH,), "attn_norm", "ffn_norm") | _ATTENTION | _FFN
_GEMMA: Final = _LLAMA | _named((WIDTH,), "post_attention_norm", "post_ffw_norm")
_QWEN: Final = _named((WIDTH,), "attn_norm", "post_attention_norm") | _FFN
_GATED_ATTENTION: Final = (
    _ATTENTION | _named((2 * WIDTH, WIDTH), "attn_q") | _named((HEAD_WIDTH,), "attn_q_norm", "attn_k_norm")
)
_SCAN: Final[_Shapes] = {
    "ssm_conv1d.weight": (3 * WIDTH, _TAPS),
    "ssm_dt.bias": (_HEADS,),
    "ssm_out.weight": (WIDTH, WIDTH),
}
_DELTA_NET: Final = _SCAN | {
    "attn_qkv.weight": (3 * WIDTH, WIDTH),
    "attn_gate.weight": (WIDTH, WIDTH),
    "ssm_alpha.weight": (_HEADS, WIDTH),
    "ssm_beta.weight": (_HEADS, WIDTH),
    "ssm_a": (_HEADS,),
    "ssm_norm.weight": (HEAD_WIDTH,),
}
_MAMBA: Final = _SCAN | {
    "attn_norm.weight": (WIDTH,),
    "ssm_in.weight": (4 * WIDTH + _HEADS, WIDTH),
    "ssm_conv1d.bias": (3 * WIDTH,),
    "ssm_a": (_HEADS, 1),
    "ssm_d": (_HEADS, 1),
    "ssm_norm.weight": (_HEADS, HEAD_WIDTH),
}
_SCAN_COUNTS: Final = {
    "ssm.conv_kernel": _TAPS,
    "ssm.inner_size": WIDTH,
    "ssm.state_size": HEAD_WIDTH,
    "ssm.time_step_rank": _HEADS,
    "ssm.group_count": _HEADS,
}
_LAYER_SHAPES: Final = {
    PLAIN: [_LLAMA] * LAYERS,
    WINDOWED: [_GEMMA] * LAYERS,
    HYBRID: [_QWEN | _DELTA_NET, _QWEN | _GATED_ATTENTION],
    RECURRENT: [_MAMBA] * LAYERS,
}
_OWN_COUNTS: Final[dict[str, dict[str, Any]]] = {
    WINDOWED: {"attention.sliding_window": 16},
    HYBRID: _SCAN_COUNTS | {"full_attention_interval": LAYERS, "rope.dimension_sections": [HEAD_WIDTH // 8] * 4},
    RECURRENT: _SCAN_COUNTS,
}


def probe_model(folder: Path, name: str = PLAIN) -> GgufSlice:
    """Return the tiny model of the architecture ``name``."""
    counts = {
        "block_count": LAYERS,
        "context_length": 256,
        "embedding_length": WIDTH,
        "feed_forward_length": WIDTH,
        "attention.head_count": _HEADS,
        **_OWN_COUNTS.get(name, {}),
    }
    shapes = _named((VOCABULARY, WIDTH), "token_embd") | _named((WIDTH,), "output_norm")
    for layer, own in enumerate(_LAYER_SHAPES[name]):
        shapes |= {f"blk.{layer}.{tensor}": shape for tensor, shape in own.items()}
    parts = [
        Part(tensor, TYPES["F32"], shape, partial(iter, (_weights(tensor, shape).tobytes(),)))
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
    if tensor.endswith("ssm_a"):  # A slow decay makes the logits depend on the recurrent state.
        return np.full(shape, -0.1, np.float32)
    rng = np.random.default_rng(list(tensor.removesuffix(".weight").encode()))
    values = rng.standard_normal(shape, np.float32) / np.float32(shape[-1] ** 0.5)
    return values + np.float32(1) if tensor.endswith("norm.weight") else values
