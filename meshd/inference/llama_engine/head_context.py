"""Single-threaded contexts that run a draft head (`draft_head.py`) with llama.cpp's kernels or meshd's."""

from __future__ import annotations

import contextlib
import ctypes
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.ggml import F16, Array, CpuBackend, GgmlTensor, Graph
from meshd.inference.llama_engine.graph.passes import LOGITS
from meshd.inference.llama_engine.graph.recorder import GraphRecorder
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.kernels.operators import PRODUCT
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from meshd.inference.llama_engine.library import Model, flash_attention, process_batch
from meshd.inference.llama_engine.library_log import last_error
from meshd.inference.llama_engine.weights.slices import GgufSlice

# A draft head keeps state for at most this many requests. With more concurrent requests, no stage has idle time for
# speculative decoding.
SESSIONS: Final = 8
CELLS: Final = 1024  # Each session gets this many cells in the draft head's KV cache.
MAX_PENDING_ROWS: Final = 32  # At most this many input rows are queued while no draft tokens are requested.
# The first graph node with such a name feeds the next draft step. Some graphs rename it if it also yields the logits.
_NEXT_HIDDEN: Final = re.compile(rb"h_nextn(-\d+)?|mtp_shared_head_norm")

HeadRow = tuple[int, Array]
"""A token and the hidden state that it was sampled from."""


class HeadContext:
    """The llama.cpp context of a draft head. It takes ownership of ``model``. Raises MemoryError, EngineFailed or GpuFailed."""

    def __init__(self, model: Model) -> None:
        self.width = int(lib.llama_model_n_embd_out(model.handle))  # Hyper-connections make it wider than the model.
        self._vocabulary = model.vocabulary
        self._on_gpu = bool(model.gpu_model)
        options = lib.llama_context_default_params()
        options.ctx_type = lib.LLAMA_CONTEXT_TYPE_MTP
        options.n_ctx, options.n_batch, options.n_ubatch = SESSIONS * CELLS, MAX_PENDING_ROWS, MAX_PENDING_ROWS
        options.n_seq_max = options.n_outputs_max = SESSIONS
        options.kv_unified, options.flash_attn_type = False, flash_attention(F16, model)
        self._configure(options)
        with contextlib.ExitStack() as held:
            held.callback(model.close)
            self._handle = lib.llama_init_from_model(model.handle, options)
            if not self._handle:
                raise MemoryError(last_error())
            held.callback(lib.llama_free, self._handle)
            self._batch = lib.llama_batch_ext_init(self._handle)
            held.callback(lib.llama_batch_ext_free, self._batch)
            lib.llama_set_embeddings_nextn(self._handle, True, True)
            self._held = held.pop_all()

    def run(self, sequence: int, start: int, rows: Sequence[HeadRow], threads: int) -> tuple[Array, Array]:
        """Run ``rows`` from position ``start``, and return the last row's logits ``[1, vocab_size]`` and hidden state."""
        lib.llama_set_n_threads(self._handle, threads, threads)
        # The last row runs separately, because some heads return the first row's results instead of the last row's.
        if len(rows) > 1:
            self._process(sequence, start, rows[:-1], output=False)
        self._process(sequence, start + len(rows) - 1, rows[-1:], output=True)
        logits = np.ctypeslib.as_array(lib.llama_get_logits_ith(self._handle, 0), (1, self._vocabulary))
        hidden = np.ctypeslib.as_array(lib.llama_get_embeddings_nextn_ith(self._handle, 0), (self.width,))
        return logits.copy(), hidden.copy()

    def _configure(self, _options: Any, /) -> None:
        """Let a subclass adjust the context options."""

    def _add_token(self, sequence: int, token: int) -> int:
        return int(lib.llama_batch_ext_add_token(self._batch, sequence, token))

    def _process(self, sequence: int, start: int, rows: Sequence[HeadRow], *, output: bool) -> None:
        batch = self._batch
        lib.llama_batch_ext_clear(batch)
        last = start + len(rows) - 1
        for position, (token, hidden) in enumerate(rows, start):
            row = self._add_token(sequence, token)
            lib.llama_batch_ext_set_pos(batch, row, ctypes.c_int32(position))
            if not lib.llama_batch_ext_set_embd_state(batch, row, as_embedding(hidden)):
                raise EngineFailed(f"it does not take the model's hidden state of {len(hidden)} values")
            lib.llama_batch_ext_set_output_logits(batch, row, output and position == last)
        if code := process_batch(self._handle, batch, on_gpu=self._on_gpu):
            raise EngineFailed(f"llama.cpp did not compute {len(rows)} rows ({code}): {last_error()}")

    def forget(self, sequence: int, start: int, end: int = -1) -> None:
        """Remove a sequence's KV entries from position ``start`` to ``end``, or to the end of the sequence by default."""
        lib.llama_memory_seq_rm(lib.llama_get_memory(self._handle), sequence, start, end)

    def close(self) -> None:
        """Free the llama.cpp context and its model."""
        self._held.close()


class _HeadProgram:
    """A draft head's graph, with its matmuls replaced by calls to meshd's kernels."""

    def __init__(self, nodes: Sequence[GgmlTensor], packed: SliceKernels) -> None:
        self._calls = GraphCalls(packed)
        steps: list[GgmlTensor] = []
        for node in nodes:
            products = self._calls.steps(node) if packed.kernel_for(node) == PRODUCT else None
            steps += products or [node]
        self.graph = Graph(steps)
        if (hidden := next((node for node in nodes if _NEXT_HIDDEN.fullmatch(node.name)), None)) is None:
            raise EngineFailed("llama.cpp's graph has no hidden state for the next draft token")
        self.logits = {node.name: node for node in nodes}[LOGITS.encode()].rows()
        self.hidden = hidden.rows()


class PackedHeadContext(HeadContext):
    """A draft head context that runs its matmuls on the CPU with meshd's ``kernels``.

    llama.cpp only builds the graphs. The first pass packs the weights. It raises the same errors as `HeadContext`.
    """

    def __init__(self, piece: GgufSlice, kernels: Kernels, threads: int) -> None:
        self._recorder = GraphRecorder[_HeadProgram]()
        self._pack = partial(SliceKernels, kernels, piece.parts, threads=threads)
        self._packed: SliceKernels | None = None
        super().__init__(Model(piece, draft_head=True, packed_elsewhere=True))
        self._backend = CpuBackend(threads)
        self._held.callback(self._backend.close)

    def run(self, sequence: int, start: int, rows: Sequence[HeadRow], threads: int) -> tuple[Array, Array]:
        def process() -> bool:
            self._process(sequence, start, rows, output=True)
            return True

        self._recorder.record(process)
        recording = self._recorder.present
        if not recording.derived:
            nodes = list(recording.nodes.values())
            self._packed = self._packed or self._pack(nodes)
            recording.derived.append(_HeadProgram(nodes, self._packed))
        (program,) = recording.derived
        self._backend.use_threads(threads)
        self._backend.compute(program.graph)
        return program.logits[-1:].copy(), program.hidden[-1].copy()

    def _configure(self, options: Any, /) -> None:
        options.n_threads = options.n_threads_batch = 1
        # Keep a reference to the callback: llama.cpp holds only its address.
        recorder = self._recorder
        self._callback = lib.ggml_backend_sched_eval_callback(lambda node, ask, _data: recorder.see(node, ask))
        options.cb_eval = self._callback


def as_embedding(row: Array) -> Any:
    """Wrap one float32 row as a ``llama_embd`` without copying it."""
    return lib.llama_embd(row.ctypes.data_as(ctypes.POINTER(ctypes.c_float)), 1, len(row))
