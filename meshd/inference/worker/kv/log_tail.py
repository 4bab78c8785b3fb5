"""The end of a session's boundary log on a standby. This module does no I/O itself."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from meshd.inference.worker.copying_stage import Bytes
from meshd.inference.worker.kv.records import RecordFile, Spillable, SpillFailed, ram_bytes, read_all, spilled

# A standby keeps this much of the end of a session's boundary log, which is enough if the next stage fails too.
_TAIL_BYTES: Final = 64 << 20


class _Chunk(NamedTuple):
    """The rows of the positions ``[start, end)``. ``data`` may have later rows, which are no longer valid."""

    start: int
    end: int
    data: Spillable


class LogTail:
    """The hidden states that a stage has sent downstream, with ``width`` bytes per position in ``[first, end)``.

    ``nbytes`` of them are in RAM.
    """

    def __init__(self, width: int, first: int) -> None:
        self.width = width
        self.first = self.end = first
        self.nbytes = 0
        self._chunks = deque[_Chunk]()

    def extend(self, start: int, end: int, data: Bytes) -> None:
        if end > self.end:
            self._append(_Chunk(self.end, end, bytes(data[(self.end - start) * self.width :])))
        self.drop_before(self.end - _TAIL_BYTES // self.width)

    def read(self, start: int, end: int) -> memoryview:
        """Return the rows of positions ``[start, end)``, or nothing if any is missing or unreadable."""
        if start < self.first or self.end < end:
            return memoryview(b"")
        chunks = [chunk for chunk in self._chunks if chunk.start < end and start < chunk.end]
        rows = bytearray()
        try:
            for chunk, data in zip(chunks, read_all(chunk.data for chunk in chunks), strict=True):
                first, last = max(start, chunk.start) - chunk.start, min(end, chunk.end) - chunk.start
                rows += memoryview(data)[first * self.width : last * self.width]
        except SpillFailed:
            self.drop_before(end)
            return memoryview(b"")
        return memoryview(rows)

    def drop_before(self, start: int) -> None:
        self.first = max(self.first, min(start, self.end))
        while self._chunks and self._chunks[0].end <= self.first:
            self.nbytes -= ram_bytes(self._chunks.popleft().data)

    def up_to(self, end: int) -> LogTail:
        """Return a log that shares the rows before position ``end``."""
        shorter = LogTail(self.width, self.first)
        for chunk in self._chunks if end > self.first else ():
            if chunk.start < end:
                shorter._append(chunk._replace(end=min(chunk.end, end)))
        return shorter

    def spill(self, file: RecordFile) -> None:
        """Move all rows to a spill file. Raises SpillFailed."""
        index = len(self._chunks)
        while self.nbytes:  # Earlier chunks are mostly on disk already.
            index -= 1
            chunk = self._chunks[index]
            self._chunks[index] = chunk._replace(data=spilled(chunk.data, file))
            self.nbytes -= ram_bytes(chunk.data)

    def _append(self, chunk: _Chunk) -> None:
        self._chunks.append(chunk)
        self.end = chunk.end
        self.nbytes += ram_bytes(chunk.data)
