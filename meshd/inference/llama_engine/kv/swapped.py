"""The KV cache implementation for models whose sequences cannot share a prefix in llama.cpp (`Survey.own_caches`)."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial

import numpy as np

from meshd.errors import Busy, EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.graph.cell_lists import CellLists, can_take_list
from meshd.inference.llama_engine.graph.lockstep import Lockstep
from meshd.inference.llama_engine.graph.matmul import MAX_DECODE_ROWS
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass, joined_outputs
from meshd.inference.llama_engine.graph.program import Program
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS, CellPool, PoolShape
from meshd.inference.llama_engine.kv.inferred_format import WholeFormat, ids_to_planes
from meshd.inference.llama_engine.kv.parked_sessions import CHUNK_TOKENS, ParkedSession, ParkedSessions
from meshd.inference.llama_engine.kv.recurrent import RecurrentKv
from meshd.inference.llama_engine.kv.session_context import ONLY_SEQUENCE
from meshd.inference.llama_engine.kv.state_fields import SAMPLE_IDS, SAMPLE_POSITIONS, StateSample, infer_fields
from meshd.inference.llama_engine.kv.swapping_pool import SwappingPool
from meshd.inference.llama_engine.library import Context
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_pool import BlockPool, Heads
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.models.gguf.architectures import WINDOW_KEY, architecture_of
from meshd.vocabulary import LayerRange


class SwappedKv(RecurrentKv):
    """A KV cache that swaps one sequence at a time into the context.

    With meshd's kernels and weights in memory, concurrent sessions decode in contexts of their own. A pass may then
    have one row for each of several sessions, provided that the kernels cover the whole model.
    """

    pool: SwappingPool

    def __init__(self, blocks: SegmentBlocks, weights: SegmentWeights, settings: SegmentSettings) -> None:
        super().__init__(blocks, weights, settings)
        self._ids: dict[int, array[int]] = {}  # Each sequence's token ids are kept for export. Unknown ones are 0.
        backend = settings.backend
        self._lockstep = Lockstep(backend) if backend and settings.kernels and not settings.disk else None

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        if self._lockstep and len(set(what.sequences)) > 1:
            return self._run_batch(self._lockstep, what, part, rows, wanted)
        if len(rows) > MAX_DECODE_ROWS and not what.dry:  # A prefill stalls the other sessions anyway.
            for chat in self._settings.cached()[1:]:
                if not self.pool.parked_as(chat) and self.store:
                    self._park(chat)
        sequence = what.sequences[0]
        is_concurrent = self._lockstep and len(rows) <= MAX_DECODE_ROWS and self.pool.is_contended(sequence)
        if is_concurrent and self.pool.provide_decode_context(sequence, len(rows), self._new_decode_context):
            return self._begin_decode(what, part, wanted).run(rows)
        self._note_ids(sequence, what.positions[0], what.tokens or [0] * len(rows))
        return super().run(what, part, rows, wanted)

    def _run_batch(self, lockstep: Lockstep, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        """Run a pass in which each row belongs to a different session."""
        if not all(self.pool.provide_decode_context(each, 1, self._new_decode_context) for each in what.sequences):
            return self._run_in_turns(what, part, rows, wanted)
        passes = enumerate(_single_row_passes(what))
        programs = [self._begin_decode(replace(own, matmul=lockstep), part, [wanted[row]]) for row, own in passes]
        return lockstep.run(programs, np.split(rows, len(rows)), partial(self._weights.rules, what))

    def _run_in_turns(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        """Run each row in a pass of its own."""
        passes = enumerate(_single_row_passes(what))
        return joined_outputs(self.run(own, part, rows[row : row + 1], [wanted[row]]) for row, own in passes)

    def _begin_decode(self, what: Pass, part: GraphPart, wanted: list[bool]) -> Program:
        """Append a session's tokens in its decode context, and return the program that computes them."""
        n = len(wanted)
        context = self.pool.select_decode_context(what.sequences[0], n)
        self._note_ids(what.sequences[0], what.positions[0], what.tokens or [0] * n)
        self.pool.added(what.sequences)
        return context.program(replace(what, sequences=[ONLY_SEQUENCE] * n), part, wanted)

    def _new_decode_context(self, cells: int) -> Context:
        return self._context_maker(cells)(self.pool.context.model, rows=PASS_ROWS)

    def close(self) -> None:
        if self._lockstep:
            self._lockstep.close()
        self.pool.close_decode_contexts()
        super().close()

    def share(self, source: int, sequence: int, tokens: int) -> None:
        super().share(source, sequence, tokens)
        self._note_ids(sequence, 0, self._ids.get(source, ()))

    def forget(self, sequence: int, start: int = 0) -> None:
        self._note_ids(sequence, start, ())
        super().forget(sequence, start)

    def _note_ids(self, sequence: int, start: int, ids: Sequence[int]) -> None:
        """Replace a sequence's token ids from position ``start`` onwards."""
        self._ids.setdefault(sequence, array("i"))[start:] = array("i", ids)

    @property
    def _window(self) -> int:
        """The sliding window size, or 0. It comes from the metadata, because llama.cpp does not report it."""
        metadata = self._settings.metadata
        return int(metadata.get(f"{metadata['general.architecture']}.{WINDOW_KEY}", 0))

    def _new_pool(self) -> CellPool:
        settings = self._settings
        return SwappingPool(self._new_context, self._pool_shape(), settings.most_cells, settings.folder)

    def _pool_shape(self) -> PoolShape:
        return replace(super()._pool_shape(), attention_span=self._window)

    def _context_maker(self, cells: int) -> partial[Context]:
        return partial(super()._context_maker(cells), sessions=1)

    def _attention_rules(self) -> list[NodeRule]:
        # The context holds one session, so llama.cpp's top-k always sees the same layout.
        return [CellLists(can_take_list)]

    def _select(self, what: Pass) -> Pass:
        return replace(what, sequences=self.pool.select(what.sequences))

    # --- KV replication ---

    def sizes(self, block: int) -> tuple[int, int]:
        return self._whole_format.widths[block], self._whole_format.snapshot_bytes[block]

    def read(self, sequence: int, start: int, end: int) -> dict[int, Bytes]:
        if self.pool.parked_as(sequence):
            return self._parked.read(sequence, start, end)
        form = self._prepare_export()
        tokens = self.pool.length_of(sequence)
        data = self.pool.read_rows(sequence, form, form.plane_rows(tokens, start, end))
        planes = form.planes(data, tokens, start, end)
        ids_to_planes(self._ids[sequence][start:end], planes.values())
        return {block: plane.ravel().data for block, plane in planes.items()}

    def snapshots(self, sequence: int, position: int, holder: int, /) -> dict[int, Bytes]:
        self.pool.unpark(sequence)
        form = self._prepare_export()
        tokens = self.pool.length_of(sequence)
        checkpoint = self.pool.partial_state(holder)
        data = self.pool.read_rows(sequence, form, form.snapshot_rows(tokens, position))
        return form.snapshots(data, tokens, position, checkpoint)

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        if rows.start == self.pool.tokens_of(sequence):  # The first chunk continues the tokens that it already has.
            self.pool.unpark(sequence)
            self._park(sequence)
        self._parked.tables.write(sequence, layers.start, rows)
        if rows.start + rows.n == end:
            snapshots = {block: rows.snapshots[index] for block, index in self._blocks.of(layers).items()}
            state, ids = self._parked.assemble(sequence, ParkedSession(end, snapshots))
            self.pool.put(sequence, state, end)
            self._note_ids(sequence, 0, ids)

    # --- Parking ---

    @property
    def store(self) -> BlockStore | None:
        with suppress(EngineFailed):  # `calibration.py` warns about the unknown format.
            if supports(Feature.REPLICATION):
                return BlockStore(dict.fromkeys(self._layers.values(), self._parked.tables.pool))
        return None

    def use_store(self, store: BlockStore) -> None:
        if (pool := store.pool_of(self._layers.values())) is not None:
            self.pool.parked = ParkedSessions(pool, self._layers, self._whole_format)

    @property
    def _parked(self) -> ParkedSessions:
        """The sessions in blocks. Raises EngineFailed if llama.cpp's format is unknown."""
        if self.pool.parked is None:
            form = self._whole_format
            shapes = {layer: (Heads(1, form.widths[block]),) for block, layer in self._layers.items()}
            self.pool.parked = ParkedSessions(BlockPool(shapes), self._layers, form)
        return self.pool.parked

    def _park(self, sequence: int) -> None:
        """Move a sequence that is not parked into blocks. Raises Busy."""
        if not (tokens := self.pool.tokens_of(sequence)):
            return
        parked = self._parked
        try:
            for start in range(0, tokens, CHUNK_TOKENS):
                end = min(tokens, start + CHUNK_TOKENS)
                parked.write(sequence, start, end, self.read(sequence, start, end))
        except Busy:
            parked.forget(sequence)
            raise
        parked.sessions[sequence] = ParkedSession(tokens, self.snapshots(sequence, tokens, sequence))
        self.pool.discard_state(sequence)

    def _prepare_export(self) -> WholeFormat:
        """Return the state format, after finding the caches' buffers again if a resize has replaced a GPU's context."""
        form = self._whole_format
        if not self.pool.context.can_map:
            self._samples(SAMPLE_POSITIONS[0], 0)
        return form

    @cached_property
    def _whole_format(self) -> WholeFormat:
        """The format in which llama.cpp serialises a sequence of this slice. Raises EngineFailed if it is unknown."""
        reads_ids = self._blocks.reads_ids or architecture_of(self._settings.metadata).uncut
        whole, checkpoints = zip(
            *map(self._samples, SAMPLE_POSITIONS, SAMPLE_IDS if reads_ids else (0, 0)), strict=True
        )
        blocks = len(self._blocks.layout.blocks)
        return WholeFormat(
            infer_fields(whole, blocks),
            infer_fields(checkpoints, blocks),
            self._settings.kv_type,
            window=self._window,
            blocks=blocks,
            vocabulary=self.pool.context.model.vocabulary,
        )

    def _samples(self, positions: range, token: int) -> list[StateSample]:
        """Return the whole and the partial state of a sequence that has ``token`` at ``positions``."""
        with self._sample_sequence(positions, token) as sequence:
            return [StateSample(self.pool.context.map_sequence(sequence, partly=partly)) for partly in (False, True)]


def _single_row_passes(what: Pass) -> list[Pass]:
    """Split a pass in which each row belongs to a different session."""
    rotary = np.frombuffer(what.rotary, np.int32).reshape(-1, len(what.sequences))
    return [
        Pass(
            sequences=[sequence],
            positions=[what.positions[row]],
            tokens=what.tokens[row : row + 1],
            rotary=rotary[:, row].tobytes(),
            undoable={sequence: what.undoable[sequence]} if sequence in what.undoable else {},
        )
        for row, sequence in enumerate(what.sequences)
    ]
