"""Spools a replicated KV cache through a temporary file when it and the restored session do not both fit in memory."""

from __future__ import annotations

import contextlib
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO

from msgspec import msgpack, structs

from meshd.errors import Busy
from meshd.inference.worker.copying_stage import StateRows


@contextlib.contextmanager
def spooled(parts: Iterable[StateRows], folder: Path) -> Iterator[Iterator[StateRows]]:
    """Write all ``parts`` to a temporary file in ``folder``, and yield an iterator that reads them back.

    Raises Busy if the disk fails.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            written = [(file.write(data), zlib.crc32(data)) for data in map(_encode, parts)]
            file.seek(0)
            yield _read(file, written)
    except OSError as error:
        raise Busy(
            f"no memory for a session beside its replicated KV cache, and {folder} takes "
            f"no temporary file ({error.strerror})"
        ) from error


def _encode(rows: StateRows) -> bytes:
    return msgpack.encode(structs.replace(rows, planes=list(rows.planes)))


def _read(file: IO[bytes], written: Sequence[tuple[int, int]]) -> Iterator[StateRows]:
    for size, checksum in written:
        data = file.read(size)
        if zlib.crc32(data) != checksum:
            raise Busy("a replicated KV cache was corrupted on the disk")
        yield msgpack.decode(data, type=StateRows)
