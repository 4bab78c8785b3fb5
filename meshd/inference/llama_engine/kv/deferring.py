"""The KV cache implementation for models with recurrent layers, used when meshd runs the compute graph itself."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import Array, CpuBackend, GgmlTensor
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.graph.recurrences import Recurrence, state_writes
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.graph.state_cells import StateCells, has_known_moves
from meshd.inference.llama_engine.kv.recurrent import RecurrentKv
from meshd.inference.llama_engine.kv.updates import DeferredUpdates, UpdateRule, Updates
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.models.gguf.architectures import attention_layers
from meshd.vocabulary import LayerRange

# A layer's snapshot begins with the cache of its convolution. The caches with these name prefixes follow, in this order.
_LATER_CACHES: Final = (b"cache_ple", b"cache_s")


class StatesRefused(Exception):
    """Raised if a model's graph moves its recurrent states in a way that meshd does not know."""


class DeferringKv(RecurrentKv):
    """A KV cache that can postpone updating its recurrent states until draft tokens are verified (`updates.py`).

    A pass may request that (`Pass.undoable`) only if ``defers`` is true. The model must use supported recurrent
    operators and have an attention layer. Without one, llama.cpp demands that each pass continue exactly where the last
    one ended. Raises StatesRefused.
    """

    skips_layers = True

    def __init__(
        self, blocks: SegmentBlocks, weights: SegmentWeights, settings: SegmentSettings, backend: CpuBackend
    ) -> None:
        super().__init__(blocks, weights, settings)
        self._updates = DeferredUpdates(backend, settings.kernels)
        self._knows_updates = True
        for rows in (2, 1):
            graph = self.pool.context.record([0] * rows)
            if not has_known_moves(graph):
                self.close()
                raise StatesRefused
            self._knows_updates = self._knows_updates and bool(state_writes(graph))

    @property
    def defers(self) -> bool:
        return self._knows_updates and bool(attention_layers(self._settings.metadata))

    @property
    def deferred_bytes(self) -> int:
        return sum(updates.nbytes for updates in self._updates.by_sequence.values())

    def deferred(self, sequence: int | None) -> Updates | None:
        """Return the recurrent state updates not yet applied to a sequence, or None. Their tokens can still be rolled back."""
        return None if sequence is None else self._updates.by_sequence.get(sequence)

    def undo(self, sequence: int, start: int) -> None:
        """Drop a sequence's tokens from position ``start`` onwards. Their state updates must all still be deferred."""
        updates = self._updates.by_sequence[sequence]
        self._updates.by_sequence[sequence] = updates.between(updates.start, start).copy()
        self.pool.undo(sequence, start)

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        with self._updates.passing(what):
            return super().run(what, part, rows, wanted)

    def share(self, source: int, sequence: int, tokens: int) -> None:
        super().share(source, sequence, tokens)
        if updates := self.deferred(source):
            self._updates.by_sequence[sequence] = updates

    def forget(self, sequence: int, start: int = 0) -> None:
        self._updates.by_sequence.pop(sequence, None)
        super().forget(sequence, start)

    def snapshots(self, sequence: int, position: int, holder: int, /) -> dict[int, Bytes]:
        found = super().snapshots(sequence, position, holder)
        updates = self.deferred(holder) or Updates(position, position)
        due = updates.between(updates.start, position).inputs
        for recurrence, inputs in due.items():
            cell = np.frombuffer(found[recurrence.block], np.float32)[_offset_in_snapshot(recurrence, due) :]
            recurrence.advance(cell[recurrence.part], inputs)
        return found

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        super().write(sequence, layers, rows, end)
        self._updates.by_sequence.pop(sequence, None)

    def _rules(self, what: Pass, graph: Mapping[int, GgmlTensor], /) -> list[NodeRule]:
        cells = StateCells(graph)
        return [
            cells,
            UpdateRule(self._updates, cells, graph, defers=bool(what.undoable)),
            *super()._rules(what, graph),
        ]


def _offset_in_snapshot(recurrence: Recurrence, recurrences: Iterable[Recurrence]) -> int:
    """Return the number of values that precede an operator's cache in its layer's snapshot."""

    def rank(each: Recurrence) -> int:
        return next((place for place, name in enumerate(_LATER_CACHES) if each.cache.startswith(name)), -1)

    earlier = (each for each in recurrences if each.block == recurrence.block and rank(each) < rank(recurrence))
    return sum({each.cache: each.cell_size for each in earlier}.values())
