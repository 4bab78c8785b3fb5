"""Segments: consecutive GGUF layers loaded as one slice, with a pool of KV cache cells (`pool.py`) for their sessions.

The stage assigns sequence numbers, the same in all its segments. Single-threaded.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import numpy as np

from meshd.errors import Busy, EngineFailed, MeshdError
from meshd.inference.llama_engine.ggml import F16, F32, Array, CpuBackend, operator
from meshd.inference.llama_engine.gpu.budget import GpuBudget, SegmentOffload
from meshd.inference.llama_engine.gpu.split import SliceSizes
from meshd.inference.llama_engine.graph.matmul import MatmulPlan, Matrix, matrix_of
from meshd.inference.llama_engine.graph.passage import Passages
from meshd.inference.llama_engine.graph.runner import LOGITS, Pass
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.kernels.translate import SliceKernels
from meshd.inference.llama_engine.kv.pool import ANY_CELLS, FIRST_CELLS, GONE, GRAIN, PASS_ROWS, Pool, PoolShape
from meshd.inference.llama_engine.kv.state_format import SAMPLE_POSITION, SequenceFormat
from meshd.inference.llama_engine.kv.swapping_pool import SwappingPool
from meshd.inference.llama_engine.kv.window_cache import WindowCache
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.from_disk.products import DiskProducts
from meshd.inference.llama_engine.weights.from_disk.streamer import DiskWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice, slice_of
from meshd.inference.worker.kv.copy_store import Bytes, StateRows
from meshd.models.files import disk_errors
from meshd.models.formats.spec import tensors_of
from meshd.models.gguf.architectures import (
    WINDOW_KEY,
    Metadata,
    architecture_of,
    attention_layers,
    attention_span,
    cached_values,
    division_of,
    layer_count,
    layout_of,
    recurrent_layers,
    survey_of,
    windowed_layers,
)
from meshd.models.gguf.division import ID_UNIT
from meshd.models.storage.store import remove_slices
from meshd.vocabulary import LayerRange

MOST_SEGMENTS: Final = 4  # each costs some speed
REPLACING_S: Final = 10.0  # between two looks whether weights can return to a GPU
VALUE_BYTES: Final = {F16: 2, F32: 4}
_BLOCK: Final = re.compile(r"blk\.(\d+)\.(.+)")
_HEADS: Final = ("output.weight", "token_embd.weight")


@dataclass(frozen=True, slots=True)
class SegmentSettings:
    """How all segments of a stage compute. ``precise``: in float32, as a qspec needs it.
    ``before_growth``: see `PoolShape`. ``window``: the span of a `WindowCache`, or 0 for none. ``kernels``: meshd's own, if
    they are used. ``on_progress`` is called while weights are loaded again."""

    metadata: Metadata
    gpus: GpuBudget | None
    sequences: int
    threads: int
    backend: CpuBackend | None
    kv_type: int
    most_cells: int
    repacked: bool
    precise: bool
    before_growth: Callable[[], None]
    window: int = 0
    kernels: Kernels | None = None
    disk: DiskWeights | None = None  # if the weights stay on the disk
    on_progress: Callable[[], None] = lambda: None


class Segment:
    """``layers`` of the model stored in ``folder``. It has no ``windows`` if the library's graph does not allow them.
    With meshd's kernels, ``inexact`` names what the library still computes in its own way. Raises ModelRefused, StoreFull."""

    def __init__(
        self,
        folder: Path,
        layers: LayerRange,
        settings: SegmentSettings,
        progress: Callable[[float], None] = lambda _part: None,
    ) -> None:
        self.layers = layers
        self._settings = settings
        self._rules = architecture_of(settings.metadata)
        layout = layout_of(settings.metadata, layers)
        self._blocks = layout.real
        self._stand_ins_follow = layout.real.stop < len(layout.blocks)
        self._first = self._rules.embedding if layers.start else self._rules.lookup or self._rules.embedding
        piece = slice_of(folder, layers)
        self._from_disk: Callable[..., DiskProducts] | None = None
        if settings.disk and settings.backend:
            piece, self._from_disk = settings.disk.take_over(piece, layers, settings.backend, settings.threads)
        self._most_rows = PASS_ROWS
        self._most_outputs = 0  # all rows
        self._threads = settings.threads
        self._weights = ExitStack()
        self._offload: SegmentOffload | None = None
        if settings.gpus:
            value_bytes = VALUE_BYTES[settings.kv_type]
            sizes = SliceSizes(
                piece.parts, settings.metadata, layout, sequences=settings.sequences, value_bytes=value_bytes
            )
            self._offload = SegmentOffload(settings.gpus, layers, sizes)
            self._most_rows = self._offload.pass_rows
            self._most_outputs = self._offload.most_outputs
        self._passing = settings.sequences - 1  # the sequence through which copies enter and leave
        self.windows: WindowCache | None = None
        self._own: SliceKernels | None = None
        self.inexact: set[str] = set()
        survey = survey_of(settings.metadata)
        self._own_caches = bool(survey and survey.own_caches)
        self._passages: Passages | None = None
        self._reads_ids = False
        if survey and survey.division:
            self._passages = Passages(survey, survey.division, layers, layout, piece.table_width)
            self._reads_ids = survey.division.reads_ids(layers)
        loading = (lambda _part: None) if settings.kernels else progress  # packing then reads the weights
        if not (settings.window and self._load_with_windows(piece, loading)):
            self._load(piece, loading)
        if settings.kernels:
            self._use_kernels(settings.kernels, piece, progress)

    def _use_kernels(self, kernels: Kernels, piece: GgufSlice, progress: Callable[[float], None]) -> None:
        with disk_errors(piece.folder):
            own = SliceKernels(kernels, piece.parts, self._context.nodes, self._settings.threads, progress)
        for rows in (2, 1):  # some layers have another graph for a single row
            self.inexact |= own.inexact(self._context.record([0] * rows).values())
        self._context.use_kernels(own)
        self._own = own

    def _load_with_windows(self, piece: GgufSlice, progress: Callable[[float], None]) -> bool:
        metadata, name = self._settings.metadata, self._settings.metadata["general.architecture"]
        self.windows = WindowCache(self._settings.window, self._settings.before_growth)
        self._load(replace(piece, metadata={**piece.metadata, f"{name}.{WINDOW_KEY}": ("UINT32", 1)}), progress)
        windowed, layout = windowed_layers(metadata), layout_of(metadata, self.layers)
        blocks = [block for block, layer in enumerate(layout.blocks) if layer in windowed]
        if self._model.span == 1 and self.windows.take_over(self._context.nodes, blocks, prunes=name == "gemma4"):
            # The library may ignore the file's window. Then it saves these layers with the others, in an unknown form.
            with suppress(EngineFailed):
                return bool(self.widths)
        self.close()
        self.windows = None
        return False

    def _load(self, piece: GgufSlice, progress: Callable[[float], None]) -> None:
        settings, metadata = self._settings, self._settings.metadata
        self._piece = piece
        self._progress = progress
        if self._offload is None:  # else that depends on the size of the pool
            self._load_weights()
        apart = windowed_layers(metadata) if self.windows else []
        pooled = [layer for layer in layout_of(metadata, self.layers).blocks if layer not in apart]
        span = 0 if self.windows else attention_span(metadata)
        if self._own_caches:  # the library does not tell of DeepSeek V4's window
            span = metadata.get(f"{metadata['general.architecture']}.{WINDOW_KEY}", 0)
        shape = PoolShape(
            cell_bytes=max(1, cached_values(metadata, pooled)) * VALUE_BYTES[settings.kv_type],
            passing=self._passing,
            attention_span=span,
            recurrent=bool(self._rules.recurrent),
            before_growth=settings.before_growth,
            roomy_cells=lambda: self._offload.roomy_cells if self._offload else ANY_CELLS,
            first_cells=GRAIN if settings.disk else FIRST_CELLS,  # it wakes beside copies that may fill its room
        )
        kind = SwappingPool if self._own_caches else Pool
        self.pool: Pool = kind(self._placed_context, shape, settings.most_cells, piece.folder)
        self._progress = lambda _part: settings.on_progress()

    def _load_weights(self) -> None:
        self._model = Model(
            self._piece,
            repacked=self._settings.repacked,
            split=self._offload.split if self._offload else None,
            threads=self._settings.threads,
            packed_elsewhere=self._settings.kernels is not None,
            progress=self._progress,
        )
        self._weights.enter_context(closing(self._model))

    def _placed_context(self, cells: int) -> Context:
        """A context, with the weights where they leave room for it. Raises MemoryError."""
        offload = self._offload
        if offload is None or (offload.is_loaded and not _is_stored(self._piece.folder, self.layers)):
            return self._new_context(cells)
        while True:
            try:
                if offload.place(cells):
                    self._weights.close()
                    self._load_weights()
                context = self._new_context(cells)
            except MemoryError:
                self._weights.close()
                if not offload.failed():
                    raise
            else:
                offload.placed(cells)
                return context

    def regain_gpus(self) -> None:
        """Take weights back from RAM if the GPUs have room for them again. Raises Busy."""
        offload = self._offload
        improves = offload and offload.may_improve and offload.would_improve(self.pool.snug_cells)
        if improves and _is_stored(self._piece.folder, self.layers):
            self.pool.tighten()

    def use_threads(self, threads: int) -> None:
        self._threads = threads
        self._context.use_threads(threads)

    @property
    def _context(self) -> Context:
        return self.pool.context

    def close(self) -> None:
        """Free the memory. The segment is unusable afterwards."""
        self._context.close()
        self._weights.close()
        self._own = None
        vars(self).pop("matrices", None)

    def share(self, source: int, sequence: int, tokens: int) -> None:
        """Begin a sequence with the first ``tokens`` of another."""
        self.pool.share(source, sequence, tokens)
        if self.windows:
            self.windows.share(source, sequence, tokens)

    def forget(self, sequence: int, start: int = 0) -> None:
        """Drop a sequence's tokens from ``start`` on."""
        self.pool.forget(sequence, start)
        if self.windows:
            self.windows.forget(sequence, start)

    # --- computation --------------------------------------------------------------------------------------------------

    def run(
        self,
        layers: LayerRange,
        rows: Array,
        sequences: list[int],
        positions: list[int],
        wanted: list[bool] | None,
        *,
        tokens: Sequence[int] = (),
        head_only: bool = False,
        matmul: MatmulPlan | None = None,
        rotary: bytes = b"",
        joined: bool = False,
        hidden: bool = False,
    ) -> Array:
        """Run one pass through this segment's part of ``layers``. Returns the rows, or the logits of the ``wanted`` ones.
        ``head_only``: the rows are already the last layer's output. See `Pass` for the others."""
        start, end = max(layers.start, self.layers.start), min(layers.end, self.layers.end)
        entry = self._result_of(end if head_only else start)
        leave = self._result_of(end) if wanted is None else LOGITS
        passage = self._passages.between(end if head_only else start, end) if self._passages else None
        if passage is not None:
            entry = ""
            leave = "" if wanted is None else LOGITS
        if self._reads_ids:
            tokens = np.clip(np.rint(rows[:, -1] / ID_UNIT), 0, self._model.vocabulary - 1).astype(int).tolist()
        # The slice's last layer computes only rows whose result is asked for.
        flags = [end == self.layers.end] * len(rows) if wanted is None else wanted
        self._make_room_for_pass(len(rows), sum(flags))
        # Each recurrent layer moves the states of other sessions when their order changes, so none may be left out.
        recurrent = bool(self._rules.recurrent)
        earlier = recurrent or entry == self._first  # before the first layer there is nothing to save
        what = Pass(
            entry,
            leave,
            earlier,
            (recurrent and end < self.layers.end) or self._cannot_stop_at(end),
            matmul,
            rotary,
            joined,
            hidden and wanted is not None,
            self._settings.precise,
            self._own_caches,
            passage,
            None if sequences == [self._passing] else self._from_disk,  # the sample of `format` needs no weights
        )
        selected = self.pool.select(sequences)
        try:
            out = self._context.run(what, rows, selected, positions, flags, tokens=tokens)
            if out is None:
                self.pool.make_room(len(rows))
                out = self._context.run(what, rows, self.pool.select(sequences), positions, flags, tokens=tokens)
        finally:  # a pass that failed may have left its cells, which `forget` must know
            self.pool.added(sequences)
        if out is None:
            raise Busy("full: no room for the keys and values of more tokens")
        return out[wanted] if wanted is not None and len(out) > sum(wanted) else out  # CogVLM's graph gives every row

    def _make_room_for_pass(self, rows: int, outputs: int) -> None:
        """For a joined picture, or several blocks at once. Raises Busy."""
        if rows > self._context.rows or outputs > self._context.outputs:
            self._most_rows = max(self._most_rows, rows + -rows % PASS_ROWS)
            if self._most_outputs:
                self._most_outputs = max(self._most_outputs, outputs)
            self.pool.renew(self._most_rows)
        if rows > self._context.rows or outputs > self._context.outputs:
            raise Busy(f"full: no room for a pass of {rows} rows")

    def _cannot_stop_at(self, end: int) -> bool:
        """The library stops only one device's present run of nodes. Later runs would read experts by ids that nobody computed."""
        if self._offload is None:
            return False
        return self._stand_ins_follow or (end < self.layers.end and not self._offload.on_one_gpu)

    def _result_of(self, end: int) -> str:
        """The library's name for the output of layer ``end - 1``. It numbers the slice's layers from 0."""
        block = self._blocks.start + end - self.layers.start - 1
        if block < 0:
            return self._first
        return self._rules.output if self._rules.uncut else f"{self._rules.output}-{block}"

    @cached_property
    def matrices(self) -> list[list[Matrix]]:
        """Its weights in groups that multiply the same rows, in the order of their use."""
        groups: dict[int, list[Matrix]] = {}
        layers = dict(zip(self._blocks, range(self.layers.start, self.layers.end), strict=True))
        ends = self.layers.end == layer_count(self._settings.metadata)
        for node in self._context.nodes:
            if node.op != operator("MUL_MAT"):
                continue
            block = _BLOCK.fullmatch(name := node.source(0).name.decode())
            if block and int(block[1]) in layers:
                matrix = matrix_of(node, f"blk.{layers[int(block[1])]}.{block[2]}", layers[int(block[1])], self._own)
            else:
                matrix = (
                    matrix_of(node, "output.weight", self.layers.end - 1, self._own)
                    if ends and name in _HEADS
                    else None
                )
            if matrix is not None:
                groups.setdefault(node.src[1], []).append(matrix)
        return list(groups.values())

    # --- copies -------------------------------------------------------------------------------------------------------

    @cached_property
    def format(self) -> SequenceFormat:
        """How the library serialises a sequence of this slice. Raises EngineFailed for an unknown form."""
        if self._own_caches:
            raise EngineFailed("llama.cpp cannot take its cache apart")
        metadata, division = self._settings.metadata, division_of(self._settings.metadata)
        first = self.layers if division else LayerRange(self.layers.start, self.layers.start + 1)
        attending, blocks = attention_layers(metadata), list(enumerate(layout_of(metadata, self.layers).blocks))
        windowed, recurrent = set(windowed_layers(metadata)), recurrent_layers(metadata)
        kinds = [set(attending) - windowed, windowed][: bool(attending) + bool(windowed and not self.windows)]
        *caches, states = ([block for block, layer in blocks if layer in kind] for kind in (*kinds, recurrent))
        row: Array = np.zeros((1, division.width if division else self._model.width), np.float32)
        self.run(first, row, [self._passing], [SAMPLE_POSITION], None)
        sample = self._context.read_sequence(self._passing).tobytes()
        self.forget(self._passing)
        return SequenceFormat(sample, self._passing, caches, states)

    @cached_property
    def widths(self) -> dict[int, int]:
        """The bytes of a position, by block. Raises EngineFailed."""
        return self.format.widths | (self.windows.widths if self.windows else {})

    def blocks_of(self, layers: LayerRange) -> dict[int, int]:
        """The blocks that hold some of ``layers``, each with its index in ``layers``."""
        numbers = enumerate(self._blocks, self.layers.start)
        return {block: layer - layers.start for layer, block in numbers if layer in layers}

    def snapshots(self, sequence: int) -> dict[int, Bytes]:
        """The present recurrent states, by block."""
        form = self.format
        self._context.share(sequence, self._passing, 0, 0)
        data = self._context.read_sequence(self._passing)
        self._context.forget(self._passing)
        return form.snapshots(data)

    def read(self, sequence: int, start: int, end: int) -> dict[int, Array]:
        """The planes of positions ``[start, end)``, by block. Layers whose window has dropped some of them have none."""
        return self._read_pool(sequence, start, end) | (self.windows.read(sequence, start, end) if self.windows else {})

    def _read_pool(self, sequence: int, start: int, end: int) -> dict[int, Array]:
        form = self.format
        self._context.share(sequence, self._passing, start, end)
        self._context.share(GONE, self._passing, 0, 0)  # leaves the recurrent state behind
        data = self._context.read_sequence(self._passing)
        self._context.forget(self._passing)
        if (found := form.split(data, start, end - start)) is not None:
            return found
        if end - start == 1:
            raise EngineFailed(f"llama.cpp has no keys for position {start}")
        # The library leaves out what lies beyond a sliding window, counted from the last position that it is asked for.
        middle = (start + end) // 2
        early, late = self._read_pool(sequence, start, middle), self._read_pool(sequence, middle, end)
        return {block: np.concatenate([early[block], late[block]]) for block in early}

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        """Append positions to a sequence that will grow to ``end``. Raises Busy."""
        blocks = self.blocks_of(layers).items()
        planes, snapshots = {b: rows.planes[i] for b, i in blocks}, {b: rows.snapshots[i] for b, i in blocks}
        data, coming = self.format.join(rows.start, rows.n, planes, snapshots), end - rows.start
        if not self._context.write_sequence(self._passing, data):
            self._context.forget(self._passing)
            self.pool.make_room(coming)
            if not self._context.write_sequence(self._passing, data):
                raise Busy("full: no room for the keys and values of a copy")
        self._context.share(self._passing, sequence, 0)
        self._context.forget(self._passing)
        self.pool.added([sequence] * rows.n)
        if self.windows:
            self.windows.write(sequence, rows.start, rows.n, planes)

    def _new_context(self, cells: int) -> Context:
        context = Context(
            self._model,
            cells=cells,
            sessions=1 if self._own_caches else self._settings.sequences,
            rows=min(self._most_rows, cells),
            outputs=min(self._most_outputs, cells),
            threads=self._threads,
            backend=self._settings.backend,
            kv_type=self._settings.kv_type,
            windows=self.windows,
        )
        context.use_kernels(self._own)
        return context


def _is_stored(folder: Path, layers: LayerRange) -> bool:
    """False if the model was removed, and is served from memory."""
    try:
        tensors_of(folder, layers)
    except MeshdError:
        return False
    return True


class Segments:
    """The segments between ``edges``, in order. A segment is split when another node's new range makes sessions start inside
    it."""

    def __init__(
        self, folder: Path, edges: Sequence[int], settings: SegmentSettings, progress: Callable[[float], None]
    ) -> None:
        self._folder, self._settings = folder, settings
        remove_slices(folder)

        def report(layers: LayerRange, part: float) -> None:
            progress((layers.start - edges[0] + part * len(layers)) / (edges[-1] - edges[0]))

        parts = [LayerRange(start, end) for start, end in pairwise(edges)]
        if settings.gpus:
            settings.gpus.segments = dict.fromkeys(parts)
        self._next_look = 0.0
        self._all = [Segment(folder, layers, settings, partial(report, layers)) for layers in parts]
        self._tried = set(edges)
        self.entered = edges[0]  # where a session last began within the layers

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._all)

    @property
    def first(self) -> Segment:
        return self._all[0]

    def of(self, layers: LayerRange) -> list[Segment]:
        """Those that have some of ``layers``."""
        return [segment for segment in self._all if segment.layers.overlaps(layers)]

    def forget(self, sequence: int, start: int = 0) -> None:
        """Drop a sequence's tokens from ``start`` on."""
        for segment in self._all:
            segment.forget(sequence, start)

    def limit(self, most_cells: int) -> None:
        """Set the size that no pool may grow beyond."""
        self._settings = replace(self._settings, most_cells=most_cells)
        for segment in self._all:
            segment.pool.most_cells = most_cells

    def regain_gpus(self) -> None:
        """Call it while no session runs."""
        if self._settings.gpus and time.monotonic() >= self._next_look:
            for segment in self._all:
                with suppress(Busy):  # tried again at the next look
                    segment.regain_gpus()
            self._settings.gpus.describe()
            self._next_look = time.monotonic() + REPLACING_S

    def cut(self, layer: int) -> bool:
        """Load the segment that has ``layer`` inside it again as two. True: all sessions' keys and values are lost."""
        if layer in self._tried or len(self._all) >= MOST_SEGMENTS:
            return False
        self._tried.add(layer)
        index, old = next((index, each.layers) for index, each in enumerate(self._all) if layer in each.layers)
        if not _is_stored(self._folder, old):
            return False
        self._all.pop(index).close()  # first, so that no weight is in memory twice
        halves = LayerRange(old.start, layer), LayerRange(layer, old.end)
        if gpus := self._settings.gpus:
            del gpus.segments[old]
            gpus.segments |= dict.fromkeys(halves)
        self._all[index:index] = [Segment(self._folder, half, self._settings) for half in halves]
        return True
