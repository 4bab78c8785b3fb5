"""A pool of llama.cpp's cells that parks cached chats in meshd's blocks, as ``llama-server`` parks idle slots.

The cells hold the running sessions and the chats that `chats_to_park` spares. So neither attention nor a resize takes
longer as more chats are cached. A sequence has its first tokens in cells and the rest in blocks, from where its next
step loads them. A replicated cache is restored in the same way, so its blocks are adopted.

Recurrent states always stay in llama.cpp. The module is single-threaded.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import TypeAlias

import numpy as np

from meshd.errors import Busy, EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.cell_pool import DROPPED_SEQUENCE, KV_CELL_GRANULARITY, CellPool, PoolShape
from meshd.inference.llama_engine.kv.inferred_format import RangeFormat
from meshd.inference.llama_engine.kv.sequence_tables import SequenceTables
from meshd.inference.llama_engine.kv.state_format import SequenceFormat
from meshd.inference.llama_engine.kv.transfer_buffer import buffered, fits_in_ram
from meshd.inference.llama_engine.library import Context
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS
from meshd.inference.worker.kv.block_table import BlockStore

StateLayout: TypeAlias = SequenceFormat | RangeFormat


def chats_to_park(lengths: Mapping[int, int], running_tokens: int, new_tokens: int) -> list[int]:
    """Return the chats that should leave the cells. ``lengths`` has the tokens of each cached chat, newest first.

    The latest chat stays unless as many ``new_tokens`` are about to be computed, beside which its move is cheap. An
    older one stays if it is longer than all newer ones together with the ``running_tokens`` and the new ones, because
    moving a long chat out and back for a short request would cost more than it saves.
    """
    parked = []
    newer_tokens = running_tokens + new_tokens
    for rank, (sequence, tokens) in enumerate(lengths.items()):
        if tokens <= (newer_tokens if rank else new_tokens):
            parked.append(sequence)
        newer_tokens += tokens
    return parked


class ParkingPool(CellPool):
    """A pool whose sequences move between cells and blocks. `PagedPool` documents the methods for KV replication.

    ``layers`` maps llama.cpp's block numbers to the model's layers. ``layout`` returns the format of a serialised
    sequence. If it raises EngineFailed, nothing is parked.
    """

    def __init__(
        self,
        new_context: Callable[[int], Context],
        shape: PoolShape,
        most_cells: int,
        folder: Path,
        *,
        layers: Mapping[int, int],
        layout: Callable[[], StateLayout],
    ) -> None:
        super().__init__(new_context, shape, most_cells, folder)
        self._layers = layers
        self._layout = layout
        self._parked: SequenceTables | None = None  # This is None until `store` has blocks for these layers.
        self._leaving: Collection[int] = ()  # These sequences are about to be parked.

    @cached_property
    def store(self) -> BlockStore | None:
        """The blocks of this pool's layers, or None if llama.cpp's format is unknown."""
        with contextlib.suppress(EngineFailed):  # `calibration.py` warns about the unknown format.
            if supports(Feature.REPLICATION):
                widths = self._layout().widths
                own = {layer: widths.get(block, 0) for block, layer in self._layers.items()}
                return self._use(BlockStore.of_planes(own, frozenset()))
        return None

    def use_store(self, store: BlockStore) -> None:
        """Continue with the blocks of ``store``, unless it divides the layers differently. Nothing may be parked."""
        if self.store and (pool := store.pool_of(self.store.pools)) is not None:
            self.store = self._use(BlockStore(dict.fromkeys(pool.layers, pool)))

    def _use(self, store: BlockStore) -> BlockStore:
        self._parked = next(map(SequenceTables, store.pools.values()), None)
        return store

    @property
    def parked_bytes(self) -> int:
        return sum(block.nbytes for block in self._parked.blocks) if self._parked else 0

    @property
    def cached_lengths(self) -> list[int]:
        return [self._in_cells(each) for each in self._unshared(self._shape.cached()) if each not in self._leaving]

    def shares_prefix(self, sequence: int) -> bool:
        return not self._in_blocks(sequence)

    def _in_cells(self, sequence: int) -> int:
        return len(self._serials.get(sequence, ()))

    def _in_blocks(self, sequence: int) -> int:
        return max(0, self._parked.end_of(sequence) - self._in_cells(sequence)) if self._parked else 0

    # --- sequences ----------------------------------------------------------------------------------------------------

    def share(self, source: int, sequence: int, tokens: int) -> None:
        super().share(source, sequence, tokens)
        if self._parked:
            self._parked.share(source, sequence, tokens)

    def forget(self, sequence: int, start: int = 0) -> None:
        super().forget(sequence, start)
        if self._parked:
            self._parked.forget(sequence, start)

    def undo(self, sequence: int, start: int) -> None:
        super().undo(sequence, start)
        if self._parked:
            self._parked.forget(sequence, start)

    def prepare_step(self, rows: Mapping[int, int]) -> None:
        """Also load the parked tokens of the step's sequences."""
        for sequence in filter(self._in_blocks, rows):
            self.expect(sum(rows.values()) + self._in_blocks(sequence) // 4, sequence)
        super().prepare_step(rows)

    def expect(self, rows: int, sequence: int | None = None) -> None:
        """Park the cached chats that are due, and make space for ``sequence`` with ``rows`` more tokens. Raises Busy."""
        if sequence is None or not self._in_blocks(sequence):
            self._make_way(rows)
            return
        start, tokens = self._in_cells(sequence), self._in_blocks(sequence)
        leaving_cells = sum(map(self._in_cells, self._due(rows, tokens)))
        added_cells = self._grown_size(self.live + tokens + rows) - self.cells
        if fits_in_ram((leaving_cells + max(0, added_cells)) * self._shape.cell_bytes):
            self._make_way(rows, tokens)
            self._load_parked(sequence, start + tokens)
        else:
            self._exchange_through_file(sequence, start, start + tokens, rows)

    # --- parking ------------------------------------------------------------------------------------------------------

    def _make_way(self, new_tokens: int, loaded_tokens: int = 0) -> None:
        """Park the chats that are due, and then fit the pool to the remaining cells and the further tokens."""
        rows = new_tokens + loaded_tokens
        if due := self._due(new_tokens, loaded_tokens):
            self._leaving = due
            try:
                self._shape.before_growth()  # This may evict or replace some of them.
                for sequence in self._due(new_tokens, loaded_tokens):
                    self._park(sequence)
            finally:
                self._leaving = ()
            with contextlib.suppress(Busy):  # A pool that is too large still works.
                self.shrink(rows)
            # Attention also reads the dropped cells. Removing them moves fewer cells than were dropped.
            if self.used >= 2 * self.live:
                self._compact()
        super().expect(rows)

    def _due(self, new_tokens: int, loaded_tokens: int) -> list[int]:
        """Return the cached chats to park before the running sessions compute and load this many tokens."""
        cached = self._shape.cached()
        if not (any(map(self._in_cells, cached)) and self.store and self._parked):
            return []
        running_tokens = loaded_tokens + sum(self._in_cells(each) for each in self._serials if each not in cached)
        lengths = {each: self._in_cells(each) + self._in_blocks(each) for each in cached}
        due = chats_to_park(lengths, running_tokens, new_tokens)
        movable = list(self._unshared(cached))
        due = [each for each in movable if each in due]
        leaving_cells = sum(map(self._in_cells, due))
        needed = running_tokens + sum(map(self._in_cells, movable)) + new_tokens - leaving_cells
        # A few long chats may fit together only if one more stays. Parking it would then evict a live chat.
        if due and leaving_cells > self.spare_cells >= needed + self._in_cells(due[0]) - self.cells:
            needed += self._in_cells(due.pop(0))
        return movable if needed > self._shape.fitting_cells() else due  # No cached chat may push weights off a GPU.

    def _unshared(self, cached: Sequence[int]) -> Iterator[int]:
        """Yield the ``cached`` chats that have cells, unless a running session shares most of them."""
        running = [serials for each, serials in self._serials.items() if each not in cached]
        for chat in filter(self._in_cells, cached):
            middle = self._in_cells(chat) // 2
            if not any(self._serials[chat][middle] in serials[middle : middle + 1] for serials in running):
                yield chat

    def _park(self, sequence: int) -> None:
        """Move a sequence's tokens from cells to blocks. If that raises Busy, they stay in the cells."""
        table = self._tables[sequence]
        tokens = self._in_cells(sequence)
        step = KV_CELL_GRANULARITY if self._shape.attention_span else self._window_cells
        try:
            for start, end in _chunks(0, tokens, min(step, self._window_cells)):
                self._shape.on_move()
                planes = self._read_cells(sequence, start, end)
                table.write(start, end, {layer: planes[block].ravel().data for block, layer in self._stored_layers})
        except Busy:
            table.remove(0, tokens)
            raise
        self._vacate(sequence)

    def _load_parked(self, sequence: int, end: int) -> None:
        """Move a sequence's parked tokens before position ``end`` into free cells. Raises Busy."""
        table = self._tables[sequence]
        for start, stop in _chunks(self._in_cells(sequence), end, self._load_tokens):
            self._shape.on_move()
            planes = {block: table.read(layer, start, stop) for block, layer in self._stored_layers}
            self._write_passing(self._layout().join(start, stop - start, planes, {}), end - start)
            self._hand_over(sequence)
            self.added([sequence] * (stop - start))
            table.remove(start, stop)

    def _exchange_through_file(self, sequence: int, start: int, end: int, rows: int) -> None:
        """Load the parked positions ``[start, end)`` when RAM cannot hold them while the pool makes space."""
        table = self._tables[sequence]
        chunks = list(_chunks(start, end, self._load_tokens))
        layers = [layer for _, layer in self._stored_layers]
        planes = (bytes(table.read(layer, *chunk)) for chunk in chunks for layer in layers)
        with buffered(planes, self._folder, in_ram=False) as saved:
            table.remove(start, end)
            left = iter(chunks)

            def read_back(chunk: tuple[int, int]) -> None:
                table.write(*chunk, {layer: memoryview(next(saved)) for layer in layers})

            try:
                self._make_way(rows, end - start)
                for chunk in left:
                    read_back(chunk)
                    self._load_parked(sequence, chunk[1])
            finally:  # After a failure, the remaining tokens are parked again.
                for chunk in left:
                    read_back(chunk)

    @property
    def _tables(self) -> SequenceTables:
        assert self._parked is not None, "only a pool with blocks parks tokens"  # noqa: S101  # The callers check this.
        return self._parked

    @property
    def _stored_layers(self) -> list[tuple[int, int]]:
        """The block and layer numbers of the layers that have keys and values."""
        return [(block, layer) for block, layer in self._layers.items() if layer in self._tables.pool.layers]

    @property
    def _load_tokens(self) -> int:
        """The tokens to load at a time. llama.cpp takes a whole recurrent state with each chunk, which is then wasted."""
        return self._window_cells + sum(self._layout().snapshot_bytes.values()) // self._shape.cell_bytes

    def _write_passing(self, data: Bytes, rows: int) -> None:
        """Load the serialised sequence ``data`` into the scratch sequence, making space for ``rows`` if necessary."""
        passing = self._shape.passing
        if not self.context.write_sequence(passing, data):
            self.context.forget(passing)
            self.make_space(rows)
            if not self.context.write_sequence(passing, data):
                self.context.forget(passing)
                raise Busy("full: no memory for the KV cache of more tokens")

    # --- KV replication -----------------------------------------------------------------------------------------------

    def read(self, sequence: int, start: int, end: int) -> dict[int, Bytes]:
        edge = min(max(start, self._in_cells(sequence)), end)
        cells = self._read_cells(sequence, start, edge) if start < edge else {}
        planes: dict[int, Bytes] = {block: plane.ravel().data for block, plane in cells.items()}
        for block, layer in self._stored_layers if self._parked and edge < end else ():
            parked = self._tables[sequence].read(layer, edge, end)
            planes[block] = b"".join((planes[block], parked)) if cells else parked
        return planes

    def write(self, sequence: int, first_layer: int, rows: StateRows) -> None:
        self._sequences.add(sequence)
        if self.store and self._parked:
            self._parked.write(sequence, first_layer, rows)

    def write_state(self, sequence: int, data: Bytes) -> None:
        self._write_passing(data, 1)
        self.context.share(self._shape.passing, sequence, 0, 0)
        self.context.forget(self._shape.passing)

    def _read_cells(self, sequence: int, start: int, end: int) -> dict[int, Array]:
        layout, passing = self._layout(), self._shape.passing
        self.context.share(sequence, passing, start, end)
        # Sharing from a sequence without recurrent state clears that state, so that only KV is exported.
        self.context.share(DROPPED_SEQUENCE, passing, 0, 0)
        data = self.context.read_sequence(passing)
        self.context.forget(passing)
        if (found := layout.split(data, start, end - start)) is not None:
            return found
        if end - start == 1:
            raise EngineFailed(f"llama.cpp has no keys for position {start}")
        # llama.cpp omits tokens outside the sliding window of the last requested position, so read in halves.
        middle = (start + end) // 2
        early = self._read_cells(sequence, start, middle)
        late = self._read_cells(sequence, middle, end)
        return {block: np.concatenate([early[block], late[block]]) for block in early}


def _chunks(start: int, end: int, tokens: int) -> Iterator[tuple[int, int]]:
    """Divide the positions ``[start, end)`` at block boundaries, into chunks of at most about ``tokens``."""
    step = max(BLOCK_TOKENS, tokens - tokens % BLOCK_TOKENS)
    return pairwise([start, *range(start - start % step + step, end, step), end] if start < end else [])
