"""The KV cache implementation for models whose sequences cannot share a prefix in llama.cpp (`Survey.own_caches`)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.graph.cell_lists import CellLists, can_take_list
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kv.pool import Pool, PoolShape
from meshd.inference.llama_engine.kv.recurrent import RecurrentKv
from meshd.inference.llama_engine.kv.swapping_pool import SwappingPool
from meshd.inference.llama_engine.library import Context
from meshd.models.gguf.architectures import WINDOW_KEY


class SwappedKv(RecurrentKv):
    """A KV cache that swaps one sequence at a time into the context. It does not support KV replication."""

    pool: SwappingPool

    def _new_pool(self, shape: PoolShape) -> Pool:
        settings = self._settings
        name = settings.metadata["general.architecture"]
        # The window size comes from the metadata, because llama.cpp does not report it for these models.
        span = settings.metadata.get(f"{name}.{WINDOW_KEY}", 0)
        shape = replace(shape, attention_span=span, recurrent=True)
        return SwappingPool(self._new_context, shape, settings.most_cells, settings.folder)

    def _context_maker(self, cells: int) -> partial[Context]:
        return partial(super()._context_maker(cells), sessions=1)

    def _attention_rule(self) -> NodeRule:
        return CellLists(can_take_list)

    def _select(self, what: Pass) -> Pass:
        return replace(what, sequences=self.pool.select(what.sequences))

    def _saved_caches(self) -> list[set[int]]:
        raise EngineFailed("llama.cpp cannot take its cache apart")
