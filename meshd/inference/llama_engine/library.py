"""Wrappers for a llama.cpp model (one loaded slice) and for a context that runs it.

They use only the low-level functions of ``llama-cpp-python``. Hidden states enter and leave in the middle of the graph
(`graph/passes.py`). llama.cpp aborts on invalid input, so it must never receive any. The module raises ModelRefused if
a file does not load, MemoryError if a context does not fit, and GpuFailed.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import re
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any, Final

import gguf
import numpy as np

from meshd import system
from meshd.errors import EngineFailed, ModelRefused
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.identity import unpinned_identity
from meshd.inference.llama_engine.conformance.verdict import own_verdict, require_feature, supports
from meshd.inference.llama_engine.devices import backend_call, gpu_named, load_backends, shared_library
from meshd.inference.llama_engine.ggml import (
    F32,
    Q8_0,
    Array,
    CpuBackend,
    GgmlTensor,
    ThreadPool,
    function,
)
from meshd.inference.llama_engine.gpu.split import GpuSplit
from meshd.inference.llama_engine.graph.node_limit import raise_graph_node_limit
from meshd.inference.llama_engine.graph.paged_attention import PagedAttention
from meshd.inference.llama_engine.graph.passes import Evaluator, GraphPart, Pass
from meshd.inference.llama_engine.graph.program import Program
from meshd.inference.llama_engine.graph.runner import GraphRunner, Rules
from meshd.inference.llama_engine.graph.tap import GraphTap
from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.kernels.node_filter import NodeFilter
from meshd.inference.llama_engine.kv.state_map import StateMap
from meshd.inference.llama_engine.library_log import ABORT_CALLBACK, LOG_CALLBACK, last_error, watching_gpu
from meshd.inference.llama_engine.weights.loading import ModelWeights, rescale_attention
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.files import disk_errors
from meshd.models.gguf.tensor_types import BLOCKS
from meshd.models.sizes.offload import PROCESSOR

VERSION: Final = str(lib.__version__)

_ADDRESS = ctypes.c_void_p
_U8 = ctypes.POINTER(ctypes.c_uint8)
# This value is larger than any token position or KV cell count.
_UNLIMITED: Final = 1 << 30
# This maps the return codes of ``llama_process`` that indicate a GPU failure to their explanations.
_GPU_FAILURES: Final = {-2: "it is out of memory", -3: "its graph failed"}
_UNMAPPED: Final = 0  # This ``llama_load_mode`` value disables mmap.


class _Traits(ctypes.Structure):
    """A mirror of the first fields of ``struct ggml_type_traits``, which describes a quantisation type."""

    _fields_ = [
        ("name", ctypes.c_char_p),
        *((name, ctypes.c_int64) for name in ("values", "interleaved", "size")),
        ("quantised", ctypes.c_bool),
        ("to_float", ctypes.CFUNCTYPE(None, _ADDRESS, _ADDRESS, ctypes.c_int64)),
    ]


class _Override(ctypes.Structure):
    """A tensor name pattern and the buffer type to use for it: ``struct llama_model_tensor_buft_override``."""

    _fields_ = [("pattern", ctypes.c_char_p), ("buffer_type", _ADDRESS)]


@functools.cache
def traits_of(kind: int) -> Any:
    """Return ggml's description of a tensor type."""
    return function("get_type_traits", ctypes.POINTER(_Traits), ctypes.c_int)(kind).contents


def dequantize(data: bytes, kind: IntEnum) -> Array:
    """Dequantise blocks to float32. Matches the ``gguf`` package, but is several times as fast."""
    values, size = BLOCKS[kind]
    if not (supports(Feature.DEQUANTISERS) and (traits := traits_of(int(kind))).to_float):
        return gguf.quants.dequantize(np.frombuffer(data, np.uint8), kind).astype(np.float32)
    out: Array = np.empty(len(data) // size * values, np.float32)
    traits.to_float(data, out.ctypes.data, len(out))
    return out


@functools.cache
def start() -> None:
    """Initialise llama.cpp, once per process. Raises ModelRefused if it fails a basic conformance check."""
    own_verdict()
    # This variable would disable the rotation of q8 KV entries. The node would then misread the rotated entries that
    # its peers replicate to it.
    os.environ.pop("LLAMA_ATTN_ROT_DISABLE", None)
    lib.llama_log_set(LOG_CALLBACK, None)
    load_backends()


def engine_version() -> str:
    """Return the bindings' version, followed by the library's identity unless it is the pinned one."""
    return f"{VERSION}+{unpinned_identity()}" if unpinned_identity() else VERSION


def describe() -> str:
    """Return llama.cpp's version and the CPU features that it uses."""
    start()
    return f"{engine_version()} {lib.llama_print_system_info().decode()}"


def used_features() -> list[str]:
    """Return the CPU features that llama.cpp uses, such as ``AVX2``."""
    return re.findall(r"(\w+) = 1", describe())


def filter_warnings() -> list[str]:
    """Return a warning that the GPU is slower if the kernels for a `NodeFilter` cannot be loaded."""
    try:
        kernels_for(used_features())
    except EngineFailed as error:
        return [f"without meshd's kernels, the GPU waits a few milliseconds for each token: {error.message}"]
    return []


class Model:
    """A slice of layers, loaded as a llama.cpp model.

    ``repacked`` copies weights into the CPU's fastest layout, if llama.cpp has one for their type. ``split`` assigns
    weights to GPUs. ``threads`` is the number of threads for reading and repacking. If ``packed_elsewhere`` is true,
    the weights that meshd's kernels support are not read.
    """

    def __init__(
        self,
        piece: GgufSlice,
        *,
        repacked: bool = False,
        split: GpuSplit | None = None,
        threads: int = 1,
        draft_head: bool = False,
        packed_elsewhere: bool = False,
    ) -> None:
        start()
        options = lib.llama_model_default_params()
        self._divide(options, split or GpuSplit())
        options.use_extra_bufts, options.load_mtp = repacked, draft_head
        self.warnings: list[str] = []
        self._allow_rotations: Callable[[], None] = lambda: None
        with contextlib.ExitStack() as held:
            # GPU loads use one thread, because a GPU backend does not accept concurrent uploads.
            if supports(Feature.MAPPED_WEIGHTS):
                weights = ModelWeights(piece, packed_elsewhere=packed_elsewhere, lends=self._uses_card)
                held.callback(weights.close)
                self.handle = _load_in_place(weights, options, held, 1 if self.gpu_model else threads)
                self.warnings += weights.warnings
                self._allow_rotations = functools.cache(
                    partial(raise_graph_node_limit, self.handle, piece, weights.tensors)
                )
            else:
                self.handle = _load_a_copy(piece, options, held)
            if piece.attention_widths is not None:
                require_feature(Feature.ATTENTION_SCALE)
                rescale_attention(self.handle, *piece.attention_widths)
            self._held = held.pop_all()
        self.has_blocks_in_ram = 0 <= options.n_gpu_layers <= lib.llama_model_n_layer(self.handle)
        self.span = int(lib.llama_model_n_swa(self.handle))
        self.width = int(lib.llama_model_n_embd(self.handle))
        self.vocabulary = int(lib.llama_vocab_n_tokens(lib.llama_model_get_vocab(self.handle)))

    def _divide(self, options: Any, split: GpuSplit) -> None:
        """Write ``split`` into llama.cpp's model ``options``, and keep alive the arrays that they point to."""
        found = {name: gpu_named(name) for name in split.gpus}
        self.gpu_model = " + ".join(gpu.model for gpu, _ in found.values())
        self.uses_gpu = split.gpu_blocks != 0
        self._uses_card = self.uses_gpu and not any(gpu.integrated for gpu, _ in found.values())
        # Always pass a device list, even an empty one. Without it, a GPU build runs prefill on the GPU although the
        # weights are in RAM.
        self._devices = (_ADDRESS * (len(found) + 1))(*(handle for _, handle in found.values()))
        options.devices = ctypes.addressof(self._devices)
        options.n_gpu_layers = split.gpu_blocks
        if split.blocks:
            self._blocks = (ctypes.c_float * lib.llama_max_devices())(*split.blocks)
            options.tensor_split = self._blocks
        if split.overrides:
            kinds = {name: backend_call("dev_buffer_type", _ADDRESS, handle) for name, (_, handle) in found.items()}
            kinds[PROCESSOR] = backend_call("cpu_buffer_type", _ADDRESS)
            overrides = [_Override(pattern.encode(), kinds[device]) for pattern, device in split.overrides]
            self._overrides = (_Override * (len(overrides) + 1))(*overrides)
            options.tensor_buft_overrides = ctypes.addressof(self._overrides)
        if found:
            function("set_abort_callback", _ADDRESS, _ADDRESS)(ABORT_CALLBACK)

    def prepare_for_q8(self) -> None:
        """Prepare the model for contexts with a Q8_0 KV cache. Raises ModelRefused or MemoryError."""
        require_feature(Feature.Q8_CACHE)
        if not flash_attention(Q8_0, self):
            raise ModelRefused(f"a KV cache in q8 needs flash attention, which crashes on {self.gpu_model}")
        self._allow_rotations()

    @property
    def unsupported_reason(self) -> str:
        """The reason why the model cannot be served, or "" for an autoregressive decoder-only model."""
        if lib.llama_model_is_diffusion(self.handle):
            return "it is a diffusion model, which does not generate token by token"
        return "it has an encoder" if lib.llama_model_has_encoder(self.handle) else ""

    def close(self) -> None:
        """Free the model and its weights. All of its contexts must be closed first."""
        self._held.close()


def _load_in_place(weights: ModelWeights, options: Any, held: contextlib.ExitStack, threads: int) -> int:
    options.no_alloc, options.load_mode = True, _UNMAPPED
    with weights.slice.outline() as path:
        handle = load_model(path, options)
    held.callback(lib.llama_model_free, handle)
    with disk_errors(weights.slice.folder):
        weights.fill(handle, options, threads)
    return handle


def _load_a_copy(piece: GgufSlice, options: Any, held: contextlib.ExitStack) -> int:
    path = held.enter_context(piece.written())
    if options.use_extra_bufts:  # With mmap, the file's pages would stay in memory in addition to the repacked weights.
        options.load_mode = _UNMAPPED
    handle = load_model(path, options)
    held.callback(lib.llama_model_free, handle)
    return handle


def load_model(path: Path, options: Any) -> int:
    """Load a GGUF with llama.cpp's ``options``. Raises ModelRefused."""
    handle = lib.llama_model_load_from_file(os.fsencode(path), options)
    if not handle:
        raise ModelRefused(f"llama.cpp does not load the model: {last_error()}")
    return int(handle)


class Vocabulary:
    """llama.cpp's tokenizer for the GGUF at ``path``."""

    def __init__(self, path: Path) -> None:
        start()
        self._devices = (_ADDRESS * 1)()
        options = lib.llama_model_default_params()
        options.devices, options.vocab_only = ctypes.addressof(self._devices), True
        self._vocabulary = lib.llama_model_get_vocab(load_model(path, options))

    def tokenize(self, text: str) -> list[int]:
        """Return the token ids of ``text``, parsing special tokens and adding no BOS token."""
        data = text.encode()
        ids = (ctypes.c_int32 * (3 * len(data) + 8))()  # The tokenizer may expand a space to three bytes.
        return list(ids[: lib.llama_tokenize(self._vocabulary, data, len(data), ids, len(ids), False, True)])

    def piece(self, token: int) -> bytes:
        """Return the bytes that a token id represents."""
        text = ctypes.create_string_buffer(abs(lib.llama_token_to_piece(self._vocabulary, token, None, 0, 0, True)))
        lib.llama_token_to_piece(self._vocabulary, token, text, len(text), 0, True)
        return text.raw

    @property
    def begin_ids(self) -> list[int]:
        """The ids that llama.cpp prepends to raw text."""
        adds = lib.llama_vocab_get_add_bos(self._vocabulary)
        return [int(lib.llama_vocab_bos(self._vocabulary))] if adds else []


class Context:
    """A llama.cpp context with a KV cache of ``cells``, shared by up to ``sessions`` sequences.

    `run` accepts at most ``rows`` rows, of which at most ``outputs`` can be output rows (0 means all).

    If ``backend`` is given, meshd computes llama.cpp's graphs on it under the ``rules``, and ``nodes`` holds the graph
    of a one-row pass. Otherwise llama.cpp computes them, on ``threads`` threads and on the model's GPUs.
    """

    def __init__(
        self,
        model: Model,
        *,
        cells: int,
        sessions: int,
        rows: int,
        threads: int,
        kv_type: int,
        backend: CpuBackend | None,
        outputs: int = 0,
        rules: Rules = lambda _what, _graph: [],
    ) -> None:
        if kv_type == Q8_0:
            model.prepare_for_q8()
        self.model = model
        self.cells, self.rows = cells, rows
        self.outputs = outputs or rows
        self._joined = False
        self._on_gpu = bool(model.gpu_model)
        self._runner = runner = GraphRunner(backend, rules) if backend else None
        node_filter = NodeFilter()
        self._evaluator: Evaluator = runner or GraphTap(node_filter)
        options = lib.llama_context_default_params()
        options.n_ctx, options.n_batch, options.n_ubatch = cells, rows, rows
        options.n_seq_max, options.n_outputs_max = sessions, self.outputs
        options.op_offload = model.uses_gpu
        options.n_threads = options.n_threads_batch = 1 if runner else threads
        options.flash_attn_type = flash_attention(kv_type, model)
        options.type_k = options.type_v = kv_type
        options.kv_unified = True
        # With several sessions, use a full-size sliding-window cache. A shared ring buffer would reorder their KV
        # cells, which changes the rounding.
        options.swa_full = sessions > 1
        # Keep a reference to the callback: llama.cpp holds only its address.
        options.cb_eval = self._callback = lib.ggml_backend_sched_eval_callback(self._evaluator.see)
        if runner is None:
            with contextlib.suppress(EngineFailed):  # `filter_warnings` reports this failure to the user.
                node_filter.install(options, kernels_for(used_features()))
        self._handle = lib.llama_init_from_model(model.handle, options)
        if not self._handle:
            raise MemoryError(f"no memory for the KV cache of {cells} tokens")
        if runner and (logits := ctypes.cast(lib.llama_get_logits(self._handle), _ADDRESS).value):
            # Release the logits buffer that llama.cpp has zero-filled. It is unused when meshd computes the graph
            # itself.
            system.discard_pages(logits, 4 * model.vocabulary * sessions)
        self._thread_pool = ThreadPool()
        self.use_threads(threads)
        self._memory = lib.llama_get_memory(self._handle)
        self._batch = lib.llama_batch_ext_init(self._handle)
        self.nodes = list(self.record([0]).values())

    def use_threads(self, threads: int) -> None:
        """Set the thread count. This has no effect on a context with a ``backend``."""
        if self._runner is None:
            # Reuse one thread pool, because with GPU offload the experts in RAM run as a separate CPU graph for every
            # layer.
            pool = _ADDRESS(self._thread_pool.of(threads))
            shared_library("llama").llama_attach_threadpool(_ADDRESS(self._handle), pool, pool)
            lib.llama_set_n_threads(self._handle, threads, threads)

    def record(self, tokens: Sequence[int], *, first_output: int = 0) -> dict[int, GgmlTensor]:
        """Record the graph for a pass of ``tokens`` on an empty context, and return its nodes by address.

        The rows from ``first_output`` on get logits. The result is empty if the context has no ``backend``.
        """
        if self._runner is None:
            return {}
        n = len(tokens)
        wanted = [row >= first_output for row in range(n)]
        nodes = self._runner.prepare(partial(self._process, [0] * n, list(range(n)), wanted, tokens))
        lib.llama_memory_clear(self._memory, False)
        return nodes

    def record_apart(self, earlier: Sequence[int], latest: Sequence[int]) -> dict[int, GgmlTensor]:
        """Record the graph for the last token of a sequence that has a gap between two runs of positions.

        The context must be empty, and the result is as for `record`. The graph's inputs stay filled in.
        """
        if self._runner is None:
            return {}
        # llama.cpp accepts no gap within a sequence, but it can merge two sequences.
        for sequence, positions in enumerate((earlier, latest[:-1])):
            for position in positions:
                self._runner.prepare(partial(self._process, [sequence], [position], [True], ()))
        self.share(1, 0, 0)
        nodes = self._runner.prepare(partial(self._process, [0], [latest[-1]], [True], ()))
        lib.llama_memory_clear(self._memory, False)
        return nodes

    def redirect(self, paged: PagedAttention) -> None:
        """Make attention write and read the blocks of ``paged``. This has no effect on a context without a ``backend``."""
        if self._runner is not None:
            self._runner.paged = paged

    def sample_graphs(self) -> Iterator[dict[int, GgmlTensor]]:
        """Yield the graphs for a prefill block, a few tokens and a single token, which differ in some layers.

        The context must be empty, and each graph is valid only until the next is recorded.
        """
        for rows, skipped in ((self.rows, self.rows - 1), (2, 0), (1, 0)):
            yield self.record([0] * rows, first_output=skipped)

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array | None:
        """Run one forward pass on the float32 hidden states ``rows``, and return the output.

        The last layer computes only the rows that are flagged in ``wanted``. If the KV cache is full, this returns None
        and changes nothing.
        """
        return self._evaluator.run(what, part, rows, self._begin(what, wanted))

    def program(self, what: Pass, part: GraphPart, wanted: list[bool]) -> Program:
        """Begin a forward pass like `run`, and return the program that the caller must run to compute it.

        The context must have a ``backend`` and enough free KV cells. Raises EngineFailed otherwise.
        """
        program = self._runner.program(what, part, self._begin(what, wanted)) if self._runner else None
        if program is None:
            raise EngineFailed(f"llama.cpp did not build a graph for {len(wanted)} rows")
        return program

    def _begin(self, what: Pass, wanted: list[bool]) -> Callable[[], bool]:
        """Prepare for a forward pass, and return the function that submits its batch to llama.cpp."""
        if what.joined != self._joined:
            self._joined = what.joined
            lib.llama_set_causal_attn(self._handle, not what.joined)
        return partial(self._process, what.sequences, what.positions, wanted, what.tokens)

    def _process(self, sequences: list[int], positions: list[int], wanted: list[bool], tokens: Sequence[int]) -> bool:
        batch = self._batch
        lib.llama_batch_ext_clear(batch)
        tokens = tokens or [0] * len(sequences)  # Any token id will do, because its embedding is overwritten.
        for sequence, position, output, token in zip(sequences, positions, wanted, tokens, strict=True):
            row = lib.llama_batch_ext_add_token(batch, sequence, token)
            lib.llama_batch_ext_set_pos(batch, row, ctypes.c_int32(position))
            if output:
                lib.llama_batch_ext_set_output_logits(batch, row, True)
        code = process_batch(self._handle, batch, on_gpu=self._on_gpu)
        if code not in (0, 1):
            raise EngineFailed(f"llama.cpp did not compute {len(sequences)} rows ({code}): {last_error()}")
        return bool(code == 0)

    def forget(self, sequence: int, start: int = 0, end: int = -1) -> None:
        """Remove a sequence's tokens from position ``start`` to ``end``, or to the end of the sequence by default.

        Their KV cells are freed unless another sequence shares them.
        """
        lib.llama_memory_seq_rm(self._memory, sequence, start, end)

    def share(self, source: int, sequence: int, start: int, end: int = _UNLIMITED) -> None:
        """Give ``sequence`` the cells that ``source`` has for positions ``[start, end)``. Nothing is copied."""
        lib.llama_memory_seq_cp(self._memory, source, sequence, start, end)

    def read_sequence(self, sequence: int, *, partly: bool = False) -> Array:
        """Serialise one sequence's state, or with ``partly`` only its recurrent state and sliding windows."""
        flags = lib.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY if partly else 0
        data = np.empty(lib.llama_state_seq_get_size_ext(self._handle, sequence, flags), np.uint8)
        with self.watching():
            size = lib.llama_state_seq_get_data_ext(self._handle, data.ctypes.data_as(_U8), len(data), sequence, flags)
        return data[:size]

    @property
    def can_map(self) -> bool:
        """Whether `map_sequence` knows the caches' buffers. On a GPU, that takes a pass with `Pass.maps_state`."""
        return bool(self._evaluator.cache_buffers)

    def length_of(self, sequence: int) -> int:
        """Return the position after a sequence's last token, including the tokens of a running pass."""
        return int(lib.llama_memory_seq_pos_max(self._memory, sequence)) + 1

    def map_sequence(self, sequence: int, size: int = 0, *, partly: bool = False) -> StateMap:
        """Serialise a sequence like `read_sequence`, but without its tensor data.

        Passing the expected ``size`` saves a scan of the cells. Raises EngineFailed if the state has another size.
        """
        flags = lib.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY if partly else 0
        size = size or lib.llama_state_seq_get_size_ext(self._handle, sequence, flags)

        def save(data: Array) -> None:
            pointer = ctypes.cast(data.ctypes.data, _U8)
            if lib.llama_state_seq_get_data_ext(self._handle, pointer, size, sequence, flags) != size:
                raise EngineFailed(f"llama.cpp did not save a state of the expected {size} bytes")

        return StateMap(size, save, self._evaluator.cache_buffers)

    def watching(self) -> contextlib.AbstractContextManager[object]:
        """Return a context manager that raises GpuFailed if this context's GPU reports an error meanwhile."""
        return watching_gpu() if self._on_gpu else contextlib.nullcontext()

    def write_sequence(self, sequence: int, data: bytes | memoryview, *, partly: bool = False) -> bool:
        """Restore a sequence from the output of `read_sequence`. Returns False if the KV pool is full."""
        flags = lib.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY if partly else 0
        state = np.frombuffer(data, np.uint8)
        pointer = ctypes.cast(state.ctypes.data, _U8)
        return bool(lib.llama_state_seq_set_data_ext(self._handle, pointer, len(state), sequence, flags))

    def close(self) -> None:
        """Free the context and stop its threads."""
        if self._runner is not None:
            self._runner.close()
        lib.llama_batch_ext_free(self._batch)
        lib.llama_free(self._handle)
        self._thread_pool.close()


def flash_attention(kv_type: int, model: Model) -> int:
    """Return llama.cpp's flash attention setting: 1 (on), 0 (off) or -1 (on if the GPU supports it).

    It is on for the CPU, where batching would otherwise change the rounding and a shared KV pool would be slower. It is
    off for float32, and for Mesa's software GPU, which crashes once this kernel's buffer grows (Mesa 22.3).

    It is also forced on if only some blocks are in RAM. llama.cpp probes for support with one row per sequence. At that
    batch size those blocks are offloaded to the GPU, which the probe mistakes for a lack of support.
    """
    if kv_type == F32 or "llvmpipe" in model.gpu_model:
        return 0
    return 1 if model.has_blocks_in_ram else -1


def process_batch(context: int, batch: int, *, on_gpu: bool) -> int:
    """Run a batch to completion and return llama.cpp's status code. Raises GpuFailed.

    On Metal a failed pass still returns 0. The error appears only in the log, after synchronisation.
    """
    if not on_gpu:
        return int(lib.llama_process(context, lib.LLAMA_PROCESS_TYPE_DECODE, batch))
    with watching_gpu() as errors:
        code = int(lib.llama_process(context, lib.LLAMA_PROCESS_TYPE_DECODE, batch))
        if code in _GPU_FAILURES:
            errors.append(_GPU_FAILURES[code])
        elif code:  # The batch was rejected before it reached the GPU.
            errors.clear()
        else:
            lib.llama_synchronize(context)
    return code
