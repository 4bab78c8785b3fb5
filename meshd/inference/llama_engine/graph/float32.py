"""Matrix products in float32 with weights of any type, as a qspec needs them.

The library's kernels round the rows to 8 or 16 bits first. Here the weights are dequantised instead, a stripe at a time, and only
for the experts that some row has chosen. So a layer of any size takes a few megabytes beside its mapped file.
"""

from __future__ import annotations

import ctypes
from functools import partial
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, F32, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

_STRIPE_VALUES: Final = 1 << 19  # dequantised, they still fit the processor's cache
_TILE_ROWS: Final = 32  # the library's fast product takes only whole tiles
_I32: Final = 26  # the library's id of this type


class Float32Products(NodeRule):
    """The rule that computes in float32 every product whose rows the library would round."""

    def __init__(self, backend: CpuBackend) -> None:
        self._backend = backend

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        return [partial(multiply, self._backend, node)] if rounds_rows(node) else None


def rounds_rows(node: GgmlTensor) -> bool:
    """Whether the library would round the float32 rows of this node to suit its weights."""
    if node.op not in (operator("MUL_MAT"), operator("MUL_MAT_ID")):
        return False
    return bool(node.source(0).type != F32 and node.source(1).type == F32 and all(node.ne))


def multiply(backend: CpuBackend, node: GgmlTensor) -> None:
    """Compute a node that `rounds_rows`, without rounding them. Its weights must not be repacked."""
    weights = node.source(0)
    rows = _values(node.source(1), np.float32)
    result = _values(node, np.float32)
    if node.op == operator("MUL_MAT_ID"):
        chosen = _values(node.source(2), np.int32)[0, 0]  # by token, then by choice
        inputs = np.broadcast_to(rows[0], (*chosen.shape, weights.ne[0]))
        for expert in np.unique(chosen).tolist():
            uses = chosen == expert
            result[0][uses] = _product(backend, _matrix(weights, expert, 0), inputs[uses])
        return
    for outer, inner in np.ndindex(rows.shape[:2]):  # neighbouring planes of rows may share a matrix
        matrix = _matrix(weights, inner * weights.ne[2] // node.ne[2], outer * weights.ne[3] // node.ne[3])
        result[outer, inner] = _product(backend, matrix, np.ascontiguousarray(rows[outer, inner]))


def _product(backend: CpuBackend, matrix: GgmlTensor, rows: Array) -> Array:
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
    """A view of the tensor's memory, with its four dimensions from the outermost on."""
    size = sum((count - 1) * stride for count, stride in zip(tensor.ne, tensor.nb, strict=True)) + 4
    memory = (ctypes.c_char * size).from_address(tensor.data)
    return np.ndarray(tensor.ne[::-1], dtype, memory, strides=tensor.nb[::-1])
