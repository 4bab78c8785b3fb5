"""Splits matrix multiplications on the CPU, while still using llama.cpp's kernels and weights.

Splitting has two uses:

* Batch invariance. For some weight types, llama.cpp switches above a certain batch size to a kernel that rounds
  differently. `in_groups` keeps every row on the single-row kernel.
* Tensor parallelism. Each output value depends on one row of the weights, so two devices can each compute a part with
  bit-identical results. These multiplications run outside the graph.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import F32, Array, CpuBackend, GgmlTensor, Graph
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.rules import NodeRule, Step
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels

# Weights are split at multiples of this many rows, because repacked types interleave up to that many.
STRIPE: Final = 32
MAX_DECODE_ROWS: Final = 16  # A decode batch has at most this many rows.


@dataclass(frozen=True, slots=True)
class MatmulPlan(NodeRule):
    """A rule that overrides how some matmuls are computed. Each matmul is identified by the address of its weights.

    ``groups`` maps a matmul to the maximum number of input rows to compute at once. The matmuls in ``outside`` are
    taken out of the graph and computed by calling ``multiply``.
    """

    groups: Mapping[int, int]
    outside: frozenset[int]
    multiply: Callable[[GgmlTensor], None]

    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        if not is_known_as(node, "MUL_MAT"):
            return None
        weights = node.src[0]
        if weights in self.outside and all(node.ne):
            return [partial(self.multiply, node)]
        return in_groups(node, self.groups[weights]) if weights in self.groups else None


def in_groups(node: GgmlTensor, most: int) -> list[GgmlTensor]:
    """Split a matmul node into nodes of at most ``most`` rows each.

    Groups of one row become a single batched matmul, so that llama.cpp reads non-repacked weights only once.
    """

    def batched(tensor: GgmlTensor) -> GgmlTensor:
        (width, rows, planes, _), (value, row, plane, _) = tensor.ne, tensor.nb
        return tensor.reshaped((width, 1, rows, planes), (value, row, row, plane))

    def part(tensor: GgmlTensor, start: int) -> GgmlTensor:
        some = tensor.reshaped((tensor.ne[0], min(most, tensor.ne[1] - start), *tensor.ne[2:]), tensor.nb)
        some.data += start * tensor.nb[1]
        return some

    if node.ne[1] <= most:
        return [node]
    if most == 1 and not node.source(0).extra:
        return [batched(node).with_sources({1: batched(node.source(1))})]
    return [part(node, start).with_sources({1: part(node.source(1), start)}) for start in range(0, node.ne[1], most)]


@dataclass(frozen=True, slots=True, eq=False)
class Matrix:
    """A weight matrix of ``rows`` x ``width``, which is valid while its layers are loaded.

    ``node`` is a template for graph nodes that multiply by this matrix. ``own`` holds the repacked weights if meshd's
    kernels do the multiplication, and is otherwise None.
    """

    name: str  # The name identifies the matrix to a tensor-parallel partner, and is the same on every device.
    layer: int
    rows: int
    width: int
    repacked: bool
    kind: tuple[int, ...]  # Matrices of the same kind (type, shape and repacking) use the same kernel.
    address: int
    weights: GgmlTensor
    node: GgmlTensor
    own: SliceKernels | None


def matrix_of(node: GgmlTensor, name: str, layer: int, own: SliceKernels | None = None) -> Matrix | None:
    """Return the weight matrix of a matmul node, or None unless it multiplies float32 rows by a plain 2-D matrix."""
    weights, rows = node.source(0), node.source(1)
    if weights.op or weights.ne[2:] != [1, 1] or rows.type != F32:
        return None
    width, count = weights.ne[:2]
    repacked = bool(weights.extra)
    kind = (weights.type, count, width, repacked)
    product = GgmlTensor(op=node.op, op_params=node.op_params, flags=node.flags)
    packer = own if own and own.weights.address_of(weights) is not None else None
    copy = GgmlTensor.from_buffer_copy(weights)
    return Matrix(name, layer, count, width, repacked, kind, node.src[0], copy, product, packer)


class Multiplier:
    """Computes individual matmuls on ``backend``. If ``exact`` is set, the results are batch-invariant."""

    def __init__(self, backend: CpuBackend, *, exact: bool) -> None:
        self._backend, self._exact = backend, exact
        self._batches: dict[object, int] = {}

    def product(self, matrix: Matrix, rows: Array, start: int, end: int) -> Array:
        """Multiply ``rows`` by the weight rows ``[start, end)``.

        Returns float32 ``[len(rows), end - start]``, or raises EngineFailed.
        """
        return self._matmul(matrix, rows, start, end, most=self.group_rows(matrix, len(rows)))

    def group_rows(self, matrix: Matrix, n: int) -> int:
        """Return how many of the ``n`` input rows to multiply by ``matrix`` in one kernel call.

        If the batch must be split, repacked weights get the largest possible groups, because each call reads the
        weights again.
        """
        most = self._invariant_rows(matrix)
        return n if n <= most else most if matrix.repacked else 1

    def _invariant_rows(self, matrix: Matrix) -> int:
        """Return the largest batch size for this matrix, which in exact mode must be batch-invariant.

        The size is found by experiment, once per kind of matrix.
        """
        if matrix.own or not self._exact:
            return MAX_DECODE_ROWS
        if (kind := matrix.kind) not in self._batches:
            rows, end = _noise(matrix), min(matrix.rows, 2 * STRIPE)
            alone = self._matmul(matrix, rows, 0, end, most=1)
            same = (
                np.array_equal(self._matmul(matrix, rows[:n], 0, end, most=n), alone[:n])
                for n in range(2, MAX_DECODE_ROWS + 1)
            )
            self._batches[kind] = next((n for n, equal in enumerate(same, 1) if not equal), MAX_DECODE_ROWS)
        return self._batches[kind]

    def divisible(self, matrix: Matrix) -> bool:
        """Whether the matrix can be split into stripes of rows without changing the results.

        The packed layouts of some CPUs do not allow this.
        """
        if matrix.rows % STRIPE or matrix.rows < 2 * STRIPE:
            return False
        rows = _noise(matrix)[:1]
        both, second = (self.product(matrix, rows, start, 2 * STRIPE) for start in (0, STRIPE))
        return bool(np.array_equal(both[:, STRIPE:], second))

    def _matmul(self, matrix: Matrix, rows: Array, start: int, end: int, *, most: int) -> Array:
        n, count, width = len(rows), end - start, matrix.width
        if rows.shape[1] != width or not 0 <= start < end <= matrix.rows:
            raise EngineFailed(f"{matrix.name} has no product of {rows.shape} with its rows {start}..{end}")
        rows = np.ascontiguousarray(rows, np.float32)
        out: Array = np.empty((n, count), np.float32)
        value, stride, *_ = matrix.weights.nb
        weights = matrix.weights.reshaped((width, count, 1, 1), (value, stride, count * stride, count * stride))
        weights.data += start * stride
        node = matrix.node.with_sources({0: weights, 1: (given := GgmlTensor())})
        for tensor, values in ((given, rows), (node, out)):
            tensor.ne[:], tensor.nb[:] = (values.shape[1], n, 1, 1), (4, values[0].nbytes, values.nbytes, values.nbytes)
            tensor.data = values.ctypes.data
        translation = GraphCalls(matrix.own) if matrix.own else None
        calls = translation.steps(node) if translation else None
        self._backend.compute(Graph(calls or in_groups(node, most)))
        return out


def _noise(matrix: Matrix) -> Array:
    return np.random.default_rng(1).standard_normal((MAX_DECODE_ROWS, matrix.width), dtype=np.float32)
