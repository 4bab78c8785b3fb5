"""The interface of a segment's KV cache, which computes, shares, truncates and replicates sequences.

    PlainKv      plain.py      The layers keep only keys and values.
    ReorderedKv  recurrent.py  Some layers keep one recurrent state per sequence, which llama.cpp moves between cells.
    DeferringKv  deferring.py  meshd computes the graph, and draft tokens leave the recurrent state unchanged.
    SwappedKv    swapped.py    llama.cpp holds one sequence at a time. `deferring_swapped.py` combines the last two.

`variants.py` chooses the implementation, along with the stage's budget (`memory.py`) and session class (`states.py`).
Two things are chosen independently: the data type (`value_types.py`), and whether the keys and values are in meshd's
blocks (`paged_pool.py`) or in llama.cpp's cells (`parking_pool.py`). The stage assigns sequence ids, which are the same in all
its segments. All implementations are single-threaded.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Protocol

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.kv.cell_pool import CellPool
from meshd.inference.llama_engine.kv.paged_pool import PagedPool
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.vocabulary import LayerRange


class SegmentKv(Protocol):
    """The KV cache of one loaded range of layers.

    It owns the llama.cpp context that holds the KV cells, so it also runs the forward passes.
    """

    skips_layers: ClassVar[bool]  # If true, a pass may skip the layers outside its range.
    pool: PagedPool | CellPool

    @property
    def deferred_bytes(self) -> int:
        """The size in bytes of the deferred recurrent state updates."""
        ...

    @property
    def store(self) -> BlockStore | None:
        """The blocks of this cache's layers, or None if llama.cpp's format for saved state is unknown."""
        ...

    def use_store(self, store: BlockStore) -> None:
        """Continue with the blocks that an earlier load has left in ``store``. The cache must be empty."""
        ...

    def fit_pass(self, rows: int, outputs: int) -> None:
        """Enlarge the llama.cpp context's batch size, if necessary, for a pass of ``rows`` tokens and ``outputs``
        outputs.

        The larger compute buffers may push weights off a GPU. Raises Busy if memory is short.
        """
        ...

    def run(self, what: Pass, part: GraphPart, rows: Array, wanted: list[bool]) -> Array:
        """Run a forward pass, and append its tokens to their sequences in the KV cache.

        The last layer outputs only the rows that are flagged in ``wanted``. Raises Busy if the KV cache is full. After
        any error, the caller must remove the new tokens with `forget`.
        """
        ...

    def share(self, source: int, sequence: int, tokens: int) -> None:
        """Start ``sequence`` by sharing the KV entries of the first ``tokens`` tokens of the sequence ``source``."""
        ...

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards."""
        ...

    def sizes(self, block: int) -> tuple[int, int]:
        """Return a block's sizes for KV replication: the bytes per token and the bytes of recurrent state.

        Like `read` and `write`, this raises EngineFailed if the cache cannot be replicated.
        """
        ...

    def read(self, sequence: int, start: int, end: int) -> Mapping[int, Bytes]:
        """Return each layer's KV data for the positions ``[start, end)``, keyed by llama.cpp's block number.

        A sliding-window layer is omitted if it has already dropped any of those positions.
        """
        ...

    def snapshots(self, sequence: int, position: int, holder: int, /) -> dict[int, Bytes]:
        """Return a sequence's recurrent states by block. ``position`` must be its end or a valid rollback position.

        ``holder`` is the sequence of the checkpoint at that position, or else ``sequence`` itself.
        """
        ...

    def write(self, sequence: int, layers: LayerRange, rows: StateRows, end: int) -> None:
        """Append replicated KV data for ``layers`` to a sequence that will grow to ``end`` tokens. Raises Busy."""
        ...

    def use_threads(self, threads: int) -> None:
        """Set the thread count of the current context and of future ones."""
        ...

    def close(self) -> None:
        """Free the KV cache and its llama.cpp context."""
        ...
