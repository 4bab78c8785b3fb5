"""Writes tiny models of other architectures with sparse attention, by adding keys and tensors to a narrow GLM-5.2."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np

from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from tests.models.real_shapes import write_narrow

_HAS_INDEXER = [True, True, True, False, False, False, True, False]
_STREAMS = 4


def tiny_sparse(path: Path, architecture: str, top_k: int) -> Path:
    """Write a ``hy_v4``, whose layers without an indexer reuse a selection, or a ``dots3note``, where they use a window."""
    glm = open_gguf(write_narrow("glm-5.2", path.with_suffix(".glm"), len(_HAS_INDEXER), kind="F32", top_k=top_k))
    values = {key.removeprefix("glm-dsa."): value for key, value in glm.metadata.items()}
    keys, shapes = {"hy_v4": _hy_v4, "dots3note": _dots3note}[architecture](values)
    keys["attention.indexer.types"] = ("BOOL", _HAS_INDEXER)

    metadata = {key.replace("glm-dsa", architecture): (glm.types[key], value) for key, value in glm.metadata.items()}
    metadata |= {f"{architecture}.{key}": value for key, value in keys.items()}
    metadata["general.architecture"] = ("STRING", architecture)
    parts = [Part(each.name, TYPES[each.kind], each.shape, each.pieces) for each in glm.tensors]
    random = np.random.default_rng(1)
    for name, shape in shapes.items():
        weights = random.normal(0, shape[-1] ** -0.5, shape).astype(np.float32)
        parts.append(Part(f"{name}.weight", TYPES["F32"], shape, partial(iter, [weights.tobytes()])))
    write_gguf(path, metadata, parts, lambda _fraction: None)
    return path


def _in_every_layer(shapes):
    return {f"blk.{layer}.{name}": shape for layer in range(len(_HAS_INDEXER)) for name, shape in shapes.items()}


def _hy_v4(values):
    hidden = values["embedding_length"]
    heads = values["attention.head_count"]

    def mixer(name, gates):
        rows = gates * _STREAMS
        return {f"{name}_fn": (rows, _STREAMS * hidden), f"{name}_base": (rows,), f"{name}_scale": (gates,)}

    keys = {
        "hyper_connection.count": ("UINT32", _STREAMS),
        "hyper_connection.epsilon": ("FLOAT32", 1e-6),
        "hyper_connection.magnitude": ("FLOAT32", 2.0),
    }
    attention = {"attn_sinks": (heads,), "attn_gate": (heads * values["attention.value_length_mla"], hidden)}
    return keys, mixer("output_hc", 1) | _in_every_layer(attention | mixer("hc_attn", 2) | mixer("hc_ffn", 2))


def _dots3note(values):
    keys = {
        "attention.sliding_window": ("UINT32", 16),
        "attention.sliding_window_pattern": ("BOOL", [not each for each in _HAS_INDEXER]),
        "rope.freq_base_swa": ("FLOAT32", 10000.0),
    }
    for name in ("kv_lora_rank", "key_length_mla", "value_length_mla"):
        keys[f"attention.{name}_swa"] = ("UINT32", values[f"attention.{name}"])
    attention = {
        "attn_k_norm": (values["rope.dimension_count"],),
        "attn_gate": (values["attention.head_count"], values["embedding_length"]),
    }
    return keys, _in_every_layer(attention)
