"""Offloads as much of a stage as fits in GPU memory.

Weights and the KV cache share that memory, so a segment's weights are placed again (`sizes.offload`) whenever its KV
pool is resized. A long context pushes weights out to RAM, and they move back once it is freed. The budget is the
smaller of the node's limit and the free memory. If an allocation still fails, the limit is lowered permanently. Sizes
are in bytes, and the module is single-threaded.

This differs from ``llama-server --fit`` as follows:

* llama-server shrinks the context to 4,096 tokens before it moves weights to RAM. meshd keeps the full context.
  Cached chats are parked in RAM before they would displace weights, which move back when the node is idle.
* Recurrent layers keep at least 13 states on the GPU, for sessions and checkpoints. llama-server keeps 4, which leaves
  space for more experts.
* If only some of a layer's expert tensors fit, the one with the widest output is offloaded first, because that output
  is nearly all of the per-token traffic to the GPU.
* A model that fits on the first GPU does not use the others, which avoids transfers between them.
* The compute buffer size is estimated, because llama.cpp exposes it only to C++.

During prefill, llama.cpp uploads the weights in RAM to the GPU once per pass. A pass therefore has up to 1,024 rows and
is not split at chat turns. The entry node sends smaller chunks if a CPU-only stage would need more than 6 s for one.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from meshd.inference.llama_engine.devices import gpu_named
from meshd.inference.llama_engine.gpu.split import GpuSplit, SliceSizes
from meshd.inference.llama_engine.kv.cell_pool import INITIAL_CELLS, KV_CELL_GRANULARITY, PASS_ROWS, UNLIMITED_CELLS
from meshd.models.sizes.offload import (
    GPU_PASS_ROWS,
    OOM_BACKOFF_FACTOR,
    RAM,
    DeviceShare,
    GpuLimit,
    LayerPlace,
    bytes_on,
    offload,
    reserved_kv_tokens,
    shares_of,
    weights_on,
)
from meshd.system import device
from meshd.vocabulary import MB, LayerRange, ModelSpec

# This much GPU memory is left free, or `_MARGIN_FRACTION` of the limit if that is less.
_MARGIN_BYTES: Final = 256 * MB
_MARGIN_FRACTION: Final = 1 / 6
# Moving weights from RAM back to a GPU requires a reload. Unless all of them fit, the reload happens only if it moves
# more than this fraction of the GPU budget.
_MIN_RELOAD_FRACTION: Final = 0.05
_MAX_DRAFT_HEAD_FRACTION: Final = 1 / 3  # A draft head may use at most this fraction of the first GPU's limit.
_BUFFER_FRACTION_BY_BATCH: Final = {GPU_PASS_ROWS: 0.25, 512: 0.5, 256: 0.5, 128: 0.5}
"""Maps each prefill batch size to the fraction of the first GPU's memory that its compute buffers may use."""
# Linux resets an AMD GPU after a Vulkan job of 2 s, and a layer's attention is one job. A batch's tokens times the
# cached tokens therefore stay within this number. In Ollama's issue 17870, a Radeon 8060S completes 120,000 tokens in
# batches of 128, but not of 512.
_MAX_ATTENTION_PAIRS: Final = 1 << 24
# Each reset divides the batch size by this factor, which is large because a request survives only one engine crash.
_RESET_BACKOFF_FACTOR: Final = 4


class GpuBudget:
    """Divides GPU memory among a stage's segments, which are the separately loaded parts of its ``layers``.

    ``context`` is the maximum length of a session in tokens. Raises EngineFailed.
    """

    def __init__(self, limits: Sequence[GpuLimit], spec: ModelSpec, layers: LayerRange, context: int) -> None:
        self.names = [limit.name for limit in limits]
        self.shares = [limit.share for limit in limits]
        self.model = " + ".join(gpu_named(name)[0].model for name in self.names)
        self.context = context or spec.context
        self.spec = spec
        self.segments: dict[LayerRange, SegmentOffload | None] = {}  # A segment's value is None until it is loaded.
        self.placement: tuple[DeviceShare, ...] = ()
        self.warning = ""
        self.uploads_weights = False  # This is true if prefill copies weights from RAM to a GPU.
        self._layers = layers
        self._limits = [limit.size_mb * MB for limit in limits]
        self._margins = [min(_MARGIN_BYTES, int(size * _MARGIN_FRACTION)) for size in self._limits]
        self._available = list(self._limits)
        self._failures = 0
        self._resets = max(limit.resets for limit in limits)

    @property
    def ram_bytes(self) -> int:
        """The RAM that cached chats and replicated caches may take, although the node's capacity includes GPU memory."""
        is_unified = all(gpu_named(name)[0].integrated for name in self.names)
        return sys.maxsize if is_unified else device.memory().free // 2

    def set_aside(self, size: int) -> str:
        """Reserve GPU memory for a draft head. Returns the GPU's name, or "" if the head is too large."""
        if size > _MAX_DRAFT_HEAD_FRACTION * self._limits[0]:
            return ""
        self._limits[0] -= size
        return self.names[0]

    def pass_rows(self, sizes: SliceSizes) -> int:
        """Return the largest prefill batch size whose compute buffers fit in the first GPU's memory.

        That memory is divided equally among the segments (separately loaded layer ranges), because each has its own
        buffers.
        """
        limit = self._limits[0] / len(self.segments)
        affordable = (
            rows for rows, share in _BUFFER_FRACTION_BY_BATCH.items() if sizes.buffer_bytes(0, rows, 0) <= share * limit
        )
        return next(affordable, PASS_ROWS)

    def space_for(self, layers: LayerRange, buffer_bytes: int) -> list[int]:
        """Return how many bytes of each GPU the segment that holds ``layers`` may use.

        The budget is proportional to the size of the segment's weights, plus any memory that earlier segments leave
        unused.
        """
        found = []
        for gpu, name in enumerate(self.names):
            ours = sum(each.allocated(gpu) for each in self._loaded)
            self._available[gpu] = min(self._limits[gpu], gpu_named(name)[0].free_bytes + ours - self._margins[gpu])
            left = self._available[gpu]
            divided = left - len(self.segments) * buffer_bytes
            for other, its in self.segments.items():
                claimed = its.claimed(gpu) if its else 0
                if other < layers:
                    left -= claimed
                elif other > layers:
                    share = divided * self._weight_bytes(other) // self._weight_bytes(self._layers)
                    left -= max(claimed, buffer_bytes + share)
            found.append(left)
        return found

    def _weight_bytes(self, layers: LayerRange) -> int:
        head_bytes = self.spec.head_bytes if layers.end == self.spec.num_layers else 0
        return sum(self.spec.layer_bytes[layers.start : layers.end]) + head_bytes

    def lower_limits(self, failed: SegmentOffload) -> bool:
        """Lower the limits after a segment's allocation has failed. Returns False if the segment used no GPU memory."""
        used = [gpu for gpu in range(len(self.names)) if failed.claimed(gpu)]
        for gpu in used:
            waiting = sum(self._weight_bytes(layers) for layers, each in self.segments.items() if each is None)
            self._limits[gpu] = int(OOM_BACKOFF_FACTOR * min(self._limits[gpu], self._claimed(gpu) + waiting))
        if used:
            self._failures += 1
            sys.stderr.write(f"{self._reduced_offload_warning()}\n")
        return bool(used)

    def _reduced_offload_warning(self) -> str:
        """Return the warning that says why weights meant for a GPU are in RAM, or ""."""
        name = self.spec.name
        if self._failures:
            return f"{name} takes less of the GPU, because it ran out of memory: {self._in_mb(self._limits)} at most"
        if self.is_displaced:
            return f"{name} takes less of the GPU, because others use its memory: {self._in_mb(self._available)} now"
        return ""

    @property
    def is_displaced(self) -> bool:
        """Whether weights are in RAM because other programs or engines are using the GPU's memory."""
        in_ram = any(each.in_ram for each in self._loaded)
        return in_ram and sum(self._available) < (1 - _MIN_RELOAD_FRACTION) * sum(self._limits)

    def _in_mb(self, sizes: Iterable[int]) -> str:
        return ", ".join(f"{max(size, 0) // MB} MB of {name}" for name, size in zip(self.names, sizes, strict=True))

    @property
    def bulk_rows(self) -> int:
        """The largest prefill batch size, in tokens, that all of the stage's loaded segments support."""
        return min(each.pass_rows for each in self._loaded)

    def batch_rows(self, cached: int) -> int:
        """Return the largest batch size, a power of two, that the driver's watchdog allows after ``cached`` tokens."""
        rows = self.bulk_rows
        if self._resets or self.names[0].startswith("Vulkan"):
            while rows * (cached + rows) > _MAX_ATTENTION_PAIRS:
                rows //= 2
        return max(1, int(rows // _RESET_BACKOFF_FACTOR**self._resets))

    def _claimed(self, gpu: int) -> int:
        return sum(each.claimed(gpu) for each in self._loaded)

    @property
    def _loaded(self) -> list[SegmentOffload]:
        return [each for _, each in sorted(self.segments.items()) if each is not None]

    def describe(self) -> None:
        """Refresh the GPU placement and warning that the stage reports. This does nothing until all layers are loaded."""
        loaded = self._loaded
        if len(loaded) < len(self.segments):
            return
        sizes = [layer for each in loaded for layer in each.layer_bytes[:-1]]
        places = [place for each in loaded for place in each.places[:-1]]
        if self._layers.end == self.spec.num_layers:
            sizes.append(loaded[-1].layer_bytes[-1])
            places.append(loaded[-1].places[-1])
        table_bytes = self.spec.embed_bytes if self._layers.start == 0 else 0
        self.placement = shares_of(self.names, self._layers, sizes, places, table_bytes)
        self.warning = self._reduced_offload_warning()
        self.uploads_weights = any(each.in_ram and each.on_gpus for each in loaded)


@dataclass(frozen=True, slots=True)
class _Fit:
    """A placement of layers on GPUs and in RAM that leaves space for a KV cache of ``cells`` tokens."""

    places: tuple[LayerPlace, ...]
    cells: int


class SegmentOffload:
    """Decides which weights of one segment (a separately loaded range of ``layers``) go on GPUs and which stay in RAM.

    Call `place` before creating each llama.cpp context for the segment.
    """

    def __init__(self, budget: GpuBudget, layers: LayerRange, sizes: SliceSizes) -> None:
        self._budget = budget
        self._layers = layers
        self._sizes = sizes
        self.layer_bytes = sizes.layers(0)
        self._fit = _Fit(offload(self.layer_bytes, []), 0)
        # This holds the KV cache size in tokens. It is 0 if only the weights are loaded, and None if nothing is loaded.
        self._cells: int | None = None
        # If the KV cache grows beyond this many tokens, weights must leave a GPU to make space.
        self.fitting_cells = UNLIMITED_CELLS
        self.pass_rows = budget.pass_rows(sizes)
        budget.segments[layers] = self

    @property
    def places(self) -> tuple[LayerPlace, ...]:
        return self._fit.places

    @property
    def split(self) -> GpuSplit:
        return self._sizes.split(self._budget.names, self.places)

    @property
    def in_ram(self) -> int:
        """The size in bytes of the segment's weights that are in RAM."""
        return self._in_ram(self._fit)

    @property
    def on_gpus(self) -> bool:
        return any(place.device != RAM for place in self.places)

    @property
    def is_loaded(self) -> bool:
        return self._cells is not None

    @property
    def on_one_gpu(self) -> bool:
        devices = {each for place in self.places for each in (place.device, *place.experts)}
        return len(devices) == 1 and RAM not in devices

    @property
    def most_outputs(self) -> int:
        """The maximum number of tokens per forward pass for which logits can be returned.

        The limit is lower for the segment that ends the model, because only its logits take much memory.
        """
        return PASS_ROWS if self._layers.end == self._budget.spec.num_layers else self.pass_rows

    def claimed(self, gpu: int) -> int:
        """Return the bytes that the segment will take on a GPU once its KV pool has the planned size."""
        return self._needed(gpu, self._fit)

    def allocated(self, gpu: int) -> int:
        """Return the bytes that the segment has allocated on a GPU now."""
        if self._cells is None:
            return 0
        if not self._cells:
            return weights_on(gpu, self.layer_bytes, self.places)
        return self._needed(gpu, _Fit(self.places, self._cells))

    def place(self, cells: int) -> bool:
        """Assign the weights to GPUs and RAM, leaving space for a KV cache of ``cells`` tokens.

        Returns whether the weights must be loaded again. The previous llama.cpp context must be closed first.
        """
        loaded = self.is_loaded
        self._cells = 0 if loaded else None
        space = self._budget.space_for(self._layers, self._buffer_bytes(cells))
        before = self.places
        best = self._best(cells, space)
        present = _Fit(before, cells)
        stays = loaded and self._holds(space, present) and not self._is_better(best, space)
        places = before if stays else best.places
        sizes = range(KV_CELL_GRANULARITY, UNLIMITED_CELLS, KV_CELL_GRANULARITY)
        fitting = bisect_left(sizes, True, key=lambda size: not self._holds(space, _Fit(places, size)))
        self.fitting_cells = max(cells, fitting * KV_CELL_GRANULARITY)
        self._fit = _Fit(places, min(best.cells, self.fitting_cells))
        return not loaded or places != before

    def placed(self, cells: int) -> None:
        """Record that the segment's weights are loaded and its context has been created."""
        self._cells = cells
        self._budget.describe()

    def failed(self) -> bool:
        """Record that an allocation failed and the segment was freed. Returns False if no other placement can be tried."""
        self._cells = None
        return self._budget.lower_limits(self)

    @property
    def may_improve(self) -> bool:
        """Whether weights in RAM might fit on a GPU again. This is a cheap check to make before calling `would_improve`."""
        has_grown = (self._cells or 0) > INITIAL_CELLS
        return self.in_ram > 0 and (has_grown or self._budget.is_displaced)

    def would_improve(self, cells: int) -> bool:
        """Whether weights would move from RAM back to a GPU if the KV pool had ``cells`` cells."""
        space = self._budget.space_for(self._layers, self._buffer_bytes(cells))
        return self._is_better(self._best(cells, space), space)

    def _best(self, cells: int, space: Sequence[int]) -> _Fit:
        """Return the best placement of the weights alongside a KV pool of ``cells``.

        Headroom for more tokens is reserved, unless giving it up lets all weights fit on the GPUs.
        """
        standing = reserved_kv_tokens(self._sizes.token_bytes, self._budget.context, max(sum(space), 0))
        ample = max(cells, standing + -standing % KV_CELL_GRANULARITY)
        for size in (ample, cells):
            fit = self._offload(size, space, upload_bytes=0)
            if not self._in_ram(fit):
                return fit
        return self._offload(ample, space, upload_bytes=self._upload_bytes)

    def _offload(self, cells: int, space: Sequence[int], *, upload_bytes: int) -> _Fit:
        left = [size - self._buffer_bytes(cells) for size in space]
        left[0] -= upload_bytes
        layers = self._sizes.layers(cells)
        whole = sum(layer.fixed + sum(layer.experts) for layer in layers)
        allowed = [min(size, int(share * whole)) for size, share in zip(left, self._budget.shares, strict=True)]
        return _Fit(offload(layers, allowed), cells)

    def _is_better(self, fit: _Fit, space: Sequence[int]) -> bool:
        gain = self.in_ram - self._in_ram(fit)
        return gain > 0 and (gain == self.in_ram or gain > _MIN_RELOAD_FRACTION * sum(space))

    def _holds(self, space: Sequence[int], fit: _Fit) -> bool:
        return all(self._needed(gpu, fit) <= max(size, 0) for gpu, size in enumerate(space))

    def _needed(self, gpu: int, fit: _Fit) -> int:
        held = bytes_on(gpu, self._sizes.layers(fit.cells), fit.places)
        size = held.fixed + sum(held.experts)
        if not size:
            return 0
        upload_bytes = self._upload_bytes if gpu == 0 and self._in_ram(fit) else 0
        return size + self._buffer_bytes(fit.cells) + upload_bytes

    def _in_ram(self, fit: _Fit) -> int:
        return weights_on(RAM, self.layer_bytes, fit.places)

    @property
    def _upload_bytes(self) -> int:
        """The GPU memory needed to upload weights from RAM, one tensor at a time."""
        return self._sizes.largest_bytes

    def _buffer_bytes(self, cells: int) -> int:
        return self._sizes.buffer_bytes(cells, min(cells, self.pass_rows), min(cells, self.most_outputs))
