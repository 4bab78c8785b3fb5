"""Stream multiplexing and reassembly: a sans-I/O state machine for either end of a link.

`link.py` drives it on trio, and `flow_control.py` decides which frame leaves next.

Invariants:
* The dialler opens odd stream ids and the acceptor even ones, each in rising order.
* A stream's messages arrive whole and in order.
* The state a peer can create is bounded: streams, unread bytes, unsent replies.
* Frames for a locally closed stream are ignored, because the peer may not know yet. Any other misplaced frame raises BadFrame,
  and the link should be closed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import Struct

from meshd.errors import BadFrame, Busy, LinkLost, MeshdError
from meshd.links.fault import from_err, to_err
from meshd.links.flow_control import STREAM_WINDOW_BYTES, Outbox, ReceiveWindow
from meshd.links.frame import (
    MAX_BODY_BYTES,
    MAX_DATA_BYTES,
    MAX_WIDE_BYTES,
    Cancel,
    Data,
    Err,
    Fin,
    Frame,
    FrameDecoder,
    Goaway,
    Head,
    Ping,
    Pong,
    Window,
    cost_bytes,
    encode,
    message_frames,
)
from meshd.links.interface import Message

# --- reassembly -------------------------------------------------------------------------------------------------------
# The assembler enforces the frame order within a stream: a HEAD, exactly the declared amount of DATA, and then the next
# HEAD or END. Part of a message's credit is returned immediately, and the rest when the message is read. Memory for a
# body is allocated as data arrives, never from its declared size.

MAX_WITHHELD_CREDIT_BYTES: Final = STREAM_WINDOW_BYTES // 4
"""A received message that has not been read yet occupies at most this much of the stream's flow-control window.

Credit that has yet to be returned to the sender takes less than half of the window. At least a quarter therefore stays
available, which fits the largest frame, so a large message cannot deadlock by filling the window before it is complete.
"""


class Inbound(Struct, frozen=True):
    """A received message that has not been read yet.

    Until it is read, it occupies ``held_bytes`` of the stream's flow-control window, and ``reserved_bytes`` of the
    connection's limit on unread data.
    """

    message: Message
    held_bytes: int
    reserved_bytes: int


class Assembler:
    """Reassembles the messages of one stream from its incoming frames."""

    __slots__ = ("_held_bytes", "_missing_bytes", "_open", "_parts")

    def __init__(self) -> None:
        self._open: Head | None = None
        self._parts: list[bytes | memoryview] = []
        self._missing_bytes = 0
        self._held_bytes = 0

    @property
    def reserved_bytes(self) -> int:
        """The declared size of the body that is arriving."""
        return self._open.body_bytes if self._open else 0

    def add_untrusted(self, frame: Head | Data, cost: int) -> tuple[int, Inbound | None]:
        """Add a frame to the message that is being reassembled.

        Return the flow-control credit to release immediately, and the message if it is now complete. Raises only
        BadFrame.
        """
        if isinstance(frame, Head):
            if self._open is not None:
                raise BadFrame(f"a message begins before {self._missing_bytes} bytes of the last one came")
            self._open, self._parts, self._missing_bytes, self._held_bytes = frame, [], frame.body_bytes, cost
            surplus = 0
        else:
            if self._open is None or len(frame.payload) > self._missing_bytes:
                raise BadFrame("more DATA than the message declared")
            self._parts.append(frame.payload)
            self._missing_bytes -= len(frame.payload)
            surplus = max(0, self._held_bytes + cost - MAX_WITHHELD_CREDIT_BYTES)
            self._held_bytes += cost - surplus
        return surplus, None if self._missing_bytes else self._complete(self._open)

    def end_untrusted(self) -> None:
        """Handle the peer's END. Raises BadFrame if it comes in the middle of a message."""
        if self._open is not None:
            raise BadFrame(f"a stream ends before {self._missing_bytes} bytes of its message came")

    def _complete(self, head: Head) -> Inbound:
        done = Inbound(Message(head.kind, head.head, b"".join(self._parts)), self._held_bytes, head.body_bytes)
        self._open, self._parts = None, []
        return done


# --- the multiplexer --------------------------------------------------------------------------------------------------

MAX_STREAMS: Final = 512
MAX_UNREAD_BYTES: Final = 4 * MAX_BODY_BYTES
MAX_QUEUED_CONTROL_FRAMES: Final = 4096
MAX_STREAM_ID: Final = (1 << 32) - 2


class StreamOpened(Struct, frozen=True):
    """Event: the peer opened a stream with this message."""

    stream: int
    inbound: Inbound


class Arrived(Struct, frozen=True):
    """Event: a message arrived on an open stream. Call `Multiplexer.consumed` after reading it."""

    stream: int
    inbound: Inbound


class Ended(Struct, frozen=True):
    """Event: the peer half-closed this stream and will send no more messages."""

    stream: int


class StreamFailed(Struct, frozen=True):
    """Event: the peer ended the stream with an error."""

    stream: int
    error: MeshdError


class Cancelled(Struct, frozen=True):
    """Event: the peer no longer reads this stream."""

    stream: int


class Pinged(Struct, frozen=True):
    """Event: the peer sent a ping. Reply with `Multiplexer.pong`."""

    nonce: int


class Ponged(Struct, frozen=True):
    """Event: the peer answered a ping."""

    nonce: int
    state: Mapping[str, Any]


class GoingAway(Struct, frozen=True):
    """Event: the peer accepts no new streams on this link."""

    reason: str


# A stream can end (Ended, StreamFailed, Cancelled) before its first message is complete, and so without StreamOpened.
Event = StreamOpened | Arrived | Ended | StreamFailed | Cancelled | Pinged | Ponged | GoingAway


@dataclass(slots=True)
class _State:
    """The state of one open stream.

    `announced` is true once the peer knows about the stream, and `opened` is true once the local caller does.
    """

    announced: bool
    opened: bool
    receiving: bool = True  # This is true until the peer half-closes the stream.
    sending: bool = True  # This is true until this node half-closes the stream.
    end_sent: bool = False  # This is true once the END frame has been written.
    window: ReceiveWindow = field(default_factory=ReceiveWindow)
    assembler: Assembler = field(default_factory=Assembler)


class Multiplexer:
    """One end of a link, which turns the messages of many streams into frames and back."""

    def __init__(self, *, dialler: bool) -> None:
        self._decoder = FrameDecoder()
        self._outbox = Outbox()
        # This limits the size of each frame and write, because an urgent frame cannot preempt a write in progress.
        self._data_bytes = MAX_DATA_BYTES
        self._streams: dict[int, _State] = {}
        self.is_dialler = dialler
        self._next_own = 1 if dialler else 2
        self._last_theirs = 0 if dialler else -1
        self._unread_bytes = 0
        self._leaving = False
        self._peer_leaving: str | None = None

    # --- sending ------------------------------------------------------------------------------------------------------

    def widen(self) -> None:
        """Switch to larger DATA frames, which use less CPU time per byte."""
        self._data_bytes = MAX_WIDE_BYTES

    @property
    def streams(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    def is_live(self, stream: int) -> bool:
        """True until both sides have ended the stream, or one has aborted it."""
        return stream in self._streams

    def open(self, first: Message) -> int:
        """Open a stream with its first message, and return its id.

        Raises Busy, LinkLost (the peer is going away), ValueError (message too big).
        """
        if self._peer_leaving is not None:
            raise LinkLost(f"the peer is going away: {self._peer_leaving}")
        if sum(self._is_own(stream) for stream in self._streams) >= MAX_STREAMS:
            raise Busy(f"{MAX_STREAMS} streams are open on one link")
        if self._next_own > MAX_STREAM_ID:
            raise LinkLost("this link has used up its stream ids")
        frames = message_frames(self._next_own, first, self._data_bytes)
        stream = self._next_own
        self._next_own += 2
        self._streams[stream] = _State(announced=False, opened=True)
        self._outbox.open(stream)
        for frame in frames:
            self._outbox.push(frame)
        return stream

    def send(self, stream: int, message: Message) -> None:
        """Queue a message, or discard it if the stream is closed. Raises ValueError if the message is too large."""
        frames = message_frames(stream, message, self._data_bytes)
        if self._sends(stream):
            for frame in frames:
                self._outbox.push(frame)

    def end(self, stream: int) -> None:
        """Half-close the stream; queued frames are still sent."""
        if self._sends(stream):
            self._streams[stream].sending = False
            self._outbox.push(Fin(stream))

    def fail(self, stream: int, error: BaseException) -> None:
        """Send an error after the stream's queued frames, and ignore further incoming messages on the stream."""
        if self._sends(stream):
            state = self._streams[stream]
            state.sending = False
            self._stop_receiving(state)
            self._outbox.push(to_err(stream, error))
        else:
            self.cancel(stream)

    def cancel(self, stream: int) -> None:
        """Abort the stream: drop its queued frames and notify the peer. A frame is never sent partially."""
        state = self._streams.get(stream)
        if state is not None:
            self._forget(stream)
            if state.announced:
                self._outbox.control(Cancel(stream))

    def deprioritise(self, stream: int) -> None:
        """Make a stream's later frames background data, which `next_bytes` returns only on request."""
        self._outbox.deprioritise(stream)

    def ping(self, nonce: int) -> None:
        self._outbox.control(Ping(nonce))

    def pong(self, nonce: int, state: Mapping[str, Any]) -> None:
        """Queue the reply to a ping. If ``state`` cannot be encoded, ValueError is raised here instead of in the writer task."""
        pong = Pong(nonce, state)
        encode(pong)
        self._outbox.control(pong)

    def goaway(self, reason: str) -> None:
        """Stop accepting new streams and notify the peer. Open streams may finish."""
        self._leaving = True
        self._outbox.control(Goaway(reason))

    def queued_bytes(self, stream: int) -> int:
        """Return how many bytes a stream has queued that `next_bytes` has not yet taken."""
        return self._outbox.queued_bytes(stream)

    @property
    def has_output(self) -> bool:
        """Whether there are bytes that may be written now."""
        return bool(self._outbox)

    @property
    def has_background(self) -> bool:
        """Whether background data is ready to be written."""
        return self._outbox.has_background

    def next_bytes(self, limit_bytes: int | None = None, *, background: bool = False) -> bytes:
        """Return the next encoded frames to write, or empty bytes if none can be sent now.

        Whole frames are added until they reach `limit_bytes`, which defaults to the maximum size of a DATA frame.
        Background data is split to fit that limit.
        """
        buffers: list[bytes | bytearray | memoryview] = []
        size = 0
        while (left_bytes := (limit_bytes or self._data_bytes) - size) > 0:
            frame = self._outbox.pop_background(left_bytes) if background else self._outbox.pop()
            if frame is None:
                break
            for buffer in encode(frame):
                buffers.append(buffer)
                size += len(buffer)
            if not isinstance(frame, Data):
                self._sent(frame)
        return b"".join(buffers)

    def _sent(self, frame: Frame) -> None:
        match frame:
            case Head(stream):
                self._streams[stream].announced = True
            case Fin(stream):
                state = self._streams[stream]
                state.end_sent = True
                if not state.receiving:
                    self._forget(stream)
            case Err(stream):
                self._forget(stream)
            case _:
                pass

    def _sends(self, stream: int) -> bool:
        state = self._streams.get(stream)
        return state is not None and state.sending

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive_untrusted(self, data: bytes | bytearray | memoryview) -> list[Event]:
        """Decode ``data`` into events. Raises only BadFrame; the caller then closes the link."""
        events: list[Event] = []
        for frame in self._decoder.feed_untrusted(data):
            event = self._take_untrusted(frame)
            if event is not None:
                events.append(event)
        if self._outbox.control_waiting > MAX_QUEUED_CONTROL_FRAMES:
            raise BadFrame("the peer sends requests but does not read the responses")
        return events

    def consumed(self, stream: int, inbound: Inbound) -> None:
        """Release the flow-control credit of a message that was read or discarded.

        Call this once per `Inbound`, even if its stream has closed.
        """
        self._unread_bytes -= inbound.reserved_bytes
        state = self._streams.get(stream)
        if state is not None and state.receiving:
            self._give_back(stream, state, inbound.held_bytes)

    def limit(self, stream: int, limit_bytes: int) -> None:
        """Limit the peer to `limit_bytes` in flight on a stream. Credit that was already granted stays valid."""
        state = self._streams.get(stream)
        if state is not None and state.receiving:
            state.window.limit(limit_bytes)
            self._give_back(stream, state, 0)

    def _take_untrusted(self, frame: Frame) -> Event | None:  # noqa: PLR0911  # Each frame type has its own return.
        match frame:
            case Head() | Data():
                return self._content_untrusted(frame)
            case Window(stream, credit):
                self._outbox.grant(stream, credit)
                return None
            case Fin(stream):
                return self._end_untrusted(stream)
            case Cancel(stream):
                return Cancelled(stream) if self._forget(stream) else None
            case Err(stream):
                return StreamFailed(stream, from_err(frame)) if self._forget(stream) else None
            case Ping(nonce):
                return Pinged(nonce)
            case Pong(nonce, state):
                return Ponged(nonce, state)
            case Goaway(reason):
                self._peer_leaving = reason
                return GoingAway(reason)

    def _content_untrusted(self, frame: Head | Data) -> Event | None:
        stream = frame.stream
        state = self._streams.get(stream)
        if state is None:
            state = self._accept_untrusted(frame)
        if state is None or not state.receiving:
            if state is not None and state.sending:
                raise BadFrame(f"content after the end of stream {stream}")
            return None
        cost = cost_bytes(frame)
        state.window.charge(cost)
        if isinstance(frame, Head) and not self._reserve(stream, frame):
            return StreamFailed(stream, Busy("the peer sent more than this node will keep unread"))
        surplus, inbound = state.assembler.add_untrusted(frame, cost)
        self._give_back(stream, state, surplus)
        if inbound is None:
            return None
        if state.opened:
            return Arrived(stream, inbound)
        state.opened = True
        return StreamOpened(stream, inbound)

    def _accept_untrusted(self, frame: Head | Data) -> _State | None:
        """Register a stream that the peer opens, and return its state; None if it is closed or refused."""
        stream = frame.stream
        if self._is_own(stream):
            if stream >= self._next_own:
                raise BadFrame(f"content on stream {stream}, which this end never opened")
            return None
        if stream <= self._last_theirs:
            return None
        if isinstance(frame, Data):
            raise BadFrame(f"DATA on stream {stream}, which never began")
        self._last_theirs = stream
        if self._leaving:
            self._outbox.control(to_err(stream, LinkLost("this node is leaving")))
            return None
        if sum(not self._is_own(other) for other in self._streams) >= MAX_STREAMS:
            self._outbox.control(to_err(stream, Busy(f"{MAX_STREAMS} streams are open on one link")))
            return None
        state = _State(announced=True, opened=False)
        self._streams[stream] = state
        self._outbox.open(stream)
        return state

    def _reserve(self, stream: int, head: Head) -> bool:
        if self._unread_bytes + head.body_bytes > MAX_UNREAD_BYTES:
            self._forget(stream)
            self._outbox.control(to_err(stream, Busy("too much is unread on this link")))
            return False
        self._unread_bytes += head.body_bytes
        return True

    def _end_untrusted(self, stream: int) -> Event | None:
        state = self._streams.get(stream)
        if state is None or not state.receiving:
            return None
        state.assembler.end_untrusted()
        state.receiving = False
        if state.end_sent:
            self._forget(stream)
        return Ended(stream)

    def _give_back(self, stream: int, state: _State, cost: int) -> None:
        credit = state.window.consume(cost)
        if credit:
            self._outbox.control(Window(stream, credit))

    def _stop_receiving(self, state: _State) -> None:
        state.receiving = False
        self._unread_bytes -= state.assembler.reserved_bytes
        state.assembler = Assembler()

    def _forget(self, stream: int) -> bool:
        """Remove a stream, and return False if it had already been removed."""
        state = self._streams.pop(stream, None)
        if state is None:
            return False
        self._stop_receiving(state)
        self._outbox.close(stream)
        return True

    def _is_own(self, stream: int) -> bool:
        return stream % 2 == self._next_own % 2
