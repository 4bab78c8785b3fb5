"""The KV cache implementation for models with sliding-window attention."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.graph.known_nodes import is_known
from meshd.inference.llama_engine.kv.plain import PlainKv
from meshd.inference.llama_engine.kv.pool import Pool, PoolShape
from meshd.inference.llama_engine.kv.window_cache import WindowCache
from meshd.inference.llama_engine.library import Context
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.inference.worker.copying_stage import StateRows
from meshd.models.gguf.architectures import WINDOW_KEY, quirks_of, windowed_layers
from meshd.vocabulary import LayerRange


class WindowsRefused(Exception):
    """Raised if a model's graph is incompatible with meshd's sliding-window cache."""


def with_shortest_window(piece: GgufSlice) -> GgufSlice:
    """Return a copy of the model description ``piece`` whose sliding window is one token long.

    llama.cpp's own sliding-window cache then takes almost no memory.
    """
    _, name = piece.metadata["general.architecture"]
    return replace(piece, metadata={**piece.metadata, f"{name}.{WINDOW_KEY}": ("UINT32", 1)})


class WindowedKv(PlainKv):
    """A KV cache that stores sliding-window layers in ``cache`` and all other layers in the pool.

    ``weights`` must be loaded from a slice returned by `with_shortest_window`. Raises WindowsRefused.
    """

    def __init__(self, blocks: SegmentBlocks, weights: SegmentWeights, settings: SegmentSettings) -> None:
        self.cache = WindowCache(settings.window, settings.kv_type, settings.before_growth)
        self._windowed = windowed_layers(settings.metadata)
        super().__init__(blocks, weights, settings)
        if not self._take_over():
            self.close()
            raise WindowsRefused
        self._widths = self.cache.widths

    def share(self, source: int, sequence: int, tokens: int) -> None:
        super().share(source, sequence, tokens)
        self.cache.share(source, sequence, tokens)

    def forget(self, sequence: int, start: int = 0) -> None:
        super().forget(sequence, start)
        self.cache.forget(sequence, start)

    def sizes(self, block: int) -> tuple[int, int]:
        return (self._widths[block], 0) if block in self._widths else super().sizes(block)

    def read(self, sequence: int, start: int, end: int) -> dict[int, Array]:
        return super().read(sequence, start, end) | self.cache.read(sequence, start, end)

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        super().write(sequence, layers, rows, end)
        planes = {block: rows.planes[index] for block, index in self._blocks.of(layers).items()}
        self.cache.write(sequence, rows.start, rows.n, planes)

    def _take_over(self) -> bool:
        """Replace llama.cpp's sliding-window cache with meshd's, and return whether that succeeded."""
        context = self.pool.context
        blocks = self._blocks.like(self._windowed)
        prunes = quirks_of(self._settings.metadata).prunes_rows
        if context.model.span != 1 or not self.cache.take_over(context.nodes, blocks, prunes=prunes):
            return False
        accesses = (node for graph in context.sample_graphs() for node in graph.values() if self.cache.uses(node))
        if not all(map(is_known, accesses)):
            return False
        try:
            return bool(self._common_format.widths or self.cache.widths)
        except EngineFailed:
            # llama.cpp ignores this model's window setting, and serialises these layers with the others.
            return False

    def _new_pool(self, shape: PoolShape) -> Pool:
        pooled = [layer for layer in self._blocks.layout.blocks if layer not in self._windowed]
        return super()._new_pool(replace(shape, cell_bytes=self._cell_bytes(pooled), attention_span=0))

    def _context_maker(self, cells: int) -> partial[Context]:
        return partial(super()._context_maker(cells), windows=self.cache)

    def _saved_caches(self) -> list[set[int]]:
        return super()._saved_caches()[:1]
