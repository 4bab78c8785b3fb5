"""Converts between llama.cpp's serialised sequence state and the KV replication format (`replication_store`).

In the replication format, a *plane* is one layer's keys and values, and a *snapshot* is its recurrent state.

llama.cpp does not validate saved state, and one wrong byte can cause wrong output or a hang. A peer's bytes are
therefore never passed to it directly. Every count, type and position comes from a sample that this process serialised
itself, and only the tensor values come from the peer.

llama.cpp writes a prefix, a section for each attention cache (full, then sliding window), and the recurrent state:

    attention   streams, cells, a record for each cell, 4 numbers, each layer's keys, each layer's values
    recurrent   cells, position, 3 numbers, each layer's convolution state, each layer's linear state

Each tensor has a 12-byte header with its type and row size. Parsing this common form needs only the public API. Any
other form is handled by `inferred_format.py`, which relies on ggml's struct layouts.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.worker.copying_stage import Bytes
from meshd.inference.worker.stage import Array

# meshd infers llama.cpp's state format by serialising one token at this position. The value is easy to find in the
# output, because it differs from every other number in a KV cell's record.
SAMPLE_POSITION: Final = 2
UNKNOWN_FORM: Final = "this version of llama.cpp stores the state of this architecture in an unknown form"
# Every serialised state starts with a header of this size.
_PREFIX_BYTES: Final = 8
_TENSOR_HEADER_BYTES: Final = 12
# Float16 values are moved as raw 16-bit integers.
_HALF: Final[np.dtype] = np.dtype("<u2")


@dataclass(frozen=True, slots=True)
class _Tensor:
    block: int
    head: bytes
    # The tensor's data starts at this byte offset within one token's KV for the layer, or within the layer's recurrent
    # state.
    at: int
    size: int
    transposed: bool = False  # The V cache is transposed on a GPU without flash attention.


@dataclass(frozen=True, slots=True)
class _Cache:
    cell: Array
    numbers: bytes
    tensors: list[_Tensor]


class SequenceFormat:
    """The byte layout in which llama.cpp serialises a sequence's state, inferred from a sample.

    ``sample`` is the serialised state of ``sequence`` with one token at `SAMPLE_POSITION`. ``caches`` lists the layers
    of each attention cache, and ``recurrent`` lists the recurrent layers. Raises EngineFailed if the sample's format is
    not recognised.
    """

    def __init__(self, sample: bytes, sequence: int, caches: Sequence[Sequence[int]], recurrent: Sequence[int]) -> None:
        self.widths: dict[int, int] = {}
        self.snapshot_bytes: dict[int, int] = {}
        self._sample, self._at = sample, 0
        try:
            self._prefix = self._take(_PREFIX_BYTES)
            self._caches = [self._cache(blocks, sequence) for blocks in caches]
            self._numbers = self._take(20)[8:] if recurrent else b""
            self._states = [self._tensor(block, self.snapshot_bytes) for block in (*recurrent, *recurrent)]
        except (struct.error, ValueError):
            self._at = -1
        if self._at != len(sample):
            raise EngineFailed(UNKNOWN_FORM)
        self._sample = b""

    @property
    def blocks(self) -> list[int]:
        """The block that each saved tensor is taken to belong to, in order."""
        attention = [tensor for cache in self._caches for tensor in cache.tensors]
        return [tensor.block for tensor in (*attention, *self._states)]

    def _take(self, size: int) -> bytes:
        self._at += size
        return self._sample[self._at - size : self._at]

    def _cache(self, blocks: Sequence[int], sequence: int) -> _Cache:
        counts, cell = struct.unpack("<2I", self._take(8)), list[int]()
        while sequence not in cell:  # A cell's record ends with the sequence id.
            cell += struct.unpack("<i", self._take(4))
        numbers = self._take(16)
        transposed, count, _, _ = struct.unpack("<4I", numbers)
        if (counts, cell[0], count) != ((1, 1), SAMPLE_POSITION, len(blocks)):
            raise ValueError(count)
        tensors = [self._tensor(block, self.widths) for block in blocks]
        if self._at < len(self._sample):  # Latent attention (MLA) has no V cache.
            tensors += [self._tensor(block, self.widths, transposed=bool(transposed)) for block in blocks]
        return _Cache(np.array(cell, "<i4"), numbers, tensors)

    def _tensor(self, block: int, totals: dict[int, int], *, transposed: bool = False) -> _Tensor:
        head, at = self._take(_TENSOR_HEADER_BYTES), totals.get(block, 0)
        _, size, elements = struct.unpack("<3I", head)
        size *= elements if transposed else 1
        self._at += size
        totals[block] = at + size
        return _Tensor(block, head, at, size, transposed)

    def split(self, data: Array, start: int, n: int) -> dict[int, Array] | None:
        """Return each block's keys and values from ``data``, or None if a sliding window has dropped some positions."""
        planes: dict[int, Array] = {block: np.empty((n, width), np.uint8) for block, width in self.widths.items()}
        at = _PREFIX_BYTES
        for cache in self._caches:
            if struct.unpack_from("<I", data, at + 4) != (n,):
                return None
            cells = data[at + 8 : at + 8 + n * cache.cell.nbytes]
            if cells.view("<i4")[:: len(cache.cell)].tolist() != list(range(start, start + n)):
                raise EngineFailed("the cells of a session are not in the order of its positions")
            at += 8 + len(cells) + len(cache.numbers)
            for tensor in cache.tensors:
                at += _TENSOR_HEADER_BYTES + n * tensor.size
                values = data[at - n * tensor.size : at]
                if tensor.transposed:
                    values = values.view(_HALF).reshape(-1, n).T.copy().view(np.uint8)
                planes[tensor.block][:, tensor.at : tensor.at + tensor.size] = values.reshape(n, -1)
        return planes

    def snapshots(self, data: Array) -> dict[int, Bytes]:
        """Return the recurrent states at the end of ``data``, by block.

        They are assembled in place, because allocating new memory costs more than the copy.
        """
        parts: dict[int, list[Array]] = {block: [] for block in self.snapshot_bytes}
        at = len(data) - sum(_TENSOR_HEADER_BYTES + tensor.size for tensor in self._states)
        for tensor in self._states:
            at += _TENSOR_HEADER_BYTES + tensor.size
            parts[tensor.block].append(data[at - tensor.size : at])
        # The tensors are rearranged within ``data``, where moving a layer's large last tensor would overwrite the small
        # ones. Copy the small ones out first.
        parts = {block: [*map(np.copy, tensors[:-1]), tensors[-1]] for block, tensors in parts.items()}
        found, at = dict[int, Bytes](), 0
        for block, tensors in parts.items():
            for values in tensors:
                data[at : at + len(values)], at = values, at + len(values)
            found[block] = memoryview(data[at - self.snapshot_bytes[block] : at])
        return found

    def join(self, start: int, n: int, planes: Mapping[int, Bytes], snapshots: Mapping[int, bytes]) -> bytes:
        """Serialise a sequence for llama.cpp, reversing `split` and `snapshots`. Missing blocks are filled with zeros."""
        parts = [self._prefix]
        for cache in self._caches:
            cells = np.where(
                cache.cell == SAMPLE_POSITION, np.arange(start, start + n, dtype="<i4")[:, None], cache.cell
            )
            parts += [struct.pack("<2I", 1, n), cells.tobytes(), cache.numbers]
            for tensor in cache.tensors:
                plane = np.frombuffer(planes.get(tensor.block) or bytes(n * self.widths[tensor.block]), np.uint8)
                values = plane.reshape(n, -1)[:, tensor.at : tensor.at + tensor.size].copy()
                parts += [tensor.head, values.view(_HALF).T.copy() if tensor.transposed else values]
        if self._states:
            parts += [struct.pack("<Ii", 1, start + n - 1), self._numbers]
        for tensor in self._states:
            parts += [
                tensor.head,
                snapshots.get(tensor.block, b"")[tensor.at : tensor.at + tensor.size] or bytes(tensor.size),
            ]
        return b"".join(parts)
