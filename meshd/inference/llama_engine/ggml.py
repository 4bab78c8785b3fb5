"""ctypes bindings for ggml's tensors, graphs and CPU backend.

The tensor struct is public in ggml.h, but most fields have no accessors. It is therefore mirrored here, and
the conformance check refuses a build that does not match. Failures raise EngineFailed.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.devices import ArenaOptions, backend_call, shared_library

Array = Any  # numpy arrays are not type-checked in this project (see pyproject.toml).

F32, F16, Q8_0 = 0, 1, 8
"""These are values of ``ggml_type``."""
INPUT: Final = 1  # This is ggml's tensor flag for a graph input.
COMPUTE: Final = 16  # ggml computes only the graph nodes that have this tensor flag.
VIEW_OPERATORS: Final = ("VIEW", "PERMUTE", "RESHAPE", "TRANSPOSE")  # These operators do no computation.
NO_OPERATOR: Final = -1  # No graph node has this operator.

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_ABORT_CALLBACK: Final = ctypes.CFUNCTYPE(ctypes.c_bool, _ADDRESS)
_CPU: Final = 0  # This is a value of ``ggml_backend_dev_type``.
_OPERATOR_NAME: Final = re.compile(rb"[A-Z]\w*")


class GgmlTensor(ctypes.Structure):
    """A mirror of ``struct ggml_tensor``. ``ne`` is the shape, innermost first, and ``nb`` has the strides in bytes."""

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
        """Return the float32 values as ``[n, width]``. The result is a view if they are contiguous, as after a matmul."""
        if not all(self.ne):
            return np.empty((0, self.ne[0]), np.float32)
        return self.floats().reshape(-1, self.ne[0])

    def floats(self) -> Array:
        """Return a four-dimensional view of the float32 values. The tensor must not be empty."""
        size = sum((count - 1) * stride for count, stride in zip(self.ne, self.nb, strict=True)) + 4
        memory = (ctypes.c_char * size).from_address(self.data)
        return np.ndarray(self.ne[::-1], np.float32, memory, strides=self.nb[::-1])

    def source(self, index: int) -> GgmlTensor:
        """Return this graph node's operand at ``index``."""
        return GgmlTensor.from_address(self.src[index])

    def whole(self) -> GgmlTensor:
        """Return the underlying tensor if this is a view, and otherwise this tensor."""
        return GgmlTensor.from_address(self.view_src) if self.view_src else self

    def reshaped(self, shape: Sequence[int], strides: Sequence[int]) -> GgmlTensor:
        """Return a view of the tensor's memory with another shape and other strides."""
        copy = GgmlTensor.from_buffer_copy(self)
        copy.ne[:], copy.nb[:] = shape, strides
        return copy

    def with_sources(self, sources: dict[int, GgmlTensor]) -> GgmlTensor:
        """Return a copy of this graph node with the operands in ``sources`` replaced. The copy keeps the new operands alive."""
        copy = GgmlTensor.from_buffer_copy(self)
        copy.sources = sources
        for index, tensor in sources.items():
            copy.src[index] = ctypes.addressof(tensor)
        return copy


@functools.cache
def function(name: str, result: Any, *arguments: Any) -> Any:
    """Return llama.cpp's function ``ggml_NAME``, with the types of its result and its arguments."""
    found = shared_library("ggml-base")[f"ggml_{name}"]
    found.restype, found.argtypes = result, arguments
    return found


def factor_of(scaling: GgmlTensor) -> ctypes.c_float:
    """Return a writable view of the multiplier of a ``SCALE`` graph node."""
    return ctypes.c_float.from_buffer(scaling.op_params)


def _arena(size: int) -> int:
    return function("init", _ADDRESS, ArenaOptions)(ArenaOptions(size, None, True))


def is_readable(begin: int, end: int) -> bool:
    """Whether this process can read the memory between two addresses.

    One byte of each page is written to a pipe, because a system call returns an error for a bad address, while a
    direct read would crash.
    """
    reader, writer = os.pipe()
    try:
        for address in (*range(begin, end, mmap.PAGESIZE), end - 1):
            os.write(writer, (ctypes.c_char * 1).from_address(address))
            os.read(reader, 1)
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)
    return True


@functools.cache
def operator(name: str, family: str = "op") -> int:
    """Return ggml's enum value for an operator name such as ``MUL_MAT``, or `NO_OPERATOR` if this build lacks it.

    ``family`` may also be ``unary_op`` or ``glu_op``, whose functions have their own numbers.
    """
    number = 0
    while found := _operator_name(family, number):
        if found == name:
            return number
        number += 1
    return NO_OPERATOR


@functools.cache
def _operator_name(family: str, number: int) -> str:
    """Return an entry of ggml's table of names, or "" after its end, which ggml neither reports nor checks."""
    address = function(f"{family}_name", _ADDRESS, ctypes.c_int)(number)
    if not address or not _is_page_readable(address // mmap.PAGESIZE):
        return ""
    name = ctypes.string_at(address)
    return name.decode() if _OPERATOR_NAME.fullmatch(name) else ""


@functools.cache
def _is_page_readable(page: int) -> bool:
    return page > 0 and is_readable(page * mmap.PAGESIZE, page * mmap.PAGESIZE + 1)


class Graph:
    """A ggml graph whose nodes are computed in the given order, without operator fusion."""

    def __init__(self, nodes: Sequence[GgmlTensor]) -> None:
        self._nodes = nodes  # Keep references, because ggml stores only the addresses.
        arena = _arena(function("graph_overhead_custom", _SIZE, _SIZE, ctypes.c_bool)(len(nodes), False))
        weakref.finalize(self, function("free", None, _ADDRESS), arena).atexit = False
        self.handle = function("new_graph_custom", _ADDRESS, _ADDRESS, _SIZE, ctypes.c_bool)(arena, len(nodes), False)
        add = function("graph_add_node", None, _ADDRESS, _ADDRESS)
        for node in nodes:
            add(self.handle, ctypes.addressof(node))


def _cpu_function(name: str, result: Any, *arguments: Any) -> Any:
    """Return the C function ``ggml_NAME`` of the CPU backend, which may be a library of its own."""
    device = _ADDRESS(backend_call("dev_by_type", _ADDRESS, _CPU))
    registry = _ADDRESS(backend_call("dev_backend_reg", _ADDRESS, device))
    address = backend_call("reg_get_proc_address", _ADDRESS, registry, f"ggml_{name}".encode())
    return ctypes.CFUNCTYPE(result, *arguments)(address)


class PoolOptions(ctypes.Structure):
    """The options of a thread pool: ``struct ggml_threadpool_params``.

    Zero values select no CPU affinity, normal priority, and no polling between graphs.
    """

    _fields_ = [
        ("cpumask", ctypes.c_bool * 512),
        ("n_threads", ctypes.c_int),
        ("prio", ctypes.c_int),
        ("poll", ctypes.c_uint32),
        ("strict_cpu", ctypes.c_bool),
        ("paused", ctypes.c_bool),
    ]


class ThreadPool:
    """The thread pool of one backend. Without a pool, builds that lack OpenMP (as on macOS) start new threads for every graph."""

    def __init__(self) -> None:
        # Replaced pools are kept, because a backend still accesses its old pool while switching to a new one.
        self._handles: list[int] = []
        self._threads = 0

    def of(self, threads: int) -> int:
        """Return the handle of a ggml thread pool with at least ``threads`` threads."""
        if threads > self._threads:
            options = PoolOptions(n_threads=threads)
            self._handles.append(_cpu_function("threadpool_new", _ADDRESS, _ADDRESS)(ctypes.addressof(options)))
            self._threads = threads
        return self._handles[-1]

    def close(self) -> None:
        """Stop the threads. The backend must be freed first."""
        while self._handles:
            _cpu_function("threadpool_free", None, _ADDRESS)(self._handles.pop())


class CpuBackend:
    """A wrapper around ggml's CPU backend, which computes graphs. It is not thread-safe."""

    def __init__(self, threads: int) -> None:
        self._handle = _ADDRESS(backend_call("init_by_type", _ADDRESS, _CPU, None))
        self._pool = ThreadPool()
        self._set_pool = _cpu_function("backend_cpu_set_threadpool", None, _ADDRESS, _ADDRESS)
        self._set_threads = _cpu_function("backend_set_n_threads", None, _ADDRESS, ctypes.c_int)
        self._set_abort = _cpu_function("backend_set_abort_callback", None, _ADDRESS, _ADDRESS, _ADDRESS)
        self._compute = function("backend_graph_compute", ctypes.c_int, _ADDRESS, _ADDRESS)
        # This reference keeps the current abort callback alive while ggml holds its address.
        self._abort: object = None
        self.use_threads(threads)

    def use_threads(self, threads: int) -> None:
        """Change the number of threads. Results are bit-identical for any number."""
        self._set_pool(self._handle, self._pool.of(threads))
        self._set_threads(self._handle, threads)

    @contextmanager
    def abortable(self, unwanted: Callable[[], bool] | None) -> Iterator[None]:
        """Abort computations inside this ``with`` block once ``unwanted()`` returns true.

        The function is polled after every node, and an abort makes `compute` raise with the graph partly computed. If
        blocks are nested, the innermost one applies.
        """
        outer = self._abort
        self._abort = _ABORT_CALLBACK(lambda _data: unwanted()) if unwanted else None
        self._set_abort(self._handle, self._abort, None)
        try:
            yield
        finally:
            self._abort = outer
            self._set_abort(self._handle, outer, None)

    def compute(self, graph: Graph) -> None:
        self.compute_handle(graph.handle)

    def compute_handle(self, graph: int) -> None:
        """Compute a graph that llama.cpp has built."""
        if status := self._compute(self._handle, graph):
            raise EngineFailed(f"llama.cpp did not compute a graph ({status})")

    def close(self) -> None:
        """Free the backend and stop its threads."""
        backend_call("free", None, self._handle)
        self._pool.close()
