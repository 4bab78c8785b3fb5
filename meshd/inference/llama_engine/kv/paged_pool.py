"""A segment's paged KV cache, in which attention reads meshd's blocks in place (`graph/paged_attention.py`).

llama.cpp still builds the graphs and stores the recurrent states, but its own KV cache stays empty: each pass gets a
few cells there, which are never written and are freed before the next pass. `parking_pool.py` is the alternative, for graphs
that need llama.cpp's cells. The module is single-threaded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from meshd import system
from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.graph.cache_access import (
    AttentionCache,
    AttentionProbe,
    AttentionWindow,
    UnsupportedAccess,
    attention_caches,
    attention_nodes,
)
from meshd.inference.llama_engine.graph.cell_lists import MASK
from meshd.inference.llama_engine.graph.paged_attention import PagedAttention, SequenceRows
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.kv.cell_pool import KV_CELL_GRANULARITY
from meshd.inference.llama_engine.kv.sequence_tables import SequenceTables, WindowTables
from meshd.inference.llama_engine.library import Context
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_pool import BlockPool, Heads
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.models.sizes.kv_budget import SlidingWindow


@dataclass(frozen=True, slots=True)
class PagedShape:
    """What a paged cache needs to know about its segment.

    ``layers`` maps llama.cpp's block numbers to the model's layers, and lacks placeholder blocks. ``window`` is the
    sliding window whose earlier tokens may be released. ``passing`` is a scratch sequence, and the highest one.
    ``prunes_rows`` allows a second mask, for layers that compute only the output rows. ``before_growth`` is called once
    a pass has allocated blocks, and before it writes them.
    """

    layers: Mapping[int, int]
    passing: int
    recurrent: bool = False
    window: SlidingWindow | None = None
    prunes_rows: bool = False
    before_growth: Callable[[], None] = lambda: None


class PagedPool:
    """Holds the KV cache of a llama.cpp context in blocks. `CellPool` documents the methods that both have.

    ``new_context`` creates a context with a given number of cells. Raises UnsupportedAccess if its graph cannot use
    blocks.
    """

    def __init__(self, new_context: Callable[[int], Context], shape: PagedShape) -> None:
        self._new_context = new_context
        self._shape = shape
        self.context = new_context(KV_CELL_GRANULARITY)
        try:
            caches = _inspect(self.context, prunes_rows=shape.prunes_rows)
        except UnsupportedAccess:
            self.context.close()
            raise
        # A placeholder block gets a negative number, which no layer has.
        layers = {cache.block: shape.layers.get(cache.block, -1 - cache.block) for cache in caches.values()}
        self._windowed = _windowed_layers(caches.values(), layers, shape.window)
        self._attention = PagedAttention(
            caches, layers, BlockStore.of(_shapes(caches.values(), layers), self._windowed)
        )
        self._in_cells: set[int] = set()  # These sequences have cells in llama.cpp's cache.
        self._tables: dict[BlockPool, SequenceTables] = {}
        self.windows: WindowTables | None = None
        self.use_store(self.store)
        self._redirect()

    @property
    def store(self) -> BlockStore:
        return self._attention.store

    def use_store(self, store: BlockStore) -> None:
        """Drop all sequences, and continue with the blocks of ``store``, which must be for the same layers."""
        self._attention.store = store
        self._tables = {pool: SequenceTables(pool) for pool in store.pools.values()}
        if self._shape.window and self._windowed:
            pool = store.pools[min(self._windowed)]
            self.windows = self._tables[pool] = WindowTables(pool, self._shape.window.span)

    def _redirect(self) -> None:
        """Point the context's graphs at the blocks, and release the memory that llama.cpp has cleared for its cache."""
        self.context.redirect(self._attention)
        for cache in map(GgmlTensor.whole, self.context.nodes):
            if cache.name in self._attention.caches:
                system.discard_pages(cache.data, cache.nb[2])

    @property
    def nbytes(self) -> int:
        """The size of the blocks that the sequences hold."""
        return sum(block.nbytes for tables in self._tables.values() for block in tables.blocks)

    # --- passes -------------------------------------------------------------------------------------------------------

    def begin(self, what: Pass, wanted: Sequence[bool]) -> None:
        """Provide the blocks that a pass writes. Each sequence's rows must be consecutive. Raises Busy."""
        self._vacate_cells()
        turnover = sum(pool.turnover for pool in self._tables)
        sequences = []
        row = 0
        for sequence, rows in groupby(what.sequences):
            start = what.positions[row]
            row += len(list(rows))
            end = what.positions[row - 1] + 1
            for pool, tables in self._tables.items():
                tables[sequence].prepare(pool.layers, start, end)
                tables.grown(sequence, end)
            sequences.append(
                SequenceRows(start, end, {pool: tables[sequence] for pool, tables in self._tables.items()})
            )
        self._attention.begin(sequences, wanted, joined=what.joined)
        if turnover != sum(pool.turnover for pool in self._tables):
            self._shape.before_growth()

    def added(self, sequences: Sequence[int]) -> None:
        self._in_cells.update(sequences)
        self._attention.begin((), (), joined=False)  # The finished pass must not keep its blocks alive.

    def _vacate_cells(self) -> None:
        """Empty llama.cpp's KV cache, but keep the recurrent states. An empty sequence may continue at any position."""
        context, passing = self.context, self._shape.passing
        for sequence in self._in_cells:
            if self._shape.recurrent:
                context.share(sequence, passing, 0, 0)
            context.forget(sequence)
            if self._shape.recurrent:
                context.share(passing, sequence, 0, 0)
                context.forget(passing)
        self._in_cells.clear()

    def renew(self, rows: int) -> None:
        """Replace the context with one that has space for a pass of ``rows`` tokens. The blocks stay where they are."""
        self._vacate_cells()
        sequences = range(self._shape.passing if self._shape.recurrent else 0)
        states = {each: self.context.read_sequence(each) for each in sequences}
        former_cells = self.context.cells
        self.context.close()
        try:
            self.context = self._new_context(rows + -rows % KV_CELL_GRANULARITY)
        except MemoryError:  # The pass that needs more rows will be rejected.
            self.context = self._new_context(former_cells)
        self._redirect()
        for sequence, state in states.items():
            self._load(sequence, state.data)

    def make_space(self, _rows: int, /) -> None:
        """Do nothing, because `begin` has freed all cells."""

    # --- sequences ----------------------------------------------------------------------------------------------------

    def share(self, source: int, sequence: int, tokens: int) -> None:
        self.context.share(source, sequence, 0, 0)
        for tables in self._tables.values():
            tables.share(source, sequence, tokens)

    def checkpoint(self, source: int, sequence: int) -> None:
        self.context.share(source, sequence, 0, 0)

    def resume(self, checkpoint: int, sequence: int) -> None:
        self.context.share(checkpoint, sequence, 0, 0)

    def forget(self, sequence: int, start: int = 0) -> None:
        self.context.forget(sequence)
        self._in_cells.discard(sequence)
        self.undo(sequence, start)

    def undo(self, sequence: int, start: int) -> None:
        for tables in self._tables.values():
            tables.forget(sequence, start)

    # --- KV replication -----------------------------------------------------------------------------------------------

    def read(self, sequence: int, start: int, end: int) -> dict[int, Bytes]:
        """Return the keys and values of the positions ``[start, end)`` by block, except for released windows."""
        pools = self.store.pools
        tables = ((block, layer, self._tables[pools[layer]][sequence]) for block, layer in self._real_layers())
        return {block: table.read(layer, start, end) for block, layer, table in tables if table.held.covers(start, end)}

    def _real_layers(self) -> list[tuple[int, int]]:
        return [(block, layer) for block, layer in self._attention.layers.items() if layer >= 0]

    def write(self, sequence: int, first_layer: int, rows: StateRows) -> None:
        """Append a chunk of a replicated KV cache, whose planes begin at ``first_layer``. Raises Busy."""
        for tables in self._tables.values():
            tables.write(sequence, first_layer, rows)

    def write_state(self, sequence: int, data: Bytes) -> None:
        """Give a sequence the recurrent state of the serialised sequence ``data``, which has a single token."""
        self._vacate_cells()
        passing = self._shape.passing
        self._load(passing, data)
        self.context.share(passing, sequence, 0, 0)
        self.context.forget(passing)

    def _load(self, sequence: int, data: Bytes) -> None:
        if not self.context.write_sequence(sequence, data):
            raise EngineFailed("llama.cpp does not read a recurrent state in its own format")


def _inspect(context: Context, *, prunes_rows: bool) -> dict[bytes, AttentionCache]:
    """Return the attention caches of an empty context. Raises UnsupportedAccess unless all its graphs can use blocks."""
    if span := context.model.span:
        probe = AttentionProbe(span)
        caches = attention_caches(context.record_apart(probe.earlier, probe.latest), probe.window_of)
    else:
        caches = attention_caches(context.record([0]), lambda _node: AttentionWindow())
    for graph in context.sample_graphs():
        readers = [(node.src[MASK], caches[node.source(1).whole().name].window) for node in attention_nodes(graph)]
        masks = {mask for mask, _ in readers}
        windows = {window for _, window in readers}
        if len(set(readers)) > len(masks) or len(masks) > (1 + prunes_rows) * len(windows):
            raise UnsupportedAccess
    return caches


def _shapes(caches: Collection[AttentionCache], layers: Mapping[int, int]) -> dict[int, tuple[Heads, ...]]:
    """Return the keys and then the values of each layer. Latent attention (MLA) has only keys."""
    ordered = sorted(caches, key=lambda cache: (cache.block, cache.tensor))
    by_block = groupby(ordered, lambda cache: cache.block)
    return {layers[block]: tuple(cache.heads for cache in own) for block, own in by_block}


def _windowed_layers(
    caches: Collection[AttentionCache], layers: Mapping[int, int], window: SlidingWindow | None
) -> frozenset[int]:
    """Return the layers whose earlier tokens can be released. There are none if llama.cpp ignores the planned window."""
    if window is None:
        return frozenset()
    found = {layers[cache.block] for cache in caches if cache.window == AttentionWindow(window.span)}
    planned = {layer for layer in layers.values() if layer in window.layers}
    return frozenset(found if planned == {layer for layer in found if layer >= 0} else ())
