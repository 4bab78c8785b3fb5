"""Flow control and the order in which a link's frames leave. Sans-I/O.

Credit-based: no stream sends more than it was granted, and its frames leave in order. Priority:
1. Link-wide frames and WINDOW.
2. Small frames (a decode step).
3. Bulk, round-robin by stream. Bulk gets every `BULK_EVERY`-th turn however many small frames wait.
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
"""Credit of a new stream, each way: 1 MiB keeps 100 Mbit full up to an 80 ms round trip."""
SMALL_BYTES: Final = MAX_HEAD_BYTES + HEAD_COST_BYTES
"""Every HEAD counts as small, so that streams reach the peer in the order in which they were opened."""
BULK_EVERY: Final = 8
QUEUE_S: Final = 0.04
"""The longest that a download should make other packets wait in the network's queues."""
LEAST_IN_FLIGHT_BYTES: Final = (
    2 * MAX_DATA_BYTES + SMALL_BYTES
)  # one frame travels while the credit for another returns
MOST_IN_FLIGHT_BYTES: Final = 2 * STREAM_WINDOW_BYTES
_SAMPLE_S: Final = 0.25


class SendWindow:
    """A stream's send credit."""

    __slots__ = ("credit_bytes",)

    def __init__(self, credit_bytes: int = STREAM_WINDOW_BYTES) -> None:
        self.credit_bytes = credit_bytes

    def open_for(self, cost: int) -> bool:
        """Whether the stream has enough credit to send ``cost`` bytes.

        Every frame, or a part of a wide one, fits the smallest window.
        """
        return cost <= self.credit_bytes

    def take(self, cost: int) -> None:
        self.credit_bytes -= cost

    def grant(self, credit: int) -> None:
        """Add credit from a WINDOW. Raises BadFrame above `MAX_CREDIT_BYTES`."""
        if self.credit_bytes + credit > MAX_CREDIT_BYTES:
            raise BadFrame(f"a WINDOW that raises the credit to {self.credit_bytes + credit}")
        self.credit_bytes += credit


class ReceiveWindow:
    """A stream's receive window: the peer's credit, and consumed bytes not yet credited back."""

    __slots__ = ("_consumed_bytes", "_left_bytes", "_limit_bytes", "_size_bytes", "_step_bytes")

    def __init__(self, size_bytes: int = STREAM_WINDOW_BYTES) -> None:
        self._size_bytes = size_bytes
        self._limit_bytes = size_bytes
        self._step_bytes = size_bytes // 2  # the least credit that is worth a frame
        self._left_bytes = size_bytes
        self._consumed_bytes = 0

    def limit(self, limit_bytes: int) -> None:
        """Return credit only as far as the peer then has ``limit_bytes``. A limit above the window's size widens it."""
        self._consumed_bytes += max(0, limit_bytes - self._size_bytes)
        self._size_bytes = max(self._size_bytes, limit_bytes)
        self._limit_bytes = limit_bytes
        self._step_bytes = limit_bytes // 4  # or the path would run empty

    def charge(self, cost: int) -> None:
        """Deduct the cost of a received frame from the peer's credit. Raises BadFrame when the peer had no credit for it."""
        if cost > self._left_bytes:
            raise BadFrame(f"{cost} bytes against a credit of {self._left_bytes}")
        self._left_bytes -= cost

    def consume(self, cost: int) -> int:
        """Record ``cost`` as read. Returns the credit for a WINDOW, or 0 if too little for a frame."""
        self._consumed_bytes += cost
        credit = min(self._consumed_bytes, self._limit_bytes - self._left_bytes)
        if credit < self._step_bytes:
            return 0
        self._consumed_bytes -= credit
        self._left_bytes += credit
        return credit


class DownloadPace:
    """Says how many bytes of a download may be in flight: enough to fill its path, and too few to queue there for long.

    TCP alone would put a whole window into a slow radio's queue, and every token and ping would wait behind it.
    """

    __slots__ = ("_came_bytes", "_since", "limit_bytes")

    def __init__(self, now: float) -> None:
        self.limit_bytes = STREAM_WINDOW_BYTES
        self._since = now
        self._came_bytes = 0

    def note(self, size_bytes: int, now: float, rtt_s: float) -> None:
        """Count bytes that have come over a path whose round trip takes ``rtt_s`` while it is empty."""
        self._came_bytes += size_bytes
        if now - self._since < _SAMPLE_S:
            return
        bytes_per_s = self._came_bytes / (now - self._since)
        wanted_bytes = int(bytes_per_s * (3 * rtt_s + QUEUE_S))  # more than the path holds, so the pace can grow
        self.limit_bytes = min(max(wanted_bytes, LEAST_IN_FLIGHT_BYTES), MOST_IN_FLIGHT_BYTES)
        self._since = now
        self._came_bytes = 0


class _SendQueue:
    """One stream's send queue."""

    __slots__ = ("frames", "queued_bytes", "window")

    def __init__(self) -> None:
        self.frames: deque[tuple[int, Head | Data | Fin | Err]] = deque()  # each with its cost
        self.window = SendWindow()
        self.queued_bytes = 0

    def next_cost(self) -> int | None:
        """The cost of the next frame if it may go now, else None. A wide frame may go in parts."""
        if not self.frames:
            return None
        cost = self.frames[0][0]
        return cost if self.window.open_for(min(cost, MAX_DATA_BYTES)) else None

    def pop(self) -> Head | Data | Fin | Err:
        """Take the next frame, or as much of it as the credit allows."""
        cost, frame = self.frames.popleft()
        credit = self.window.credit_bytes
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

    __slots__ = ("_bulk", "_control", "_queues", "_small", "_small_run")

    def __init__(self) -> None:
        self._control: deque[Ping | Pong | Goaway | Window | Cancel | Err] = deque()
        self._queues: dict[int, _SendQueue] = {}
        self._small: dict[int, None] = {}  # streams whose next frame is small and may go, in turn order
        self._bulk: dict[int, None] = {}
        self._small_run = 0

    def open(self, stream: int) -> None:
        """Create a stream's send queue."""
        self._queues[stream] = _SendQueue()

    def close(self, stream: int) -> None:
        """Forget a stream and whatever it had to send; unknown ones are ignored."""
        self._queues.pop(stream, None)
        self._unlist(stream)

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
        """Apply a WINDOW, unless the stream is gone. Raises BadFrame."""
        queue = self._queues.get(stream)
        if queue is not None:
            queue.window.grant(credit)
            if stream not in self._small and stream not in self._bulk:
                self._list(stream, queue)

    def queued_bytes(self, stream: int) -> int:
        """Return the cost of a stream's queued frames; 0 if it is gone."""
        queue = self._queues.get(stream)
        return queue.queued_bytes if queue else 0

    @property
    def control_waiting(self) -> int:
        """The number of queued control frames. It grows if a peer sends but never reads."""
        return len(self._control)

    def __bool__(self) -> bool:
        """Whether a frame is ready to be sent."""
        return bool(self._control or self._small or self._bulk)

    def pop(self) -> Frame | None:
        """The next frame to write, or None when nothing may go."""
        if self._control:
            return self._control.popleft()
        stream = self._turn()
        if stream is None:
            return None
        queue = self._queues[stream]
        frame = queue.pop()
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
        if cost is not None:
            (self._small if cost <= SMALL_BYTES else self._bulk)[stream] = None

    def _unlist(self, stream: int) -> None:
        self._small.pop(stream, None)
        self._bulk.pop(stream, None)
