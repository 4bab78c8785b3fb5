"""The boundary log: the hidden states that a stage has sent downstream, kept for replay after a failover.

One row is one token's hidden state. For some models it is ten times as large as the token's KV cache, so all sessions
of a stage share a fixed amount of RAM for their rows. When that is full, a block of rows is evicted:

1. Rows are dropped if the later stages have replicated their KV caches beyond them, because a single failure then
   never replays them.
2. Otherwise the oldest rows move to a temporary file. If the disk cannot take them, they are dropped with a warning.

Dropping rows costs time but never changes a token: if they are requested, the stage recomputes them
(`chain/relay/hop.py`). The module is single-threaded.
"""

from __future__ import annotations

import errno
import itertools
import logging
import shutil
import tempfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final
from weakref import WeakValueDictionary

import numpy as np

from meshd.inference.breakpoints import TURN_BREAKPOINT_TOLERANCE, turn_breakpoint
from meshd.inference.worker.stage import Array
from meshd.vocabulary import MB

BLOCK_ROWS: Final = 64  # Rows are allocated, shared and evicted in blocks of this many tokens.
_MIN_FREE_DISK_BYTES: Final = 1024 * MB  # The temporary file grows only while the disk has this much free space.

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Block:
    """`BLOCK_ROWS` consecutive rows, of which those with an index in ``valid`` have been written.

    They are in RAM (``rows``) or in the temporary file (``slot``). If both are None, they have been dropped.
    """

    rows: Array | None
    valid: range = range(0)
    slot: int | None = None
    checksum: int = 0
    is_shared: bool = False  # Several sessions refer to the block, so it must be copied before a write.
    is_droppable: bool = False


class LogStore:
    """Holds the blocks of all of a stage's boundary logs: up to ``max_bytes`` in RAM, and the rest in ``folder``.

    A block's memory is freed when no log refers to it any more.
    """

    def __init__(self, row_bytes: int, max_bytes: int, folder: Path) -> None:
        self.width = row_bytes // np.dtype(np.float32).itemsize
        self._block_bytes = BLOCK_ROWS * row_bytes
        self._max_blocks = max(1, max_bytes // self._block_bytes)
        self._folder = folder
        self._serials = itertools.count()
        self._in_ram = WeakValueDictionary[int, _Block]()  # The keys are serial numbers, so the oldest block is first.
        self._on_disk = WeakValueDictionary[int, _Block]()  # The keys are slots of the temporary file.
        self._file: IO[bytes] | None = None
        self._has_warned = False

    @property
    def ram_bytes(self) -> int:
        return len(self._in_ram) * self._block_bytes

    @property
    def disk_bytes(self) -> int:
        return len(self._on_disk) * self._block_bytes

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
        if block.slot is None or self._file is None:
            return block.rows
        try:
            self._file.seek(block.slot * self._block_bytes)
            data = self._file.read(self._block_bytes)
        except OSError as error:
            self._warn(str(error))
            return None
        if zlib.crc32(data) != block.checksum:
            self._warn("the disk returned corrupted data")
            return None
        return np.frombuffer(data, np.float32).reshape(BLOCK_ROWS, self.width)

    def release(self, block: _Block) -> None:
        """Allow a block to be dropped. It leaves the disk at once, and stays in RAM until the space is needed."""
        block.is_droppable = True
        if block.slot is not None:
            del self._on_disk[block.slot]
            block.slot = None

    def trim(self) -> None:
        """Delete the temporary file if no block is left in it."""
        if not self._on_disk:
            self.close()

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _evict(self) -> None:
        serial, block = min(self._in_ram.items(), key=lambda entry: not entry[1].is_droppable)
        if block.rows is not None and not block.is_droppable:
            try:
                self._spill(block, block.rows.data.cast("B"))
            except OSError as error:
                self._warn(str(error))
        block.rows = None
        del self._in_ram[serial]

    def _spill(self, block: _Block, data: memoryview) -> None:
        if shutil.disk_usage(self._folder).free < _MIN_FREE_DISK_BYTES:
            raise OSError(errno.ENOSPC, "the disk is almost full")
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115  # `close` closes it.
        slot = next(slot for slot in itertools.count() if slot not in self._on_disk)
        self._file.seek(slot * self._block_bytes)
        if self._file.write(data) != len(data):
            raise OSError(errno.ENOSPC, "the disk is full")
        block.slot = slot
        block.checksum = zlib.crc32(data)
        self._on_disk[slot] = block

    def _warn(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("cannot keep hidden states in %s (%s): a failover may recompute them", self._folder, cause)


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
