"""The token embedding table of a GGUF model, read directly from its file."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.library import dequantize
from meshd.inference.llama_engine.weights.from_disk.streamer import WeightStreamer
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.spec import ModelFolder
from meshd.models.gguf.architectures import Architecture, GgufFacts, division_of
from meshd.models.gguf.division import ID_UNIT
from meshd.models.gguf.tensor_types import TYPES


def _mapped(folder: Path, table: TensorInfo) -> Callable[[Array], bytes]:
    rows: Array = np.asarray(np.memmap(folder / table.file, np.uint8, "r", table.start, table.shape))
    return lambda ids: rows[ids].tobytes()


class TokenTable:
    """Looks up token embeddings, which are the input of layer 0."""

    def __init__(
        self, stored: ModelFolder, facts: GgufFacts, rules: Architecture, disk: WeightStreamer | None = None
    ) -> None:
        table = stored.checkpoint.tensors["token_embd.weight"]
        self._read = partial(disk.rows, table) if disk else _mapped(stored.path, table)
        self._kind = TYPES[facts.types[table.name]]
        scale = (not rules.lookup and facts.values.get(f"{facts.architecture}.embedding_scale")) or 1.0
        self._scale = np.sqrt(np.float32(stored.config["hidden_size"])) if rules.scaled else np.float32(scale)
        self._division = division_of(facts.values)

    def __call__(self, ids: Array) -> Array:
        rows = dequantize(self._read(ids), self._kind).reshape(len(ids), -1) * self._scale
        if self._division is None:
            return rows
        wide = np.pad(rows, ((0, 0), (0, self._division.width - rows.shape[1])))
        if self._division.id_layers:
            wide[:, -1] = ids * ID_UNIT
        return wide
