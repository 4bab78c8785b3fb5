"""Weight shedding: frees some of a resident stage's packed matrices in place, and streams them as a spare does.

A node that takes over a lost peer's layers needs memory for their KV cache, and takes it from its own weights. Experts
go first, because a token reads only a few of them. Each chunk's checksum is taken from memory just before it is freed,
so shedding reads nothing from disk. A chunk that is read back differently terminates the process.

The methods are called from one thread, and between passes. Another thread loads the weights again.
"""

from __future__ import annotations

import itertools
import sys
import threading
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import xxhash

from meshd.inference.llama_engine.ggml import Array, CpuBackend
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.kernels.packed import PACKED_ROWS
from meshd.inference.llama_engine.weights.from_disk.cache import WeightCache, buffer_bytes
from meshd.inference.llama_engine.weights.from_disk.products import DiskMatmuls, PieceMultiplier, StreamedTensor
from meshd.inference.llama_engine.weights.from_disk.tensors import CheckedTensors, Stripe, fatal_errors, stripes_of
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.gguf.writer import Part
from meshd.planning.spare_memory import SHEDDING_BUFFER_BYTES
from meshd.system import virtual_memory


@dataclass(frozen=True, slots=True, eq=False)
class PackedTensor:
    """A stored tensor that only matmuls use. ``memory`` has its packed matrices, of which a router selects ``experts``."""

    part: Part
    stored: TensorInfo
    experts: int
    memory: Array

    def chunks(self, stripes: list[Stripe]) -> list[tuple[Stripe, int, Array]]:
        """Return each stripe of each matrix, with its packed rows in ``memory``."""
        matrix_bytes = sum(map(buffer_bytes, stripes))
        return [
            (
                stripe,
                matrix,
                self.memory[matrix * matrix_bytes + stripe.first * stripe.row_bytes :][: buffer_bytes(stripe)],
            )
            for matrix in range(self.experts)
            for stripe in stripes
        ]


class WeightShedder:
    """Sheds and reloads the packed weights of a stage of the model in ``folder``.

    ``version`` is 0 while all weights are in memory, and otherwise changes with the set of shed tensors.
    ``on_progress`` is called after every chunk that is freed or multiplied.
    """

    def __init__(
        self, folder: Path, kernels: Kernels, backend: CpuBackend, threads: int, on_progress: Callable[[], None]
    ) -> None:
        self._folder = folder
        self._kernels = kernels
        self._multiplier = PieceMultiplier(backend, kernels, threads)
        self._on_progress = on_progress
        self.version = 0
        self._versions = itertools.count(1)
        self._tensors: list[PackedTensor] = []  # The tensors are shed in this order.
        self._sums = [0]  # Item n is the size of the first n tensors.
        self._shed: list[tuple[PackedTensor, list[Stripe]]] = []
        self._parts: dict[TensorInfo, Part] = {}
        self._checksums: dict[tuple[Stripe, int], int] = {}
        self._cache: WeightCache | None = None
        # While the tensors from this index onwards are being loaded again, this has the job and its stop signal.
        self._reloading: tuple[int, Future[None], threading.Event] | None = None

    def add(self, tensors: Iterable[PackedTensor]) -> None:
        """Allow these tensors to be shed. Nothing may be shed now."""
        self._order([*self._tensors, *tensors])

    def remove(self, tensors: Collection[PackedTensor]) -> None:
        """Drop the references to these tensors. Nothing may be shed now."""
        self._order(tensor for tensor in self._tensors if tensor not in tensors)

    def _order(self, tensors: Iterable[PackedTensor]) -> None:
        self._tensors = sorted(tensors, key=lambda tensor: tensor.experts == 1)
        self._sums = list(itertools.accumulate((len(tensor.memory) for tensor in self._tensors), initial=0))
        self._parts = {tensor.stored: tensor.part for tensor in self._tensors}

    @property
    def sheddable_bytes(self) -> int:
        """The memory that `shed` can free. It is 0 on Windows, which cannot free a part of an allocation."""
        return 0 if sys.platform == "win32" else max(0, self._sums[-1] - SHEDDING_BUFFER_BYTES)

    @property
    def shed_bytes(self) -> int:
        return self._sums[len(self._shed)]

    @property
    def saved_bytes(self) -> int:
        """The memory that shedding saves, once the tensors that are being loaded again have arrived."""
        count = self._reloading[0] if self._reloading else len(self._shed)
        return max(0, self._sums[count] - SHEDDING_BUFFER_BYTES)

    def shed(self, size_bytes: int) -> None:
        """Make sure that ``size_bytes`` are free. Other tensors are loaded in the background, and used after a later call."""
        count = (
            bisect_left(self._sums, size_bytes + SHEDDING_BUFFER_BYTES)
            if size_bytes > 0 and self.sheddable_bytes
            else 0
        )
        count = min(count, len(self._tensors))
        if self._reloading and (self._reloading[0] < count or self._reloading[1].done()):
            self._end_reload(count)
        if len(self._shed) < count:
            for tensor in self._tensors[len(self._shed) : count]:
                self._free(tensor)
            self._changed()
        elif len(self._shed) > count and self._reloading is None:
            stop = threading.Event()
            threads = ThreadPoolExecutor(1, "reloader")
            self._reloading = count, threads.submit(self._reload, self._shed[count:], stop), stop
            threads.shutdown(wait=False)

    def rule(self, tensors: Collection[PackedTensor]) -> DiskMatmuls:
        """Return a graph rule that multiplies by those of ``tensors`` that are shed. It is valid for the current `version`."""
        self._cache = self._cache or WeightCache(self._load, self._reader.largest_bytes)
        streamed = {
            tensor.part.name: StreamedTensor(own, packed=True) for tensor, own in self._shed if tensor in tensors
        }
        return DiskMatmuls(streamed, self._cache, self._multiplier, self._on_progress, singly=False)

    def close(self) -> None:
        """Stop all reading, and forget what has been shed."""
        if self._reloading:
            _, done, stop = self._reloading
            stop.set()
            done.exception()
        self._reloading = None
        self._shed.clear()
        self._changed()

    def _free(self, tensor: PackedTensor) -> None:
        stripes = stripes_of(tensor.stored, tensor.experts)
        for stripe, matrix, packed in tensor.chunks(stripes):
            self._checksums[stripe, matrix] = xxhash.xxh3_64_intdigest(packed.data)
            self._on_progress()
        self._shed.append((tensor, stripes))
        virtual_memory.discard(tensor.memory.ctypes.data, len(tensor.memory))

    def _reload(self, tensors: list[tuple[PackedTensor, list[Stripe]]], stop: threading.Event) -> None:
        for tensor, stripes in reversed(tensors):
            for stripe, matrix, packed in tensor.chunks(stripes):
                if stop.is_set():
                    return
                self._load(stripe, matrix, packed)

    def _end_reload(self, count: int) -> None:
        """Use the tensors that have been loaded again, unless they are incomplete or among the first ``count``."""
        if self._reloading is None:
            return
        first, done, stop = self._reloading
        is_complete = done.done()
        stop.set()
        done.result()
        self._reloading = None
        if is_complete and count < len(self._shed):
            del self._shed[max(first, count) :]
            self._changed()
        for tensor, _ in self._shed[first:]:
            virtual_memory.discard(tensor.memory.ctypes.data, len(tensor.memory))

    def _changed(self) -> None:
        """Invalidate the rules, and free the buffers that they have used."""
        self.version = next(self._versions) if self._shed else 0
        if self._cache is not None:
            self._cache.close()
            self._cache = None
        stripes = {stripe for _, own in self._shed for stripe in own}
        if not self._shed:
            vars(self).pop("_reader", None)
        self._checksums = {chunk: checksum for chunk, checksum in self._checksums.items() if chunk[0] in stripes}

    @cached_property
    def _reader(self) -> CheckedTensors:
        return CheckedTensors(self._folder, list(self._parts), {})

    def _load(self, stripe: Stripe, matrix: int, buffer: Array) -> None:
        packed = buffer[: buffer_bytes(stripe)]
        part = self._parts[stripe.tensor]
        with fatal_errors():
            data = np.frombuffer(self._reader.read_unverified(stripe, matrix), np.uint8)
            if len(data) == stripe.size_bytes:
                if stripe.rows % PACKED_ROWS:  # The checksum includes the padding.
                    packed[-PACKED_ROWS * stripe.row_bytes :] = 0
                width = part.shape[-1]
                self._kernels.pack(part.kind, width, stripe.rows, data.ctypes.data, 0, stripe.rows, packed.ctypes.data)
            if (
                len(data) != stripe.size_bytes
                or xxhash.xxh3_64_intdigest(packed.data) != self._checksums[stripe, matrix]
            ):
                raise self._reader.damage([stripe.tensor.name])
