"""Computes a graph's matmuls chunk by chunk, as their weights are streamed from disk.

Each output value depends on one weight row and one input row. Running the same kernels on one stripe of a matrix, or on
one expert or attention head, therefore gives bit-identical results. The graph's own tensors for these weights hold
zeros.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, F32, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.rules import NodeRule, Step
from meshd.inference.llama_engine.kernels.grids import grid_address
from meshd.inference.llama_engine.kernels.native import KernelCall, Kernels, Scratch
from meshd.inference.llama_engine.kernels.operators import PRODUCT
from meshd.inference.llama_engine.kernels.packed import PACKED_ROWS
from meshd.inference.llama_engine.weights.from_disk.cache import WeightCache
from meshd.inference.llama_engine.weights.from_disk.tensors import Stripe
from meshd.system import device

# GGUF files store the token embedding table under this name.
_TABLE: Final = b"token_embd.weight"
# llama.cpp uses its tiled kernel for unquantised weights only if their row count is a multiple of this.
_LIBRARY_TILE_ROWS: Final = 4


@dataclass(frozen=True, slots=True)
class StreamedTensor:
    """A tensor that is streamed from disk. If ``packed`` is true, it is repacked for meshd's kernels as it is read."""

    stripes: list[Stripe]
    packed: bool


def is_piecewise_matmul(node: GgmlTensor) -> bool:
    """Whether a graph node is a matmul that can be computed one chunk of weights at a time.

    The weights may be one matrix, one per expert, or one per attention head.
    """
    has_experts = is_known_as(node, "MUL_MAT_ID")
    if not (has_experts or is_known_as(node, "MUL_MAT")):
        return False
    weights, inputs = node.source(0), node.source(1)
    is_plain = not (weights.op or weights.view_src) and weights.ne[3] == 1 and inputs.type == node.type == F32
    if has_experts:
        return is_plain and inputs.ne[2:] == node.ne[2:]
    # A chunk may span several heads, and each must begin with a new group of packed rows.
    return is_plain and (weights.ne[2] == 1 or weights.ne[1] % PACKED_ROWS == 0)


def is_unused_lookup(node: GgmlTensor) -> bool:
    """Whether a node is the token embedding lookup.

    meshd overwrites that node's result, except in models that cannot be sharded.
    """
    return node.op == operator("GET_ROWS") and node.source(0).name == _TABLE


def weights_in(node: GgmlTensor) -> Iterator[tuple[int, str]]:
    """Yield the operand index and name of each leaf tensor that a node reads, directly or through a view."""
    for place, address in enumerate(node.src):
        if address:
            tensor = GgmlTensor.from_address(node.source(place).view_src or address)
            if not tensor.op:
                yield place, tensor.name.decode()


class PieceMultiplier:
    """Multiplies rows by one chunk of weights. It reuses its graph nodes, because a pass has thousands of chunks."""

    def __init__(self, backend: CpuBackend, kernels: Kernels | None, threads: int) -> None:
        self._backend = backend
        self._kernels = kernels
        self._most_threads = max(threads, device.cores(efficient=True))
        self._scratch = Scratch()
        self._weights = GgmlTensor()
        self._inputs = GgmlTensor(type=F32)
        self._ids = GgmlTensor(type=I32)
        self._node = GgmlTensor(type=F32, flags=COMPUTE)
        self._node.src[:2] = ctypes.addressof(self._weights), ctypes.addressof(self._inputs)
        self._by_library = Graph([self._node])
        names = ("quantize", PRODUCT) if kernels else ()
        shells = [kernels.call(name, self._node, self._most_threads) for name in names if kernels]
        self._by_kernels = Graph(shells)
        self._calls = [KernelCall.from_address(ctypes.addressof(shell)) for shell in shells]

    def product(self, like: GgmlTensor, inputs: Array, piece: Array, height: int, *, packed: bool) -> Array:
        """Multiply the float32 ``inputs`` by the first ``height`` weight rows in ``piece``.

        ``like`` is the graph's original matmul node. ``inputs`` has four dimensions, of which the last becomes
        ``height`` in the result. Its shape and strides are kept, because llama.cpp selects its kernel by them.
        """
        whole = like.source(0)
        block_bytes, row_bytes = whole.nb[:2]
        odd_rows = whole.ne[1] % _LIBRARY_TILE_ROWS
        # A chunk must not get the tiled kernel if the whole matrix does not, so it is split into two uneven parts.
        if odd_rows and not packed and height % _LIBRARY_TILE_ROWS == 0:
            first = self.product(like, inputs, piece, odd_rows, packed=False)
            rest = self.product(like, inputs, piece[odd_rows * row_bytes :], height - odd_rows, packed=False)
            return np.concatenate([first, rest], axis=-1)
        out: Array = np.empty((*inputs.shape[:-1], height), np.float32)
        weights = self._weights
        weights.type = whole.type
        weights.ne[:] = whole.ne[0], height, 1, 1
        weights.nb[:] = block_bytes, row_bytes, height * row_bytes, height * row_bytes
        weights.data = piece.ctypes.data
        _point_at(self._inputs, inputs)
        _point_at(self._node, out)
        self._node.src[2] = None
        if self._kernels is not None and packed:
            self._by_own_kernels(self._kernels, out.size // height)
        else:
            self._by_the_library(like)
        return out

    def _by_own_kernels(self, kernels: Kernels, n: int) -> None:
        weights = self._weights
        scratch = self._scratch.of(kernels.product_scratch(weights.type, weights.ne[0], n, self._most_threads))
        quantize, multiply = self._calls
        quantize.scratch = multiply.scratch = scratch.ctypes.data
        multiply.operand = weights.data
        multiply.grid = grid_address(weights.type)
        self._backend.compute(self._by_kernels)

    def _by_the_library(self, like: GgmlTensor) -> None:
        """Compute the matmul with llama.cpp's kernels.

        An expert matmul keeps its ``MUL_MAT_ID`` operator, because llama.cpp uses different kernels for it.
        """
        ids: Array = np.zeros((1, 1, self._node.ne[2], 1), np.int32)
        if like.src[2]:
            _point_at(self._ids, ids)
            self._node.src[2] = ctypes.addressof(self._ids)
        self._node.op = like.op
        self._node.op_params = like.op_params
        self._backend.compute(self._by_library)


def _point_at(tensor: GgmlTensor, values: Array) -> None:
    tensor.ne[:] = values.shape[::-1]
    tensor.nb[:] = values.strides[::-1]
    tensor.data = values.ctypes.data


def _as_single_rows(values: Array) -> Array:
    """Return ``values`` as a batch of matrices that have one row each."""
    return values.reshape(1, -1, 1, values.shape[-1])


def _heads_in(stripe: Stripe, height: int) -> Iterator[tuple[int, int, int]]:
    """Yield the index of each matrix of ``height`` rows that ``stripe`` overlaps, with the overlap's start and end in it."""
    end = stripe.first + stripe.rows
    for head in range(stripe.first // height, -(-end // height)):
        yield head, max(0, stripe.first - head * height), min(height, end - head * height)


@dataclass(slots=True)
class _Routing:
    """The matmuls of a mixture-of-experts layer that use the expert ids in the tensor at ``ids_address``."""

    ids_address: int
    products: list[list[Stripe]] = field(default_factory=list)
    # This maps each expert to its rows in the current pass. A row is one (token, selected expert) pair.
    rows_of: dict[int, Array] = field(default_factory=dict)
    has_strays: bool = False  # If true, some rows have an invalid expert id.


class DiskMatmuls(NodeRule):
    """A rule that computes the matmuls with the streamed ``tensors`` chunk by chunk.

    If ``singly`` is true, llama.cpp multiplies one row at a time, because batches would round differently. As in a
    resident stage, that does not apply to the matrices of experts and heads.
    """

    def __init__(
        self,
        tensors: Mapping[str, StreamedTensor],
        cache: WeightCache,
        multiplier: PieceMultiplier,
        progressed: Callable[[], None],
        *,
        singly: bool,
    ) -> None:
        self._tensors = tensors
        self._cache = cache
        self._multiplier = multiplier
        self._progressed = progressed
        self._singly = singly
        self._dense: list[Stripe] = []
        self._experts: list[Stripe] = []
        self._routing: _Routing | None = None  # This is the expert routing of the most recently visited MoE layer.

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        """Return the steps that compute ``node`` with streamed weights, or None if it uses none.

        Raises EngineFailed if the node cannot be streamed and would read the placeholder zeros.
        """
        used = [(place, name) for place, name in weights_in(node) if name in self._tensors]
        if not used or is_unused_lookup(node) or not (node.flags & COMPUTE and all(node.ne)):
            return None
        place, name = used[-1]
        if place or not is_piecewise_matmul(node):
            raise EngineFailed(f"llama.cpp uses {name} in a way that cannot be computed from the disk")
        tensor = self._tensors[name]
        if not node.src[2]:
            self._dense += tensor.stripes
            return [partial(self._multiply, node, tensor)]
        if self._routing is None or self._routing.ids_address != node.src[2]:
            self._routing = _Routing(node.src[2])
        self._routing.products.append(tensor.stripes)
        self._experts += tensor.stripes
        return [partial(self._multiply_experts, node, tensor, self._routing, routes=len(self._routing.products) == 1)]

    def prepare(self) -> None:
        self._cache.begin_pass(self._dense, self._experts)

    def _multiply(self, node: GgmlTensor, tensor: StreamedTensor) -> None:
        _, height, heads, _ = node.source(0).ne
        inputs = node.source(1).floats()
        out = node.floats()
        if self._singly and heads == 1 and not tensor.packed:
            inputs = _as_single_rows(inputs)
            out = _as_single_rows(out)
        planes_per_head = inputs.shape[1] // heads
        for stripe in tensor.stripes:
            piece = self._cache.next_dense()
            for head, start, end in _heads_in(stripe, height):
                planes = slice(head * planes_per_head, (head + 1) * planes_per_head)
                part = self._multiplier.product(node, inputs[:, planes], piece, end - start, packed=tensor.packed)
                out[:, planes, :, start:end] = part
                piece = piece[(end - start) * stripe.row_bytes :]
            self._progressed()

    def _multiply_experts(self, node: GgmlTensor, tensor: StreamedTensor, routing: _Routing, *, routes: bool) -> None:
        if routes:
            self._route(node, routing)
        inputs = node.source(1).rows()
        out = node.rows()
        if routing.has_strays:  # Rows with an invalid expert id get the same result as they would from the kernels.
            out[:] = np.nan if tensor.packed else 0
        choices, inputs_of_a_token = node.ne[1], node.source(1).ne[1]
        numbers = np.arange(len(out))
        input_of = numbers // choices * inputs_of_a_token + numbers % choices % inputs_of_a_token
        for chosen in routing.rows_of.values():
            rows = _as_single_rows(inputs[input_of[chosen]])
            for stripe in tensor.stripes:
                piece = self._cache.next_expert()
                part = self._multiplier.product(node, rows, piece, stripe.rows, packed=tensor.packed)
                out[chosen, stripe.first : stripe.first + stripe.rows] = part[0, :, 0]
            self._progressed()

    def _route(self, node: GgmlTensor, routing: _Routing) -> None:
        ids = node.source(2).rows().view(np.int32).ravel()
        named = set(ids.tolist())
        experts = sorted(named.intersection(range(node.source(0).ne[2])))
        self._cache.want_experts(routing.products, experts)
        routing.rows_of = {expert: np.flatnonzero(ids == expert) for expert in experts}
        routing.has_strays = len(experts) < len(named)
