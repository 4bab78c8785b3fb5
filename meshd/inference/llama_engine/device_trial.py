"""The trial of a device: it must multiply quantised weights rightly. It can also be timed.

``python -m meshd.inference.llama_engine.device_trial DEVICE THREADS`` exits with the reason if a GPU does not compute. Unless the
threads are 0, it prints how fast that GPU, or "cpu" with so many threads, reads weights.
It is a process of its own, because a GPU that is listed may still abort or hang.
Standard library only: the installer runs it before the bindings are there.
"""

from __future__ import annotations

import ctypes
import math
import random
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.devices import (
    ArenaOptions,
    backend_call,
    gpu_named,
    log_only_troubles,
    processor,
    shared_library,
)

_F32: Final = 0  # ggml_type
_Q8_0: Final = 8
_BLOCK: Final = 32  # weights that share a scale
_SCALE: Final = 1 / 16  # so that even sums in 16 bits are exact
_WIDTH: Final = 4096
_KINDS: Final = 8  # of rows; they repeat, so that Python can compute the truth
_TOLERANCE: Final = 0.02  # of the largest value; inputs are rounded to 8 bits
_TRIED_HEIGHT: Final = 128
_TRIED_ROWS: Final = (1, 64)  # an answer and a prompt have different kernels
_TIMED_HEIGHT: Final = 16384  # 71 MB: like a model, more than the caches hold
_TIMED_S: Final = 0.3
_ROW_BYTES: Final = _WIDTH // _BLOCK * (_BLOCK + 2)

_POINTER: Final = ctypes.c_void_p
_SIZE: Final = ctypes.c_size_t


def _call(name: str, *arguments: Any) -> ctypes.c_void_p:
    function = shared_library("ggml-base")[f"ggml_{name}"]
    function.restype = _POINTER
    return _POINTER(function(*arguments))


def _rows(seed: int, values: tuple[int, ...]) -> list[list[int]]:
    source = random.Random(seed)  # noqa: S311 - test data
    return [source.choices(values, k=_WIDTH) for _ in range(_KINDS)]


def _quantised(row: list[int]) -> bytes:
    starts = range(0, _WIDTH, _BLOCK)
    return b"".join(struct.pack(f"=e{_BLOCK}b", _SCALE, *row[start : start + _BLOCK]) for start in starts)


class _NoMemory(EngineFailed):
    """A device cannot allocate a product."""


class _Product:
    """``rows`` inputs times ``height`` rows of weights, on one backend. ``held`` frees them."""

    def __init__(self, backend: ctypes.c_void_p, height: int, rows: int, held: ExitStack) -> None:
        self._backend = backend
        self._height = height
        self._rows = rows
        self._weights = _rows(1, (-3, -2, -1, 0, 1, 2, 3))
        self._inputs = _rows(2, (-1, 1))
        arena = _call("init", ArenaOptions(1 << 20, None, True))
        held.callback(_call, "free", arena)
        weights = _call("new_tensor_2d", arena, _Q8_0, ctypes.c_int64(_WIDTH), ctypes.c_int64(height))
        inputs = _call("new_tensor_2d", arena, _F32, ctypes.c_int64(_WIDTH), ctypes.c_int64(rows))
        self._result = _call("mul_mat", arena, weights, inputs)
        self._graph = _call("new_graph", arena)
        _call("build_forward_expand", self._graph, self._result)
        buffer = _call("backend_alloc_ctx_tensors", arena, backend)
        if not buffer:
            raise _NoMemory("it has no free memory")
        held.callback(_call, "backend_buffer_free", buffer)
        _fill(weights, height, [_quantised(row) for row in self._weights])
        _fill(inputs, rows, [struct.pack(f"={_WIDTH}f", *row) for row in self._inputs])

    def compute(self) -> None:
        if status := backend_call("graph_compute", ctypes.c_int, self._backend, self._graph):
            raise EngineFailed(f"a multiplication ends with status {status}")

    def is_right(self) -> bool:
        self.compute()
        found = (ctypes.c_float * (self._rows * self._height))()
        _call("backend_tensor_get", self._result, found, _SIZE(0), _SIZE(ctypes.sizeof(found)))
        truth = [[_SCALE * sum(map(int.__mul__, row, weights)) for weights in self._weights] for row in self._inputs]
        limit = _TOLERANCE * max(abs(value) for row in truth for value in row)
        wanted = (truth[row % _KINDS][at % _KINDS] for row in range(self._rows) for at in range(self._height))
        return all(abs(value - true) <= limit for value, true in zip(found, wanted, strict=True))

    def mb_per_s(self, timed_s: float, clock: Callable[[], float] = time.perf_counter) -> float:
        """By the shortest time among many: other programs disturb some, and a GPU must first speed up."""
        best_s = math.inf
        spent_s = 0.0
        while spent_s < timed_s:
            began = clock()
            self.compute()
            took_s = clock() - began
            best_s = min(best_s, took_s or math.inf)  # a coarse clock may not have moved
            spent_s += took_s
        return self._height * _ROW_BYTES / 2**20 / best_s


def _fill(tensor: ctypes.c_void_p, count: int, kinds: list[bytes]) -> None:
    """In pieces, since a small device has no memory for a second copy."""
    piece = b"".join(kinds[row % _KINDS] for row in range(min(count, _TRIED_HEIGHT)))
    for offset in range(0, count * len(kinds[0]), len(piece)):
        _call("backend_tensor_set", tensor, piece, _SIZE(offset), _SIZE(len(piece)))


@contextmanager
def _started(device: ctypes.c_void_p) -> Iterator[ctypes.c_void_p]:
    backend = _call("backend_dev_init", device, None)
    if not backend:
        raise EngineFailed("")  # the library has written the reason
    try:
        yield backend
    finally:
        _call("backend_free", backend)


def check(device: ctypes.c_void_p) -> None:
    """Raises EngineFailed if ``device`` does not compute rightly. A broken one may also end the process."""
    with _started(device) as backend, ExitStack() as held:
        if not all(_Product(backend, _TRIED_HEIGHT, rows, held).is_right() for rows in _TRIED_ROWS):
            raise EngineFailed("its results are wrong")


def _timed_product(backend: ctypes.c_void_p, held: ExitStack) -> _Product:
    """The kind of product that makes a token, as large as the device allows."""
    height = _TIMED_HEIGHT
    while height > _TRIED_HEIGHT:
        with suppress(_NoMemory):
            return _Product(backend, height, 1, held)
        height //= 2
    return _Product(backend, height, 1, held)


def _gpu_mb_per_s(name: str, *, timed: bool) -> float:
    _, gpu = gpu_named(name)
    check(gpu)
    if not timed:
        return 0.0
    with _started(gpu) as backend, ExitStack() as held:
        product = _timed_product(backend, held)
        product.compute()  # may compile a kernel
        return product.mb_per_s(_TIMED_S)


def _processor_mb_per_s(threads: int) -> float:
    counts = {threads, max(threads // 2, 1), 1}  # beside a busy program, fewer threads are faster
    best = 0.0
    with _started(processor()) as backend, ExitStack() as held:
        product = _timed_product(backend, held)
        for count in counts:
            _use_threads(backend, count)
            # One thread's own time leaves other programs out. Windows counts it too coarsely.
            has_own_clock = count == 1 and sys.platform != "win32"
            clock = time.thread_time if has_own_clock else time.perf_counter
            best = max(best, product.mb_per_s(_TIMED_S / len(counts), clock))
    return best


def _use_threads(backend: ctypes.c_void_p, count: int) -> None:
    registry = _call("backend_dev_backend_reg", processor())
    setter = _call("backend_reg_get_proc_address", registry, b"ggml_backend_set_n_threads")
    ctypes.CFUNCTYPE(None, _POINTER, ctypes.c_int)(setter.value or 0)(backend, count)


def main(name: str, threads: int) -> None:
    """Try the device ``name``."""
    log_only_troubles()
    try:
        measured = _processor_mb_per_s(threads) if name == "cpu" else _gpu_mb_per_s(name, timed=threads > 0)
    except EngineFailed as error:
        sys.exit(error.message)
    sys.stdout.write(f"\nmb_per_s={measured}\n")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
