"""Detects a connection that still delivers bytes, but so few that a new connection is likely to be faster."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

WINDOW_S = 5.0
MAX_DOUBLINGS: Final = 6
MIN_BYTES_PER_S: Final = 16 << 10
MAX_SLOWDOWN: Final = 8
_SAMPLES: Final = 4
# A shorter response may come entirely from the socket's buffer, which says nothing about the network.
_MIN_SAMPLE_BYTES: Final = 1 << 20


class SlowConnection(Exception):
    """The caller should close this response, and request the rest on another connection."""


class ThroughputMonitor:
    """Compares the throughput of a download's connections. Thread-safe.

    A connection is slow if, over one window, it stays below `MIN_BYTES_PER_S` or is `MAX_SLOWDOWN` times slower than a
    recent one. Each slow window in a row doubles the next, so a network that is slow as a whole sees few reconnects.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._lock = threading.Lock()
        self._rates = deque[float](maxlen=_SAMPLES)
        self._doublings = 0

    def watch(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the pieces of one response, and raise SlowConnection if it is slow. The consumer's time is not counted."""
        size_bytes = 0
        waited_s = 0.0
        since = self._now()
        for piece in pieces:
            waited_s += self._now() - since
            size_bytes += len(piece)
            yield piece
            if waited_s >= WINDOW_S * 2**self._doublings:
                if self._record(size_bytes / waited_s):
                    raise SlowConnection
                size_bytes = 0
                waited_s = 0.0
            since = self._now()
        if size_bytes >= _MIN_SAMPLE_BYTES and waited_s:
            self._record(size_bytes / waited_s)

    def _record(self, bytes_per_s: float) -> bool:
        """Record a measurement, and return whether it is slow."""
        with self._lock:
            is_slow = bytes_per_s < max(MIN_BYTES_PER_S, max(self._rates, default=0.0) / MAX_SLOWDOWN)
            self._rates.append(bytes_per_s)
            self._doublings = min(self._doublings + 1, MAX_DOUBLINGS) if is_slow else 0
        return is_slow
