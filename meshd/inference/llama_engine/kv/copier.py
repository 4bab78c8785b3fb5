"""Exports and imports session state for KV replication (`worker/kv/replication.py`).

Each position is stored as its keys followed by its values, in the stage's `KvType`. Boundary log rows and recurrent
states are float32.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.arithmetic import name_of
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.kv.memory import KvMemory
from meshd.inference.llama_engine.kv.states import LlamaState, RecurrentState
from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.inference.llama_engine.library import VERSION
from meshd.inference.worker.copying_stage import MAX_REPLICATED_ROW_BYTES, Bytes, StateRows
from meshd.vocabulary import LayerRange


class LlamaCopier:
    """Exports and imports one stage's KV cache. `worker.copying_stage.CopyingStage` documents the methods.

    ``deviation`` is `Deviation.state`, which is empty if the cache means the same as with the pinned library.
    """

    def __init__(self, memory: KvMemory, kv_type: KvType, deviation: str) -> None:
        self._library = name_of(deviation) if deviation else VERSION
        self._kv_type = kv_type
        self._memory = memory
        self._plan = memory.plan
        self._segments = memory.segments

    @property
    def obstacle(self) -> str:
        """The reason why the KV cache cannot be replicated, or "" if it can."""
        if not supports(Feature.REPLICATION):
            return "this llama.cpp saves its state in an unknown format"
        try:
            self.sizes(self._plan.layers)
        except EngineFailed as error:
            return error.message
        return ""

    @property
    def layout(self) -> str:
        """The name of the KV replication format, or "" if the cache cannot be replicated."""
        if self.obstacle:
            return ""
        # Recurrent models use a new revision, because older nodes expect recurrent states inside the KV chunks.
        revision = 2 if self._plan.recurrent else 1
        return f"llama.cpp {self._library} {revision}{self._kv_type.layout_suffix}"

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        return [segment.kv.sizes(block) for segment in self._segments for block in segment.blocks.of(layers)]

    def is_finite(self, rows: StateRows) -> bool:
        buffers: list[Bytes] = [rows.log, *rows.snapshots]
        singles = (np.frombuffer(values, np.float32) for values in buffers)
        return self._kv_type.is_finite(rows.planes) and all(np.isfinite(values).all() for values in singles)

    def read_rows(self, state: LlamaState, part: LayerRange, start: int, end: int) -> StateRows:
        assert state.sequence is not None, "only a session with rows is read"  # noqa: S101  # `PieceFormat.export` checks this.
        end = state.piece_end(part, start, end)
        planes = []
        for segment in self._segments.of(part):
            by_block = segment.kv.read(state.sequence, start, end)
            planes += [memoryview(by_block.get(block, b"")) for block in segment.blocks.of(part)]
        is_logged = part.end == state.layers.end and self._plan.row_bytes <= MAX_REPLICATED_ROW_BYTES
        log = state.log.read(start, end) if is_logged else None
        return StateRows(start, end - start, planes, memoryview(b"" if log is None else log.tobytes()))

    def snapshots(self, state: RecurrentState, position: int) -> list[Bytes]:
        sequence = state.own_sequence()
        holder = state.sequence_at(position)
        found = [
            (segment, segment.kv.snapshots(sequence, position, holder)) for segment in self._segments.of(state.layers)
        ]
        return [states.get(block, b"") for segment, states in found for block in segment.blocks.of(state.layers)]

    def write_rows(self, state: LlamaState, parts: Iterable[StateRows], end: int) -> None:
        sequence = state.own_sequence()
        start = state.have
        try:
            for rows in parts:
                state.before_piece()
                for segment in self._segments.of(state.layers):
                    segment.kv.write(sequence, state.layers, rows, end)
                if rows.log:
                    state.log.write(rows.start, np.frombuffer(rows.log, np.float32).reshape(rows.n, -1))
                else:
                    state.log.truncate(rows.start)
            state.restored(end)
        except BaseException:
            state.roll_back(start)
            raise
