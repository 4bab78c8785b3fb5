"""Fetches several ranges of a file at once, and hands their bytes on in order. Blocking.

One connection seldom fills a fast line. But a file is hashed from its beginning to its end, so later ranges wait in memory.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Final

CONNECTIONS: Final = 4
PART_BYTES = 16 << 20  # of each connection; the hub limits the number of requests
PIECE_BYTES: Final = 2 << 20
_GATHER_S: Final = 0.5  # so that a slow line shows its progress

Receive = Callable[[int, int], Generator[bytes, None, None]]
"""Streams bytes ``[start, end)`` and no more. Each of its waits has a deadline."""


def is_large(size_bytes: int) -> bool:
    """Return whether a download of this size is large enough to keep all parallel connections busy."""
    return size_bytes > CONNECTIONS * PART_BYTES


def in_parallel(receive: Receive, start: int, end: int) -> Iterator[bytes]:
    """Stream bytes ``[start, end)``. A range's error is raised after all bytes before it; EOFError if it ended early."""
    unwanted = threading.Event()
    parts = deque[_Part]()
    try:
        for at in range(start, end, PART_BYTES):
            parts.append(_Part(receive, at, min(at + PART_BYTES, end), unwanted))
            if len(parts) == CONNECTIONS:
                yield from parts.popleft().pieces()
        while parts:
            yield from parts.popleft().pieces()
    finally:
        unwanted.set()
        parts.clear()


def gathered(pieces: Iterable[bytes], now: Callable[[], float] = time.monotonic) -> Iterator[bytes]:
    """Join the network's small pieces into ones of about `PIECE_BYTES`. What came before an error is handed on first."""
    held: list[bytes] = []
    size_bytes = 0
    due = now() + _GATHER_S
    try:
        for piece in pieces:
            held.append(piece)
            size_bytes += len(piece)
            if size_bytes >= PIECE_BYTES or now() >= due:
                yield b"".join(held)
                held.clear()
                size_bytes = 0
                due = now() + _GATHER_S
    except Exception:
        if held:
            yield b"".join(held)
        raise
    if held:
        yield b"".join(held)


class _Part:
    """A range that a thread fetches. It never waits for the reader, and Ctrl-C does not wait for it."""

    def __init__(self, receive: Receive, start: int, end: int, unwanted: threading.Event) -> None:
        self._lacking_bytes = end - start
        self._arrived = queue.SimpleQueue[bytes | Exception | None]()  # at most the range, and then None
        threading.Thread(target=self._fetch, args=(receive(start, end), unwanted), name="range", daemon=True).start()

    def pieces(self) -> Iterator[bytes]:
        while (piece := self._arrived.get()) is not None:
            if isinstance(piece, Exception):
                raise piece
            self._lacking_bytes -= len(piece)
            yield piece
        if self._lacking_bytes:
            raise EOFError("the answer ended early")

    def _fetch(self, answer: Generator[bytes, None, None], unwanted: threading.Event) -> None:
        try:
            with contextlib.closing(answer):
                for piece in gathered(answer):
                    if unwanted.is_set():
                        return
                    self._arrived.put(piece)
        except Exception as error:  # noqa: BLE001  # the reader raises it
            self._arrived.put(error)
        finally:
            self._arrived.put(None)
