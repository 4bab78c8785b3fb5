"""The settings shared by a stage's segments, from which `variants.py` chooses their weights and KV cache classes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from meshd.inference.engine import PoolResize
from meshd.inference.llama_engine.ggml import CpuBackend
from meshd.inference.llama_engine.gpu.budget import GpuBudget
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch
from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.inference.llama_engine.weights.from_disk.shedding import WeightShedder
from meshd.inference.llama_engine.weights.from_disk.streamer import WeightStreamer
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.models.gguf.architectures import Metadata
from meshd.models.sizes.kv_budget import SlidingWindow


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSettings:
    """The settings for loading and running the segments of the model in ``folder``."""

    folder: Path
    metadata: Metadata
    threads: int
    backend: CpuBackend | None  # If this is None, llama.cpp computes its graphs itself.

    # These settings apply to the weights.
    reader: WeightReader
    gpus: GpuBudget | None
    disk: WeightStreamer | None
    shedder: WeightShedder | None  # If this is set, packed weights may be shed.
    kernels: Kernels | None  # If this is None, llama.cpp's kernels are used instead of meshd's.
    attention_scratch: Scratch  # The segments share this memory for attention scores.
    on_fallback: Callable[[str], None]  # This receives the name of each operator that ``kernels`` leave to llama.cpp.
    # This many threads repack the weights. They work independently, so one busy core does not stall the others.
    packing_threads: int
    repacked: bool  # If true, llama.cpp repacks the weights.
    precise: bool  # If true, the segment computes in float32, to record reference outputs (a qspec).

    # These settings apply to the KV cache.
    kv_type: KvType
    sequences: int
    most_cells: int
    may_page: bool  # If true, the KV cache is paged unless the model's graph rules that out.
    window: SlidingWindow | None  # A paged cache releases the tokens that have left this window.
    cached: Callable[[], Sequence[int]]  # This returns the sequences of the cached chats, newest first.
    # These three callbacks run before a KV pool grows, while it moves cells, and after it has been resized.
    before_growth: Callable[[], None]
    on_move: Callable[[], None]
    after_resize: Callable[[PoolResize], None]
