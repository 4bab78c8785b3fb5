"""Finds the tensors that can be streamed from disk, by having llama.cpp build its graphs without weights."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from msgspec import Struct

from meshd.inference.llama_engine.ggml import F16, CpuBackend, GgmlTensor, operator
from meshd.inference.llama_engine.kernels.operators import PRODUCT, kernel_for
from meshd.inference.llama_engine.kernels.packed import PACKED_TYPES
from meshd.inference.llama_engine.kv.cell_pool import KV_CELL_GRANULARITY, PASS_ROWS
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.from_disk.products import is_piecewise_matmul, is_unused_lookup, weights_in
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.tensor_types import BLOCKS
from meshd.models.gguf.writer import Part


class MatmulUse(Struct, frozen=True, array_like=True):
    """How the graph multiplies by a streamed tensor."""

    packed: bool  # If true, meshd's kernels multiply it, and otherwise llama.cpp's.
    experts: int  # A router selects among this many matrices. The value is 1 if every pass reads the whole tensor.


class TensorUses:
    """Collects how graphs use the stored tensors of ``piece``. `streamable` explains the other arguments."""

    def __init__(self, piece: GgufSlice, *, own_kernels: bool, reads_tokens: bool) -> None:
        self._stored = {part.name: part for part in piece.parts if part.place}
        self._own_kernels = own_kernels
        self._reads_tokens = reads_tokens
        self.uses: dict[str, set[MatmulUse | None]] = {}  # None stands for a use that rules streaming out.

    def inspect(self, nodes: Iterable[GgmlTensor]) -> None:
        for node in nodes:
            if self._reads_tokens or not is_unused_lookup(node):
                for name, use in _uses(node, self._stored, own_kernels=self._own_kernels):
                    self.uses.setdefault(name, set()).add(use)

    @property
    def streamable(self) -> dict[str, MatmulUse]:
        """The tensors that only matmuls use, and all in the same way."""
        return {name: use for name, (use, *others) in self.uses.items() if use is not None and not others}


def streamable(piece: GgufSlice, backend: CpuBackend, *, own_kernels: bool, reads_tokens: bool) -> dict[str, MatmulUse]:
    """Return, by name, the stored tensors that only matmuls use, and all in the same way.

    ``reads_tokens`` is true if the graph's own lookup of token embeddings is needed.
    """
    empty = replace(piece, parts=[replace(part, pieces=None, place=None) for part in piece.parts])
    found = TensorUses(piece, own_kernels=own_kernels, reads_tokens=reads_tokens)
    with contextlib.ExitStack() as stack:
        model = stack.enter_context(contextlib.closing(Model(empty)))
        # A serving context has several sequences. With only one, MiniMax M3 would build a different graph.
        context = Context(
            model, cells=KV_CELL_GRANULARITY, sessions=2, rows=PASS_ROWS, threads=1, kv_type=F16, backend=backend
        )
        stack.callback(context.close)
        # Inspect both batch sizes, because some layers use a different graph for a single token.
        for rows in (2, 1):
            found.inspect(context.record([0] * rows).values())
    # Matrices that text never uses, such as CogVLM's vision experts, stay on disk too. A resident stage does not pack
    # them either.
    unused = (part for part in piece.parts if part.place and _is_layer_projection(part) and part.name not in found.uses)
    return found.streamable | {part.name: MatmulUse(packed=False, experts=1) for part in unused}


def must_be_resident(part: Part, streamed: Mapping[str, MatmulUse]) -> bool:
    """Whether a tensor must be read from the store into memory. The per-layer embedding table is memory-mapped instead."""
    return part.place is not None and part.name not in streamed and part.name != f"{TABLE}.weight"


def _is_layer_projection(part: Part) -> bool:
    """Whether a layer can use this tensor only in a matmul. Other float matrices may be tables or convolutions."""
    block_values, _ = BLOCKS[part.kind]
    is_matrix = len(part.shape[:-1]) == 1
    return part.name.startswith("blk.") and is_matrix and (block_values > 1 or part.name.endswith("_proj.weight"))


def _uses(node: GgmlTensor, stored: Mapping[str, Part], *, own_kernels: bool) -> Iterator[tuple[str, MatmulUse | None]]:
    """Yield the name of each stored tensor that ``node`` reads, with its use, or with None if it cannot be streamed."""
    for place, name in weights_in(node):
        if name not in stored:
            continue
        part = stored[name]
        weights = node.source(place)
        # llama.cpp may group the stored rows into other matrices, but each row must stay intact.
        if place == 0 and is_piecewise_matmul(node) and weights.ne[0] == part.shape[-1]:
            packed = own_kernels and part.kind in PACKED_TYPES and kernel_for(node) == PRODUCT
            yield name, MatmulUse(packed, weights.ne[2] if node.op == operator("MUL_MAT_ID") else 1)
        else:
            yield name, None
