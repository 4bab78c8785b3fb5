"""The basic KV cache implementation, which the other `SegmentKv` implementations extend."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import ClassVar, cast

import numpy as np

from meshd.errors import Busy, EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.identity import unpinned_identity
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.graph.cache_access import UnsupportedAccess
from meshd.inference.llama_engine.graph.cell_lists import CellLists, lacks_cell_list
from meshd.inference.llama_engine.graph.nodes import block_of
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.graph.top_k import StableTopK
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS, CellPool, PoolShape
from meshd.inference.llama_engine.kv.inferred_format import RangeFormat
from meshd.inference.llama_engine.kv.interface import SegmentKv
from meshd.inference.llama_engine.kv.paged_pool import PagedPool, PagedShape
from meshd.inference.llama_engine.kv.parking_pool import ParkingPool, StateLayout
from meshd.inference.llama_engine.kv.state_fields import SAMPLE_POSITIONS, StateSample, infer_fields, require
from meshd.inference.llama_engine.kv.state_format import SAMPLE_POSITION, SequenceFormat
from meshd.inference.llama_engine.library import Context
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.models.gguf.architectures import (
    attention_layers,
    attention_span,
    cached_values,
    division_of,
    quirks_of,
    recurrent_layers,
    windowed_layers,
)
from meshd.vocabulary import LayerRange


class PlainKv(SegmentKv):
    """A KV cache in meshd's blocks, or in llama.cpp's cells if the graph needs those. Raises MemoryError."""

    skips_layers = True
    is_recurrent: ClassVar[bool] = False

    def __init__(self, blocks: SegmentBlocks, weights: SegmentWeights, settings: SegmentSettings) -> None:
        self._blocks = blocks
        self._weights = weights
        self._settings = settings
        self._threads = settings.threads
        self._most_rows = weights.pass_rows
        self._most_outputs = weights.most_outputs
        self._passing = settings.sequences - 1  # KV data is imported and exported through this scratch sequence.
        layers = blocks.layers
        self._layers = {block: layers.start + index for block, index in blocks.of(layers).items()}
        self.pool = self._new_pool()

    def _pool_shape(self) -> PoolShape:
        settings = self._settings
        return PoolShape(
            cell_bytes=settings.kv_type.bytes_of(max(1, cached_values(settings.metadata, self._blocks.layout.blocks))),
            passing=self._passing,
            attention_span=attention_span(settings.metadata),
            recurrent=self.is_recurrent,
            cached=settings.cached,
            before_growth=settings.before_growth,
            on_move=settings.on_move,
            after_resize=settings.after_resize,
            fitting_cells=self._weights.fitting_cells,
            first_cells=self._weights.first_cells,
        )

    def _paged_pool(self) -> PagedPool | None:
        """Return a paged cache, or None if the settings or the model's graph rule one out."""
        settings = self._settings
        shape = PagedShape(
            layers=self._layers,
            passing=self._passing,
            recurrent=self.is_recurrent,
            window=settings.window,
            prunes_rows=quirks_of(settings.metadata).prunes_rows,
            before_growth=settings.before_growth,
        )
        with suppress(UnsupportedAccess):  # `calibration.py` warns about the fallback.
            return PagedPool(self._new_context, shape) if settings.may_page else None
        return None

    @property
    def deferred_bytes(self) -> int:
        return 0

    def fit_pass(self, rows: int, outputs: int) -> None:
        if rows <= self.pool.context.rows and outputs <= self.pool.context.outputs:
            return
        self._most_rows = max(self._most_rows, rows + -rows % PASS_ROWS)
        if self._most_outputs:
            self._most_outputs = max(self._most_outputs, outputs)
        self.pool.renew(self._most_rows)
        if rows > self.pool.context.rows or outputs > self.pool.context.outputs:
            raise Busy(f"full: no memory for a pass of {rows} rows")

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        self.pool.begin(what, wanted)
        selected = self._select(what)
        try:
            out = self.pool.context.run(selected, part, rows, wanted)
            if out is None:
                self.pool.make_space(len(rows))
                out = self.pool.context.run(self._select(what), part, rows, wanted)
        finally:  # Even a failed pass may have allocated cells, which `forget` must be able to free.
            self.pool.added(what.sequences)
        if out is None:
            raise Busy("full: no memory for the KV cache of more tokens")
        return out

    def share(self, source: int, sequence: int, tokens: int) -> None:
        self.pool.share(source, sequence, tokens)

    def forget(self, sequence: int, start: int = 0) -> None:
        self.pool.forget(sequence, start)

    def use_threads(self, threads: int) -> None:
        self._threads = threads
        self.pool.context.use_threads(threads)

    def close(self) -> None:
        self.pool.context.close()

    def _new_context(self, cells: int) -> Context:
        return self._weights.new_context(cells, self._context_maker(cells))

    # --- Hooks that subclasses override ---

    def _new_pool(self) -> PagedPool | CellPool:
        settings = self._settings
        return self._paged_pool() or ParkingPool(
            self._new_context,
            self._pool_shape(),
            settings.most_cells,
            settings.folder,
            layers=self._layers,
            layout=lambda: self._format,
        )

    def _context_maker(self, cells: int) -> partial[Context]:
        """Return a factory that takes a model and makes a llama.cpp context with ``cells`` KV cells."""
        return partial(
            Context,
            cells=cells,
            sessions=self._settings.sequences,
            rows=min(self._most_rows, cells),
            outputs=min(self._most_outputs, cells),
            threads=self._threads,
            backend=self._settings.backend,
            kv_type=self._settings.kv_type.ggml_type,
            rules=self._rules,
        )

    def _rules(self, what: Pass, _graph: Mapping[int, GgmlTensor], /) -> list[NodeRule]:
        """Create the rules that override how individual graph nodes are computed in this forward pass."""
        return [*self._weights.rules(what), *self._attention_rules()]

    def _attention_rules(self) -> list[NodeRule]:
        """Return the graph rules for attention operations that meshd's kernels do not compute."""
        return [CellLists(lacks_cell_list), StableTopK()]

    def _select(self, what: Pass) -> Pass:
        """Load a pass's sequences into the context, and return the pass with the context's sequence ids."""
        return what

    def _saved_caches(self) -> list[set[int]]:
        """Return the layers of each cache in a serialised sequence: full attention first, then sliding window."""
        attending = set(attention_layers(self._settings.metadata))
        windowed = set(windowed_layers(self._settings.metadata))
        if windowed:
            return [attending - windowed, windowed]
        return [attending] if attending else []

    # --- KV replication ---

    @property
    def store(self) -> BlockStore | None:
        return self._in_blocks.store

    def use_store(self, store: BlockStore) -> None:
        self._in_blocks.use_store(store)

    def sizes(self, block: int) -> tuple[int, int]:
        return self._format.widths.get(block, 0), self._format.snapshot_bytes.get(block, 0)

    def read(self, sequence: int, start: int, end: int) -> Mapping[int, Bytes]:
        return self._in_blocks.read(sequence, start, end)

    def snapshots(self, _sequence: int, _position: int, _holder: int, /) -> dict[int, Bytes]:
        return {}

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        self._in_blocks.write(sequence, layers.start, rows)
        if self.is_recurrent and rows.start + rows.n == end:
            snapshots = {block: rows.snapshots[index] for block, index in self._blocks.of(layers).items()}
            self._in_blocks.write_state(sequence, self._format.join(end - 1, 1, {}, snapshots))

    @property
    def _in_blocks(self) -> PagedPool | ParkingPool:
        """The pool that `_new_pool` has returned. A subclass with another pool overrides the methods that use it."""
        return cast(PagedPool | ParkingPool, self.pool)

    @cached_property
    def _format(self) -> StateLayout:
        """The format in which llama.cpp serialises a sequence of this slice. Raises EngineFailed if it is unknown."""
        try:
            return self._common_format
        except EngineFailed:
            samples = []
            for positions in SAMPLE_POSITIONS:
                with self._sample_sequence(positions) as sequence:
                    samples.append(StateSample(self.pool.context.map_sequence(sequence)))
            return RangeFormat(infer_fields(samples, len(self._blocks.layout.blocks)), self._settings.kv_type)

    @contextmanager
    def _sample_sequence(self, positions: range, token: int = 0) -> Iterator[int]:
        """Create a temporary sequence with ``token`` at ``positions``, and yield its id for `Context.map_sequence`."""
        require(supports(Feature.BUFFER_HOOKS))
        n = len(positions)
        layers = self._blocks.layers
        what = Pass(
            sequences=[self._passing] * n, positions=list(positions), tokens=[token] * n, dry=True, maps_state=True
        )
        part = self._blocks.part(layers.start, layers.end, skips=False, stops=False)
        self.fit_pass(n, n)
        try:
            self.run(what, part, self._zero_rows(n), [True] * n)
            yield self._select(what).sequences[0]
        finally:
            self.forget(self._passing)

    def _zero_rows(self, n: int) -> Array:
        division = division_of(self._settings.metadata)
        return np.zeros((n, division.width if division else self.pool.context.model.width), np.float32)

    @cached_property
    def _common_format(self) -> SequenceFormat:
        """The format of a cache with only keys, values and recurrent states. Raises EngineFailed for any other."""
        caches = [self._blocks.like(layers) for layers in self._saved_caches()]
        states = self._blocks.like(recurrent_layers(self._settings.metadata))
        form = SequenceFormat(self._sample(), self._passing, caches, states)
        # Another library may save the layers in another order, which their sizes would not reveal.
        if unpinned_identity() and supports(Feature.BUFFER_HOOKS):
            with self._sample_sequence(range(1)) as sequence:
                tensors = dict.fromkeys(self.pool.context.map_sequence(sequence).tensors.tolist())
                require([block_of(GgmlTensor.from_address(each).whole(), -1) for each in tensors] == form.blocks)
        return form

    def _sample(self) -> bytes:
        """Return a serialised one-token sequence, computing as few layers as possible to produce it."""
        layers = self._blocks.layers
        division = division_of(self._settings.metadata)
        end = layers.end if division else layers.start + 1
        what = Pass(sequences=[self._passing], positions=[SAMPLE_POSITION], dry=True)
        part = self._blocks.part(layers.start, end, skips=self.skips_layers, stops=self._weights.can_stop_at(end))
        self.run(what, part, self._zero_rows(1), [end == layers.end])
        sample: bytes = self.pool.context.read_sequence(self._passing).tobytes()
        self.forget(self._passing)
        return sample
