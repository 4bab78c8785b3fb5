"""The interface of a segment's weights, which hides where they are stored and which kernels use them.

    PackedWeights    in_memory.py          packed for meshd's kernels (the usual choice)
    LibraryWeights   in_memory.py          memory-mapped or repacked, for llama.cpp's kernels
    Float32Weights   in_memory.py          memory-mapped, and dequantised for each matmul to record a qspec
    DiskWeights      from_disk/weights.py  streamed from disk for every pass
    GpuWeights       on_gpus.py            offloaded to GPUs, as far as they fit alongside the KV cache

`variants.py` chooses the implementation. The segment's KV cache requests a context from it at start-up and whenever the
pool is resized. Only dry passes (`Pass.dry`) may run before `finish_loading`. All implementations are single-threaded.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Protocol

from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.graph.matmul import Matrix, matrix_of
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels.coverage import KernelCoverage
from meshd.inference.llama_engine.kv.cell_pool import INITIAL_CELLS, PASS_ROWS, UNLIMITED_CELLS
from meshd.inference.llama_engine.library import Context, Model


class SegmentWeights(Protocol):
    """The weights of one loaded range of layers. The default methods suit weights that stay in RAM and run on the CPU."""

    pass_rows: int = PASS_ROWS  # Contexts are created with this batch size.
    most_outputs: int = 0  # This limits the output rows per batch, and 0 means no limit.
    first_cells: int = INITIAL_CELLS  # This caps the initial size of the KV pool.

    @abstractmethod
    def new_context(self, cells: int, make: Callable[[Model], Context], /) -> Context:
        """Place the weights so that ``cells`` KV cells fit, and return a new context from ``make``.

        The former context must be closed. Raises MemoryError.
        """

    def finish_loading(self, _context: Context, /) -> KernelCoverage:
        """Finish the parts of loading that need the compute graph, such as repacking. The context must still be empty.

        Returns how meshd's kernels cover the graphs. The result is empty if they are not used.
        """
        return KernelCoverage()

    def rules(self, _what: Pass, /) -> list[NodeRule]:
        """Create the rules that override how graph nodes are computed with these weights.

        The rules are cached with the compiled graph, so they may depend on no field of the pass except `Pass.matmul`,
        `Pass.shed_version` and `Pass.dry`.
        """
        return []

    def matrix(self, node: GgmlTensor, name: str, layer: int) -> Matrix | None:
        """Return a matmul node's weight matrix for a `Multiplier`, or None unless it is a plain matmul."""
        return matrix_of(node, name, layer)

    def can_stop_at(self, _end: int, /) -> bool:
        """Whether a pass may stop before this layer and skip the rest of the graph."""
        return True

    def fitting_cells(self) -> int:
        """Return the number of cells in the largest KV pool that pushes no weights into slower memory."""
        return UNLIMITED_CELLS

    def would_return(self, _cells: int, /) -> bool:
        """Whether a new context with this number of KV cells would bring weights back into faster memory."""
        return False

    @abstractmethod
    def close(self) -> None:
        """Free the weights. The llama.cpp context must be closed first."""
