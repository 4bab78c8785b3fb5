"""The `SegmentWeights` implementation that streams from disk."""

from __future__ import annotations

from collections.abc import Callable

from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels.coverage import KernelCoverage
from meshd.inference.llama_engine.kv.cell_pool import KV_CELL_GRANULARITY
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.from_disk.products import DiskMatmuls
from meshd.inference.llama_engine.weights.interface import SegmentWeights


class DiskWeights(SegmentWeights):
    """Weights whose matrices are streamed from disk for every forward pass.

    ``products`` creates the graph rule that multiplies by those matrices. ``held`` keeps the other tensors in memory,
    with zeros in place of the streamed matrices.
    """

    # The KV pool starts small, because replicated KV caches may already fill the memory when the stage is activated.
    first_cells = KV_CELL_GRANULARITY

    def __init__(self, held: SegmentWeights, products: Callable[..., DiskMatmuls]) -> None:
        self._held = held
        self._products = products

    def new_context(self, cells: int, make: Callable[[Model], Context], /) -> Context:
        return self._held.new_context(cells, make)

    def finish_loading(self, context: Context, /) -> KernelCoverage:
        return self._held.finish_loading(context)

    def rules(self, what: Pass, /) -> list[NodeRule]:
        # A dry pass only allocates KV cells and discards its output, so no weights need to be read from disk.
        if what.dry:
            return self._held.rules(what)
        return [self._products(singly=what.matmul is not None), *self._held.rules(what)]

    def close(self) -> None:
        self._held.close()
