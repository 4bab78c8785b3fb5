"""The boundary log: the hidden states that a stage has sent downstream, kept for replay after a failover.

One row is one token's hidden state. For some models it is ten times as large as the token's KV cache, so all sessions
of a stage share a fixed amount of RAM for their rows. When that is full, a block of rows is evicted:

1. Rows are dropped if the later stages have replicated their KV caches beyond them, because a single failure then
   never replays them.
2. Otherwise the oldest rows move to a spill file (`worker/kv/spill_file.py`). If the disk cannot take them, they
   are dropped with a warning.

Dropping rows costs time but never changes a token: if they are requested, the stage recomputes them
(`chain/relay/hop.py`). The module is single-threaded.
"""

from __future__ import annotations

import itertools
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import numpy as np

from meshd.inference.breakpoints import TURN_BREAKPOINT_TOLERANCE, turn_breakpoint
from meshd.inference.worker.kv.records import QUEUE_BYTES, SpillFailed, SpillRecord, read_all
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.inference.worker.stage import Array

BLOCK_ROWS: Final = 64  # Rows are allocated, shared and evicted in blocks of this many tokens.
_DISK_WAIT_S: Final = 1.0  # A pass waits this long for a disk that is behind, before it drops rows.


@dataclass(eq=False)
class _Block:
    """`BLOCK_ROWS` consecutive rows, of which those with an index in ``valid`` have been written.

    They are in RAM (``rows``) or in the spill file (``record``). If both are None, they have been dropped.
    """

    rows: Array | None
    valid: range = range(0)
    record: SpillRecord | None = None
    is_shared: bool = False  # Several sessions refer to the block, so it must be copied before a write.
    is_droppable: bool = False


class LogStore:
    """Holds the blocks of all of a stage's boundary logs: up to ``max_bytes`` in RAM, and the rest in ``folder``.

    A block's memory is freed when no log refers to it any more.
    """

    def __init__(self, row_bytes: int, max_bytes: int, folder: Path) -> None:
        self.width = row_bytes // np.dtype(np.float32).itemsize
        self._block_bytes = BLOCK_ROWS * row_bytes
        self.file = SpillFile([folder], "hidden states")
        self._serials = itertools.count()
        self._in_ram = WeakValueDictionary[int, _Block]()  # The keys are serial numbers, so the oldest block is first.
        self.limit(max_bytes)

    def limit(self, max_bytes: int) -> None:
        """Keep at most ``max_bytes`` in RAM from now on, but always one block."""
        self._max_blocks = max(1, max_bytes // self._block_bytes)
        while len(self._in_ram) > self._max_blocks:
            self._evict()

    @property
    def ram_bytes(self) -> int:
        return len(self._in_ram) * self._block_bytes

    def allocate(self) -> tuple[_Block, Array]:
        """Return an empty block and its buffer, evicting another block if the RAM is full."""
        if len(self._in_ram) >= self._max_blocks:
            self._evict()
        rows: Array = np.zeros((BLOCK_ROWS, self.width), np.float32)
        block = _Block(rows)
        self._in_ram[next(self._serials)] = block
        return block, rows

    def load(self, block: _Block) -> Array | None:
        """Return a block's rows, or None if they were dropped or cannot be read back."""
        if block.record is None:
            return block.rows
        try:
            (data,) = read_all([block.record])
        except SpillFailed:
            block.record = None
            return None
        return np.frombuffer(data, np.float32).reshape(BLOCK_ROWS, self.width)

    def release(self, block: _Block) -> None:
        """Allow a block to be dropped. It leaves the disk at once, and stays in RAM until the space is needed."""
        block.is_droppable = True
        block.record = None

    def _evict(self) -> None:
        serial, block = min(self._in_ram.items(), key=lambda entry: not entry[1].is_droppable)
        if block.rows is not None and not block.is_droppable:
            with suppress(SpillFailed):  # The file has logged a warning.
                self.file.flush(QUEUE_BYTES, _DISK_WAIT_S)
                block.record = self.file.add(block.rows.tobytes, self._block_bytes)
        block.rows = None
        del self._in_ram[serial]


class BoundaryLog:
    """One session's output hidden states, by token position. Any of them may be missing."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._blocks: dict[int, _Block] = {}  # The keys are ascending, and block i starts at position i * BLOCK_ROWS.
        self._end = 0
        self._released = 0  # The blocks before this one have been released to the store, except for `_withheld`.
        self._withheld: set[int] = set()
        self._is_pinned = False

    def write(self, start: int, rows: Array) -> None:
        """Store ``rows`` from position ``start``, and forget any rows after them."""
        self.truncate(start)
        while len(rows):
            index, offset = divmod(start, BLOCK_ROWS)
            count = min(len(rows), BLOCK_ROWS - offset)
            block, buffer = self._writable(index)
            buffer[offset : offset + count] = rows[:count]
            continues_block = offset - 1 in block.valid
            block.valid = range(block.valid.start if continues_block else offset, offset + count)
            rows = rows[count:]
            start += count
            self._end = start

    def read(self, start: int, end: int) -> Array | None:
        """Return the rows of positions ``[start, end)``, or None if any of them is missing."""
        if not 0 <= start <= end <= self._end:
            return None
        parts: list[Array] = [np.empty((0, self._store.width), np.float32)]
        while start < end:
            index, offset = divmod(start, BLOCK_ROWS)
            count = min(end - start, BLOCK_ROWS - offset)
            block = self._blocks.get(index)
            if block is None or not block.valid.start <= offset <= block.valid.stop - count:
                return None
            if (rows := self._store.load(block)) is None:
                return None
            parts.append(rows[offset : offset + count])
            start += count
        return np.concatenate(parts)

    def truncate(self, end: int) -> None:
        """Forget the rows from position ``end`` onwards."""
        if end >= self._end:
            return
        self._end = end
        self._released = min(self._released, end // BLOCK_ROWS)
        while self._blocks and next(reversed(self._blocks)) * BLOCK_ROWS >= end:
            self._blocks.popitem()
        index, offset = divmod(end, BLOCK_ROWS)
        if index in self._blocks:
            block, _ = self._writable(index)
            block.valid = range(block.valid.start, min(block.valid.stop, offset))

    def share(self, source: BoundaryLog, end: int) -> None:
        """Fill this empty log with the rows of ``source`` before position ``end``, sharing their memory."""
        self._blocks = {index: block for index, block in source._blocks.items() if index * BLOCK_ROWS < end}
        self._end = source._end
        for block in self._blocks.values():
            block.is_shared = True
        self.truncate(end)

    def release_before(self, end: int, prompt_len: int = 0) -> None:
        """Allow the rows before position ``end`` to be dropped, because no single failure will replay them.

        The prompt's last rows are kept. If the next turn rewrites the response, a standby resumes from a snapshot
        shortly before them.
        """
        if self._is_pinned:
            return
        stop = min(end, self._end) // BLOCK_ROWS
        kept = range(turn_breakpoint(prompt_len) - TURN_BREAKPOINT_TOLERANCE, prompt_len)
        candidates = self._withheld.union(range(self._released, stop))
        self._withheld = {index for index in candidates if index >= stop or index * BLOCK_ROWS in kept}
        self._released = max(self._released, stop)
        for index in candidates - self._withheld:
            if block := self._blocks.get(index):
                self._store.release(block)

    def pin(self) -> None:
        """Stop releasing rows, so that rows recomputed for a replay are not dropped again before they are read."""
        self._is_pinned = True

    def _writable(self, index: int) -> tuple[_Block, Array]:
        """Return block ``index`` and its buffer. A block that is shared, released or not in RAM is copied first."""
        old = self._blocks.get(index)
        if old is not None and old.rows is not None and not (old.is_shared or old.is_droppable):
            return old, old.rows
        old_rows = self._store.load(old) if old else None
        block, buffer = self._store.allocate()
        if old is not None and old_rows is not None:
            buffer[:] = old_rows
            block.valid = old.valid
        self._blocks[index] = block
        return block, buffer
