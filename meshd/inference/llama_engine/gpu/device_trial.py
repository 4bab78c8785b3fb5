"""Tests that a device multiplies quantised weights correctly, and optionally measures its speed.

``python -m meshd.inference.llama_engine.gpu.device_trial DEVICE THREADS [MOST_MB]`` exits with an error message if the
GPU fails the test. Unless THREADS is 0, it prints the rate at which the device reads weights. DEVICE may also be "cpu",
which is measured with up to THREADS threads.

The test runs in its own process, because a listed GPU may still crash or hang. It uses only the standard library,
because the installer runs it before the bindings are installed.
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
from functools import partial
from typing import Any, Final

from meshd.errors import EngineFailed
from meshd.inference.gpu_trial import BUSY
from meshd.inference.llama_engine.devices import (
    ArenaOptions,
    backend_call,
    gpu_named,
    log_only_warnings,
    processor,
    shared_library,
)
from meshd.system.device import memory, quota_cores

_F32: Final = 0  # These are values of ``ggml_type``.
_Q8_0: Final = 8
_BLOCK: Final = 32  # This many Q8_0 weights share one scale.
# Every Q8_0 block of the test weights has this scale, which keeps sums exact even in 16-bit floats.
_SCALE: Final = 1 / 16
# Each row of a test matrix has this many values.
_WIDTH: Final = 4096
# Test matrices repeat this many distinct rows, so that Python can compute the expected result.
_DISTINCT_ROWS: Final = 8
# The quantised test weights are chosen at random from these values.
_WEIGHT_VALUES: Final = (-3, -2, -1, 0, 1, 2, 3)
# A result may be off by this fraction of the largest expected value, which allows for rounding the inputs to 8 bits.
_TOLERANCE: Final = 0.02
_TEST_MATRIX_ROWS: Final = 128
_TEST_BATCH_SIZES: Final = (1, 64)  # Both batch sizes are tested, because decode and prefill use different kernels.
_MB: Final = 1 << 20
# The benchmark uses up to this many bytes of weights. The size must exceed the caches of large GPUs and desktop CPUs,
# which hold up to 128 MB.
_TIMED_BYTES: Final = 408 * _MB
# If memory is short, the benchmark's weights shrink to no less than this size.
_MIN_TIMED_BYTES: Final = _MB // 2
_MAX_MEMORY_FRACTION: Final = 0.25  # The benchmark uses at most this fraction of the free memory.
_WEIGHTS_FRACTION: Final = 0.85  # Weights may take this fraction of a memory limit, and the rest is for outputs.
# The benchmark repeats its graph for this many seconds.
_TIMED_S: Final = 0.3
# A graph is timed at least this many times, because the first run may include kernel compilation.
_MIN_SAMPLES: Final = 2
# A graph should run this long, so that the GPU's launch and synchronisation latency is negligible.
_GRAPH_S: Final = 0.01
# The machine counts as busy if the benchmark's threads run for less than this fraction of the time.
_MIN_CPU_UTILISATION: Final = 0.75
# One benchmark graph goes through its matrices at most this many times.
_MAX_ROUNDS: Final = 16

_POINTER: Final = ctypes.c_void_p
_SIZE: Final = ctypes.c_size_t


def _call(name: str, *arguments: Any) -> ctypes.c_void_p:
    function = shared_library("ggml-base")[f"ggml_{name}"]
    function.restype = _POINTER
    return _POINTER(function(*arguments))


def _rows(seed: int, values: tuple[int, ...]) -> list[list[int]]:
    source = random.Random(seed)  # noqa: S311  # This only generates test data.
    return [source.choices(values, k=_WIDTH) for _ in range(_DISTINCT_ROWS)]


def _quantised(row: list[int]) -> bytes:
    starts = range(0, len(row), _BLOCK)
    return b"".join(struct.pack(f"=e{_BLOCK}b", _SCALE, *row[start : start + _BLOCK]) for start in starts)


def _arena(held: ExitStack) -> ctypes.c_void_p:
    arena = _call("init", ArenaOptions(_MB, None, True))
    held.callback(_call, "free", arena)
    return arena


def _matrix(arena: ctypes.c_void_p, kind: int, width: int, height: int) -> ctypes.c_void_p:
    return _call("new_tensor_2d", arena, kind, ctypes.c_int64(width), ctypes.c_int64(height))


def _graph(arena: ctypes.c_void_p, result: ctypes.c_void_p) -> ctypes.c_void_p:
    graph = _call("new_graph", arena)
    _call("build_forward_expand", graph, result)
    return graph


def _allocate(arena: ctypes.c_void_p, backend: ctypes.c_void_p, held: ExitStack) -> None:
    buffer = _call("backend_alloc_ctx_tensors", arena, backend)
    if not buffer:
        raise EngineFailed("it has no free memory")
    held.callback(_call, "backend_buffer_free", buffer)


def _compute(backend: ctypes.c_void_p, graph: ctypes.c_void_p) -> None:
    if status := backend_call("graph_compute", ctypes.c_int, backend, graph):
        raise EngineFailed(f"a multiplication ends with status {status}")


def _multiplies_correctly(backend: ctypes.c_void_p, rows: int, held: ExitStack) -> bool:
    weight_rows = _rows(1, _WEIGHT_VALUES)
    input_rows = _rows(2, (-1, 1))
    arena = _arena(held)
    weights = _matrix(arena, _Q8_0, _WIDTH, _TEST_MATRIX_ROWS)
    inputs = _matrix(arena, _F32, _WIDTH, rows)
    result = _call("mul_mat", arena, weights, inputs)
    _allocate(arena, backend, held)
    _fill(weights, _TEST_MATRIX_ROWS, [_quantised(row) for row in weight_rows])
    _fill(inputs, rows, [struct.pack(f"={_WIDTH}f", *row) for row in input_rows])
    _compute(backend, _graph(arena, result))
    found = (ctypes.c_float * (rows * _TEST_MATRIX_ROWS))()
    _call("backend_tensor_get", result, found, _SIZE(0), _SIZE(ctypes.sizeof(found)))
    truth = [[_SCALE * sum(map(int.__mul__, row, other)) for other in weight_rows] for row in input_rows]
    limit = _TOLERANCE * max(abs(value) for row in truth for value in row)
    wanted = (
        truth[row % _DISTINCT_ROWS][at % _DISTINCT_ROWS] for row in range(rows) for at in range(_TEST_MATRIX_ROWS)
    )
    return all(abs(value - true) <= limit for value, true in zip(found, wanted, strict=True))


def _square_bytes(width: int) -> int:
    return width * width // _BLOCK * (_BLOCK + 2)


class _MatmulBenchmark:
    """A benchmark that imitates decode by multiplying one row through a chain of square matrices.

    The matrices take at most ``size`` bytes, and closing ``held`` frees them. Each multiplication depends on the
    previous one, so no two can share a memory read. The row is all zeros, so it cannot overflow.
    """

    def __init__(self, backend: ctypes.c_void_p, size: int, held: ExitStack) -> None:
        self._backend = backend
        self._held = held
        width = _WIDTH
        while _square_bytes(width) > size:
            width //= 2
        arena = _arena(held)
        self._matrices = [_matrix(arena, _Q8_0, width, width) for _ in range(size // _square_bytes(width))]
        self._row = _matrix(arena, _F32, width, 1)
        _allocate(arena, backend, held)
        kinds = [_quantised(row[:width]) for row in _rows(1, _WEIGHT_VALUES)]
        for matrix in self._matrices:
            _fill(matrix, width, kinds)
        _fill(self._row, 1, [bytes(4 * width)])
        self.round_mb = len(self._matrices) * _square_bytes(width) / _MB
        self.use_rounds(1)

    def use_rounds(self, rounds: int) -> None:
        """Build a graph that goes through all matrices ``rounds`` times."""
        arena = _arena(self._held)
        row = self._row
        for matrix in self._matrices * rounds:
            row = _call("mul_mat", arena, matrix, row)
        _allocate(arena, self._backend, self._held)
        self._graph = _graph(arena, row)
        self._rounds = rounds

    def compute(self) -> None:
        _compute(self._backend, self._graph)

    def mb_per_s(self, timed_s: float, clock: Callable[[], float] = time.perf_counter) -> float:
        """Return the bandwidth of the fastest of many runs, which excludes GPU warm-up and interference."""
        best_s = math.inf
        spent_s = 0.0
        samples = 0
        while spent_s < timed_s or samples < _MIN_SAMPLES:
            began = clock()
            self.compute()
            took_s = clock() - began
            best_s = min(best_s, took_s or math.inf)  # A coarse clock may measure zero.
            spent_s += took_s
            samples += 1
        return self._rounds * self.round_mb / best_s


def _fill(tensor: ctypes.c_void_p, count: int, kinds: list[bytes]) -> None:
    """Fill a tensor in chunks, because a small device lacks the memory for a second full copy."""
    piece = b"".join(kinds[row % _DISTINCT_ROWS] for row in range(min(count, _TEST_MATRIX_ROWS)))
    for offset in range(0, count * len(kinds[0]), len(piece)):
        _call("backend_tensor_set", tensor, piece, _SIZE(offset), _SIZE(len(piece)))


@contextmanager
def _started(device: ctypes.c_void_p) -> Iterator[ctypes.c_void_p]:
    backend = _call("backend_dev_init", device, None)
    if not backend:
        raise EngineFailed("")  # llama.cpp has already logged the reason.
    try:
        yield backend
    finally:
        _call("backend_free", backend)


def check(device: ctypes.c_void_p) -> None:
    """Raise EngineFailed unless ``device`` computes correct results. A broken device may also crash the process."""
    with _started(device) as backend, ExitStack() as held:
        if not all(_multiplies_correctly(backend, rows, held) for rows in _TEST_BATCH_SIZES):
            raise EngineFailed("its results are wrong")


def _timed(mb_per_s: Callable[[int], float], most_bytes: float) -> float:
    """Run the benchmark ``mb_per_s``, halving its size until it fits. A device may overstate its free memory."""
    size = int(min(_TIMED_BYTES, most_bytes))
    while size > _MIN_TIMED_BYTES:
        with suppress(EngineFailed):
            return mb_per_s(size)
        size //= 2
    return mb_per_s(_MIN_TIMED_BYTES)


def _gpu_mb_per_s(gpu: ctypes.c_void_p, size: int) -> float:
    with _started(gpu) as backend, ExitStack() as held:
        products = _MatmulBenchmark(backend, size, held)
        round_s = products.round_mb / products.mb_per_s(_GRAPH_S)
        products.use_rounds(min(math.ceil(_GRAPH_S / round_s), _MAX_ROUNDS))
        measured = products.mb_per_s(_TIMED_S)
        products.compute()  # Metal reports a failure only when the next graph runs.
        return measured


def _cpu_mb_per_s(threads: int, size: int) -> float:
    counts = {threads, max(threads // 2, 1), 1}  # Fewer threads are faster if another program is using the CPU.
    best = 0.0
    with _started(processor()) as backend, ExitStack() as held:
        products = _MatmulBenchmark(backend, size, held)
        for count in counts:
            _use_threads(backend, count)
            # Thread CPU time excludes interference from other programs, but is too coarse on Windows.
            has_own_clock = count == 1 and sys.platform != "win32"
            clock = time.thread_time if has_own_clock else time.perf_counter
            # Thread CPU time also excludes throttling, so the result is scaled by the CPU quota.
            share = min(1.0, quota_cores()) if has_own_clock else 1.0
            with _reporting_waits(count):
                best = max(best, share * products.mb_per_s(_TIMED_S / len(counts), clock))
    return best


@contextmanager
def _reporting_waits(threads: int) -> Iterator[None]:
    """Print `BUSY` if the compute threads spent much of the ``with`` block waiting for a core."""
    began = time.perf_counter()
    used_before_s = time.process_time()
    yield
    if time.process_time() - used_before_s < _MIN_CPU_UTILISATION * threads * (time.perf_counter() - began):
        sys.stdout.write(f"\n{BUSY}\n")


def _use_threads(backend: ctypes.c_void_p, count: int) -> None:
    registry = _call("backend_dev_backend_reg", processor())
    setter = _call("backend_reg_get_proc_address", registry, b"ggml_backend_set_n_threads")
    ctypes.CFUNCTYPE(None, _POINTER, ctypes.c_int)(setter.value or 0)(backend, count)


def _tried(name: str, threads: int, most_mb: float) -> float:
    if name == "cpu":
        return _timed(partial(_cpu_mb_per_s, threads), _MAX_MEMORY_FRACTION * memory().free)
    gpu, handle = gpu_named(name)
    check(handle)
    if not threads:
        return 0.0
    free_bytes = min(gpu.free_bytes, memory().free) if gpu.integrated else gpu.free_bytes
    allowed_bytes = _WEIGHTS_FRACTION * most_mb * _MB
    return _timed(partial(_gpu_mb_per_s, handle), min(_MAX_MEMORY_FRACTION * free_bytes, allowed_bytes))


def main(name: str, threads: int, most_mb: float = math.inf) -> None:
    """Test the device ``name`` and print its speed. The benchmark uses at most ``most_mb`` of GPU memory."""
    log_only_warnings()
    try:
        measured = _tried(name, threads, most_mb)
    except EngineFailed as error:
        sys.exit(error.message)
    sys.stdout.write(f"\nmb_per_s={measured}\n")


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
