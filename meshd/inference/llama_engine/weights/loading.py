"""Loads a slice's weights into llama.cpp directly from the store, without a second copy on disk or in RAM.

llama.cpp's loader reads only complete GGUF files, so it is given the slice's *outline*: a sparse file with a header but
no tensor data. With ``no_alloc`` it builds the model and chooses each tensor's buffer type, but reads no weights.
`ModelWeights` then fills in the tensors. Those that the CPU or Metal use unchanged point into the store's memory-mapped
files, which all processes share. Those that are repacked, pinned or sent to another GPU are copied a few at a time, and
their file pages are released.

This relies on two things that ``llama.h`` does not promise, and checks both. First, the model struct holds a copy of
its parameters, in which ``no_alloc`` must be cleared before a context is created. Second, its tensor list comes shortly
before that copy. No C++ symbols are used, because Windows builds do not export them. The module raises EngineFailed,
MemoryError or WeightsDamaged.
"""

from __future__ import annotations

import ctypes
import logging
import mmap
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.devices import maps_host_memory
from meshd.inference.llama_engine.ggml import Array, GgmlTensor, function, is_readable
from meshd.inference.llama_engine.kernels.native import lazy_zeros
from meshd.inference.llama_engine.kernels.packed import PACKED_TYPES
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.writer import Part
from meshd.system import device

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
# A pointer takes this many bytes.
_WORD: Final = ctypes.sizeof(_ADDRESS)
# In llama.cpp's model struct, the tensor list is at most this many bytes before the parameters. Only containers and
# timestamps come in between.
_LIST_WITHIN_BYTES: Final = 512
# These are the possible sizes in words of a (string, pointer) pair, which vary by C++ standard library.
_PAIR_WORDS: Final = range(2, 11)
# A search for a field of ``struct llama_model`` gives up after this many bytes. The struct is far smaller.
_MODEL_CAP_BYTES: Final = 1 << 20
_WEIGHTS: Final = 1  # This ``ggml_backend_buffer_usage`` value marks a buffer that holds weights.
# A memory-mapped tensor is used without a copy if it is aligned to this many bytes. Stricter alignment is unnecessary,
# because the kernels use unaligned vector loads.
_VALUE_ALIGNMENT: Final = 4
# At most this fraction of the free memory is pinned, because the OS cannot reclaim pinned pages.
_MAX_PINNED_FRACTION: Final = 0.5
# These are the names of the large per-layer embedding table that some models have, and of its scale factor.
_TABLE: Final = f"{TABLE}.weight"
_TABLE_SCALE: Final = f"{TABLE}.scale".encode()

_log = logging.getLogger(__name__)


class ModelWeights:
    """The memory that backs a model's tensors, which must be closed after the model.

    If ``packed_elsewhere`` is true, the matrices that meshd packs are mapped but not read. ``lends`` is true if the
    layers in RAM are uploaded to a discrete GPU for each prefill pass.
    """

    def __init__(self, piece: GgufSlice, *, packed_elsewhere: bool = False, lends: bool = False) -> None:
        self.slice = piece
        self.warnings: list[str] = []  # `fill` populates this list and the next.
        self.tensors: list[GgmlTensor] = []
        self._lends = lends
        self._unread_types = PACKED_TYPES if packed_elsewhere else frozenset()
        self._parts = {part.name: part for part in piece.parts}
        self._files: dict[Path, mmap.mmap] = {}
        self._memory: list[Array] = []  # This keeps alive the arrays that tensors point into.
        self._buffers: list[int] = []
        holes = (part.size_bytes for part in piece.parts if part.pieces is None and part.name != _TABLE)
        # All placeholder tensors share these zeros, because Windows commits even untouched memory.
        self._zeros = lazy_zeros(max(holes, default=1))

    def fill(self, model: int, options: Any, threads: int) -> None:
        """Supply the tensor data for ``model``, which was loaded with ``options`` from a GGUF file that has only a header."""
        parameters = _parameters_in(model, options)
        tensors = self._tensors(ctypes.addressof(parameters))
        tensors.sort(key=lambda tensor: (not _is_host(_kind(tensor)), _kind(tensor)))
        for path in {part.place[0] for part in self._parts.values() if part.place is not None}:
            with path.open("rb") as file:
                self._files[path] = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        with ThreadPoolExecutor(threads) as pool:
            for kind, group in groupby(tensors, _kind):
                same = list(group)
                if _is_host(kind):
                    copied = self._pin(kind, same) if self._lends else []
                    mapped = _without(same, copied)
                    found = pool.map(self._bytes, map(self._part, mapped))
                    for tensor, data in zip(mapped, found, strict=True):
                        self._point(tensor, data)
                else:
                    copied = _without(same, self._map_to_gpu(kind, same))
                    self._allocate(kind, copied)
                list(pool.map(self._copy, copied))
        parameters.no_alloc = False
        self.tensors = tensors
        for tensor in tensors:
            if tensor.name == _TABLE_SCALE:
                _note_scale(range(model, ctypes.addressof(parameters), _WORD), tensor)

    def close(self) -> None:
        """Free the memory, and unmap the files."""
        self._free_buffers(0)
        self._memory.clear()
        self._files.clear()

    def _free_buffers(self, kept: int) -> None:
        while len(self._buffers) > kept:
            function("backend_buffer_free", None, _ADDRESS)(self._buffers.pop())

    def _part(self, tensor: GgmlTensor) -> Part:
        return self._parts[tensor.name.decode()]

    def _tensors(self, parameters: int) -> list[GgmlTensor]:
        """Find all tensors of the model. A tied embedding appears twice if its two uses need different buffer types."""
        for vector in range(parameters - 3 * _WORD, parameters - _LIST_WITHIN_BYTES, -_WORD):
            tensors = [GgmlTensor.from_address(address) for address in _listed(vector, 2 * len(self._parts))]
            if tensors and all(tensor.name.decode(errors="replace") in self._parts for tensor in tensors):
                return tensors
        raise EngineFailed("this llama.cpp keeps a model's tensors in an unknown way")

    # --- Tensors that are used in place ---

    def _point(self, tensor: GgmlTensor, data: Array) -> None:
        self._memory.append(data)
        before = data.ctypes.data % mmap.PAGESIZE  # A ggml buffer must start at an aligned address.
        wrap = function("backend_cpu_buffer_from_ptr", _ADDRESS, _ADDRESS, _SIZE)
        _place(tensor, self._keep(wrap(data.ctypes.data - before, before + len(data))), data.ctypes.data)

    def _map_to_gpu(self, kind: int, tensors: list[GgmlTensor]) -> list[GgmlTensor]:
        """Map tensors from the store's files into a GPU that can read host memory, and return the mapped ones.

        Metal keeps a whole buffer resident, so each buffer covers only adjacent tensors.
        """
        gpu = function("backend_buft_get_device", _ADDRESS, _ADDRESS)(kind)
        is_plain = gpu and kind == function("backend_dev_buffer_type", _ADDRESS, _ADDRESS)(gpu)
        if not (is_plain and maps_host_memory(_ADDRESS(gpu))):
            return []
        alignment = function("backend_buft_get_alignment", _SIZE, _ADDRESS)(kind)
        spans = []
        for tensor in tensors:
            part = self._part(tensor)
            if part.pieces is not None and part.place is not None and part.place[1] % alignment == 0:
                start = self._bytes(part).ctypes.data
                spans.append(_Span(start, start + part.size_bytes, tensor))
        wrap = function("backend_dev_buffer_from_host_ptr", _ADDRESS, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        for run in _adjoining(spans):
            largest = max(span.end - span.start for span in run)
            buffer = self._keep(wrap(gpu, run[0].start, run[-1].end - run[0].start, largest))
            for span in run:
                _place(span.tensor, buffer, span.start)
        return [span.tensor for span in spans]

    def _bytes(self, part: Part) -> Array:
        """Return a tensor's bytes, mapped from the store without a copy where their layout and alignment allow."""
        size = part.size_bytes
        if part.pieces is None:
            return _unbacked(size) if part.name == _TABLE else self._zeros[:size]
        if part.place is not None and part.name == _TABLE:
            return _read_on_demand(self._files[part.place[0]], part.place[1], size)
        if part.place is not None and part.place[1] % _VALUE_ALIGNMENT == 0:
            data = np.frombuffer(self._files[part.place[0]], np.uint8, size, part.place[1])
            if part.kind not in self._unread_types:
                part.check()
                data[:: mmap.PAGESIZE].max(initial=0)  # Fault the pages in now, not during the first request.
            return data
        data, at = lazy_zeros(size), 0
        for piece in part.pieces():
            made = np.frombuffer(piece, np.uint8)
            data[at : at + len(made)] = made
            at += len(made)
        return data

    # --- tensors that are copied --------------------------------------------------------------------------------------

    def _pin(self, kind: int, tensors: list[GgmlTensor]) -> list[GgmlTensor]:
        """Allocate pinned memory for the layers' tensors, so that a GPU can read them by DMA.

        Returns the pinned tensors. If memory is short or the driver refuses, it warns and returns an empty list.
        """
        lent = [tensor for tensor in tensors if tensor.name.startswith(b"blk.") and self._part(tensor).pieces]
        is_pinned_kind = kind != function("backend_cpu_buffer_type", _ADDRESS)()
        size = sum(self._part(tensor).size_bytes for tensor in lent)
        if not (is_pinned_kind and lent):
            return []
        if size > _MAX_PINNED_FRACTION * device.memory().free:
            self._warn_unpinned("too little memory is free")
            return []
        before = len(self._buffers)
        with suppress(MemoryError):
            self._allocate(kind, lent)
            # If the driver refuses, llama.cpp silently returns unpinned memory.
            if all(_kind(tensor) == kind for tensor in lent):
                return lent
        self._free_buffers(before)
        for tensor in lent:
            tensor.data = None
        self._warn_unpinned("the GPU's driver refuses it")
        return []

    def _warn_unpinned(self, cause: str) -> None:
        """Warn that the weights in RAM could not be pinned.

        The warning is also logged, because a long context can cause a reload after the start-up warnings have been
        reported.
        """
        warning = f"the layers in RAM are not in pinned memory, so the GPU processes prompts more slowly: {cause}"
        self.warnings.append(warning)
        _log.warning("%s", warning)

    def _allocate(self, kind: int, tensors: list[GgmlTensor]) -> None:
        """Allocate memory for ``tensors`` in as few buffers of the type ``kind`` as its size limit allows."""
        alignment, most = (
            function(f"backend_buft_get_{what}", _SIZE, _ADDRESS)(kind) for what in ("alignment", "max_size")
        )
        size_of = function("backend_buft_get_alloc_size", _SIZE, _ADDRESS, _ADDRESS)
        groups: list[list[tuple[GgmlTensor, int]]] = [[]]
        for tensor in tensors:
            size = -(-size_of(kind, ctypes.addressof(tensor)) // alignment) * alignment
            if groups[-1] and sum(size for _, size in groups[-1]) + size > most:
                groups.append([])
            groups[-1].append((tensor, size))
        for group in filter(None, groups):
            allocate = function("backend_buft_alloc_buffer", _ADDRESS, _ADDRESS, _SIZE)
            buffer = self._keep(allocate(kind, sum(size for _, size in group)))
            address = function("backend_buffer_get_base", _ADDRESS, _ADDRESS)(buffer)
            for tensor, size in group:
                _place(tensor, buffer, address)
                address += size

    def _copy(self, tensor: GgmlTensor) -> None:
        part = self._part(tensor)
        data = self._bytes(part)
        put = function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        put(ctypes.addressof(tensor), data.ctypes.data, 0, len(data))
        if sys.platform != "win32" and part.place is not None:
            # The OS also maps the pages around those that were read, so release the whole file.
            self._files[part.place[0]].madvise(mmap.MADV_DONTNEED)

    def _keep(self, buffer: int | None) -> int:
        if not buffer:
            raise MemoryError("no memory for the weights")
        function("backend_buffer_set_usage", None, _ADDRESS, ctypes.c_int)(buffer, _WEIGHTS)
        self._buffers.append(buffer)
        return buffer


class _Span(NamedTuple):
    """The address range of a tensor's data."""

    start: int
    end: int
    tensor: GgmlTensor


def _adjoining(spans: list[_Span]) -> list[list[_Span]]:
    """Group the address ranges ``spans`` into contiguous runs. No run crosses files, because each file starts with a header."""
    runs: list[list[_Span]] = []
    for span in sorted(spans, key=lambda span: span.start):
        if not runs or runs[-1][-1].end != span.start:
            runs.append([])
        runs[-1].append(span)
    return runs


def _without(tensors: list[GgmlTensor], others: list[GgmlTensor]) -> list[GgmlTensor]:
    addresses = set(map(ctypes.addressof, others))
    return [tensor for tensor in tensors if ctypes.addressof(tensor) not in addresses]


def _unbacked(size: int) -> Array:
    """Return ``size`` read-only zero bytes. Linux would refuse a writable mapping larger than its memory."""
    if sys.platform == "win32":
        zeros = lazy_zeros(size)
    else:
        zeros = np.frombuffer(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ), np.uint8)
    return zeros


def _read_on_demand(file: mmap.mmap, start: int, size: int) -> Array:
    """Map a lookup table for random access, because each token reads only a few of its rows.

    The table is paged in on demand, without read-ahead.
    """
    if sys.platform != "win32":
        before = start % mmap.PAGESIZE
        file.madvise(mmap.MADV_RANDOM, start - before, before + size)
    return np.frombuffer(file, np.uint8, size, start)


def _listed(vector: int, most: int) -> list[int]:
    """Return the tensor addresses if ``vector`` points to a C++ vector of (name, tensor) pairs, or else [].

    The vector may have at most ``most`` entries. It consists of three pointers (begin, end and end of capacity), and
    its capacity is at most twice its size. Tensor pointers are recognised by their spacing, because llama.cpp allocates
    most tensors consecutively.
    """
    begin, end, limit = (_SIZE * 3).from_address(vector)
    size = end - begin
    fits = mmap.PAGESIZE <= begin < end <= limit <= end + size and size <= most * max(_PAIR_WORDS) * _WORD
    if not fits or begin % _WORD or size % _WORD or not is_readable(begin, end):
        return []
    words = list((_SIZE * (size // _WORD)).from_address(begin))
    distance = function("tensor_overhead", _SIZE)()
    for pair in _PAIR_WORDS:
        addresses = words[pair - 1 :: pair]
        neighbours = sum(later - earlier == distance for earlier, later in pairwise(addresses))
        if len(words) % pair == 0 and neighbours > len(addresses) // 3:
            return addresses
    return []


def _place(tensor: GgmlTensor, buffer: int, address: int) -> None:
    tensor.buffer = None  # Detach llama.cpp's empty placeholder buffer.
    place = function("backend_tensor_alloc", ctypes.c_int, _ADDRESS, _ADDRESS, _ADDRESS)
    if place(buffer, ctypes.addressof(tensor), address):
        raise EngineFailed(f"llama.cpp does not take {tensor.name.decode()}")


def _kind(tensor: GgmlTensor) -> int:
    """Return the buffer type that llama.cpp has chosen for a tensor."""
    return function("backend_buffer_get_type", _ADDRESS, _ADDRESS)(tensor.buffer)


def _is_host(kind: int) -> bool:
    return function("backend_buft_is_host", ctypes.c_bool, _ADDRESS)(kind)


def rescale_attention(model: int, wrong: int, right: int) -> None:
    """Change the attention scale of ``model`` from 1/sqrt(``wrong``) to 1/sqrt(``right``).

    No GGUF key sets it, so this patches a field near the start of the model struct.
    """
    old, new = (np.float32(1) / np.sqrt(np.float32(width)) for width in (wrong, right))
    for address in range(model, model + _MODEL_CAP_BYTES, _VALUE_ALIGNMENT):
        if (field := ctypes.c_float.from_address(address)).value == old:
            field.value = float(new)
            return
    raise EngineFailed("this llama.cpp keeps the scale of a model's attention in an unknown way")


def _note_scale(fields: range, scale: GgmlTensor) -> None:
    """Copy the value of the scalar tensor ``scale`` into the model struct.

    llama.cpp's own loader stores this value in the field after the tensor's pointer.
    """
    for address in fields:
        value = ctypes.c_float.from_address(address + _WORD)
        if _SIZE.from_address(address).value == ctypes.addressof(scale) and value.value == 1.0:
            get = function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
            get(ctypes.addressof(scale), ctypes.addressof(value), 0, ctypes.sizeof(value))
            return
    raise EngineFailed(f"this llama.cpp keeps {scale.name.decode()} in an unknown way")


def _parameters_in(model: int, options: Any) -> Any:
    """Find the model's copy of ``options`` by searching for its first field, the unique device list pointer."""
    first = ctypes.c_size_t.from_buffer_copy(options).value
    for address in range(model, model + _MODEL_CAP_BYTES, _WORD):
        if _SIZE.from_address(address).value == first:
            copy = type(options).from_address(address)
            if (copy.n_gpu_layers, copy.load_mode, copy.no_alloc) == (options.n_gpu_layers, options.load_mode, True):
                return copy
    raise EngineFailed("this llama.cpp keeps a model's parameters in an unknown way")
