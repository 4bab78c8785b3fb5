"""Gemma 4's draft head (its *assistant*): a few narrow layers that attend to the model's KV cache.

The assistant attends to the model's last two layers, and llama.cpp only lets it read them from the cache of another
context. The stage's own caches are unsuitable, because they are resized and keep sliding windows outside llama.cpp. The
tail of each request's KV cache is therefore copied into a context of two placeholder layers, which serves only as
storage. The module is single-threaded.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from meshd.errors import EngineFailed, ModelRefused
from meshd.inference.engine import Choice, Run
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.draft_head import (
    SINKS,
    WINDOW,
    DraftHead,
    HeadSession,
)
from meshd.inference.llama_engine.ggml import Q8_0, Array
from meshd.inference.llama_engine.gpu.split import GpuSplit
from meshd.inference.llama_engine.head_context import CELLS, SESSIONS, HeadContext, HeadRow, as_embedding
from meshd.inference.llama_engine.kv.state_format import SAMPLE_POSITION, SequenceFormat
from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.inference.llama_engine.library import Model, flash_attention, process_batch
from meshd.inference.llama_engine.library_log import last_error
from meshd.inference.llama_engine.weights.slices import assistant_slice, placeholder_slice
from meshd.inference.llama_engine.weights.token_table import TokenTable
from meshd.inference.worker.copying_stage import StateRows
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.architectures import Architecture, GgufFacts, cached_values
from meshd.models.sizes.offload import PROCESSOR
from meshd.vocabulary import LayerRange, ModelSpec

# The KV entries of at most this many recent prompt tokens are copied for the draft head, because more would delay the
# first draft token.
PROMPT_TOKENS: Final = 256
# The KV cache is read this many tokens at a time to bound memory use. A read returns all layers, and so takes a
# megabyte per token.
_READ_CHUNK_TOKENS: Final = 32
# New KV entries are loaded into this extra sequence, and then moved to the request's sequence.
_SCRATCH_SEQUENCE: Final = SESSIONS
# These are the indices of the sliding-window layer and the full-attention layer in the copied KV cache.
_WINDOWED_BLOCK: Final = 0
_FULL_BLOCK: Final = 1

ReadRows = Callable[[Any, LayerRange, int, int], StateRows]
"""A function that reads a session's KV cache for a range of layers and positions. It may return fewer positions."""


class AssistantHead(DraftHead):
    """Gemma 4's draft head (its assistant) for the model in ``folder``.

    It calls ``read`` to get entries of the stage's KV cache, whose data type is ``kv_type``.
    """

    def __init__(self, folder: Path, layers: LayerRange, *, threads: int, kv_type: KvType, read: ReadRows) -> None:
        self._kv_type = kv_type
        self._read = read
        self._last_two = LayerRange(max(layers.end - 2, 0), layers.end)
        super().__init__(folder, layers, threads=threads, copied=True)

    def guesses(
        self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: Any = None
    ) -> tuple[int, ...]:
        return super().guesses(run, choices, hidden, state) if run.layers.covers(self._last_two) else ()

    def _prepare(self, folder: Path, facts: GgufFacts, _spec: ModelSpec, layers: LayerRange, /) -> int:
        if len(layers) < len(self._last_two):
            raise ModelRefused("it reads the last two layers, and this node holds only one")
        self._slice = assistant_slice(folder)
        self._stand_ins = placeholder_slice(folder, self._last_two)
        # The embeddings are left unscaled, because the assistant scales them itself.
        self._table = TokenTable(open_folder(folder), facts, Architecture())
        cell_bytes = self._kv_type.bytes_of(
            cached_values(facts.values, range(self._last_two.start, self._last_two.end))
        )
        return SESSIONS * CELLS * cell_bytes + sum(part.size_bytes for part in self._slice.parts)

    def _open(self) -> HeadContext:
        split = GpuSplit.whole(self.gpu)
        only_cache = replace(split, overrides=((".", PROCESSOR),)) if self.gpu else split
        with contextlib.ExitStack() as held:
            cache = _CopiedKv(Model(self._stand_ins, split=only_cache), self._kv_type)
            held.callback(cache.close)
            context = _AssistantContext(Model(self._slice, split=split, draft_head=True), cache, self._table)
            held.pop_all()
        return context

    def _catch_up(self, context: HeadContext, answer: HeadSession, state: Any, /) -> tuple[int, list[HeadRow]]:
        cache = cast(_AssistantContext, context).cache
        position = answer.end - 1  # This is the position of the last token, which the model has not processed yet.
        start = max(answer.borrowed, position - PROMPT_TOKENS)
        cache.forget(answer.sequence, answer.borrowed)
        if position - WINDOW > SINKS:
            cache.forget(answer.sequence, SINKS, position - WINDOW)
        self._borrow(cache, answer.sequence, state, answer.borrowed, min(SINKS, start))
        self._borrow(cache, answer.sequence, state, start, position)
        answer.borrowed = position
        return position, answer.waiting[-1:]

    def _borrow(self, cache: _CopiedKv, sequence: int, state: Any, start: int, end: int) -> None:
        while start < end:
            rows = self._read(state, self._last_two, start, min(end, start + _READ_CHUNK_TOKENS))
            cache.append(sequence, rows)
            start += rows.n


class _CopiedKv:
    """A llama.cpp context that only stores a copy of two layers' KV cache.

    It takes ownership of ``model``. Raises MemoryError or EngineFailed.
    """

    def __init__(self, model: Model, kv_type: KvType) -> None:
        self.width = model.width
        self.kv_type = kv_type.ggml_type
        self._flash_attention = flash_attention(self.kv_type, model)
        with contextlib.ExitStack() as held:
            held.callback(model.close)
            options = lib.llama_context_default_params()
            self.configure(options, model)
            options.op_offload = False  # The weights are unallocated placeholders in RAM.
            self.handle = lib.llama_init_from_model(model.handle, options)
            if not self.handle:
                raise MemoryError(last_error())
            held.callback(lib.llama_free, self.handle)
            self._memory = lib.llama_get_memory(self.handle)
            sample = self._sample(on_gpu=bool(model.gpu_model))
            self._format = SequenceFormat(sample, _SCRATCH_SEQUENCE, [[_FULL_BLOCK], [_WINDOWED_BLOCK]], [])
            self._held = held.pop_all()

    def configure(self, options: Any, model: Model) -> None:
        """Set the context ``options`` that must be the same for this KV cache and for the draft head that reads it."""
        if self.kv_type == Q8_0:
            model.prepare_for_q8()
        options.n_ctx = SESSIONS * CELLS
        options.n_batch = options.n_ubatch = options.n_seq_max = options.n_outputs_max = _SCRATCH_SEQUENCE + 1
        options.type_k = options.type_v = self.kv_type
        options.kv_unified = options.swa_full = True
        options.flash_attn_type = self._flash_attention

    def end(self, sequence: int) -> int:
        """Return the position after the last token of a sequence."""
        return int(lib.llama_memory_seq_pos_max(self._memory, sequence)) + 1

    def append(self, sequence: int, rows: StateRows) -> None:
        """Append KV entries to a sequence.

        Entries outside the sliding window are zeros in the windowed layer, which never attends to them.
        """
        data = np.frombuffer(self._format.join(rows.start, rows.n, dict(enumerate(rows.planes)), {}), np.uint8)
        if not lib.llama_state_seq_set_data(self.handle, _pointer(data), len(data), _SCRATCH_SEQUENCE):
            raise EngineFailed(f"llama.cpp did not take the keys of {rows.n} tokens: {last_error()}")
        lib.llama_memory_seq_cp(self._memory, _SCRATCH_SEQUENCE, sequence, -1, -1)
        self.forget(_SCRATCH_SEQUENCE, 0)

    def forget(self, sequence: int, start: int, end: int = -1) -> None:
        """Remove a sequence's KV entries from position ``start`` to ``end``, or to the end of the sequence by default."""
        lib.llama_memory_seq_rm(self._memory, sequence, start, end)

    def close(self) -> None:
        """Free the llama.cpp context and its model."""
        self._held.close()

    def _sample(self, *, on_gpu: bool) -> bytes:
        """Return the saved state of a one-token sequence, from which llama.cpp's state format is inferred."""
        batch = lib.llama_batch_ext_init(self.handle)
        try:
            row = lib.llama_batch_ext_add_token(batch, _SCRATCH_SEQUENCE, 0)
            lib.llama_batch_ext_set_pos(batch, row, ctypes.c_int32(SAMPLE_POSITION))
            lib.llama_batch_ext_set_output_logits(batch, row, True)
            if code := process_batch(self.handle, batch, on_gpu=on_gpu):
                raise EngineFailed(f"llama.cpp did not compute a row ({code}): {last_error()}")
        finally:
            lib.llama_batch_ext_free(batch)
        data = np.empty(lib.llama_state_seq_get_size(self.handle, _SCRATCH_SEQUENCE), np.uint8)
        size = lib.llama_state_seq_get_data(self.handle, _pointer(data), len(data), _SCRATCH_SEQUENCE)
        self.forget(_SCRATCH_SEQUENCE, 0)
        return bytes(data[:size])


class _AssistantContext(HeadContext):
    """The assistant's llama.cpp context. It reads and owns ``cache``, and embeds tokens with the main model's ``table``."""

    def __init__(self, model: Model, cache: _CopiedKv, table: TokenTable) -> None:
        self.cache = cache
        self._model = model
        self._table = table
        super().__init__(model)
        self.width = cache.width

    def run(self, sequence: int, _start: int, rows: Sequence[HeadRow], threads: int) -> tuple[Array, Array]:
        """Compute one row. All draft tokens of a step share one position and add nothing to the KV cache."""
        return super().run(sequence, self.cache.end(sequence), rows, threads)

    def close(self) -> None:
        super().close()
        self.cache.close()

    def _configure(self, options: Any, /) -> None:
        self.cache.configure(options, self._model)
        options.ctx_other = self.cache.handle

    def _add_token(self, sequence: int, token: int) -> int:
        (row,) = self._table(np.array([token]))
        return int(lib.llama_batch_ext_add_embd(self._batch, sequence, as_embedding(row)))


def _pointer(data: Array) -> Any:
    return ctypes.cast(data.ctypes.data, ctypes.POINTER(ctypes.c_uint8))
