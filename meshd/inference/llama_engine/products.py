"""Matrix products outside the library's graph: with its own kernels and weights, but in a shape of our choice.

A pass can leave chosen products to us (`Detour`). That serves two ends:

* Batch invariance. For some types the library takes another kernel from a certain number of rows on, which rounds differently.
  The same rows as planes of one row each get the single-row kernel, and still read the weights once.
* Tensor parallelism. Each output of a product depends on one row of the weights, so two devices can compute a part each, and
  no bit changes.

For processors only. The structure of a tensor is public in ggml.h, and `product_operator` checks that this build has it.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.devices import backend_call, shared_library

Array = Any  # numpy has no types of its own here, see pyproject.toml

STRIPE: Final = 32  # weights are cut at multiples of this many rows: repacked types interleave up to as many
MOST_ROWS: Final = 16  # of an answer's pass

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_FLOAT32: Final = 0


class GgmlTensor(ctypes.Structure):
    """``struct ggml_tensor``: ``ne`` is the shape from the innermost dimension on, ``nb`` the strides in bytes."""

    _fields_ = [
        ("type", ctypes.c_int),
        ("buffer", _ADDRESS),
        ("ne", ctypes.c_int64 * 4),
        ("nb", _SIZE * 4),
        ("op", ctypes.c_int),
        ("op_params", ctypes.c_int32 * 16),
        ("flags", ctypes.c_int32),
        ("src", _ADDRESS * 10),
        ("view_src", _ADDRESS),
        ("view_offs", _SIZE),
        ("data", _ADDRESS),
        ("name", ctypes.c_char * 64),
        ("extra", _ADDRESS),
        ("padding", ctypes.c_char * 8),
    ]

    def rows(self) -> Array:
        """Its float32 values as ``[n, width]``: a view where they are contiguous, as a product's result is."""
        size = sum((count - 1) * stride for count, stride in zip(self.ne, self.nb, strict=True)) + 4
        memory = (ctypes.c_char * size).from_address(self.data)
        return np.ndarray(self.ne[::-1], np.float32, memory, strides=self.nb[::-1]).reshape(-1, self.ne[0])


class _Arena(ctypes.Structure):
    """``struct ggml_init_params``."""

    _fields_ = [("size", _SIZE), ("memory", _ADDRESS), ("no_alloc", ctypes.c_bool)]


def _ggml(name: str, result: Any, *arguments: Any) -> Any:
    function = shared_library("ggml-base")[f"ggml_{name}"]
    function.restype = result
    return function(*arguments)


def _arena() -> ctypes.c_void_p:
    return _ADDRESS(_ggml("init", _ADDRESS, _Arena(16 << 10, None, True)))


@functools.cache
def product_operator() -> int:
    """The library's number for a matrix product; 0 if its tensors are not `GgmlTensor`s."""
    arena = _arena()
    left, right = (
        _ADDRESS(_ggml("new_tensor_2d", _ADDRESS, arena, _FLOAT32, *map(ctypes.c_int64, (8, n)))) for n in (3, 5)
    )
    address = _ggml("mul_mat", _ADDRESS, arena, left, right)
    node = GgmlTensor.from_address(address)
    known = (
        (node.ne[:], node.nb[1], node.src[:3]) == ([3, 5, 1, 1], 12, [left.value, right.value, None])
        and _ggml("get_name", _ADDRESS, _ADDRESS(address)) == address + GgmlTensor.name.offset
        and address - (right.value or 0) == _ggml("tensor_overhead", _SIZE)
        and _ggml("tensor_overhead", _SIZE) - ctypes.sizeof(GgmlTensor) <= 32  # the header of an object
    )
    operator = int(node.op) if known else 0
    _ggml("free", None, arena)
    return operator


class Detour:
    """The products that a pass leaves to ``multiply``: those with one of the ``weights`` (addresses), or all."""

    def __init__(self, multiply: Callable[[GgmlTensor], None], weights: Iterable[int] | None = None) -> None:
        self.multiply = multiply
        self.weights = None if weights is None else frozenset(weights)
        self._array = (_ADDRESS * len(self.weights or ()))(*self.weights or ())
        self.address = None if self.weights is None else ctypes.addressof(self._array)  # for tap.c


@dataclass(frozen=True, slots=True, eq=False)
class Matrix:
    """Weights of ``rows`` x ``width``, valid while their slice is loaded. ``node`` has the operator that uses them."""

    name: str  # the same on every device
    layer: int
    rows: int
    width: int
    repacked: bool
    kind: tuple[int, ...]  # all that selects its kernels
    address: int
    weights: GgmlTensor
    node: GgmlTensor


def matrix_of(node: GgmlTensor, name: str, layer: int) -> Matrix | None:
    """The weights of a product, unless it is no plain one of float32 rows."""
    weights, rows = (GgmlTensor.from_address(address) for address in node.src[:2])
    if weights.op or weights.ne[2:] != [1, 1] or rows.type != _FLOAT32:
        return None
    (width, count), repacked = weights.ne[:2], bool(weights.extra)
    kind, operator = (
        (weights.type, count, width, repacked),
        GgmlTensor(op=node.op, op_params=node.op_params, flags=node.flags),
    )
    return Matrix(
        name, layer, count, width, repacked, kind, node.src[0], GgmlTensor.from_buffer_copy(weights), operator
    )


class Multiplier:
    """Computes products on ``threads`` threads. One thread uses it at a time.

    If ``exact``, every row gets the bits that it would get alone, except from repacked weights: planes would not share a reading
    of those.
    """

    def __init__(self, threads: int, *, exact: bool) -> None:
        self._exact = exact
        self._batches: dict[object, int] = {}
        self._backend = _ADDRESS(backend_call("init_by_type", _ADDRESS, 0, None))
        registry = backend_call(
            "dev_backend_reg", _ADDRESS, _ADDRESS(backend_call("get_device", _ADDRESS, self._backend))
        )
        setter = backend_call("reg_get_proc_address", _ADDRESS, _ADDRESS(registry), b"ggml_backend_set_n_threads")
        ctypes.CFUNCTYPE(None, _ADDRESS, ctypes.c_int)(setter)(self._backend, threads)
        self._weights, self._input, self._node = GgmlTensor(), GgmlTensor(), GgmlTensor()
        self._arena = _arena()
        self._graph = _ADDRESS(_ggml("new_graph_custom", _ADDRESS, self._arena, _SIZE(1), False))
        _ggml("graph_add_node", None, self._graph, ctypes.byref(self._node))
        self._compute = shared_library("ggml-base")["ggml_backend_graph_compute"]

    def close(self) -> None:
        """Free the memory."""
        backend_call("free", None, self._backend)
        _ggml("free", None, self._arena)

    def product(self, matrix: Matrix, rows: Array, start: int, end: int) -> Array:
        """``rows`` times the weights' rows ``[start, end)``: float32 ``[len(rows), end - start]``. Raises EngineFailed."""
        return self._product(matrix, rows, start, end, planes=len(rows) > self.invariant_rows(matrix))

    def invariant_rows(self, matrix: Matrix) -> int:
        """How many rows of these weights the library may compute at once. Tried once for each kind of matrix."""
        if not self._exact or matrix.repacked:
            return MOST_ROWS
        if (kind := matrix.kind) not in self._batches:
            rows, end = _noise(matrix), min(matrix.rows, 2 * STRIPE)
            alone = self._product(matrix, rows, 0, end, planes=True)
            same = (
                np.array_equal(self._product(matrix, rows[:n], 0, end, planes=False), alone[:n])
                for n in range(2, MOST_ROWS + 1)
            )
            self._batches[kind] = next((n for n, equal in enumerate(same, 1) if not equal), MOST_ROWS)
        return self._batches[kind]

    def divisible(self, matrix: Matrix) -> bool:
        """Whether its stripes can be computed apart. Some processors' packed layouts cannot."""
        if matrix.rows % STRIPE or matrix.rows < 2 * STRIPE:
            return False
        rows = _noise(matrix)[:1]
        both, second = (self.product(matrix, rows, start, 2 * STRIPE) for start in (0, STRIPE))
        return bool(np.array_equal(both[:, STRIPE:], second))

    def _product(self, matrix: Matrix, rows: Array, start: int, end: int, *, planes: bool) -> Array:
        n, count, width = len(rows), end - start, matrix.width
        if rows.shape[1] != width or not 0 <= start < end <= matrix.rows:
            raise EngineFailed(f"{matrix.name} has no product of {rows.shape} with its rows {start}..{end}")
        rows = np.ascontiguousarray(rows, np.float32)
        out: Array = np.empty((n, count), np.float32)
        weights, given, node = self._weights, self._input, self._node
        for ours, theirs in ((weights, matrix.weights), (node, matrix.node)):
            ctypes.memmove(ctypes.addressof(ours), ctypes.addressof(theirs), ctypes.sizeof(GgmlTensor))
        stride = weights.nb[1]
        weights.ne[1], weights.nb[2:], weights.data = count, (count * stride,) * 2, weights.data + start * stride
        for tensor, values, size in ((given, rows, width), (node, out, count)):
            tensor.ne[:] = (size, 1, n, 1) if planes else (size, n, 1, 1)
            tensor.nb[:] = 4, 4 * size, 4 * size * (1 if planes else n), 4 * size * n
            tensor.data = values.ctypes.data
        node.src[:2] = ctypes.addressof(weights), ctypes.addressof(given)
        if self._compute(self._backend, self._graph):
            raise EngineFailed(f"llama.cpp did not multiply {n} rows with {matrix.name}")
        return out


def _noise(matrix: Matrix) -> Array:
    return np.random.default_rng(1).standard_normal((MOST_ROWS, matrix.width), dtype=np.float32)
