"""The trio implementation of `interface.Stream`.

A stream owns its unread messages and its close state. It sends only through the multiplexer, so abandoning a stream,
even by cancellation, notifies the peer and never truncates a frame.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Final, Protocol

import trio

from meshd.errors import MeshdError, StreamCancelled
from meshd.links.flow_control import DownloadPace
from meshd.links.interface import Message
from meshd.links.multiplex import Inbound, Multiplexer
from meshd.vocabulary import NodeId

SEND_AHEAD_BYTES: Final = 256 << 10
"""The backpressure threshold: a stream accepts another message only while fewer bytes than this are queued."""


class Carrier(Protocol):
    """The interface through which a stream uses the link that carries it."""

    @property
    def peer(self) -> NodeId: ...

    @property
    def mux(self) -> Multiplexer: ...

    @property
    def least_rtt_s(self) -> float | None: ...

    @property
    def senders(self) -> trio.lowlevel.ParkingLot:
        """The wait queue for senders that are blocked by backpressure."""
        ...

    def background_bytes_per_s(self) -> float: ...

    def flush(self) -> None:
        """Write sendable frames until the transport is full."""
        ...

    def prune(self) -> None:
        """Forget streams that both ends finished."""
        ...


class PeerStream:
    """An implementation of `meshd.links.interface.Stream`. As a context manager, it cancels an unfinished stream on exit."""

    __slots__ = (
        "_accepted",
        "_arrived",
        "_discards_incoming",
        "_ended",
        "_error",
        "_first",
        "_inbox",
        "_link",
        "_pace",
        "_sent_end",
        "_take",
        "id",
    )

    def __init__(self, link: Carrier, stream: int, first: Inbound | None) -> None:
        self.id = stream
        self._link = link
        self._first = first
        self._accepted = first is not None
        self._inbox: deque[Inbound] = deque()
        self._arrived = trio.lowlevel.ParkingLot()
        self._discards_incoming = False
        self._error: MeshdError | None = None
        self._ended = False
        self._sent_end = False
        self._pace: DownloadPace | None = None
        self._take: Callable[[Message], None] | None = None

    @property
    def peer(self) -> NodeId:
        return self._link.peer

    @property
    def kind(self) -> str:
        """The kind of the message that `first` will return."""
        return self._first.message.kind if self._first is not None else ""

    def first(self) -> Message | None:
        """Return the message that opened an inbound stream, or None if it was already read or discarded."""
        first, self._first = self._first, None
        return self._read(first) if first is not None else None

    async def send(self, message: Message) -> None:
        """Send a message, and wait first if too much is queued.

        Raises LinkLost, StreamCancelled, the peer's error, ValueError (a message above a cap).
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check()
        while self._link.mux.queued_bytes(self.id) >= SEND_AHEAD_BYTES:
            await self._link.senders.park()
            self._check()
        if self._sent_end:
            raise RuntimeError("a message after the end of the stream")
        self._link.mux.send(self.id, message)
        self._link.flush()

    def offer(self, message: Message) -> bool:
        """Send a message without blocking, and return whether it was sent. Raises ValueError if it is too large."""
        link = self._link
        if self._error is not None or self._sent_end or link.mux.queued_bytes(self.id) >= SEND_AHEAD_BYTES:
            return False
        link.mux.send(self.id, message)
        link.flush()
        return True

    def deprioritise(self) -> None:
        self._link.mux.deprioritise(self.id)

    def background_bytes_per_s(self) -> float:
        return self._link.background_bytes_per_s()

    async def receive(self) -> Message | None:
        """Return the next message, or None after the peer's END.

        Messages that came before an error are delivered before it. Raises LinkLost, StreamCancelled, the peer's error.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._inbox:
            self._check()
            if self._ended:
                return None
            await self._arrived.park()
        return self._read(self._inbox.popleft())

    async def listen(self, take: Callable[[Message], None]) -> None:
        failures: list[Exception] = []

        def guarded(message: Message) -> None:
            """Call ``take``, and save any error for `listen` to raise.

            This runs in the link's reader, which serves other streams too.
            """
            try:
                take(message)
            except Exception as error:  # noqa: BLE001  # The loop below re-raises the error.
                failures.append(error)
                self._take = None
                self._arrived.unpark_all()

        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            while True:
                while self._inbox and not failures:
                    guarded(self._read(self._inbox.popleft()))
                if failures:
                    raise failures[0]
                self._check()
                if self._ended:
                    return
                self._take = guarded
                await self._arrived.park()
        finally:
            self._take = None
            self._discard_incoming()
            self._link.flush()

    async def end(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._error is None and not self._sent_end:
            self._sent_end = True
            self._link.mux.end(self.id)
        self._link.flush()

    def cancel(self) -> None:
        self._link.mux.cancel(self.id)
        self._leave()

    def fail(self, error: Exception) -> None:
        self._link.mux.fail(self.id, error)
        self._leave()

    def __enter__(self) -> PeerStream:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._sent_end and (self._ended or self._accepted):
            self._leave()  # Queued data is still sent. The accepting side does not have to read to the end.
        else:
            self.cancel()

    # --- called by the link -------------------------------------------------------------------------------------------

    def arrive(self, inbound: Inbound) -> None:
        """Hand a received message to the listener, or queue it."""
        is_download = self._sent_end and not self._accepted
        if is_download:
            self._keep_pace(len(inbound.message.body))
        if self._error is not None or self._discards_incoming:
            self._link.mux.consumed(self.id, inbound)
        elif self._take is not None:
            self._take(self._read(inbound))
        else:
            self._inbox.append(inbound)
            self._arrived.unpark_all()

    def finish(self) -> None:
        """Record that the peer half-closed the stream."""
        self._ended = True
        self._arrived.unpark_all()

    def break_off(self, error: MeshdError) -> None:
        """Abort the stream in both directions. If it has already failed, the earlier error is kept."""
        if self._error is None:
            self._error = error
        self._arrived.unpark_all()
        self._link.senders.unpark_all()

    def _keep_pace(self, size_bytes: int) -> None:
        now = trio.current_time()
        if self._pace is None:
            self._pace = DownloadPace(now)
        else:
            self._pace.note(size_bytes, now, self._link.least_rtt_s or 0.0)
            self._link.mux.limit(self.id, self._pace.limit_bytes)

    def _discard_incoming(self) -> None:
        """Discard unread and future messages, but return their credit so that the peer can still finish the stream."""
        self._discards_incoming = True
        for inbound in (*self._inbox, *([self._first] if self._first else ())):
            self._link.mux.consumed(self.id, inbound)
        self._inbox.clear()
        self._first = None

    def _leave(self) -> None:
        """Abandon the stream; queued data is still sent."""
        self._discard_incoming()
        if self._error is not None:
            self._error.__traceback__ = None  # The traceback would keep this stream and its outgoing data in memory.
        self.break_off(StreamCancelled("this side left the stream"))
        self._link.prune()
        self._link.flush()

    def _read(self, inbound: Inbound) -> Message:
        self._link.mux.consumed(self.id, inbound)
        self._link.flush()
        return inbound.message

    def _check(self) -> None:
        if self._error is not None:
            raise self._error.with_traceback(None)
