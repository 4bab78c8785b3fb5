"""Downloads several byte ranges of a file in parallel, and yields their bytes in order.

One connection rarely saturates a fast link. The file must be hashed sequentially, so later ranges are buffered in
memory. All calls block.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Final

# A large file is downloaded over this many parallel connections.
CONNECTIONS: Final = 4
# Each range request asks for this many bytes. Ranges are large because the Hub rate-limits requests.
PART_BYTES = 16 << 20
# Small network reads are combined into chunks of about this size.
PIECE_BYTES: Final = 2 << 20
_GATHER_S: Final = 0.5  # Buffered data is passed on after this long, so that progress is visible on a slow link.

Receive = Callable[[int, int], Generator[bytes, None, None]]
"""A function that streams exactly bytes ``[start, end)``, with a timeout on every wait."""


def is_large(size_bytes: int) -> bool:
    """Return whether a download of this size is large enough to keep all parallel connections busy."""
    return size_bytes > CONNECTIONS * PART_BYTES


def in_parallel(receive: Receive, start: int, end: int) -> Iterator[bytes]:
    """Stream bytes ``[start, end)`` over parallel connections.

    If a range fails, its error is raised after all preceding bytes were yielded. A truncated range raises EOFError.
    """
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
    """Coalesce small network reads into chunks of about `PIECE_BYTES`. Buffered data is yielded before any error."""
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
    """A byte range that a background thread downloads. The thread never blocks on the reader or delays Ctrl-C."""

    def __init__(self, receive: Receive, start: int, end: int, unwanted: threading.Event) -> None:
        self._lacking_bytes = end - start
        # The queue holds at most one range's data, followed by None.
        self._arrived = queue.SimpleQueue[bytes | Exception | None]()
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
        except Exception as error:  # noqa: BLE001  # The consuming thread re-raises the error.
            self._arrived.put(error)
        finally:
            self._arrived.put(None)
