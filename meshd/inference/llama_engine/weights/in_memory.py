"""The `SegmentWeights` implementations that keep their weights in RAM."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from meshd.inference.llama_engine.ggml import CpuBackend, GgmlTensor
from meshd.inference.llama_engine.graph.float32 import Float32Matmuls
from meshd.inference.llama_engine.graph.matmul import Matrix, matrix_of
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels.coverage import FallbackWatch, KernelCoverage, coverage_of
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.from_disk.shedding import PackedTensor, WeightShedder
from meshd.inference.llama_engine.weights.from_disk.usage import MatmulUse, TensorUses
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.files import disk_errors
from meshd.models.formats.spec import open_folder


class LibraryWeights(SegmentWeights):
    """Weights that llama.cpp's own kernels multiply, in the layout in which ``model`` has loaded them."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def new_context(self, _cells: int, make: Callable[[Model], Context], /) -> Context:
        return make(self._model)

    def close(self) -> None:
        self._model.close()


class Float32Weights(LibraryWeights):
    """Weights that are multiplied in float32, whatever their type. They must not be repacked."""

    def __init__(self, model: Model, backend: CpuBackend, threads: int) -> None:
        super().__init__(model)
        self._backend = backend
        self._threads = threads

    def rules(self, _what: Pass, /) -> list[NodeRule]:
        return [Float32Matmuls(self._backend, self._threads)]


class PackedWeights(LibraryWeights):
    """Weights that are repacked for meshd's ``kernels``.

    llama.cpp memory-maps the original matrices, but they are read only for repacking. ``on_fallback`` receives the
    name of each operator that a pass is about to leave to llama.cpp's rounding. ``shedder`` receives the matrices that it
    may stream from disk.
    """

    def __init__(
        self,
        piece: GgufSlice,
        kernels: Kernels,
        threads: int,
        on_fallback: Callable[[str], None],
        shedder: WeightShedder | None = None,
        *,
        attention_scratch: Scratch | None = None,
    ) -> None:
        super().__init__(Model(piece, threads=threads, packed_elsewhere=True))
        self._piece = piece
        self._shedder = shedder
        self._sheddable: dict[PackedTensor, None] = {}
        self._on_fallback = on_fallback
        self._pack = partial(SliceKernels, kernels, piece.parts, threads=threads, attention_scratch=attention_scratch)
        self._packed: SliceKernels | None = None  # This is None until a graph shows which tensors to pack.

    def finish_loading(self, context: Context, /) -> KernelCoverage:
        with disk_errors(self._piece.folder):
            self._packed = self._pack(context.nodes)
        coverage = KernelCoverage()
        uses = TensorUses(self._piece, own_kernels=True, reads_tokens=True)
        for graph in context.sample_graphs():
            coverage |= coverage_of(self._packed, graph.values())
            uses.inspect(graph.values() if self._shedder else ())
        if self._shedder and not coverage.inexact:
            self._sheddable = dict.fromkeys(self._streamable(self._packed, uses.streamable))
            self._shedder.add(self._sheddable)
        return coverage

    def _streamable(self, own: SliceKernels, uses: Mapping[str, MatmulUse]) -> Iterator[PackedTensor]:
        """Yield the layers' packed matrices that can be streamed. The output head stays, because a draft head may use it."""
        folder = self._piece.folder
        with disk_errors(folder):
            stored = {
                (folder / each.file, each.start): each for each in open_folder(folder).checkpoint.tensors.values()
            }
        for part in self._piece.parts:
            use, memory = uses.get(part.name), own.weights.memory_of(part.name)
            if use and use.packed and memory is not None and part.place and part.name.startswith("blk."):
                yield PackedTensor(part, stored[part.place], use.experts, memory)

    def rules(self, what: Pass, /) -> list[NodeRule]:
        if self._packed is None:
            return []
        shed = [self._shedder.rule(self._sheddable)] if self._shedder and what.shed_version else []
        return [*shed, GraphCalls(self._packed), FallbackWatch(self._packed, self._on_fallback)]

    def matrix(self, node: GgmlTensor, name: str, layer: int) -> Matrix | None:
        return matrix_of(node, name, layer, self._packed)

    def close(self) -> None:
        super().close()
        if self._shedder:
            self._shedder.remove(self._sheddable)
        self._sheddable = {}
        self._packed = None
