"""Float32 matrix multiplication with weights of any type, for recording a qspec (reference outputs).

llama.cpp's kernels first round the activations to 8 or 16 bits. This module dequantises the weights instead, one stripe
of rows at a time and only for the selected experts. A layer of any size therefore needs only a few megabytes in
addition to its memory-mapped file.
"""

from __future__ import annotations

import ctypes
from functools import partial
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, F32, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

_STRIPE_VALUES: Final = 1 << 19  # About this many weights are dequantised at a time, so that they fit in the CPU cache.
_TILE_ROWS: Final = 32  # llama.cpp's fast matmul accepts only whole tiles of this many rows.
_I32: Final = 26  # ggml identifies int32 tensors by this ``ggml_type`` value.


class Float32Matmuls(NodeRule):
    """A rule that runs a matmul in float32 wherever llama.cpp would round its activations."""

    def __init__(self, backend: CpuBackend) -> None:
        self._backend = backend

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        return [partial(multiply, self._backend, node)] if rounds_activations(node) else None


def rounds_activations(node: GgmlTensor) -> bool:
    """Whether llama.cpp would round this node's float32 activations to match the weight type."""
    if node.op not in (operator("MUL_MAT"), operator("MUL_MAT_ID")):
        return False
    return bool(node.source(0).type != F32 and node.source(1).type == F32 and all(node.ne))


def multiply(backend: CpuBackend, node: GgmlTensor) -> None:
    """Compute a matmul node without rounding its activations. Its weights must not be repacked."""
    weights = node.source(0)
    rows = _values(node.source(1), np.float32)
    result = _values(node, np.float32)
    if node.op == operator("MUL_MAT_ID"):
        chosen = _values(node.source(2), np.int32)[0, 0]  # The expert ids have the shape [tokens, selected experts].
        inputs = np.broadcast_to(rows[0], (*chosen.shape, weights.ne[0]))
        for expert in np.unique(chosen).tolist():
            uses = chosen == expert
            result[0][uses] = _matmul(backend, _matrix(weights, expert, 0), inputs[uses])
        return
    # In a batched matmul, several consecutive input matrices may share one weight matrix.
    for outer, inner in np.ndindex(rows.shape[:2]):
        matrix = _matrix(weights, inner * weights.ne[2] // node.ne[2], outer * weights.ne[3] // node.ne[3])
        result[outer, inner] = _matmul(backend, matrix, np.ascontiguousarray(rows[outer, inner]))


def _matmul(backend: CpuBackend, matrix: GgmlTensor, rows: Array) -> Array:
    width, count = matrix.ne[:2]
    step = max(1, _STRIPE_VALUES // width // _TILE_ROWS) * _TILE_ROWS
    scratch = np.empty((min(step, count), width), np.float32)
    result = np.empty((len(rows), count), np.float32)
    given = _tensor(rows)
    for start in range(0, count, step):
        numbers = np.arange(start, min(start + step, count), dtype=np.int32)
        part: Array = np.empty((len(rows), len(numbers)), np.float32)
        stripe = _node("GET_ROWS", scratch[: len(numbers)], matrix, _tensor(numbers[None]))
        backend.compute(Graph([stripe, _node("MUL_MAT", part, stripe, given)]))
        result[:, start : start + step] = part
    return result


def _matrix(weights: GgmlTensor, inner: int, outer: int) -> GgmlTensor:
    """Return a view of one two-dimensional matrix in a tensor of weights."""
    matrix = weights.reshaped((*weights.ne[:2], 1, 1), weights.nb)
    matrix.data += inner * weights.nb[2] + outer * weights.nb[3]
    return matrix


def _node(name: str, result: Array, left: GgmlTensor, right: GgmlTensor) -> GgmlTensor:
    node = _tensor(result).with_sources({0: left, 1: right})
    node.op = operator(name)
    node.flags = COMPUTE
    return node


def _tensor(values: Array) -> GgmlTensor:
    """Wrap a contiguous array of rows as a ggml tensor. The caller keeps the array alive."""
    count, width = values.shape
    tensor = GgmlTensor(type=_I32 if values.dtype == np.int32 else F32, data=values.ctypes.data)
    return tensor.reshaped((width, count, 1, 1), (4, 4 * width, values.nbytes, values.nbytes))


def _values(tensor: GgmlTensor, dtype: type) -> Array:
    """Return a four-dimensional numpy view of the tensor, outermost dimension first."""
    size = sum((count - 1) * stride for count, stride in zip(tensor.ne, tensor.nb, strict=True)) + 4
    memory = (ctypes.c_char * size).from_address(tensor.data)
    return np.ndarray(tensor.ne[::-1], dtype, memory, strides=tensor.nb[::-1])
