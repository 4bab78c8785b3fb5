"""Computes ``arith``, the fingerprint of an engine's arithmetic.

Two engines with the same fingerprint produce bit-identical results. The llama.cpp version and the CPU features are not
enough to identify that: results also depend on the compiler and on the system's C library, whose ``sinf`` and ``expf``
may round differently. The fingerprint therefore includes the results of sample computations.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np

from meshd.inference.engine import NONDETERMINISTIC_ARITH_PREFIX
from meshd.inference.llama_engine.devices import ArenaOptions
from meshd.inference.llama_engine.ggml import F16, F32, CpuBackend, function
from meshd.inference.llama_engine.library import describe
from meshd.inference.llama_engine.location import RELEASE
from meshd.models.gguf.tensor_types import TYPES

_ADDRESS, _INT, _INT64, _FLOAT = ctypes.c_void_p, ctypes.c_int, ctypes.c_int64, ctypes.c_float
# The ggml context that holds the sample tensors has this size.
_ARENA_BYTES: Final = 4 << 20
# Each row of a sample tensor has this many values.
_WIDTH: Final = 256
# The test input for the arithmetic fingerprint has this many tokens. Each is rotated at 128 frequencies, so the test
# covers thousands of RoPE angles.
_ROWS: Final = 64
# The fingerprint hashes the results of these ggml operators, and of matmuls with the weight types below.
_SAMPLE_UNARY_OPS: Final = ("silu", "gelu", "sigmoid", "tanh", "exp", "softplus", "soft_max")
_SAMPLE_WEIGHT_TYPES: Final = ("F16", "Q8_0", "Q4_K", "Q6_K")
# Released nodes compute the graphs of this llama.cpp, and their fingerprints do not mention it.
_IMPLIED_RELEASE: Final = "b12651"


def name_of(*facts: object) -> str:
    """Return a short hash of values that have a stable ``repr``."""
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:12]


def kernels_name(fingerprints: Iterable[object], graph: str) -> str:
    """Return the hash that identifies meshd's kernels computing ``graph``, which is "" for the pinned library's."""
    source = graph or RELEASE
    return name_of(*fingerprints) if source == _IMPLIED_RELEASE else name_of(*fingerprints, source)


def library_name(*facts: object) -> str:
    """Return the hash that identifies llama.cpp's arithmetic on this device, with the settings in ``facts``."""
    return name_of(describe(), sample_results(), *facts)


def gpu_name(gpu_model: str) -> str:
    """Return the arithmetic fingerprint of a GPU, with a prefix that marks its results as not reproducible."""
    return NONDETERMINISTIC_ARITH_PREFIX + name_of(describe(), gpu_model)[len(NONDETERMINISTIC_ARITH_PREFIX) :]


@functools.cache
def sample_results() -> str:
    """Return a hash of the results of llama.cpp's usual operators on fixed inputs, on the CPU."""
    arena = function("init", _ADDRESS, ArenaOptions)(ArenaOptions(_ARENA_BYTES, None, False))
    try:
        graph = function("new_graph", _ADDRESS, _ADDRESS)(arena)
        results = list(_samples(arena))
        for result in results:
            function("build_forward_expand", None, _ADDRESS, _ADDRESS)(graph, result)
        with contextlib.closing(CpuBackend(1)) as backend:
            backend.compute_handle(graph)
        size_of = function("nbytes", ctypes.c_size_t, _ADDRESS)
        return name_of(
            hashlib.sha256(b"".join(ctypes.string_at(_data(each), size_of(each)) for each in results)).digest()
        )
    finally:
        function("free", None, _ADDRESS)(arena)


def _data(tensor: int) -> int:
    return int(function("get_data", _ADDRESS, _ADDRESS)(tensor))


def _samples(arena: int) -> Iterator[int]:
    def tensor(kind: int, *shape: int) -> int:
        new = function("new_tensor", _ADDRESS, _ADDRESS, _INT, _INT, _ADDRESS)
        return int(new(arena, kind, len(shape), (_INT64 * 4)(*shape)))

    def filled(kind: int, *shape: int) -> int:
        made = tensor(kind, *shape)
        quantize = function(
            "quantize_chunk", ctypes.c_size_t, _INT, _ADDRESS, _ADDRESS, _INT64, _INT64, _INT64, _ADDRESS
        )
        quantize(kind, values.ctypes.data, _data(made), 0, int(np.prod(shape[1:])), _WIDTH, None)
        return made

    values = (np.arange(_WIDTH * _ROWS) * 2654435761 % 65521 / 8192 - 4).astype(np.float32)
    positions = tensor(TYPES["I32"], _ROWS)
    ctypes.memmove(_data(positions), (np.arange(_ROWS, dtype=np.int32) * 509).tobytes(), 4 * _ROWS)
    rows = filled(F32, _WIDTH, _ROWS)
    row = filled(F32, _WIDTH, 1)
    cache = filled(F16, _WIDTH, _ROWS)

    for name in _SAMPLE_UNARY_OPS:
        yield function(name, _ADDRESS, _ADDRESS, _ADDRESS)(arena, rows)
    yield function("rms_norm", _ADDRESS, _ADDRESS, _ADDRESS, _FLOAT)(arena, rows, 1e-6)
    rope = function("rope", _ADDRESS, _ADDRESS, _ADDRESS, _ADDRESS, _INT, _INT)
    yield rope(arena, filled(F32, _WIDTH, 1, _ROWS), positions, _WIDTH, 0)
    multiply = function("mul_mat", _ADDRESS, _ADDRESS, _ADDRESS, _ADDRESS)
    attend = function("flash_attn_ext", _ADDRESS, *[_ADDRESS] * 5, _FLOAT, _FLOAT, _FLOAT)
    for inputs in (row, rows):
        yield attend(arena, inputs, cache, cache, None, 0.01, 0, 0)
        for name in _SAMPLE_WEIGHT_TYPES:
            yield multiply(arena, filled(TYPES[name], _WIDTH, 8), inputs)
