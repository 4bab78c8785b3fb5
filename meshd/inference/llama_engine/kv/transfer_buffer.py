"""Holds the KV of running sessions while llama.cpp's cells are reallocated or exchanged."""

from __future__ import annotations

import contextlib
import tempfile
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

from meshd.errors import Busy, EngineFailed
from meshd.system import device


def fits_in_ram(size_bytes: int) -> bool:
    """Whether a move can briefly take ``size_bytes`` more, and still leave half of the free memory to others."""
    return 2 * size_bytes <= device.memory().free


@contextlib.contextmanager
def buffered(chunks: Iterable[bytes], folder: Path, *, in_ram: bool) -> Iterator[Iterator[bytes]]:
    """Store all ``chunks``, and yield an iterator that returns each of them once.

    Unless ``in_ram`` is set, they are stored in an unnamed file in ``folder``. Raises Busy if that fails.
    """
    if in_ram:
        queue = deque(chunks)
        yield (queue.popleft() for _ in range(len(queue)))
        return
    with contextlib.ExitStack() as stack:
        try:
            file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115  # `_close` closes the file.
            stack.callback(_close, file)
            written = [(file.write(chunk), zlib.crc32(chunk)) for chunk in chunks]
            file.seek(0)
        except OSError as error:
            raise Busy(
                f"full: memory is too short to move the KV cache, and {folder} takes no temporary file"
                f" ({error.strerror})"
            ) from error
        yield (_read(file, size, checksum) for size, checksum in written)


def _read(file: IO[bytes], size: int, checksum: int) -> bytes:
    chunk = file.read(size)
    if zlib.crc32(chunk) != checksum:
        raise EngineFailed("the sessions are lost: their KV cache was corrupted on the disk")
    return chunk


def _close(file: IO[bytes]) -> None:
    """Close a temporary file and ignore errors. On a full disk, the final flush fails too."""
    with contextlib.suppress(OSError):
        file.close()
