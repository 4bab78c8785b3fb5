"""Loads the compiled kernels for this CPU, checks them against known results, and wraps them as ggml nodes."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import struct
import sys
from collections.abc import Callable, Collection
from enum import IntEnum
from pathlib import Path
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, Array, GgmlTensor, operator
from meshd.inference.llama_engine.kernels import build


class Suite(IntEnum):
    """A self-test suite in fingerprint.c.

    Its results are part of a model's arithmetic fingerprint (``arith``) only if the model uses the kernels that it
    tests.
    """

    COMMON = 0
    FURTHER_WEIGHTS = 1
    Q8_KV = 2
    HEAD_PRODUCTS = 3
    SPARSE_ATTENTION = 4
    INDEXER = 5
    FURTHER_OPERATORS = 6


KNOWN_FINGERPRINTS: Final = {
    Suite.COMMON: {1: 0xAE10012A709A61BE, 15: 0x852DC4317671CA7A},
    Suite.FURTHER_WEIGHTS: {1: 0xF9EC8CACD3BB179F, 15: 0xACA6D65590ACC124},
    Suite.Q8_KV: {1: 0xD8B048347CCF2216, 15: 0xFC150EE558BC990C},
    Suite.HEAD_PRODUCTS: {1: 0xBF092E1262AC3B1C, 15: 0x7318C1225FF6683D},
    Suite.SPARSE_ATTENTION: {1: 0x1F38B1BCFB9B95B6, 15: 0xCFE5B11100B3FAB1},
    Suite.INDEXER: {1: 0x1B855116C36B9CCC, 15: 0x24703E6756C9C6E8},
    Suite.FURTHER_OPERATORS: {1: 0xE96BBF0C6793213C, 15: 0x2D9C96DD567DF79B},
}
"""The expected hashes of the kernel self-tests, by test suite and batch size.

They come from the scalar reference kernels, and any change to the arithmetic changes them.
"""

_ADDRESS, _INT, _INT64 = ctypes.c_void_p, ctypes.c_int, ctypes.c_int64
# A kernel self-test gets this much scratch memory.
_FINGERPRINT_BYTES: Final = 4 << 20
# This task count makes ggml run a custom operator on all of its threads.
_ALL_THREADS: Final = -1
_REQUIRED_CPU_FEATURES: Final = {
    "avx512-vnni": {"AVX2", "FMA", "F16C", "AVX512", "AVX512_VNNI"},
    "avx2-vnni": {"AVX2", "FMA", "F16C", "AVX_VNNI"},
    "avx2-wide": {"AVX2", "FMA", "F16C", "AVX512"},
    "avx2": {"AVX2", "FMA", "F16C"},
    "neon-dot": {"NEON", "ARM_FMA", "DOTPROD"},
    "neon": {"NEON", "ARM_FMA"},
}
"""The CPU features that each kernel set requires, under llama.cpp's names."""


class KernelCall(ctypes.Structure):
    """The arguments of one kernel call, which mirror the C struct ``Call`` in kernels.h.

    ``shell`` is the custom graph node through which ggml runs the kernel on all threads.
    """

    _fields_ = [
        ("shell", GgmlTensor),
        ("node", _ADDRESS),
        ("operand", _ADDRESS),
        ("scratch", _ADDRESS),
        ("most_threads", _INT64),
        ("taken", _INT64),
        ("grid", _ADDRESS),
    ]


class Kernels:
    """One compiled build of meshd's kernels, called ``name`` and loaded from the shared library at ``path``. Raises OSError."""

    def __init__(self, name: str, path: Path) -> None:
        self.name = name
        self._library = ctypes.CDLL(str(path))
        self._blank_calls: dict[str, bytes] = {}
        self.pack = self._function("pack", None, _INT, _INT64, _INT64, _ADDRESS, _INT64, _INT64, _ADDRESS)
        self.product_scratch = self._function("product_scratch", _INT64, _INT, _INT64, _INT64, _INT64)
        self.attention_scratch = self._function("attention_scratch", _INT64, _INT64, _INT64, _INT64)
        self.scoring_scratch = self._function("scoring_scratch", _INT64, _INT64)
        self.ranking_scratch = self._function("ranking_scratch", _INT64, _INT64)
        self._fingerprint = self._function("fingerprint", ctypes.c_uint64, _INT, _INT64, _INT, _ADDRESS)
        self._reaching = self._function("noise_reaching", None, ctypes.c_uint64, _INT64, ctypes.c_uint64, _ADDRESS)

    def _function(self, name: str, result: type | None, *arguments: type) -> ctypes._NamedFuncPointer:
        found = self._library[name]
        found.restype = result
        found.argtypes = arguments
        return found

    def address_of(self, name: str) -> int | None:
        """Return the address of an exported function, for llama.cpp to call."""
        return ctypes.cast(self._library[name], _ADDRESS).value

    def fingerprint(self, suite: Suite, rows: int, threads: int = 2) -> int:
        """Return a hash of a suite's results on synthetic inputs of 1 to 70 ``rows``."""
        memory = lazy_zeros(_FINGERPRINT_BYTES)
        return int(self._fingerprint(suite, rows, threads, memory.ctypes.data))

    def noise_reaching(self, key: int, size: int, least: int) -> Array:
        """Return a mask of the token ids whose sampling noise is at least ``least``.

        This is the C version of `worker.decoding.noise.reaching`, and is several times faster.
        """
        reaches: Array = np.empty(size, np.bool_)
        self._reaching(key, size, least, reaches.ctypes.data)
        return reaches

    def call(
        self, kernel: str, node: GgmlTensor, most_threads: int, operand: int = 0, scratch: int = 0, *, grid: int = 0
    ) -> GgmlTensor:
        """Return a `Graph` node that computes ``node`` with ``kernel``.

        The caller must validate the shapes and keep all operands alive.
        """
        if kernel not in self._blank_calls:
            self._blank_calls[kernel] = self._blank_call(kernel)
        call = KernelCall.from_buffer_copy(self._blank_calls[kernel])
        call.node = ctypes.addressof(node)
        call.operand = operand
        call.scratch = scratch
        call.grid = grid
        call.most_threads = most_threads
        shell: GgmlTensor = call.shell  # This ctypes field keeps its parent struct alive.
        return shell

    def _blank_call(self, kernel: str) -> bytes:
        shell = GgmlTensor(op=operator("CUSTOM"), flags=COMPUTE, ne=(1, 1, 1, 1), name=kernel.encode())
        shell.op_params[:6] = struct.unpack("6i", struct.pack("PiP", self.address_of(kernel), _ALL_THREADS, 0))
        return bytes(KernelCall(shell))


def kernels_for(features: Collection[str]) -> Kernels:
    """Return the best kernels for a CPU with these ``features``. Raises EngineFailed with the reason if none work."""
    return working_kernels(features)[0]


def working_kernels(
    features: Collection[str], supply: Callable[[build.Target], None] | None = None
) -> tuple[Kernels, list[str]]:
    """Return the best kernels that pass their self-test, and the reasons why better ones failed.

    ``supply`` compiles missing kernels or raises EngineFailed. This function raises EngineFailed if no kernels work.
    """
    faults: list[str] = []
    system = "linux" if sys.platform == "android" else sys.platform
    is_64_bit = ctypes.sizeof(_ADDRESS) == 8
    for target in build.TARGETS:
        if is_64_bit and target.system == system and _REQUIRED_CPU_FEATURES[target.kernels] <= set(features):
            try:
                if supply is not None and build.find(target) is None:
                    supply(target)
                return _checked(target), faults
            except EngineFailed as error:
                faults.append(error.message)
    unsuitable = "they need a 64-bit ARM CPU or one with AVX2, and a build of llama.cpp that uses it"
    raise EngineFailed("; ".join(dict.fromkeys(faults)) or unsuitable)


@functools.cache
def _checked(target: build.Target) -> Kernels:
    if (path := build.find(target)) is None:
        raise EngineFailed(
            f"{target.file} is missing, or of another version; install meshd again (in a checkout: `make kernels`)"
        )
    try:
        kernels = Kernels(target.name, path)
    except (OSError, AttributeError) as error:
        raise EngineFailed(f"{path} does not load ({error}); install meshd again") from error
    for suite, known in KNOWN_FINGERPRINTS.items():
        if {rows: kernels.fingerprint(suite, rows) for rows in known} != known:
            raise EngineFailed(f"{path.name} does not give the known results on this CPU")
    return kernels


def lazy_zeros(size: int, *, small_pages: bool = False) -> Array:
    """Allocate page-aligned zero bytes that use physical memory only once written. Raises MemoryError.

    Without ``small_pages``, writing one byte may make a 2 MB huge page resident on Linux.
    """
    size = max(size, 1)
    return _allocated(size) if sys.platform == "win32" else _mapped(size, small_pages=small_pages)


def _allocated(size: int) -> Array:
    """Return a page-aligned array of zero bytes from the heap.

    This replaces mmap on Windows, which charges a private mapping twice against the commit limit, and does not count a
    shared mapping as this process's memory.
    """
    padded: Array = np.zeros(size + mmap.PAGESIZE, np.uint8)
    start = -padded.ctypes.data % mmap.PAGESIZE
    return padded[start : start + size]


def _mapped(size: int, *, small_pages: bool) -> Array:
    try:
        memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    except OSError as error:
        raise MemoryError(f"no memory for {size} bytes") from error
    if sys.platform == "linux" and small_pages:
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, np.uint8)


class Scratch:
    """A growable scratch buffer that the kernel calls of one context share.

    Callers must keep a reference to the array they receive, because a larger one may replace it. Callers that can work in
    less memory stay within ``limit_bytes``. A buffer with a limit has that size from the start, so it is not replaced.
    """

    def __init__(self, limit_bytes: int | None = None) -> None:
        self.limit_bytes = limit_bytes or sys.maxsize
        self._first_bytes = limit_bytes or 0
        self._memory = lazy_zeros(0)

    def of(self, size: int) -> Array:
        """Return a scratch buffer of at least ``size`` bytes."""
        if len(self._memory) < size:
            self._memory = lazy_zeros(self._first_bytes if size <= self._first_bytes else 2 * size)
        return self._memory
