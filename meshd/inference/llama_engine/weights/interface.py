"""The interface of a segment's weights: where they lie, and who multiplies them.

    PackedWeights    in_memory.py          packed for meshd's kernels; the usual kind
    LibraryWeights   in_memory.py          mapped or repacked, for the library's kernels
    Float32Weights   in_memory.py          mapped, and dequantised for each product of a qspec
    DiskWeights      from_disk/weights.py  read for every pass
    GpuWeights       on_gpus.py            on GPUs as far as they fit beside the KV

`variants.py` chooses one. The segment's KV asks it for a context, at the start and whenever its pool gets another size.
Only passes that are `Pass.dry` come before `finish_loading`. Single-threaded.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Protocol

from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.graph.matmul import Matrix, matrix_of
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kv.pool import ANY_CELLS, FIRST_CELLS, PASS_ROWS
from meshd.inference.llama_engine.library import Context, Model


class SegmentWeights(Protocol):
    """The weights of one slice. The defaults suit weights that stay where they are, on the processor."""

    pass_rows: int = PASS_ROWS  # that a context is made for
    most_outputs: int = 0  # of those rows; 0: all
    first_cells: int = FIRST_CELLS  # the most that a pool begins with

    @abstractmethod
    def new_context(self, cells: int, make: Callable[[Model], Context], /) -> Context:
        """Place the weights so that ``cells`` KV cells fit, and return a new context from ``make``.

        The former context must be closed. Raises MemoryError.
        """

    def finish_loading(self, _context: Context, /) -> set[str]:
        """Do the loading steps that need the graph of an empty context, such as packing.

        Returns the operators and weight types that meshd's kernels, if used, leave to llama.cpp.
        """
        return set()

    def rules(self, _what: Pass, /) -> list[NodeRule]:
        """Return new rules that say how one compiled graph computes its nodes with these weights.

        They may depend on `Pass.matmul` and `Pass.dry`, and on no other field.
        """
        return []

    def matrix(self, node: GgmlTensor, name: str, layer: int) -> Matrix | None:
        """Return a product node's weight matrix for a `Multiplier`, or None unless it is a plain matrix product."""
        return matrix_of(node, name, layer)

    def can_stop_at(self, _end: int, /) -> bool:
        """Whether a pass may leave out the graph from this layer on."""
        return True

    def fitting_cells(self) -> int:
        """Return the number of cells in the largest KV pool that pushes no weights into slower memory."""
        return ANY_CELLS

    def would_return(self, _cells: int, /) -> bool:
        """Whether a new context with this number of KV cells would bring weights back into faster memory."""
        return False

    @abstractmethod
    def close(self) -> None:
        """Free the memory. The context must be closed already."""
