"""Raises llama.cpp's limit on the number of graph nodes, above which it aborts.

llama.cpp allows eight nodes per tensor, and does not account for the rotation nodes of a Q8_0 KV cache. Layers with few
tensors or many experts, such as Granite's, then exceed the limit. No setting raises it, but loading a LoRA adapter
does. This module therefore loads a tiny adapter, which is never applied and is freed with the model.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.library_log import last_error
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part

# The dummy LoRA adapter covers this many tensors per layer. Each raises the limit by six graph nodes, and a layer's KV
# rotations need fourteen.
_ADAPTED_PER_LAYER: Final = 4


def raise_graph_node_limit(model: int, piece: GgufSlice, tensors: Iterable[GgmlTensor]) -> None:
    """Raise the limit on graph nodes for future contexts of ``model``, whose weights are ``tensors``. Raises MemoryError."""
    shapes = {tensor.name.decode(): tensor.ne[:2] for tensor in tensors if tensor.name.startswith(b"blk.")}
    smallest_first = sorted(shapes, key=lambda name: sum(shapes[name]))
    parts = []
    for name in smallest_first[: _ADAPTED_PER_LAYER * lib.llama_model_n_layer(model)]:
        width, height = shapes[name]
        parts.append(Part(f"{name}.lora_a", TYPES["F16"], (1, width), None))
        parts.append(Part(f"{name}.lora_b", TYPES["F16"], (height, 1), None))
    metadata = {
        "general.architecture": piece.metadata["general.architecture"],
        "general.type": ("STRING", "adapter"),
        "adapter.type": ("STRING", "lora"),
    }
    with GgufSlice(piece.folder, metadata, parts).outline() as path:
        if not lib.llama_adapter_lora_init(model, os.fsencode(path)):
            raise MemoryError(f"no memory for the graph of a KV cache in q8: {last_error()}")
