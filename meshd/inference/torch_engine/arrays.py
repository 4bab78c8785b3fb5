"""Zero-copy numpy adapter between the worker loop and the torch stage.

Torch has no unsigned arithmetic and numpy no bfloat16, so bfloat16 rows are passed as raw bits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from meshd.inference.torch_engine.devices import guarded
from meshd.inference.torch_engine.kv import SessionState
from meshd.inference.torch_engine.stage import TorchStage
from meshd.inference.worker.copying_stage import StateRows, all_finite
from meshd.inference.worker.rows import ARRAY_DTYPES
from meshd.inference.worker.scheduler import BLOCK_ROWS
from meshd.inference.worker.stage import Array, Item
from meshd.models.dtypes import WIRE_BYTES, wire_dtype
from meshd.system import device
from meshd.vocabulary import MB, LayerRange, ModelSpec

# `float32_stages` groups consecutive layers into one stage until their float32 weights reach this size.
_MAX_STAGE_BYTES: Final = 256 * MB


class ArrayStage:
    """Adapts a torch stage to `worker.stage.Stage`, which takes and returns numpy arrays."""

    block_rows = BLOCK_ROWS
    splits_blocks = True
    runs_ahead = False

    def __init__(self, stage: TorchStage) -> None:
        self._stage, self._device = stage, stage.device
        self.layers, self.num_layers = stage.layers, stage.num_layers
        self.hidden_size, self.vocab_size = stage.hidden_size, stage.vocab_size
        self.checkpoints = False
        self.dtype, self.arith, self.packs = stage.dtype, stage.arith, stage.packs
        self._wire = wire_dtype(stage.dtype)
        # In this KV replication format, each position has the shape [2 (K and V), heads, head width].
        self.layout = f"torch {self._wire} 1" if stage.packs else ""
        self.log_bytes = stage.hidden_size * WIRE_BYTES[self._wire]

    def state(self, layers: LayerRange) -> SessionState:
        with guarded(self._device):
            return self._stage.state(layers)

    def resize_kv(self, kv_bytes: int) -> None:
        """Do nothing, because the torch engine allocates KV cache per session and has no shared pool."""

    def use_threads(self, threads: int) -> None:
        torch.set_num_threads(threads)

    def rest(self) -> bool:
        return False

    def boundary(self, state: Any, start: int, end: int) -> Array:
        return array_of(state.boundary(start, end))

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        given = [replace(item, rows=tensor_of(item.rows)) for item in items]
        with guarded(self._device):
            return [array_of(rows) for rows in self._stage.step(layers, given, logits=logits)]

    def embed(self, ids: Array) -> Array:
        with guarded(self._device):
            return array_of(self._stage.embed(tensor_of(ids)))

    def forward(self, layers: LayerRange, rows: Array) -> Array:
        with guarded(self._device):
            return array_of(self._stage.forward(layers, tensor_of(rows)))

    def lm_head(self, rows: Array) -> Array:
        with guarded(self._device):
            return array_of(self._stage.lm_head(tensor_of(rows)))

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        return [(2 * heads * width * WIRE_BYTES[self._wire], 0) for heads, width in self._stage.kv_shapes(layers)[0]]

    def windows(self, _layers: LayerRange, /) -> dict[int, int]:
        return {}

    def reach(self, state: Any, end: int) -> int:
        return min(end, int(state.have))

    def is_finite(self, rows: StateRows, /) -> bool:
        return all_finite([*rows.planes, rows.log], self._wire)

    def read_rows(self, state: Any, part: LayerRange, start: int, end: int) -> StateRows:
        buffers = state.buffers[part.start - state.layers.start :][: len(part)]
        with guarded(self._device):
            planes = [b"" if held is None else _plane(held, start, end) for held in buffers]
        logged = state.logs and part.end == state.layers.end and start >= state.log_from
        log = self.boundary(state, start, end).tobytes() if logged else b""
        return StateRows(start, end - start, [memoryview(plane) for plane in planes], memoryview(log))

    def write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        with torch.inference_mode(), guarded(self._device):
            self._write_rows(state, parts, end)

    def _write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        (shapes, whole), held = self._stage.kv_shapes(state.layers), ARRAY_DTYPES[self._wire]
        if whole:
            state.buffer_for(end, *shapes[0], tensor_of(np.empty(0, held)).to(self._device))
        for rows in parts:
            for layer, (plane, shape) in enumerate(zip(rows.planes, shapes, strict=True)):
                if plane:
                    both = tensor_of(np.frombuffer(plane, held)).to(self._device)
                    both = both.view(rows.n, 2, *shape).permute(1, 2, 0, 3)
                    state.put(layer, rows.start, both[0], both[1])
            state.have = rows.start + rows.n
            if rows.log:
                state.log(rows.start, tensor_of(np.frombuffer(rows.log, held)).view(rows.n, -1))
            else:
                state.log_from = state.have


def _plane(buffer: torch.Tensor, start: int, end: int) -> bytes:
    return array_of(buffer.narrow(2, start, end - start).cpu()).transpose(2, 0, 1, 3).tobytes()


def float32_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[ArrayStage]:
    """Yield consecutive float32 stages that together cover ``layers``.

    A stage takes a second to start, so small layers share a stage of up to `_MAX_STAGE_BYTES`.
    """
    widened = 4 // WIRE_BYTES[spec.dtype]
    start = layers.start
    for end in range(start + 1, layers.end + 1):
        whole = end == layers.end
        if whole or widened * sum(spec.layer_bytes[start : end + 1]) > _MAX_STAGE_BYTES:
            held = LayerRange(start, end)
            yield ArrayStage(
                TorchStage(folder, held, dtype="fp32", threads=device.cores(), deterministic=False, prepack="off")
            )
            start = end


def tensor_of(rows: Array) -> torch.Tensor:
    """Return a tensor that shares the array's memory, reinterpreting ``uint16`` as bfloat16."""
    if rows.dtype == np.uint16:
        return torch.from_numpy(rows.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(rows)


def array_of(rows: torch.Tensor) -> Array:
    """Return an array that shares the tensor's memory, reinterpreting bfloat16 as ``uint16``."""
    if rows.dtype == torch.bfloat16:
        return rows.view(torch.int16).numpy().view(np.uint16)
    return rows.numpy()
