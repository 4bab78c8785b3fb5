"""A head-major layout for llama.cpp's KV pool, in which each head's keys (and values) are contiguous in memory.

llama.cpp stores all heads of a token together. Its CPU flash attention reads one head across all tokens, so it takes a
few bytes from each page and stalls on memory every time. With a head-major layout the same kernel reads sequentially,
which is two to four times as fast and gives bit-identical results.

Only the strides of the nodes that access the cache change (`HeadMajorCache.rewrite`). llama.cpp saves and restores
state through the copy functions of the cache's buffer. These are replaced with versions that transpose, so saved states
keep llama.cpp's format.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import F16, Q8_0, VIEW_OPERATORS, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.known_nodes import is_known, is_known_as, require_known

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
# This is the signature of ggml's tensor copy callback. It takes the buffer, tensor, data, offset and size.
COPY: Final = ctypes.CFUNCTYPE(None, _ADDRESS, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
# The batched version takes the buffer, arrays of the other four arguments, and the array length.
COPY_MANY: Final = ctypes.CFUNCTYPE(None, *[_ADDRESS] * 5, _SIZE)


class GgmlBuffer(ctypes.Structure):
    """The beginning of ``struct ggml_backend_buffer``, as every backend fills it in (ggml-backend-impl.h)."""

    _fields_ = [
        *((name, _ADDRESS) for name in ("free", "base", "init_tensor", "memset_tensor", "set_tensor", "get_tensor")),
        ("copy_2d", _ADDRESS * 2),
        *((name, _ADDRESS) for name in ("copy_tensor", "clear", "reset")),
        *((name, _ADDRESS) for name in ("set_many", "get_many", "copy_many")),
        ("kind", _ADDRESS),
        ("context", _ADDRESS),
        ("size", _SIZE),
    ]


class HeadMajorCache:
    """Converts the empty KV caches of a context to the head-major layout.

    ``nodes`` is any graph of the context, and this object must outlive the context. A cache is converted only if flash
    attention is its only reader, and meshd knows all nodes that access it.
    """

    def __init__(self, nodes: Sequence[GgmlTensor]) -> None:
        self._writes, self._attends = operator("SET_ROWS"), operator("FLASH_ATTN_EXT")
        # This maps each cache tensor's address to a [cells, heads] view, whose elements are the bytes of one head.
        self._heads: dict[int, Array] = {}
        self._hooks = {
            "set_tensor": COPY(partial(_copy, self._heads, True)),
            "get_tensor": COPY(partial(_copy, self._heads, False)),
            "set_many": COPY_MANY(partial(_copy_many, self._heads, True)),
            "get_many": COPY_MANY(partial(_copy_many, self._heads, False)),
        }
        for address, heads in self._caches(nodes).items():
            cache = GgmlTensor.from_address(address)
            cells, head = cache.ne[1], np.dtype((np.void, cache.nb[1] // heads))
            memory = _bytes_at(cache.data, cells * cache.nb[1])
            self._heads[address] = np.frombuffer(memory, head).reshape(heads, cells).T
            for name, hook in self._hooks.items():
                setattr(GgmlBuffer.from_address(cache.buffer), name, ctypes.cast(hook, _ADDRESS))

    def _caches(self, nodes: Sequence[GgmlTensor]) -> dict[int, int]:
        """Return the head count of each cache that can be converted, keyed by address."""
        written = {node.view_src for node in nodes if node.op == self._writes and node.type in (F16, Q8_0)}
        views = {self._writes, *map(operator, VIEW_OPERATORS)}
        heads: dict[int, int] = {}
        for node in (node for node in nodes if node.op not in views or not is_known(node)):
            for index, address in enumerate(filter(None, node.src)):
                used = GgmlTensor.from_address(address)
                if (cache := used.view_src or address) in written:
                    whole = GgmlTensor.from_address(cache)
                    plain = (used.data, used.ne[0] * used.ne[2], whole.ne[2]) == (whole.data, whole.ne[0], 1)
                    attended = is_known_as(node, "FLASH_ATTN_EXT") and index in (1, 2) and plain
                    heads[cache] = min(heads.get(cache, used.ne[2]), used.ne[2] if attended else 1)
        return {cache: count for cache, count in heads.items() if count > 1}

    def rewrite(self, node: GgmlTensor) -> GgmlTensor:
        """Return ``node``, rewritten with head-major strides if it accesses a KV cache."""
        if node.op == self._attends:
            operands = {index: node.source(index) for index in (1, 2)}
            return node.with_sources({index: self._as_read(used) for index, used in operands.items()})
        if node.op == self._writes and (cache := self._heads.get(node.view_src)) is not None:
            require_known(node)
            (cells, heads), given = cache.shape, node.source(0)
            width, (value, row, *_) = given.ne[0] // heads, given.nb
            split = given.reshaped((width, given.ne[1], heads, 1), (value, row, value * width, 0))
            written = node.with_sources({0: split})
            written.ne[:], written.nb[1:] = (width, cells, heads, 1), (*cache.strides, cache.nbytes)
            return written
        return node

    def _as_read(self, used: GgmlTensor) -> GgmlTensor:
        cache = self._heads.get(used.view_src)
        return used if cache is None else used.reshaped(used.ne, (used.nb[0], *cache.strides, used.nb[3]))


def _copy(caches: dict[int, Array], stores: bool, _buffer: int, tensor: int, data: int, offset: int, size: int) -> None:  # noqa: PLR0917  # ggml sets the signature.
    """Copy part of a tensor to ``data``, or from ``data`` if ``stores`` is true."""
    if (cache := caches.get(GgmlTensor.from_address(tensor).view_src or tensor)) is None:
        own = GgmlTensor.from_address(tensor).data + offset
        target, source = (own, data) if stores else (data, own)
        ctypes.memmove(target, source, size)
    else:
        token_bytes = cache[0].nbytes
        _transpose(cache, slice(offset // token_bytes, (offset + size) // token_bytes), data, size, stores=stores)


def batch_arrays(*arguments: int) -> list[Array]:
    """Return the tensors, data addresses, offsets and sizes of a `COPY_MANY` call, given its last five arguments."""
    *arrays, count = arguments
    return [np.frombuffer(_bytes_at(array, count * ctypes.sizeof(_SIZE)), np.uintp) for array in arrays]


def _copy_many(caches: dict[int, Array], stores: bool, buffer: int, *arguments: int) -> None:
    """Copy many ranges into or out of the KV caches in one call.

    Batched decode interleaves the cells of different sessions, so each token can be a separate range.
    """
    tensors, data, offsets, sizes = batch_arrays(*arguments)
    breaks: Array = np.flatnonzero((tensors[1:] != tensors[:-1]) | (data[1:] != (data + sizes)[:-1])) + 1
    for start, end in pairwise([0, *breaks.tolist(), len(tensors)]):
        cache = caches.get(GgmlTensor.from_address(tensor := int(tensors[start])).view_src or tensor)
        if cache is None or end - start == 1:
            for at in range(start, end):
                _copy(caches, stores, buffer, tensor, int(data[at]), int(offsets[at]), int(sizes[at]))
        else:
            firsts, lengths = ((each[start:end] // cache[0].nbytes).astype(np.intp) for each in (offsets, sizes))
            cells = np.repeat(firsts + lengths - lengths.cumsum(), lengths) + np.arange(lengths.sum())
            _transpose(cache, cells, int(data[start]), len(cells) * cache[0].nbytes, stores=stores)


def _transpose(cache: Array, cells: Array | slice, data: int, size: int, *, stores: bool) -> None:
    tokens = np.frombuffer(_bytes_at(data, size), cache.dtype).reshape(-1, cache.shape[1])
    if stores:
        cache[cells] = tokens
    else:
        tokens[:] = cache[cells]


def _bytes_at(address: int, size: int) -> Array:
    return (ctypes.c_char * size).from_address(address)
