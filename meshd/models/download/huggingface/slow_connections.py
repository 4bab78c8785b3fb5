"""Detects a connection that still delivers bytes, but so few that a new connection is likely to be faster."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

# A connection's throughput is measured over a window of this length.
WINDOW_S = 5.0
# The window doubles after each consecutive slow measurement, at most this many times.
MAX_DOUBLINGS: Final = 6
# A connection with less throughput than this counts as slow.
MIN_BYTES_PER_S: Final = 16 << 10
# A connection also counts as slow if a recent measurement was more than this many times faster.
MAX_SLOWDOWN: Final = 8
# This many recent throughput measurements are kept for that comparison.
_SAMPLES: Final = 4
# The last window of a response is measured only if it has this many bytes. Less data may come entirely from the
# socket's buffer, which says nothing about the network.
_MIN_SAMPLE_BYTES: Final = 1 << 20


class SlowConnection(Exception):
    """Raised when a connection is too slow. The caller should close it and request the remaining bytes on a new one."""


class ThroughputMonitor:
    """Compares the throughput of a download's connections. This class is thread-safe.

    A connection is slow if, over one measurement window, it stays below `MIN_BYTES_PER_S` or is `MAX_SLOWDOWN` times
    slower than a recent connection. The window doubles after each consecutive slow measurement, so a network that is
    slow as a whole causes few reconnects.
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
