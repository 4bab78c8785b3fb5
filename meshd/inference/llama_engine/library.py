"""llama.cpp bindings: a loaded slice, and a context that computes rows.

Only this module calls ``llama-cpp-python``, and only its low-level functions. Rows enter and leave mid-graph through the public
evaluation callback (`tap.c`). The library aborts on invalid input, so it is never passed any. Errors: ModelRefused for a file
that does not load, MemoryError for a context that does not fit.
"""

from __future__ import annotations

import ctypes
import functools
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final

import gguf
import llama_cpp as lib
import numpy as np

from meshd.errors import EngineFailed, ModelRefused
from meshd.inference.llama_engine.devices import gpus, shared_library
from meshd.inference.llama_engine.products import Array, Detour, GgmlTensor, product_operator

VERSION: Final = str(lib.__version__)
F32, F16 = 0, 1
"""The library's ids of KV cache types."""

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_U8 = ctypes.POINTER(ctypes.c_uint8)
_MULTIPLY = ctypes.CFUNCTYPE(None, _ADDRESS)
_MANY: Final = 1 << 30


class _Tap(ctypes.Structure):
    """``struct tap`` of tap.c."""

    _fields_ = [
        *((name, _ADDRESS) for name in ("name", "bytes", "get", "set")),
        ("multiply", _MULTIPLY),
        *((name, ctypes.c_char_p) for name in ("entry", "exit")),
        *((name, _ADDRESS) for name in ("rows", "weights", "skipped")),
        *((name, _SIZE) for name in ("size", "seen", "goes_on", "count", "product")),
    ]


class _Traits(ctypes.Structure):
    """The beginning of ``struct ggml_type_traits``."""

    _fields_ = [
        ("name", ctypes.c_char_p),
        *((name, ctypes.c_int64) for name in ("values", "interleaved", "size")),
        ("quantised", ctypes.c_bool),
        ("widen", ctypes.CFUNCTYPE(None, _ADDRESS, _ADDRESS, ctypes.c_int64)),
    ]


@functools.cache
def _traits(kind: int) -> Any:
    ggml = shared_library("ggml-base")
    ggml.ggml_get_type_traits.restype = ctypes.POINTER(_Traits)
    return ggml.ggml_get_type_traits(kind).contents


def widen(data: bytes, kind: gguf.GGMLQuantizationType) -> Array:
    """Dequantise blocks to float32. Matches the ``gguf`` package, but is several times as fast."""
    values, size = gguf.GGML_QUANT_SIZES[kind]
    traits = _traits(int(kind))
    if (traits.values, traits.size) != (values, size) or not traits.widen:  # another version's, or nothing to do
        return gguf.quants.dequantize(np.frombuffer(data, np.uint8), kind).astype(np.float32)
    out = np.empty(len(data) // size * values, np.float32)
    traits.widen(data, out.ctypes.data, len(out))
    return out


class _Steps:
    """ggml's functions for a node of the compute graph."""

    def __init__(self) -> None:
        ggml = shared_library("ggml-base")
        self.name, self.bytes = ggml.ggml_get_name, ggml.ggml_nbytes
        self.get, self.set = ggml.ggml_backend_tensor_get, ggml.ggml_backend_tensor_set
        self.name.restype, self.bytes.restype = ctypes.c_char_p, _SIZE
        self.name.argtypes = self.bytes.argtypes = [_ADDRESS]
        self.get.argtypes = self.set.argtypes = [_ADDRESS, _ADDRESS, _SIZE, _SIZE]

    def addresses(self) -> list[Any]:
        return [ctypes.cast(function, _ADDRESS) for function in (self.name, self.bytes, self.get, self.set)]


@functools.cache
def _native_tap() -> Any:
    """The C callback, compiled on first use; None without a compiler."""
    source = Path(__file__).with_name("tap.c")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # Windows keeps a loaded library
        binary = Path(folder) / "tap.so"
        try:
            command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(binary), str(source)]
            subprocess.run(command, check=True, capture_output=True)  # noqa: S603  # our own source
            return ctypes.CDLL(str(binary)).tap
        except (OSError, subprocess.CalledProcessError):
            return None


def describe() -> str:
    """The library's version and the processor's features that it uses."""
    return f"{VERSION} {lib.llama_print_system_info().decode()}"


class Model:
    """A memory-mapped slice. ``repacked`` copies weights into the CPU's fastest layout, if the library has one for their type.
    ``gpu`` names the GPU that gets all layers. ``weights`` False loads only the vocabulary."""

    def __init__(self, path: Path, *, repacked: bool = False, gpu: str = "", weights: bool = True) -> None:
        lib.llama_log_set(_QUIET, None)
        lib.llama_backend_init()
        found = [(each.model, handle) for each, handle in gpus() if each.name == gpu] if gpu else []
        if gpu and not found:
            raise EngineFailed(f"llama.cpp does not find the GPU {gpu} any more")
        self.gpu_model = found[0][0] if found else ""
        # Always pass a list: by default a GPU build runs prefill on the GPU even if the weights are not there.
        self._devices = (_ADDRESS * 2)(*(handle for _, handle in found))
        options = lib.llama_model_default_params()
        options.devices, options.n_gpu_layers = ctypes.addressof(self._devices), -1 if gpu else 0
        options.use_extra_bufts, options.vocab_only = repacked, not weights
        self.handle = lib.llama_model_load_from_file(os.fsencode(path), options)
        if not self.handle:
            raise ModelRefused(f"llama.cpp does not load {path.name}: {_last_words()}")
        self.width = int(lib.llama_model_n_embd(self.handle))
        self._vocabulary = lib.llama_model_get_vocab(self.handle)
        self.vocabulary = int(lib.llama_vocab_n_tokens(self._vocabulary))

    def tokenize(self, text: str) -> list[int]:
        """The ids of ``text``, in which control tokens are read as such. No begin token is added."""
        data = text.encode()
        ids = (ctypes.c_int32 * (3 * len(data) + 8))()  # a space may become three bytes
        return list(ids[: lib.llama_tokenize(self._vocabulary, data, len(data), ids, len(ids), False, True)])

    def piece(self, token: int) -> bytes:
        """The bytes that an id of the vocabulary stands for."""
        text = ctypes.create_string_buffer(abs(lib.llama_token_to_piece(self._vocabulary, token, None, 0, 0, True)))
        lib.llama_token_to_piece(self._vocabulary, token, text, len(text), 0, True)
        return text.raw

    @property
    def begin_ids(self) -> list[int]:
        """The ids that the library prepends to raw text."""
        adds = lib.llama_vocab_get_add_bos(self._vocabulary)
        return [int(lib.llama_vocab_bos(self._vocabulary))] if adds else []

    def close(self) -> None:
        """Unmap it. Its contexts must be closed already."""
        lib.llama_model_free(self.handle)


class Context:
    """A llama.cpp context: a KV cache of ``cells`` shared by up to ``sessions`` sequences. `run` takes at most ``rows`` rows."""

    def __init__(self, model: Model, *, cells: int, sessions: int, rows: int, threads: int, kv_type: int) -> None:
        self.cells = cells
        self._width, self._vocabulary = model.width, model.vocabulary
        self._steps = _Steps()
        self._tap = _Tap(*self._steps.addresses(), _MULTIPLY(self._multiply), b"", b"")
        self._detour: Detour | None = None
        self._failure: Exception | None = None
        options = lib.llama_context_default_params()
        options.n_ctx, options.n_batch, options.n_ubatch = cells, rows, rows
        options.n_seq_max, options.n_outputs_max = sessions, rows
        options.n_threads = options.n_threads_batch = threads
        options.flash_attn_type = _flash_attention(kv_type, model.gpu_model)
        options.type_k = options.type_v = kv_type
        options.kv_unified = True
        options.swa_full = True  # keep tokens outside the sliding window, for rollback
        kind, native = lib.ggml_backend_sched_eval_callback, _native_tap()
        # Keep references to the callback and the tap: the library holds only their addresses.
        self._callback = ctypes.cast(native, kind) if native else kind(self._see)
        options.cb_eval, options.cb_eval_user_data = self._callback, ctypes.addressof(self._tap)
        self._handle = lib.llama_init_from_model(model.handle, options)
        if not self._handle:
            raise MemoryError(f"no room for the keys and values of {cells} tokens")
        self._memory = lib.llama_get_memory(self._handle)
        # Allocate once: each pass evicts Python from the CPU caches, so every line is costly.
        self._batch = lib.llama_batch_init(rows, 0, 1)
        for row in range(rows):
            self._batch.token[row], self._batch.n_seq_id[row] = 0, 1
        self._rows: Array = np.empty((rows, self._width), np.float32)
        self._tap.rows = self._rows.ctypes.data

    def run(
        self,
        rows: Array,
        sequences: list[int],
        positions: list[int],
        *,
        entry: str,
        leave: str,
        wanted: list[bool],
        goes_on: bool,
        detour: Detour | None = None,
    ) -> Array | None:
        """Run one pass, injecting float32 ``rows`` as the result of the graph node ``entry``. Returns the result of node
        ``leave``, or the logits of the ``wanted`` rows if ``leave`` is "". If the pool is full, returns None and changes nothing.
        ``goes_on`` also computes the layers after ``leave``."""
        batch = self._batch
        batch.n_tokens = n = len(rows)
        self._rows[:n] = rows
        self._tap.entry, self._tap.exit = entry.encode(), leave.encode()
        self._tap.size, self._tap.seen, self._tap.goes_on = rows.nbytes, 0, goes_on
        for row in range(n):
            batch.seq_id[row][0], batch.pos[row], batch.logits[row] = sequences[row], positions[row], wanted[row]
        self._detour, self._failure = detour, None
        self._tap.product = 0 if detour is None else product_operator()
        if detour is not None:
            self._tap.weights, self._tap.count = detour.address, len(detour.weights or ())
        code = lib.llama_decode(self._handle, batch)
        if self._failure is not None:
            raise self._failure
        if code == 1:
            return None
        if code != 0 or self._tap.seen != (3 if leave else 1):
            raise EngineFailed(f"llama.cpp did not compute {n} rows from {entry} to {leave or 'the logits'} ({code})")
        if leave:
            return self._rows[:n].copy()
        shape = sum(wanted), self._vocabulary
        logits: Array = np.empty(shape, np.float32)
        if shape[0]:
            ctypes.memmove(logits.ctypes.data, lib.llama_get_logits(self._handle), logits.nbytes)
        return logits

    def _multiply(self, step: int) -> None:
        node = GgmlTensor.from_address(step)
        try:
            if self._detour is not None and all(node.ne):  # the last layer may have no rows
                self._detour.multiply(node)
        except Exception as error:  # noqa: BLE001  # it cannot pass through the library; `run` raises it
            self._failure = error
            node.rows()[:] = 0.0

    def _detoured(self, step: int) -> bool:
        if self._detour is None or not self._tap.product:
            return False
        node, weights = GgmlTensor.from_address(step), self._detour.weights
        return node.op == self._tap.product and (weights is None or node.src[0] in weights)

    def _see(self, step: int, ask: bool, _data: int) -> bool:
        """tap.c in Python."""
        tap, name = self._tap, self._steps.name(step)
        if ask and self._detoured(step):
            GgmlTensor.from_address(step).op, tap.skipped = 0, step
            return True
        if step == tap.skipped:
            GgmlTensor.from_address(step).op, tap.skipped = tap.product, None
            self._multiply(step)
        enters, leaves = name == tap.entry, name == tap.exit
        if ask:
            return enters or leaves
        if not (enters or leaves) or self._steps.bytes(step) != tap.size:
            return True
        if enters:
            self._steps.set(step, tap.rows, 0, tap.size)
            tap.seen |= 1
            return True
        self._steps.get(step, tap.rows, 0, tap.size)
        tap.seen |= 2
        return bool(tap.goes_on)

    def forget(self, sequence: int, start: int = 0, end: int = -1) -> None:
        """Free a sequence's cells from position ``start`` on, up to ``end`` if given, unless another sequence shares them."""
        lib.llama_memory_seq_rm(self._memory, sequence, start, end)

    def share(self, source: int, sequence: int, start: int, end: int = _MANY) -> None:
        """Give ``sequence`` the cells that ``source`` has for positions ``[start, end)``. Nothing is copied."""
        lib.llama_memory_seq_cp(self._memory, source, sequence, start, end)

    def read_sequence(self, sequence: int) -> Array:
        """Serialise the state of one sequence."""
        data = np.empty(lib.llama_state_seq_get_size(self._handle, sequence), np.uint8)
        return data[: lib.llama_state_seq_get_data(self._handle, data.ctypes.data_as(_U8), len(data), sequence)]

    def write_sequence(self, sequence: int, data: bytes) -> bool:
        """Replace the state of one sequence. False: the pool is full."""
        return bool(
            lib.llama_state_seq_set_data(self._handle, ctypes.cast(ctypes.c_char_p(data), _U8), len(data), sequence)
        )

    def close(self) -> None:
        """Free the memory."""
        lib.llama_batch_free(self._batch)
        lib.llama_free(self._handle)


def _flash_attention(kv_type: int, gpu_model: str) -> int:
    """The flash attention setting. 1 on a CPU: without it batching changes the last bits, and a shared pool is slower. -1: use it
    if the GPU has it. 0 for float32, and for Mesa's software GPU, which crashes once this kernel's buffer grows (Mesa 22.3)."""
    if kv_type == F32 or gpu_model.startswith("llvmpipe"):
        return 0
    return -1 if gpu_model else 1


_lines: list[str] = []


def _note(_level: int, text: bytes, _data: int) -> None:
    _lines.append(text.decode("utf-8", "replace").strip())
    del _lines[:-8]


def _last_words() -> str:
    return next((line for line in reversed(_lines) if "error" in line), "it gives no reason")


_QUIET: Final = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)(_note)
