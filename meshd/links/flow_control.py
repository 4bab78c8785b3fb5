"""Flow control and scheduling for a link's outgoing frames. This module does no I/O.

Flow control is credit-based: a stream never sends more than the peer has granted, and its frames are sent in order. The
priorities are:

1. Link-level frames and WINDOW frames.
2. Small frames, such as a decode step.
3. Bulk frames, round-robin by stream. To avoid starvation, one is sent after every `BULK_EVERY` small frames.

The frames of background streams are taken separately, at the rate that `pacing.py` chooses.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from meshd.errors import BadFrame
from meshd.links.frame import (
    HEAD_COST_BYTES,
    MAX_CREDIT_BYTES,
    MAX_DATA_BYTES,
    MAX_HEAD_BYTES,
    Cancel,
    Data,
    Err,
    Fin,
    Frame,
    Goaway,
    Head,
    Ping,
    Pong,
    Window,
    cost_bytes,
)

STREAM_WINDOW_BYTES: Final = 1 << 20
"""The initial credit of a stream in each direction. 1 MiB saturates 100 Mbit/s at round-trip times up to 80 ms."""
SMALL_BYTES: Final = MAX_HEAD_BYTES + HEAD_COST_BYTES
"""Frames up to this size are sent with high priority.

That includes every message header (HEAD frame), so the peer sees new streams in the order in which they were opened.
"""
# One bulk frame is sent after this many small frames, so that large transfers are not starved.
BULK_EVERY: Final = 8
MAX_QUEUE_DELAY_S: Final = 0.04
"""The maximum queueing delay that a download should cause for other traffic."""
# A download's flow-control window never shrinks below this size. It fits two data frames, so the sender can transmit
# one while it waits for the other to be acknowledged.
MIN_IN_FLIGHT_BYTES: Final = 2 * MAX_DATA_BYTES + SMALL_BYTES
MAX_IN_FLIGHT_BYTES: Final = 2 * STREAM_WINDOW_BYTES
# A download's throughput is measured over intervals of at least this length.
_RATE_SAMPLE_INTERVAL_S: Final = 0.25


class SendWindow:
    """A stream's send credit."""

    __slots__ = ("credit_bytes",)

    def __init__(self, credit_bytes: int = STREAM_WINDOW_BYTES) -> None:
        self.credit_bytes = credit_bytes

    def open_for(self, cost: int) -> bool:
        """Return whether the stream has enough credit to send `cost` bytes.

        Even the smallest window fits any normal frame, or one part of an oversized DATA frame.
        """
        return cost <= self.credit_bytes

    def take(self, cost: int) -> None:
        self.credit_bytes -= cost

    def grant(self, credit: int) -> None:
        """Add the credit from a WINDOW frame. Raises BadFrame if the total would exceed `MAX_CREDIT_BYTES`."""
        if self.credit_bytes + credit > MAX_CREDIT_BYTES:
            raise BadFrame(f"a WINDOW that raises the credit to {self.credit_bytes + credit}")
        self.credit_bytes += credit


class ReceiveWindow:
    """A stream's receive window: the peer's credit, and consumed bytes not yet credited back."""

    __slots__ = ("_consumed_bytes", "_left_bytes", "_limit_bytes", "_size_bytes", "_step_bytes")

    def __init__(self, size_bytes: int = STREAM_WINDOW_BYTES) -> None:
        self._size_bytes = size_bytes
        self._limit_bytes = size_bytes
        self._step_bytes = size_bytes // 2  # Credit is returned in batches of at least this size.
        self._left_bytes = size_bytes
        self._consumed_bytes = 0

    def limit(self, limit_bytes: int) -> None:
        """Cap future grants so that the peer has at most `limit_bytes` of credit. The window grows if necessary."""
        self._consumed_bytes += max(0, limit_bytes - self._size_bytes)
        self._size_bytes = max(self._size_bytes, limit_bytes)
        self._limit_bytes = limit_bytes
        self._step_bytes = limit_bytes // 4  # Smaller batches keep the sender from idling while it waits for credit.

    def charge(self, cost: int) -> None:
        """Deduct the cost of a received frame from the peer's credit. Raises BadFrame when the peer had no credit for it."""
        if cost > self._left_bytes:
            raise BadFrame(f"{cost} bytes against a credit of {self._left_bytes}")
        self._left_bytes -= cost

    def consume(self, cost: int) -> int:
        """Record that `cost` bytes were read. Return the credit to grant now, or 0 until enough has accumulated."""
        self._consumed_bytes += cost
        credit = min(self._consumed_bytes, self._limit_bytes - self._left_bytes)
        if credit < self._step_bytes:
            return 0
        self._consumed_bytes -= credit
        self._left_bytes += credit
        return credit


class DownloadPace:
    """Limits a download's bytes in flight, so that it saturates the path without causing bufferbloat.

    TCP alone would put a whole window into the queue of a slow wireless link, delaying every token and ping.
    """

    __slots__ = ("_came_bytes", "_since", "limit_bytes")

    def __init__(self, now: float) -> None:
        self.limit_bytes = STREAM_WINDOW_BYTES
        self._since = now
        self._came_bytes = 0

    def note(self, size_bytes: int, now: float, rtt_s: float) -> None:
        """Record received bytes and update the limit. `rtt_s` is the round-trip time of the idle path."""
        self._came_bytes += size_bytes
        if now - self._since < _RATE_SAMPLE_INTERVAL_S:
            return
        bytes_per_s = self._came_bytes / (now - self._since)
        # The limit exceeds the bandwidth-delay product, so that the rate can grow.
        wanted_bytes = int(bytes_per_s * (3 * rtt_s + MAX_QUEUE_DELAY_S))
        self.limit_bytes = min(max(wanted_bytes, MIN_IN_FLIGHT_BYTES), MAX_IN_FLIGHT_BYTES)
        self._since = now
        self._came_bytes = 0


class _SendQueue:
    """One stream's send queue."""

    __slots__ = ("frames", "is_background", "queued_bytes", "window")

    def __init__(self) -> None:
        self.frames: deque[tuple[int, Head | Data | Fin | Err]] = deque()  # Each entry is (cost, frame).
        self.window = SendWindow()
        self.queued_bytes = 0
        self.is_background = False

    def next_cost(self) -> int | None:
        """Return the flow-control cost of the next frame, or None if no frame can be sent now.

        An oversized DATA frame needs credit only for its first part.
        """
        if not self.frames:
            return None
        cost = self.frames[0][0]
        return cost if self.window.open_for(min(cost, MAX_DATA_BYTES)) else None

    def pop(self, max_bytes: int) -> Head | Data | Fin | Err:
        """Take the next frame, or as much of it as the credit and `max_bytes` allow."""
        cost, frame = self.frames.popleft()
        credit = min(self.window.credit_bytes, max_bytes)
        if cost > credit and isinstance(frame, Data):
            payload = memoryview(frame.payload)
            self.frames.appendleft((cost - credit, Data(frame.stream, payload[credit:])))
            frame = Data(frame.stream, payload[:credit])
            cost = credit
        self.window.take(cost)
        self.queued_bytes -= cost
        return frame


class Outbox:
    """The priority queue of outgoing frames."""

    __slots__ = ("_background", "_bulk", "_control", "_queues", "_small", "_small_run")

    def __init__(self) -> None:
        self._control: deque[Ping | Pong | Goaway | Window | Cancel | Err] = deque()
        self._queues: dict[int, _SendQueue] = {}
        # This ordered set holds the streams whose next frame is small and has credit, in round-robin order.
        self._small: dict[int, None] = {}
        self._bulk: dict[int, None] = {}
        self._background: dict[int, None] = {}
        self._small_run = 0

    def open(self, stream: int) -> None:
        """Create a stream's send queue."""
        self._queues[stream] = _SendQueue()

    def close(self, stream: int) -> None:
        """Remove a stream and discard its queued frames. Unknown streams are ignored."""
        self._queues.pop(stream, None)
        self._unlist(stream)

    def deprioritise(self, stream: int) -> None:
        """Make a stream a background stream, unless it is closed."""
        if (queue := self._queues.get(stream)) is not None:
            queue.is_background = True

    def control(self, frame: Ping | Pong | Goaway | Window | Cancel | Err) -> None:
        """Queue a control frame, which bypasses credit and stream queues."""
        self._control.append(frame)

    def push(self, frame: Head | Data | Fin | Err) -> None:
        """Queue a stream's next frame, behind all its earlier ones. Raises KeyError for a stream that is not open."""
        queue = self._queues[frame.stream]
        cost = cost_bytes(frame) if isinstance(frame, (Head, Data)) else 0
        queue.frames.append((cost, frame))
        queue.queued_bytes += cost
        if len(queue.frames) == 1:
            self._list(frame.stream, queue)

    def grant(self, stream: int, credit: int) -> None:
        """Add the credit from a WINDOW frame, unless the stream is closed. Raises BadFrame."""
        queue = self._queues.get(stream)
        if queue is not None:
            queue.window.grant(credit)
            if stream not in self._small and stream not in self._bulk:
                self._list(stream, queue)

    def queued_bytes(self, stream: int) -> int:
        """Return the total cost of a stream's queued frames, or 0 if the stream is closed."""
        queue = self._queues.get(stream)
        return queue.queued_bytes if queue else 0

    @property
    def control_waiting(self) -> int:
        """The number of queued control frames. It grows if a peer sends but never reads."""
        return len(self._control)

    def __bool__(self) -> bool:
        """Whether `pop` has a frame."""
        return bool(self._control or self._small or self._bulk)

    def pop(self) -> Frame | None:
        """Remove and return the next frame to write, or return None if no frame can be sent now."""
        if self._control:
            return self._control.popleft()
        stream = self._turn()
        return None if stream is None else self._take(stream, MAX_CREDIT_BYTES)

    @property
    def has_background(self) -> bool:
        """Whether `pop_background` has a frame."""
        return bool(self._background)

    def pop_background(self, max_bytes: int) -> Frame | None:
        """Remove and return the next frame of a background stream, with at most `max_bytes` of data."""
        return self._take(next(iter(self._background)), max_bytes) if self._background else None

    def _take(self, stream: int, max_bytes: int) -> Frame:
        queue = self._queues[stream]
        frame = queue.pop(max_bytes)
        self._unlist(stream)
        if queue.frames:
            self._list(stream, queue)
        return frame

    def _turn(self) -> int | None:
        if self._small and not (self._bulk and self._small_run >= BULK_EVERY):
            self._small_run += 1
            return next(iter(self._small))
        self._small_run = 0
        return next(iter(self._bulk), None)

    def _list(self, stream: int, queue: _SendQueue) -> None:
        cost = queue.next_cost()
        if cost is None:
            return
        if queue.is_background:
            self._background[stream] = None
        else:
            (self._small if cost <= SMALL_BYTES else self._bulk)[stream] = None

    def _unlist(self, stream: int) -> None:
        self._small.pop(stream, None)
        self._bulk.pop(stream, None)
        self._background.pop(stream, None)
