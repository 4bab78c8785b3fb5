"""The KV cache implementation for models with recurrent layers."""

from __future__ import annotations

from dataclasses import replace

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.kv.plain import PlainKv
from meshd.inference.worker.copying_stage import Bytes


class RecurrentKv(PlainKv):
    """A KV cache with one recurrent state per sequence, in addition to the cells of the attention layers."""

    # A pass cannot skip layers, because llama.cpp reorders all sessions' recurrent states as it runs each layer. A
    # skipped layer would keep the old order.
    skips_layers = False
    is_recurrent = True

    def snapshots(self, _sequence: int, _position: int, holder: int, /) -> dict[int, Bytes]:
        form = self._format
        context = self.pool.context
        context.share(holder, self._passing, 0, 0)
        data = context.read_sequence(self._passing)
        context.forget(self._passing)
        return form.snapshots(data)


class ReorderedKv(RecurrentKv):
    """A KV cache whose recurrent states are reordered by llama.cpp's own graph nodes, so a pass computes every layer."""

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        if part.passage:
            part = replace(part, passage=replace(part.passage, blocks=self._blocks.layout.real))
        return super().run(what, part, rows, wanted)
