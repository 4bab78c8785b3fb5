"""Repacks a slice's weight matrices into the layout that the kernels read (products.c).

The weights are read from the model store in chunks. llama.cpp's tensors still map those files, but it reads them only
for embedding lookups, so only one copy of the weights is resident. The module raises MemoryError, ModelRefused,
WeightsDamaged or OSError.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Final

from meshd.errors import ModelRefused
from meshd.inference.llama_engine.ggml import VIEW_OPERATORS, Array, GgmlTensor, operator
from meshd.inference.llama_engine.kernels.native import Kernels, lazy_zeros
from meshd.models import dtypes
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from meshd.models.gguf.writer import Part

COMMON_TYPES: Final = (
    *("Q4_K", "Q5_K", "Q6_K", "IQ4_XS", "Q8_0", "Q5_0", "Q4_0", "IQ4_NL", "MXFP4"),
    *("F32", "F16", "BF16"),
)
"""These are the weight types that the self-test `Suite.COMMON` covers.

Do not add any, because that would change the arithmetic fingerprint (``arith``) of most models.
"""
PACKED_TYPES: Final = frozenset(TYPES[name] for name in dtypes.GGUF)
"""These are the weight types that the kernels support, which are all the GGUF types that meshd stores."""
PACKED_ROWS: Final = 32  # Weights are repacked in groups of this many rows. The value must match kernels.h.
# Each repacked tensor starts at a multiple of this many bytes.
_ALIGNMENT: Final = 64


@dataclass(frozen=True, slots=True)
class _Matrices:
    """A weight tensor that holds ``count`` matrices of ``height`` rows each.

    ``count`` is 1, or the number of experts or heads. ``origin`` is the address of the tensor's data in llama.cpp.
    """

    part: Part
    origin: int
    width: int
    height: int
    count: int

    @property
    def row_bytes(self) -> int:
        values, size = BLOCKS[self.part.kind]
        return self.width // values * size

    @property
    def packed_bytes(self) -> int:
        size = self.count * _round_up(self.height, PACKED_ROWS) * self.row_bytes
        return _round_up(size, _ALIGNMENT)

    def has_layout_of(self, height: int) -> bool:
        """Whether the packed bytes would be the same if the rows were divided into matrices of ``height`` rows."""
        return height == self.height or height % PACKED_ROWS == self.height % PACKED_ROWS == 0


class PackedMatrices:
    """Weight matrices repacked into the layout of meshd's kernels, using ``threads`` threads.

    ``parts`` are the tensors in the model's files. A graph tensor in ``tensors`` is repacked only if it is a stored
    tensor or a contiguous view of one, and has a supported type.
    """

    def __init__(
        self,
        kernels: Kernels,
        parts: Iterable[Part],
        tensors: Iterable[GgmlTensor],
        threads: int = 1,
    ) -> None:
        by_name = {part.name.encode(): part for part in parts}
        self._matrices: dict[bytes, _Matrices] = {}
        # Views come first, so that a tensor that is also used directly is packed in its own shape.
        for tensor in sorted(filter(_has_stored_rows, tensors), key=lambda tensor: not tensor.op):
            stored = tensor.whole()
            if _is_packable(stored, by_name.get(stored.name)):
                width, height, *planes = tensor.ne if math.prod(tensor.ne) == math.prod(stored.ne) else stored.ne
                part = by_name[stored.name]
                self._matrices[stored.name] = _Matrices(part, stored.data, width, height, math.prod(planes))
        # Placeholder tensors are all zeros, so they use no physical memory.
        stand_ins = [each for each in self._matrices.values() if each.part.pieces is None]
        zeros = lazy_zeros(max((each.packed_bytes for each in stand_ins), default=0), small_pages=True)
        self._packed = {each.part.name: zeros for each in stand_ins}
        for each in self._matrices.values():
            has_stored_layout = len(each.part.shape) > 1 and each.has_layout_of(each.part.shape[-2])
            if has_stored_layout and (ahead := each.part.take_packed()) is not None:
                self._packed[each.part.name] = ahead
        left = [each for each in self._matrices.values() if each.part.name not in self._packed]
        self._packed |= _pack_together(kernels, left, threads)
        self._addresses = {name: packed.ctypes.data for name, packed in self._packed.items()}

    def memory_of(self, name: str) -> Array | None:
        """Return the memory of a packed tensor, or None."""
        return self._packed.get(name)

    def address_of(self, weights: GgmlTensor) -> int | None:
        """Return the address of a tensor's packed weights, or None if they are not packed.

        ``weights`` may also be some of a tensor's matrices, or rows of one that begin at a multiple of `PACKED_ROWS`.
        """
        matrices = self._matrices.get(weights.whole().name) if _has_stored_rows(weights) else None
        if matrices is None or (weights.type, weights.ne[0]) != (matrices.part.kind, matrices.width):
            return None
        first_row, odd_bytes = divmod(weights.data - matrices.origin, matrices.row_bytes)
        matrix, row = divmod(first_row, matrices.height)
        height = weights.ne[1]
        count = weights.ne[2] * weights.ne[3]
        is_within = 0 <= first_row <= matrices.count * matrices.height - count * height
        is_aligned = not (odd_bytes or row % PACKED_ROWS)
        is_stripe = count == 1 and row + height <= matrices.height
        has_layout = is_stripe or (row == 0 and matrices.has_layout_of(height))
        if not (is_within and is_aligned and has_layout):
            return None
        packed_row = matrix * _round_up(matrices.height, PACKED_ROWS) + row
        return int(self._addresses[matrices.part.name] + packed_row * matrices.row_bytes)


def pack_matrices(kernels: Kernels, parts: Iterable[Part], threads: int) -> dict[str, Array]:
    """Repack the tensors in ``parts`` that are shaped like matmul weights, and return them by name.

    They are selected by shape, because no compute graph exists yet to show how they are used.
    """
    matrices = [
        _Matrices(part, 0, part.shape[-1], part.shape[-2], math.prod(part.shape[:-2]))
        for part in parts
        if part.kind in PACKED_TYPES and len(part.shape) in (2, 3) and min(part.shape[-2:]) >= PACKED_ROWS
    ]
    return _pack_together(kernels, matrices, threads)


def _pack_together(kernels: Kernels, matrices: Sequence[_Matrices], threads: int) -> dict[str, Array]:
    """Pack ``matrices`` into one new allocation, and return a view of each by name.

    On Linux the allocation uses huge pages, because page-table overhead would slow both packing and every pass.
    """
    memory = lazy_zeros(sum(each.packed_bytes for each in matrices))
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            memory.base.obj.madvise(mmap.MADV_HUGEPAGE)
    packed = {}
    at = 0
    for each in matrices:
        packed[each.part.name] = memory[at : at + each.packed_bytes]
        at += each.packed_bytes
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(partial(_pack, kernels), matrices, packed.values()))
    return packed


def _pack(kernels: Kernels, matrices: _Matrices, packed: Array) -> None:
    part = matrices.part
    address = packed.ctypes.data
    done_rows = 0
    rest = b""  # This carries an incomplete row over to the next chunk, because a draft head's chunks may end mid-row.
    misshapen = f"{part.name} does not consist of {matrices.height} rows of {matrices.width} weights"
    for piece in part.pieces() if part.pieces else ():
        data = rest + piece if rest else piece
        rows = len(data) // matrices.row_bytes
        if done_rows + rows > matrices.count * matrices.height:
            raise ModelRefused(misshapen)
        kernels.pack(part.kind, matrices.width, matrices.height, data, done_rows, rows, address)
        done_rows += rows
        rest = data[rows * matrices.row_bytes :]
    if rest:
        raise ModelRefused(misshapen)


def _has_stored_rows(tensor: GgmlTensor) -> bool:
    """Whether a tensor is a leaf of the graph, or a view of consecutive whole rows of a leaf."""
    if not tensor.op:
        return True
    stored = tensor.whole()
    if stored.op or tensor.op not in map(operator, VIEW_OPERATORS):
        return False
    has_rows = (tensor.ne[0], tensor.nb[0]) == (stored.ne[0], stored.nb[0])
    outer_axes = (axis for axis in (1, 2, 3) if tensor.ne[axis] > 1)
    return has_rows and all(tensor.nb[axis] == stored.nb[1] * math.prod(tensor.ne[1:axis]) for axis in outer_axes)


def _is_packable(tensor: GgmlTensor, part: Part | None) -> bool:
    if part is None or part.kind not in PACKED_TYPES or tensor.type != part.kind or tensor.op:
        return False
    width = tensor.ne[0]
    has_whole_blocks = width == part.shape[-1] and width % BLOCKS[part.kind][0] == 0
    return has_whole_blocks and tensor.ne[3] == 1 and 0 < math.prod(tensor.ne) == math.prod(part.shape)


def _round_up(n: int, unit: int) -> int:
    return n + -n % unit
