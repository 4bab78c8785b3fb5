"""The token table of a GGUF model, read from its file's pages."""

from __future__ import annotations

import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.library import dequantize
from meshd.models.gguf.architectures import Architecture, GgufFacts
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.spec import ModelFolder


class TokenTable:
    """Embedding lookup: the input rows of layer 0."""

    def __init__(self, stored: ModelFolder, facts: GgufFacts, rules: Architecture) -> None:
        table = stored.checkpoint.tensors["token_embd.weight"]
        mapped: Array = np.memmap(stored.path / table.file, np.uint8, "r", table.start, table.shape)
        self._table: Array = np.asarray(mapped)
        self._kind = TYPES[facts.types[table.name]]
        scale = (not rules.lookup and facts.values.get(f"{facts.architecture}.embedding_scale")) or 1.0
        self._scale = np.sqrt(np.float32(stored.config["hidden_size"])) if rules.scaled else np.float32(scale)

    def __call__(self, ids: Array) -> Array:
        return dequantize(self._table[ids].tobytes(), self._kind).reshape(len(ids), -1) * self._scale
