"""Holds the KV of running sessions while llama.cpp's cells are reallocated or exchanged."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

from meshd import system
from meshd.errors import Busy, EngineFailed
from meshd.inference.worker.kv.records import SpillFailed, SpillRecord, read_all, spilled
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.system import device


def fits_in_ram(size_bytes: int) -> bool:
    """Whether a move can briefly take ``size_bytes`` more, and still leave half of the free memory to others."""
    return 2 * size_bytes <= device.memory().free


@contextlib.contextmanager
def buffered(chunks: Iterable[bytes], folder: Path, *, in_ram: bool) -> Iterator[Iterator[bytes]]:
    """Store all ``chunks``, and yield an iterator that returns each of them once.

    Unless ``in_ram`` is set, they are stored in a spill file in ``folder``. Raises Busy if that fails.
    """
    if in_ram:
        queue = deque(chunks)
        yield (queue.popleft() for _ in range(len(queue)))
        system.trim_heap()  # The allocator would otherwise keep the chunks' memory, which no budget counts.
        return
    with contextlib.closing(SpillFile([folder], "sessions", is_optional=False)) as file:
        records = []
        try:
            for chunk in chunks:
                records.append(spilled(chunk, file))
                file.flush(0, None)
                file.check(0)
        except SpillFailed as error:
            raise Busy(
                f"full: memory is too short to move the KV cache, and {folder} takes no temporary file ({error})"
            ) from error
        yield _read(records)


def _read(records: Iterable[SpillRecord]) -> Iterator[bytes]:
    try:
        for record in records:
            yield from read_all([record])
    except SpillFailed as error:
        raise EngineFailed(f"the sessions are lost: {error}") from error
