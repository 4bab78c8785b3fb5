"""The conformance checks that use the bindings. Each public function tests the assumption of its name.

Most run a tiny model in one of meshd's ways, and compare its logits with those from llama.cpp's public API alone. They
run in a short-lived child process, and may crash.
"""

from __future__ import annotations

import ctypes
import functools
import platform
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import gguf
import numpy as np

from meshd.errors import EngineFailed, ModelRefused
from meshd.inference.llama_engine.arithmetic import sample_results
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.conformance.assumptions import Violated, expect
from meshd.inference.llama_engine.conformance.probe_model import (
    HEAD_WIDTH,
    HYBRID,
    LAYERS,
    PLAIN,
    RECURRENT,
    VOCABULARY,
    WIDTH,
    WINDOWED,
    embedding_table,
    probe_model,
)
from meshd.inference.llama_engine.ggml import F16, Q8_0, Array, CpuBackend
from meshd.inference.llama_engine.graph.cache_access import UnsupportedAccess
from meshd.inference.llama_engine.graph.passes import LOGITS, GraphPart, Pass
from meshd.inference.llama_engine.graph.state_cells import StateCells
from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from meshd.inference.llama_engine.kv.paged_pool import PagedPool, PagedShape
from meshd.inference.llama_engine.kv.state_format import SAMPLE_POSITION, SequenceFormat
from meshd.inference.llama_engine.kv.value_types import KV_F16
from meshd.inference.llama_engine.library import Context, Model, dequantize, load_model, start, traits_of, used_features
from meshd.inference.llama_engine.library_log import logged, watching_gpu
from meshd.inference.llama_engine.projector import import_mtmd
from meshd.inference.llama_engine.survey.trace import traced
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.gguf.architectures import ARCHITECTURES
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from meshd.models.gguf.writer import write_gguf

_TOKENS: Final = [3, 14, 15, 9, 26, 5]
_ALL: Final = range(len(_TOKENS))
_CELLS: Final = 256
_SESSIONS: Final = 8
# Logits may differ by this fraction of their norm. Rounding causes about a tenth of it, and a fault ten times as much.
_TOLERANCE: Final = 0.03
_LLAMA: Final = ARCHITECTURES["llama"]
_WHOLE: Final = GraphPart(entry=_LLAMA.embedding, leave=LOGITS, earlier=True, later=True, hidden=False, passage=None)


def parameter_structs() -> None:
    """Check that the library and the bindings agree on the parameters of models and contexts."""
    unset = dict.fromkeys(("vocab_only", "no_alloc", "load_mtp"), False)
    _expect_defaults(lib.llama_model_default_params, {"n_gpu_layers": -1, "use_extra_bufts": True, **unset})
    unspecified = dict.fromkeys(("rope_scaling_type", "pooling_type", "attention_type", "yarn_beta_slow"), -1)
    others = {"n_seq_max": 1, "type_k": F16, "type_v": F16, "embeddings": False, "offload_kqv": True, "n_samplers": 0}
    _expect_defaults(lib.llama_context_default_params, unspecified | others)
    expect(np.isfinite(_reference(PLAIN)).all(), "a tiny model gives logits that are not finite")


def error_log() -> None:
    """Check that meshd recognises logged errors, which are the only sign of some GPU failures."""
    start()
    with watching_gpu() as errors:
        with suppress(ModelRefused):
            load_model(_scratch() / "missing.gguf", lib.llama_model_default_params())
        expect(errors, "a failed load logs no error")
        errors.clear()


def sample_operators() -> None:
    """Run the sample computations that enter ``arith``."""
    start()
    sample_results()


def type_traits() -> None:
    """Compare one of ggml's dequantisers with that of the ``gguf`` package."""
    kind = TYPES["Q8_0"]
    expect((traits_of(kind).values, traits_of(kind).size) == BLOCKS[kind], "its fields have moved")
    blocks = gguf.quants.quantize(embedding_table()[0], kind)
    is_same = np.array_equal(dequantize(blocks.tobytes(), kind), gguf.quants.dequantize(blocks, kind))
    expect(is_same, "it gives other values")


def model_class() -> None:
    """Load a model from its header alone, and supply its weights afterwards."""
    with closing(Model(_probe())) as model:
        _expect_logits(_public_logits(model.handle))


def node_names() -> None:
    """Run a model as two shards through the evaluation callback, as on a GPU."""
    boundary = f"{_LLAMA.output}-0"
    with _context(_probe()) as context:
        hidden = _run(context, part=replace(_WHOLE, leave=boundary))
        rest = _run(context, sequence=1, part=replace(_WHOLE, entry=boundary, hidden=True), rows=hidden)
    expect(rest.shape[1] == VOCABULARY + WIDTH, "the final hidden state has another name")
    _expect_logits(rest[:, :VOCABULARY])


def batched_copies() -> None:
    """Check that `StateMap` sees all tensor data of a saved state."""
    with _context(_probe()) as context:
        _run(context, maps_state=True)
        saved = context.read_sequence(0)
        mapped = context.map_sequence(0)
        expect(mapped.sizes.sum() == KV_F16.bytes_of(2 * WIDTH * LAYERS * len(_TOKENS)), "it bypasses meshd's hook")
        expect(np.array_equal(mapped.fill([slice(0, len(saved))]), saved), "it gives other bytes")


def graph_recording() -> None:
    """Compute llama.cpp's graphs in meshd, and move the cache to another sequence in between."""
    with _context(_probe(), own_graphs=True) as context:
        # These passes use a new graph, a reused one, and one that llama.cpp builds again.
        logits = [_run(context, range(*ends)) for ends in ((0, 2), (2, 3), (3, 4))]
        expect(context.write_sequence(1, context.read_sequence(0).tobytes()), "a saved state is not restored")
        _expect_logits(np.concatenate([*logits, _run(context, _ALL[4:], sequence=1)]))


def kernel_results() -> None:
    """Prefill and decode with meshd's kernels."""
    try:
        kernels = kernels_for(used_features())
    except EngineFailed:  # The device has no kernels so far, which is not the library's fault.
        return
    piece = _probe()
    with _context(piece, own_graphs=True, rules=lambda _what, _graph: [GraphCalls(packed)]) as context:
        packed: SliceKernels = SliceKernels(kernels, piece.parts, context.nodes)
        _expect_logits(np.concatenate([_run(context, _ALL[:-1]), _run(context, _ALL[-1:])]))


def state_format() -> None:
    """A cache must survive replication in pieces, and each plane must hold the rows of its own layer."""
    passing = 7  # `SequenceFormat` needs a sequence id that differs from the other numbers in a cell's record.
    with _context(_probe()) as context:
        _run(context, _ALL[SAMPLE_POSITION:][:1], sequence=passing)
        form = SequenceFormat(context.read_sequence(passing).tobytes(), passing, [range(LAYERS)], [])
        _run(context, _ALL[:4])
        planes = form.split(context.read_sequence(0), 0, 4) or {}
        for first in (0, 2):
            rows = {block: plane[first : first + 2].tobytes() for block, plane in planes.items()}
            expect(context.write_sequence(passing, form.join(first, 2, rows, {})), "it rejects a rebuilt state")
            context.share(passing, 1, 0)
        _expect_logits(_run(context, _ALL[4:], sequence=1))
        second_layer = replace(_WHOLE, entry=f"{_LLAMA.output}-0")
        _run(context, _ALL[:4], sequence=2, part=second_layer, rows=np.zeros((4, WIDTH), np.float32))
        planes = form.split(context.read_sequence(2), 0, 4) or {}
        expect([plane.view(np.float16).any() for plane in planes.values()] == [True, False], "layers are mixed up")


def paged_attention() -> None:
    """Run models on meshd's blocks, while llama.cpp's KV cache holds only the current pass."""
    for architecture in (PLAIN, WINDOWED, HYBRID):
        with closing(Model(_probe(architecture))) as model, closing(CpuBackend(1)) as backend:
            shape = PagedShape(layers={}, passing=_SESSIONS - 1, recurrent=architecture == HYBRID)
            try:
                pool = PagedPool(functools.partial(_new_context, model, backend=backend), shape)
            except UnsupportedAccess:
                raise Violated("its graph reads the cache in another way") from None
            with closing(pool.context) as context:
                for positions in ([0, 1, 2], [3], [4, 5]):
                    sequences = [0] * len(positions)
                    pool.begin(Pass(sequences=sequences, positions=positions), [True] * len(positions))
                    _expect_batch(context, architecture, sequences, positions)
                    pool.added(sequences)


def state_moves() -> None:
    """Run recurrent models while meshd moves their states: those of new, continued, forked and scattered sequences."""
    for architecture in (HYBRID, RECURRENT):
        with _context(_probe(architecture), own_graphs=True, rules=lambda _what, graph: [StateCells(graph)]) as context:
            run = functools.partial(_expect_batch, context, architecture)
            run(sequences=[0, 0], positions=[0, 1])
            run(sequences=[2], positions=[0])
            run(sequences=[0], positions=[2])
            context.share(0, 1, 0)
            # The next batch displaces sequence 2, whose cell lies between those of the others.
            run(sequences=[0, 1], positions=[3, 3])
            run(sequences=[0, 1], positions=[4, 4])
            run(sequences=[2, 2], positions=[1, 2])


def cache_discovery() -> None:
    """Check that a survey finds the cache sizes and the sliding-window layer."""
    with traced(_probe(WINDOWED), _TOKENS) as graph:
        found = graph.memory(LAYERS)
    expect((found.cached, found.windowed) == ((2 * WIDTH,) * LAYERS, (0,)), "it shows other caches")


def node_limit() -> None:
    """Run a model with a Q8_0 cache, and compare the limits on graph nodes if llama.cpp logs them."""
    limits = []
    for kv_type in (F16, Q8_0):
        with logged() as lines, _context(_probe(), kv_type=kv_type) as context:
            _expect_logits(_run(context))
        limits += re.findall(r"max_nodes = (\d+)", "\n".join(lines))[-1:]
    expect(len(set(limits)) == len(limits), "a LoRA adapter does not raise it")


def attention_scale() -> None:
    """Halving the scale must undo a doubling of the queries."""
    piece = _probe(WINDOWED)
    for index, part in enumerate(piece.parts):
        if part.pieces and ".attn_q." in part.name:
            doubled = 2 * np.frombuffer(b"".join(part.pieces()), np.float32)
            piece.parts[index] = replace(part, pieces=functools.partial(iter, (doubled.tobytes(),)))
    with closing(Model(replace(piece, attention_widths=(HEAD_WIDTH, 4 * HEAD_WIDTH)))) as model:
        _expect_logits(_public_logits(model.handle), WINDOWED)


def multimodal() -> None:
    """Load libmtmd, and check that it agrees with the bindings on its parameters."""
    mtmd = import_mtmd()
    landmarks = {"image_min_tokens": -1, "image_max_tokens": -1, "media_marker": mtmd.mtmd_default_marker()}
    _expect_defaults(mtmd.mtmd_context_params_default, landmarks)


def _expect_defaults(make: Any, landmarks: Mapping[str, object]) -> None:
    """Raise Violated unless the struct that the C function ``make`` returns has these values where the bindings look."""
    name = make.restype.__name__
    # On x86-64, a hidden first argument says where to return a struct, which reveals fields added at its end.
    if platform.machine().lower() in ("x86_64", "amd64"):
        size = ctypes.sizeof(make.restype)
        memory = ctypes.create_string_buffer(b"\xa5" * 8 * size, 8 * size)
        ctypes.cast(make, ctypes.CFUNCTYPE(None, ctypes.c_void_p))(memory)
        expect(set(memory.raw[size:]) == {0xA5}, f"{name} has grown")
    defaults = make()
    for field, value in landmarks.items():
        expect(getattr(defaults, field) == value, f"{name}.{field} has moved")


def _scratch() -> Path:
    """Return the temporary folder, which the parent process has made for this check and will remove."""
    return Path(tempfile.gettempdir())


def _probe(architecture: str = PLAIN) -> GgufSlice:
    return probe_model(_scratch(), architecture)


@functools.cache
def _reference(architecture: str) -> Array:
    """Return the logits of `_TOKENS` from a model that llama.cpp has loaded from an ordinary file."""
    start()
    piece = _probe(architecture)
    path = _scratch() / "probe.gguf"
    write_gguf(path, piece.metadata, piece.parts, lambda _part: None)
    no_gpus = (ctypes.c_void_p * 1)()
    options = lib.llama_model_default_params()
    options.devices = ctypes.addressof(no_gpus)
    model = load_model(path, options)
    logits = _public_logits(model)
    lib.llama_model_free(model)
    return logits


def _public_logits(model: int) -> Array:
    options = lib.llama_context_default_params()
    options.n_threads = 1
    sizes = {"n_ctx": 2 * _CELLS, "n_batch": 96, "n_ubatch": 32, "n_seq_max": 2}
    for field, size in sizes.items():
        setattr(options, field, size)
    context = lib.llama_init_from_model(model, options)
    expect(context, "it makes no context for a tiny model")
    for field, size in sizes.items():
        expect(getattr(lib, f"llama_{field}")(context) == size, f"llama_context_params.{field} has moved")
    logits = []
    for token in map(ctypes.c_int32, _TOKENS):
        expect(lib.llama_decode(context, lib.llama_batch_get_one(token, 1)) == 0, "it does not run a tiny model")
        logits.append(lib.llama_get_logits_ith(context, -1)[:VOCABULARY])
    lib.llama_free(context)
    return np.array(logits)


def _expect_logits(logits: Array, architecture: str = PLAIN) -> None:
    """Raise Violated unless ``logits`` are those of the last tokens, apart from rounding."""
    _expect_close(logits, _reference(architecture)[-len(logits) :])


def _expect_batch(context: Context, architecture: str, sequences: list[int], positions: list[int]) -> None:
    """Run the tokens at ``positions`` in their ``sequences``, and raise Violated unless the logits are right."""
    lookup = context.nodes[0]  # Architectures differ in their name for the embedding lookup.
    part = replace(_WHOLE, entry=lookup.name.decode())
    rows = embedding_table()[_TOKENS][positions]
    logits = context.run(Pass(sequences=sequences, positions=positions), part, rows, [True] * len(rows))
    _expect_close(logits, _reference(architecture)[positions])


def _expect_close(logits: Array, wanted: Array) -> None:
    expect(np.linalg.norm(logits - wanted) < _TOLERANCE * np.linalg.norm(wanted), "a tiny model gives other logits")


@contextmanager
def _context(piece: GgufSlice, *, own_graphs: bool = False, kv_type: int = F16, **more: Any) -> Iterator[Context]:
    with ExitStack() as held:
        model = held.enter_context(closing(Model(piece)))
        backend = held.enter_context(closing(CpuBackend(1))) if own_graphs else None
        yield held.enter_context(closing(_new_context(model, _CELLS, kv_type=kv_type, backend=backend, **more)))


def _new_context(model: Model, cells: int, *, kv_type: int = F16, **more: Any) -> Context:
    return Context(model, cells=cells, sessions=_SESSIONS, rows=8, threads=1, kv_type=kv_type, **more)


def _run(
    context: Context,
    positions: range = _ALL,
    *,
    sequence: int = 0,
    part: GraphPart = _WHOLE,
    rows: Array = None,
    maps_state: bool = False,
) -> Array:
    """Run the tokens at ``positions``, or the hidden states ``rows``, through ``part`` and return the output."""
    what = Pass(sequences=[sequence] * len(positions), positions=list(positions), maps_state=maps_state)
    given = embedding_table()[_TOKENS][positions] if rows is None else rows
    return context.run(what, part, given, [True] * len(positions))
