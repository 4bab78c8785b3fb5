"""Float32 matrix multiplication with weights of any type, for recording a qspec (reference outputs).

llama.cpp's kernels first round the activations to 8 or 16 bits. This module dequantises the weights instead, one stripe
of rows at a time and only for the selected experts. A layer of any size therefore needs only a few megabytes in
addition to its memory-mapped file.
"""

from __future__ import annotations

import ctypes
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import groupby
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, F32, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.known_nodes import is_known
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

_STRIPE_VALUES: Final = 1 << 19  # About this many weights are dequantised at a time, so that they fit in the CPU cache.
# An expert's stripes are smaller by this factor, because they must fit in the cache of a single core.
_EXPERT_STRIPE_DIVISOR: Final = 4
# Experts differ in their number of tokens, so each thread takes several tasks to balance the load.
_TASKS_PER_THREAD: Final = 3
_TILE_ROWS: Final = 32  # llama.cpp's fast matmul accepts only whole tiles of this many rows.
_I32: Final = 26  # ggml identifies int32 tensors by this ``ggml_type`` value.


class Float32Matmuls(NodeRule):
    """A rule that runs a matmul in float32 wherever llama.cpp would round its activations."""

    def __init__(self, backend: CpuBackend, threads: int) -> None:
        self._backend = backend
        self._threads = threads

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        if not (is_known(node) and rounds_activations(node)):
            return None
        if node.op == operator("MUL_MAT_ID"):
            return [partial(_multiply_experts, self._threads, node)]
        return [partial(_multiply, self._backend, node)]


def rounds_activations(node: GgmlTensor) -> bool:
    """Whether llama.cpp would round this node's float32 activations to match the weight type."""
    if node.op not in (operator("MUL_MAT"), operator("MUL_MAT_ID")):
        return False
    return bool(node.source(0).type != F32 and node.source(1).type == F32 and all(node.ne))


def _multiply(backend: CpuBackend, node: GgmlTensor) -> None:
    """Compute a matmul node without rounding its activations. Its weights must not be repacked."""
    weights = node.source(0)
    rows = _values(node.source(1), np.float32)
    result = _values(node, np.float32)
    matmul = _StripedMatmul(backend, weights, rows.shape[2], _STRIPE_VALUES)
    # In a batched matmul, several consecutive input matrices may share one weight matrix.
    for outer, inner in np.ndindex(rows.shape[:2]):
        index = inner * weights.ne[2] // node.ne[2], outer * weights.ne[3] // node.ne[3]
        result[outer, inner] = matmul(rows[outer, inner], *index)


def _multiply_experts(threads: int, node: GgmlTensor) -> None:
    """Compute an MoE matmul node without rounding its activations.

    Each thread takes whole experts, because an expert has too little work to pay for synchronising threads.
    """
    weights = node.source(0)
    result = _values(node, np.float32)[0]
    chosen = _values(node.source(2), np.int32)[0, 0]  # The expert ids have the shape [tokens, selected experts].
    inputs = np.broadcast_to(_values(node.source(1), np.float32)[0], (*chosen.shape, weights.ne[0]))
    tokens = np.bincount(chosen.ravel())

    def multiply(experts: Array) -> None:
        with closing(CpuBackend(1)) as backend:
            for count, group in groupby(experts.tolist(), tokens.item):
                matmul = _StripedMatmul(backend, weights, count, _STRIPE_VALUES // _EXPERT_STRIPE_DIVISOR)
                for expert in group:
                    uses = np.nonzero(chosen == expert)
                    result[uses] = matmul(inputs[uses], expert)

    busiest_first = np.argsort(-tokens)[: np.count_nonzero(tokens)]
    tasks = np.array_split(busiest_first, min(len(busiest_first), _TASKS_PER_THREAD * threads))
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(multiply, tasks))


class _StripedMatmul:
    """A reusable graph that multiplies ``tokens`` input rows by any one matrix of the tensor ``weights``."""

    def __init__(self, backend: CpuBackend, weights: GgmlTensor, tokens: int, stripe_values: int) -> None:
        width, count = weights.ne[:2]
        step = max(1, stripe_values // width // _TILE_ROWS) * _TILE_ROWS
        self._backend = backend
        self._weights = weights
        self._matrix = weights.reshaped((width, count, 1, 1), weights.nb)
        self._rows: Array = np.empty((tokens, width), np.float32)
        self._parts: list[Array] = []
        scratch = np.empty((min(step, count), width), np.float32)
        given = _tensor(self._rows)
        nodes = []
        for start in range(0, count, step):
            numbers = np.arange(start, min(start + step, count), dtype=np.int32)
            self._parts.append(np.empty((tokens, len(numbers)), np.float32))
            stripe = _node("GET_ROWS", scratch[: len(numbers)], self._matrix, _tensor(numbers[None]))
            nodes += [stripe, _node("MUL_MAT", self._parts[-1], stripe, given)]
        self._graph = Graph(nodes)

    def __call__(self, rows: Array, inner: int, outer: int = 0) -> Array:
        """Return the product of ``rows`` and the matrix with these indices in the third and fourth dimension."""
        self._matrix.data = self._weights.data + inner * self._weights.nb[2] + outer * self._weights.nb[3]
        self._rows[:] = rows
        self._backend.compute(self._graph)
        return np.concatenate(self._parts, axis=1)


def _node(name: str, result: Array, left: GgmlTensor, right: GgmlTensor) -> GgmlTensor:
    node = _tensor(result).with_sources({0: left, 1: right})
    node.op = operator(name)
    node.flags = COMPUTE
    node.values = result
    return node


def _tensor(values: Array) -> GgmlTensor:
    """Wrap a contiguous array of rows as a ggml tensor. The tensor keeps the array alive."""
    count, width = values.shape
    tensor = GgmlTensor(type=_I32 if values.dtype == np.int32 else F32, data=values.ctypes.data)
    tensor = tensor.reshaped((width, count, 1, 1), (4, 4 * width, values.nbytes, values.nbytes))
    tensor.values = values
    return tensor


def _values(tensor: GgmlTensor, dtype: type) -> Array:
    """Return a four-dimensional numpy view of the tensor, outermost dimension first."""
    size = sum((count - 1) * stride for count, stride in zip(tensor.ne, tensor.nb, strict=True)) + 4
    memory = (ctypes.c_char * size).from_address(tensor.data)
    return np.ndarray(tensor.ne[::-1], dtype, memory, strides=tensor.nb[::-1])
