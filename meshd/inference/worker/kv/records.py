"""Records, which refer to data in a spill file (`spill_file.py`). This module does no I/O itself."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol, TypeAlias

RECORD_BYTES: Final = 2 << 20  # Larger data is divided where it can be, because a record is in RAM whole, and twice.
QUEUE_BYTES: Final = 16 << 20  # This much data may wait for the disk without being charged to the KV budget.
_READ_AHEAD: Final = 4  # This many records are read before they are needed.


class SpillFailed(Exception):
    """A spill file cannot take or return data. The message gives the cause."""


class SpillSpaceShort(SpillFailed):
    """A spill file cannot grow, but could reuse the space of its records."""


class RecordFile(Protocol):
    """The part of `SpillFile` that the owners of records use. That class documents it."""

    losses: int

    @property
    def stored_bytes(self) -> int: ...
    def grows_into_reserve(self, size: int) -> bool: ...
    def check(self, size: int) -> None: ...
    def add(self, source: Callable[[], bytes], size: int) -> SpillRecord: ...
    def flush(self, left_bytes: int, timeout_s: float | None) -> None: ...
    def begin_read(self, record: SpillRecord) -> Callable[[], bytes]: ...
    def warn(self, cause: str) -> SpillFailed: ...
    def free(self, record: SpillRecord) -> None: ...


class SpillRecord:
    """Immutable data in the ``pages`` of a file, which are freed with the last reference to the record.

    ``source`` returns the data until it has been written. ``is_lost`` is set once the data is known to be unreadable.
    """

    __slots__ = ("__weakref__", "_size", "file", "is_lost", "pages", "serial", "source")

    def __init__(
        self, file: RecordFile, serial: int, size: int, pages: tuple[range, ...], source: Callable[[], bytes]
    ) -> None:
        self.file = file
        self.serial = serial
        self._size = size
        self.pages = pages
        self.source: Callable[[], bytes] | None = source
        self.is_lost = False

    def __len__(self) -> int:
        return self._size

    def __del__(self) -> None:
        self.file.free(self)


Spillable: TypeAlias = bytes | SpillRecord
"""Data that is in RAM or in a spill file."""


def spilled(data: Spillable, file: RecordFile) -> SpillRecord:
    """Return a record of ``data``. Raises SpillFailed."""
    return data if isinstance(data, SpillRecord) else file.add(lambda: data, len(data))


def ram_bytes(data: Spillable) -> int:
    """Return the memory that ``data`` takes."""
    return 0 if isinstance(data, SpillRecord) else len(data)


def is_lost(data: Spillable) -> bool:
    """Return whether ``data`` is known to be unreadable."""
    return isinstance(data, SpillRecord) and data.is_lost


def read_all(items: Iterable[Spillable]) -> Iterator[bytes]:
    """Yield the bytes of each item, while the next ones are being read. Raises SpillFailed."""
    coming = deque[bytes | Callable[[], bytes]]()

    def take() -> bytes:
        item = coming.popleft()
        return item() if callable(item) else item

    for item in items:
        coming.append(item.file.begin_read(item) if isinstance(item, SpillRecord) else item)
        if len(coming) > _READ_AHEAD:
            yield take()
    while coming:
        yield take()
