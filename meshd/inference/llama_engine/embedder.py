"""Runs embedding and reranking models on llama.cpp, implementing `worker.pooling_loop.Embedder`.

llama.cpp computes the layers, and numpy does the pooling and the head's few small matrix multiplications. That is
because llama.cpp has only three pooling modes and lacks dense layers for BERT. It also cannot return the pooled vector
before the head, which peers need in order to verify this node.

An encoder batches the short inputs of one call. Different calls are never batched together, so repeating a call gives
bit-identical results. The module is single-threaded, and raises ModelRefused, BadTensor, ContextLengthExceeded or
EngineFailed.
"""

from __future__ import annotations

import ctypes
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Any, Final

import numpy as np

from meshd.errors import BadTensor, ContextLengthExceeded, EngineFailed, ModelRefused
from meshd.inference.llama_engine import arithmetic
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.conformance.identity import library_name
from meshd.inference.llama_engine.conformance.verdict import own_verdict
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.gpu.split import GpuSplit
from meshd.inference.llama_engine.graph.relative_bias import RelativeBias
from meshd.inference.llama_engine.library import (
    Model,
    dequantize,
    engine_version,
    process_batch,
    used_features,
)
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.inference.llama_engine.weights.slices import slice_of
from meshd.inference.pooling import TokenInput, probe_inputs
from meshd.inference.worker.calls import messages
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.qspec import QspecWriter
from meshd.models.formats.spec import tensors_of
from meshd.models.gguf.embedder import ENCODERS, EmbedderSpec, HeadStep, PoolingMode
from meshd.models.gguf.writer import Part
from meshd.models.sizes.kv_budget import tokens_held
from meshd.system import device

# The llama.cpp context normally holds this many tokens. A longer input temporarily gets a larger context.
_DEFAULT_CONTEXT_TOKENS: Final = 512
# Inputs are batched up to this many tokens, because llama.cpp pads the attention keys to a multiple of this length
# anyway.
_MAX_BATCH_TOKENS: Final = 256
_MAX_BATCH_INPUTS: Final = 32
# The model's speed is measured at start-up on an input of this many tokens.
_TIMED_TOKENS: Final = 64
# These are the relative errors expected between two correct devices, with float and with quantised weights.
# Verification by peers tolerates twice as much.
_FLOAT_NOISE, _QUANTISED_NOISE = 0.015, 0.075
# A layer norm after pooling uses this epsilon. A reranker uses the epsilon from its metadata instead.
_MODULE_EPSILON: Final = 1e-5
# This GGUF tensor holds MPNet's relative attention bias.
_RELATIVE_BIAS: Final = "attn_rel_b.weight"
# Tensors with these name prefixes are handled in numpy and not passed to llama.cpp.
_NUMPY_TENSOR_PREFIXES: Final = ("cls.", "dense_", _RELATIVE_BIAS)
_FLOATS: Final = ctypes.POINTER(ctypes.c_float)
_erf: Final = np.vectorize(math.erf, otypes=[np.float32])

_POOLINGS: Final[Mapping[PoolingMode, Callable[[Array], Array]]] = {
    "cls": lambda rows: rows[0],
    "last": lambda rows: rows[-1],
    "max": lambda rows: rows.max(axis=0),
    "mean": lambda rows: rows.mean(axis=0),
    "mean_sqrt_len": lambda rows: rows.sum(axis=0) / math.sqrt(len(rows)),
    "weighted_mean": lambda rows: np.average(rows, axis=0, weights=np.arange(1, len(rows) + 1)),
}
_ACTIVATIONS: Final[Mapping[HeadStep, Callable[[Array], Array]]] = {
    "linear": lambda x: x,
    "tanh": np.tanh,
    "relu": lambda x: np.maximum(x, 0),
    "gelu": lambda x: x * (1 + _erf(x / math.sqrt(2))) / 2,
    "silu": lambda x: x * (1 + np.tanh(x / 2)) / 2,
    "softmax": lambda x: np.exp(x - np.logaddexp.reduce(x)),
}


class LlamaEmbedder:
    """The embedding model in ``folder``, as described by ``spec``. ``gpu`` is the name of a `device.Gpu`."""

    def __init__(
        self,
        folder: Path,
        spec: EmbedderSpec,
        *,
        threads: int,
        gpu: str = "",
        progress: Callable[[float], None] = lambda _part: None,
    ) -> None:
        self._spec, self._stored, self._threads = spec, read_manifest(folder).spec, threads
        self._longest = spec.context
        reader = WeightReader(folder, tensors_of(folder, self._stored.whole), progress)
        whole = slice_of(folder, self._stored.whole, reader)
        parts = {part.name: part for part in whole.parts}
        name = whole.metadata["general.architecture"][1]
        own = {key.removeprefix(f"{name}."): value for key, (_, value) in whole.metadata.items()}
        self._outside = {key: _values(part) for key, part in parts.items() if key.startswith(_NUMPY_TENSOR_PREFIXES)}
        self._epsilon = own.get("attention.layer_norm_epsilon", 1e-5) if spec.task == "rerank" else _MODULE_EPSILON
        types = parts.get("token_types.weight")
        metadata = {**whole.metadata, "tokenizer.ggml.token_type_count": ("UINT32", _rows_of(types))}
        # Drop the output width from the metadata, because it refers to this dense layer, which llama.cpp does not run.
        if "dense_2.weight" in parts:
            metadata.pop(f"{name}.embedding_length_out", None)
        inside = [part for part in whole.parts if part.name not in self._outside]
        self._model = Model(
            replace(whole, metadata=metadata, parts=inside),
            repacked=True,
            split=GpuSplit.whole(gpu),
            threads=threads,
        )
        reader.finish(threads)
        self._warnings = (*self._model.warnings, *reader.warnings)
        self._width = int(lib.llama_model_n_embd_out(self._model.handle))
        self._pairs = _TokenTypeEmbeddings(parts["token_embd.weight"], _values(types)) if spec.typed and types else None
        self._bias = None
        if (table := self._outside.get(_RELATIVE_BIAS)) is not None:
            self._bias = RelativeBias(table, self._model.width // table.shape[1], self._stored.num_layers)
        self._in_pieces = name not in ENCODERS and own.get("attention.causal", True) and spec.pooling == "last"
        self._most_packed = _MAX_BATCH_INPUTS if name in ENCODERS and self._bias is None else 1
        self._context: _Context | None = None
        self.on_progress: Callable[[], None] = lambda: None

    def loaded(self) -> messages.Loaded:
        """Time a sample input, and return the description of the loaded model."""
        stored, gpu_model = self._stored, self._model.gpu_model
        tokens = min(_TIMED_TOKENS, self._spec.context)
        for _ in range(2):  # Only the second pass is timed, because the first creates the context.
            began = time.perf_counter()
            self.pool([TokenInput(bytes(4 * tokens))], probing=False)
        layer_ms = (time.perf_counter() - began) * 1e3 / stored.num_layers / tokens
        return messages.Loaded(
            dtype=stored.dtype,
            arith=arithmetic.library_name(gpu_model, "pooled"),
            deterministic=not gpu_model,
            hidden_size=stored.hidden_size,
            vocab_size=stored.vocab_size,
            layer_ms_1=layer_ms,
            layer_ms_64=layer_ms * 64,
            private_bytes=0,
            warnings=(*own_verdict().warnings, *self._warnings),
            version=engine_version(),
            library=library_name(),
            build=gpu_model or " ".join(used_features()),
            kernels=messages.LIBRARY_KERNELS,
            pools=True,
        )

    def hold(self, kv_bytes: int) -> int:
        """Set the memory budget, and return the length in tokens of the longest input that fits.

        An encoder keeps no keys and values, but its pass takes about as much memory.
        """
        held = tokens_held(self._stored, self._stored.whole, kv_bytes)
        self._longest = min(self._spec.context, max(held, _DEFAULT_CONTEXT_TOKENS))
        return self._longest

    def use_threads(self, threads: int) -> None:
        self._threads = threads

    def rest(self) -> None:
        if self._context is not None and self._context.tokens > _DEFAULT_CONTEXT_TOKENS:
            self._close_context()

    def close(self) -> None:
        """Free the memory. The embedder is unusable afterwards."""
        self._close_context()
        self._model.close()

    def pool(self, inputs: Sequence[TokenInput], *, probing: bool) -> list[bytes]:
        shared = takewhile(lambda tokens: tokens <= _MAX_BATCH_TOKENS, accumulate(each.tokens for each in inputs))
        count = 1 if probing else min(max(len(list(shared)), 1), self._most_packed)
        texts = [np.frombuffer(each.ids, "<i4") for each in inputs[:count]]
        ids, hidden = np.concatenate(texts), self._stored.hidden_size
        if not 0 <= ids.min() <= ids.max() < self._stored.vocab_size:
            raise BadTensor(f"a token id outside 0..{self._stored.vocab_size - 1}")
        if (longest := max(map(len, texts))) > self._longest:
            raise ContextLengthExceeded(f"an input has {longest} tokens, and this replica holds {self._longest}")
        rows = self._pairs.rows(ids, inputs[:count]) if self._pairs else None
        last = self._context_for(len(ids)).run([text.tolist() for text in texts], rows, self._threads, self._width)
        pooled = [np.concatenate([_POOLINGS[mode](own) for mode in self._spec.pooling_modes]) for own in last]
        results = [np.pad(row, (0, hidden))[:hidden] if probing else self._head(row) for row in pooled]
        if not np.isfinite(results).all():
            raise EngineFailed(f"the model's result for an input of {longest} tokens is not finite")
        return [result.astype("<f4").tobytes() for result in results]

    def _head(self, row: Array) -> Array:
        for name, step in self._spec.head:
            if step == "unit":
                row = _unit(row)
                continue
            weight, bias = self._outside[f"{name}.weight"], self._outside.get(f"{name}.bias", 0.0)
            if step == "norm":
                row = (row - row.mean()) / np.sqrt(row.var() + self._epsilon) * weight + bias
            else:  # einsum is used instead of a BLAS matmul, whose threads would compete with llama.cpp's.
                row = _ACTIVATIONS[step](np.einsum("ij,j", np.atleast_2d(weight), row) + bias)
        row = row[: self._spec.dimensions]  # This truncates an embedding, or selects a classifier's first label.
        if len(row) != self._spec.dimensions:
            raise ModelRefused(f"the model gives {len(row)} values, and its description says {self._spec.dimensions}")
        return _unit(row) if self._spec.normalize else row

    def _context_for(self, tokens: int) -> _Context:
        if self._context is None or self._context.tokens < tokens:
            self._close_context()
            size = max(_DEFAULT_CONTEXT_TOKENS, min(1 << (tokens - 1).bit_length(), self._longest))
            # llama.cpp aborts unless the context size is a multiple of the sequence count.
            size += -size % _MAX_BATCH_INPUTS
            at_once = _DEFAULT_CONTEXT_TOKENS if self._in_pieces else size
            self._context = _Context(self._model, size, at_once, self._most_packed, bias=self._bias)
            self._context.after_each_node(self._advance)
        return self._context

    def _advance(self, _data: int) -> bool:
        """Report progress from llama.cpp's abort callback, because one pass over a long text can take minutes."""
        self.on_progress()
        return False

    def _close_context(self) -> None:
        if self._context is not None:
            self._context.close()
            self._context = None


def record_pooled(writer: QspecWriter, prompts: Sequence[Sequence[int]], folder: Path, spec: EmbedderSpec) -> None:
    """Record an embedding model's qspec (its reference outputs).

    For each position it stores the pooled vector of the prompt so far, instead of the final hidden state.
    """
    stored, embedder = read_manifest(folder).spec, LlamaEmbedder(folder, spec, threads=device.cores())
    for number, prompt in enumerate(prompts):
        inputs = probe_inputs(np.array(prompt, "<i4").tobytes(), len(prompt))
        writer.residual(number, stored.num_layers, b"".join(embedder.pool([each], probing=True)[0] for each in inputs))
    noise = _FLOAT_NOISE if stored.dtype in ("F32", "F16") else _QUANTISED_NOISE
    writer.noise([noise / math.sqrt(stored.num_layers)] * stored.num_layers, [noise] * stored.num_layers)
    embedder.close()


class _Context:
    """A llama.cpp context for computing embeddings.

    It holds up to ``sequences`` texts with ``tokens`` tokens in total, and processes ``at_once`` tokens per forward
    pass.
    """

    def __init__(self, model: Model, tokens: int, at_once: int, sequences: int, *, bias: RelativeBias | None) -> None:
        self.tokens, self._at_once, self._bias = tokens, at_once, bias
        self._on_gpu = bool(model.gpu_model)
        options = lib.llama_context_default_params()
        options.n_ctx, options.n_batch, options.n_ubatch = tokens, at_once, at_once
        options.n_seq_max, options.kv_unified = sequences, True
        options.embeddings, options.pooling_type = True, lib.LLAMA_POOLING_TYPE_NONE
        # `library.flash_attention` explains why llvmpipe runs without flash attention.
        if bias is not None or model.gpu_model.startswith("llvmpipe"):
            options.flash_attn_type = 0
        if bias is not None:  # Keep a reference to the callback, because llama.cpp stores only its address.
            options.cb_eval = self._callback = lib.ggml_backend_sched_eval_callback(bias.see)
        self._handle = lib.llama_init_from_model(model.handle, options)
        if not self._handle:
            raise MemoryError(f"no memory for an input of {tokens} tokens")
        self._memory = lib.llama_get_memory(self._handle)  # This is null for an encoder, which has no KV cache.
        self._batch = lib.llama_batch_ext_init(self._handle)

    def after_each_node(self, abort: Callable[[int], bool]) -> None:
        """Set the abort callback of the CPU backend."""
        self._abort = lib.ggml_abort_callback(abort)  # Keep a reference, because llama.cpp stores only the address.
        lib.llama_set_abort_callback(self._handle, self._abort, None)

    def run(self, texts: Sequence[Sequence[int]], rows: Array | None, threads: int, width: int) -> list[Array]:
        """Return the final hidden states of each text, which are valid until the next call.

        For a text that is processed in chunks, only the last chunk's are returned. If ``rows`` is given, it supplies
        the input embeddings instead of the token embedding table.
        """
        lib.llama_set_n_threads(self._handle, threads, threads)
        if self._memory:
            lib.llama_memory_clear(self._memory, False)
        tokens = [(sequence, *each) for sequence, ids in enumerate(texts) for each in enumerate(ids)]
        if self._bias is not None:
            self._bias.begin(len(tokens))
        for start in range(0, len(tokens), self._at_once):
            self._process(tokens[start : start + self._at_once], None if rows is None else rows[start:])
        if not (last := lib.llama_get_embeddings(self._handle)):
            raise EngineFailed("llama.cpp did not give the rows of this model")
        if self._bias is not None:
            self._bias.finish()
        count = (len(tokens) - 1) % self._at_once + 1
        return np.split(np.ctypeslib.as_array(last, (count, width)), list(accumulate(map(len, texts[:-1]))))

    def _process(self, tokens: Sequence[tuple[int, int, int]], rows: Array | None) -> None:
        batch = self._batch
        lib.llama_batch_ext_clear(batch)
        for at, (sequence, position, token) in enumerate(tokens):
            if rows is None:
                entry = lib.llama_batch_ext_add_token(batch, sequence, token)
            else:
                row = lib.llama_embd(rows[at].ctypes.data_as(_FLOATS), 1, rows.shape[1])
                entry = lib.llama_batch_ext_add_embd(batch, sequence, row)
            lib.llama_batch_ext_set_pos(batch, entry, ctypes.c_int32(position))
            lib.llama_batch_ext_set_output_embd(batch, entry, True)
        if code := process_batch(self._handle, batch, on_gpu=self._on_gpu):
            raise EngineFailed(f"llama.cpp did not compute a pass of {len(tokens)} tokens ({code})")

    def close(self) -> None:
        lib.llama_batch_ext_free(self._batch)
        lib.llama_free(self._handle)


class _TokenTypeEmbeddings:
    """Looks up the input embeddings of a text pair, including their token type embeddings.

    llama.cpp adds the type 0 embedding to every token, so this class adds type 1 minus type 0 to the second text.
    """

    def __init__(self, table: Part, types: Array) -> None:
        assert table.place is not None  # noqa: S101  # A stored tensor always has a file location.
        shape = table.shape[0], table.size_bytes // table.shape[0]
        self._table: Array = np.asarray(np.memmap(table.place[0], np.uint8, "r", table.place[1], shape))
        self._kind, self._difference = table.kind, types[1] - types[0]

    def rows(self, ids: Array, inputs: Sequence[TokenInput]) -> Array:
        rows = dequantize(self._table[ids].tobytes(), self._kind).reshape(len(ids), -1)
        for each, end in zip(inputs, accumulate(each.tokens for each in inputs), strict=True):
            rows[end - each.tokens + (each.second or each.tokens) : end] += self._difference
        return rows


def _unit(row: Array) -> Array:
    return row / max(float(np.linalg.norm(row)), 1e-12)


def _rows_of(types: Part | None) -> int:
    """Return the number of token types. llama.cpp requires at least one."""
    return math.prod(types.shape[:-1]) if types else 1


def _values(part: Part) -> Any:
    return dequantize(b"".join(part.pieces() if part.pieces else ()), part.kind).reshape(part.shape)
