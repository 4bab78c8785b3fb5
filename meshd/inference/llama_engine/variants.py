"""Chooses a segment's weights and KV cache implementations, and the matching budget and session classes.

No other module instantiates these classes or checks which one is in use.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.kv.deferring import DeferringKv, StatesRefused
from meshd.inference.llama_engine.kv.deferring_swapped import DeferringSwappedKv
from meshd.inference.llama_engine.kv.interface import SegmentKv
from meshd.inference.llama_engine.kv.memory import CellMemory, KvMemory, PagedMemory, WindowMemory
from meshd.inference.llama_engine.kv.paged_pool import PagedPool
from meshd.inference.llama_engine.kv.plain import PlainKv
from meshd.inference.llama_engine.kv.recurrent import RecurrentKv, ReorderedKv
from meshd.inference.llama_engine.kv.states import DeferringState, LlamaState, RecomputingState, SlidingWindowState
from meshd.inference.llama_engine.kv.swapped import SwappedKv
from meshd.inference.llama_engine.library import Model
from meshd.inference.llama_engine.segment import Segment, Segments
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.stage_plan import StagePlan
from meshd.inference.llama_engine.weights.from_disk.weights import DiskWeights
from meshd.inference.llama_engine.weights.in_memory import Float32Weights, LibraryWeights, PackedWeights
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.llama_engine.weights.on_gpus import GpuWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice, slice_of
from meshd.models.gguf.architectures import architecture_of, survey_of
from meshd.vocabulary import LayerRange


def load_segment(layers: LayerRange, settings: SegmentSettings) -> Segment:
    """Load ``layers`` with suitable weights and KV cache implementations. Raises ModelRefused or StoreFull."""
    piece = slice_of(settings.folder, layers, settings.reader)
    blocks = SegmentBlocks(settings.metadata, layers, piece.table_width)
    weights = _weights(piece, blocks, settings)
    return Segment(blocks, weights, _kv(blocks, weights, settings))


def _weights(piece: GgufSlice, blocks: SegmentBlocks, settings: SegmentSettings) -> SegmentWeights:
    if settings.gpus:
        return GpuWeights(piece, blocks, settings.gpus, settings)
    if settings.disk and settings.backend:
        held, products = settings.disk.take_over(piece, blocks.layers, settings.backend, settings.threads)
        return DiskWeights(_weights_in_memory(held, settings), products)
    return _weights_in_memory(piece, settings)


def _weights_in_memory(piece: GgufSlice, settings: SegmentSettings) -> SegmentWeights:
    if settings.kernels:
        return PackedWeights(
            piece,
            settings.kernels,
            settings.packing_threads,
            settings.on_fallback,
            settings.shedder,
            attention_scratch=settings.attention_scratch,
        )
    model = Model(piece, repacked=settings.repacked, threads=settings.threads)
    if settings.precise and settings.backend:
        return Float32Weights(model, settings.backend, settings.threads)
    return LibraryWeights(model)


def _kv(blocks: SegmentBlocks, weights: SegmentWeights, settings: SegmentSettings) -> SegmentKv:
    survey = survey_of(settings.metadata)
    own_caches = bool(survey and survey.own_caches)
    if not architecture_of(settings.metadata).recurrent:
        return (SwappedKv if own_caches else PlainKv)(blocks, weights, settings)
    if settings.backend and supports(Feature.STATE_MOVES):
        with suppress(StatesRefused):  # `calibration.py` warns about the fallback.
            return (DeferringSwappedKv if own_caches else DeferringKv)(blocks, weights, settings, settings.backend)
    return (SwappedKv if own_caches else ReorderedKv)(blocks, weights, settings)


def sessions_for(
    plan: StagePlan, segments: Segments, kv_bytes: int, ram_bytes: int
) -> tuple[KvMemory, Callable[[LayerRange], LlamaState]]:
    """Return the KV budget of these segments, and a factory of empty sessions on a range of their layers.

    ``ram_bytes`` limits the part of the budget that is in RAM. No model both releases a sliding window and has
    recurrent layers (`window_of`).
    """
    kv = segments.first.kv
    memory: KvMemory
    if not isinstance(kv.pool, PagedPool):
        memory = CellMemory(plan, segments, kv_bytes, ram_bytes)
    elif kv.pool.windows and plan.window:
        memory = WindowMemory(plan, segments, kv.pool, plan.window, kv_bytes)
        return memory, partial(SlidingWindowState, memory)
    else:
        memory = PagedMemory(plan, segments, kv.pool, plan.cost, kv_bytes)
    if all(isinstance(each.kv, DeferringKv) and each.kv.defers for each in segments):
        return memory, partial(DeferringState, memory)
    return memory, partial(RecomputingState if isinstance(kv, RecurrentKv) else LlamaState, memory)
