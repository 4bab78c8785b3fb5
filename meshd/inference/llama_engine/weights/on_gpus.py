"""The `SegmentWeights` implementation for GPUs. `gpu/budget.py` decides which weights are offloaded."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

from meshd.inference.llama_engine.gpu.budget import GpuBudget, SegmentOffload
from meshd.inference.llama_engine.gpu.split import SliceSizes
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice, is_stored


class GpuWeights(SegmentWeights):
    """Weights that share GPU memory with the KV cache. They are reloaded whenever a new context changes their placement."""

    def __init__(
        self,
        piece: GgufSlice,
        blocks: SegmentBlocks,
        gpus: GpuBudget,
        settings: SegmentSettings,
    ) -> None:
        self._piece = piece
        self._layers = blocks.layers
        layout = blocks.layout
        self._stand_ins_follow = layout.real.stop < len(layout.blocks)
        sizes = SliceSizes(
            piece.parts, settings.metadata, layout, sequences=settings.sequences, kv_type=settings.kv_type
        )
        self._offload = SegmentOffload(gpus, blocks.layers, sizes)
        self._loaded = ExitStack()
        self.pass_rows = self._offload.pass_rows
        self.most_outputs = self._offload.most_outputs

    def new_context(self, cells: int, make: Callable[[Model], Context], /) -> Context:
        offload = self._offload
        if offload.is_loaded and not self._can_load():
            return make(self._model)
        while True:
            try:
                if offload.place(cells):
                    self._load()
                context = make(self._model)
            except MemoryError:
                self._loaded.close()
                if not offload.failed():
                    raise
            else:
                offload.placed(cells)
                return context

    def can_stop_at(self, end: int, /) -> bool:
        """Whether a pass can safely stop after layer ``end - 1``.

        llama.cpp stops only the current device's graph split. Later splits on other devices would still run, and could
        read expert ids that were never computed.
        """
        return not self._stand_ins_follow and (end == self._layers.end or self._offload.on_one_gpu)

    def fitting_cells(self) -> int:
        return self._offload.fitting_cells

    def would_return(self, cells: int, /) -> bool:
        return self._offload.may_improve and self._offload.would_improve(cells) and self._can_load()

    def close(self) -> None:
        self._loaded.close()

    def _can_load(self) -> bool:
        return is_stored(self._piece.folder, self._layers)

    def _load(self) -> None:
        self._loaded.close()
        self._model = Model(self._piece, split=self._offload.split)
        self._loaded.callback(self._model.close)
