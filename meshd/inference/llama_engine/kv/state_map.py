"""Finds out which cache tensor each byte of a saved llama.cpp state comes from, and reads only chosen bytes.

To save a state, llama.cpp writes the counts and positions itself, and then asks the caches' buffers to fill in all
tensor data with one batched copy. This module intercepts that copy. It works on any device, and is single-threaded.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array, function
from meshd.inference.llama_engine.kv.head_major import COPY_MANY, GgmlBuffer, batch_arrays

_ADDRESS: Final = ctypes.c_void_p


class StateMap:
    """A saved state of ``size`` bytes whose tensor data has not been copied yet. It is valid until the cache changes.

    ``save`` serialises the state into the given array, and ``buffers`` are the addresses of the caches' ggml buffers.
    Entry i of the map says that ``sizes[i]`` bytes at ``starts[i]`` in ``data`` come from the tensor ``tensors[i]``.
    """

    def __init__(self, size: int, save: Callable[[Array], object], buffers: Collection[int]) -> None:
        self.data = untouched_memory(size)
        batches: list[Array] = [np.empty((4, 0), np.uintp)]
        hook = COPY_MANY(lambda _buffer, *arguments: batches.append(np.stack(batch_arrays(*arguments))))
        with contextlib.ExitStack() as stack:
            for buffer in map(GgmlBuffer.from_address, buffers):
                stack.callback(setattr, buffer, "get_many", buffer.get_many)
                buffer.get_many = ctypes.cast(hook, _ADDRESS)
            save(self.data)
        entries = np.hstack(batches)
        self.tensors, targets, self._offsets, self.sizes = entries[:, np.argsort(entries[1])]
        self.starts = targets - np.uintp(self.data.ctypes.data)

    def fill(self, spans: Iterable[slice]) -> Array:
        """Copy the tensor data within the byte ranges ``spans``, which must hold whole rows, and return ``data``."""
        wanted = np.array([(span.start, span.stop) for span in spans], np.uintp).reshape(-1, 2)
        starts = np.maximum(self.starts, wanted[:, :1])
        ends = np.minimum(self.starts + self.sizes, wanted[:, 1:])
        overlaps = np.nonzero(starts < ends)
        entries = overlaps[1]
        targets = starts[overlaps]
        tensors = self.tensors[entries]
        offsets = self._offsets[entries] + (targets - self.starts[entries])
        sizes = ends[overlaps] - targets
        copy_tensors(self.data, np.stack([tensors, offsets, sizes, targets], axis=1))
        return self.data

    def leading_ranges(self) -> dict[tuple[int, int], int]:
        """Map the start and end of each byte range that is a copy of the beginning of a tensor to that tensor."""
        entries = np.stack([self.starts, self.starts + self.sizes, self.tensors], axis=1)[self._offsets == 0]
        return {(start, end): tensor for start, end, tensor in entries.tolist()}


def copy_tensors(data: Array, copies: Sequence[Sequence[int]]) -> None:
    """Copy tensor data into ``data``. Each copy is a tensor's address, an offset in it, a size and an offset in ``data``."""
    tensors, offsets, sizes, targets = np.array(copies, np.uintp).reshape(-1, 4).T.copy()
    copy = function("backend_tensor_get_n", None, *[_ADDRESS] * 5, ctypes.c_size_t)
    copy(*(array.ctypes.data for array in (tensors, data, offsets, sizes, targets)), len(tensors))


def untouched_memory(size: int) -> Array:
    """Return zeros that take memory only where they are written. numpy would use huge pages, 2 MB for each write."""
    memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # A kernel without huge pages rejects the advice.
            memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, np.uint8)
