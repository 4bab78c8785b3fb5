"""Deferred recurrent state updates for models whose context holds one session (GLM-5.3-Flash, Qwen3.8-Flash).

While updates are deferred, llama.cpp labels a session's recurrent state with the position of its last token, although
the state is older. llama.cpp refuses to remove any token up to that position. A rollback therefore saves the state,
corrects its position, and restores it, which copies the state twice and computes nothing. The module is single-threaded.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.kv.cell_pool import CellPool, PoolShape
from meshd.inference.llama_engine.kv.deferring import DeferringKv
from meshd.inference.llama_engine.kv.inferred_format import WholeFormat
from meshd.inference.llama_engine.kv.swapped import SwappedKv
from meshd.inference.llama_engine.kv.swapping_pool import SwappingPool
from meshd.inference.llama_engine.library import Context


class _RelabellingPool(SwappingPool):
    """A swapping pool that corrects the position of a recurrent state before it rolls back to that state."""

    def __init__(
        self,
        new_context: Callable[[int], Context],
        shape: PoolShape,
        most_cells: int,
        folder: Path,
        form: Callable[[], WholeFormat | None],
    ) -> None:
        super().__init__(new_context, shape, most_cells, folder)
        self._form = form

    def resume(self, checkpoint: int, sequence: int) -> None:
        if sequence in self._tokens:
            self._relabel(self._partial[checkpoint], self._tokens[sequence])
        super().resume(checkpoint, sequence)

    def undo(self, sequence: int, start: int) -> None:
        state = self._loaded(sequence).save(partly=True)
        self._relabel(state, start)
        self._loaded(sequence).roll_back(state, start)
        self._saved.pop(sequence, None)
        self._tokens[sequence] = start

    def _relabel(self, state: Array, tokens: int) -> None:
        if (form := self._form()) is not None:  # Otherwise no update has been deferred.
            form.set_end(state, tokens)


class DeferringSwappedKv(DeferringKv, SwappedKv):
    """A `SwappedKv` that can postpone updating its recurrent states. Raises StatesRefused."""

    skips_layers = False

    @property
    def defers(self) -> bool:
        return super().defers and self._known_format() is not None

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        # The updates are applied to one context at a time, so such sessions do not decode in lockstep.
        if len(set(what.sequences)) > 1 and (what.undoable or any(map(self.deferred, what.sequences))):
            return self._run_in_turns(what, part, rows, wanted)
        return super().run(what, part, rows, wanted)

    def undo(self, sequence: int, start: int) -> None:
        self._note_ids(sequence, start, ())
        super().undo(sequence, start)

    def _park(self, sequence: int) -> None:
        super()._park(sequence)
        self._updates.by_sequence.pop(sequence, None)  # The parked snapshots include them.

    def _new_pool(self) -> CellPool:
        settings = self._settings
        shape = self._pool_shape()
        return _RelabellingPool(self._new_context, shape, settings.most_cells, settings.folder, self._known_format)

    def _known_format(self) -> WholeFormat | None:
        try:
            return self._whole_format
        except EngineFailed:  # `calibration.py` warns about the unknown format.
            return None
