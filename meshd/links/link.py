"""A link to one peer and its streams: the multiplexer on trio, with keepalive pings and backpressure.

`PeerLink.run` supervises a reader, a writer and a pinger, and returns when the link closes for any reason. The task that queues
data writes it in `flush`; the writer takes over when the transport is full. The transport gets only whole frames and buffers any
remainder, so cancellation never tears a frame. `send` queues whole messages and waits only for space.

Liveness:
* The link closes when pings stay unanswered for the timeout in `LinkTiming`. Callers judge much sooner, by `last_heard`.
* The peer's own pings do not count as heard: it may be able to send but not receive.
* Silence is counted in pings sent, at most one interval each, so a suspended device keeps its links on waking.
* Silence from before a watch began does not count towards its timeout.
* A link is `stuck` long before it times out. If watched, it calls ``when_stuck``, so that a new connection can be tried while
  callers still have time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Protocol

import trio

from meshd.errors import BadFrame, LinkLost, MeshdError, StreamCancelled
from meshd.links.interface import Message
from meshd.links.multiplex import (
    Arrived,
    Cancelled,
    Ended,
    Event,
    GoingAway,
    Inbound,
    Multiplexer,
    Pinged,
    Ponged,
    StreamFailed,
    StreamOpened,
)
from meshd.links.transport import READ_BYTES, ClosedTransport, transport_of
from meshd.vocabulary import NodeId

# --- streams ----------------------------------------------------------------------------------------------------------
# A stream owns its unread messages and its end state. It sends only through the multiplexer, so leaving it in any way, including
# cancellation, tears no frame and notifies the peer.

SEND_AHEAD_BYTES: Final = 256 << 10
"""Backpressure: a stream accepts another message while less than this is queued."""


class Carrier(Protocol):
    """What a stream needs of the link that carries it."""

    @property
    def peer(self) -> NodeId: ...

    @property
    def mux(self) -> Multiplexer: ...

    @property
    def room(self) -> trio.lowlevel.ParkingLot:
        """Where senders wait under backpressure."""
        ...

    def flush(self) -> None:
        """Write sendable frames until the transport is full."""
        ...

    def prune(self) -> None:
        """Forget streams that both ends finished."""
        ...


class PeerStream:
    """One exchange on a link, a `meshd.links.interface.Stream`. As a context manager it cancels what it did not finish."""

    __slots__ = (
        "_accepted",
        "_arrived",
        "_deaf",
        "_ended",
        "_error",
        "_first",
        "_inbox",
        "_link",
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
        self._deaf = False
        self._error: MeshdError | None = None
        self._ended = False
        self._sent_end = False
        self._take: Callable[[Message], None] | None = None

    @property
    def peer(self) -> NodeId:
        return self._link.peer

    def first(self) -> Message | None:
        """Return the message that opened an inbound stream, once; None if the stream broke first."""
        first, self._first = self._first, None
        return self._read(first) if first is not None else None

    async def send(self, message: Message) -> None:
        """Raises LinkLost, StreamCancelled, the peer's error, ValueError (a message above a cap)."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check()
        while self._link.mux.queued_bytes(self.id) >= SEND_AHEAD_BYTES:
            await self._link.room.park()
            self._check()
        if self._sent_end:
            raise RuntimeError("a message after the end of the stream")
        self._link.mux.send(self.id, message)
        self._link.flush()

    def offer(self, message: Message) -> bool:
        """Raises ValueError (a message above a cap)."""
        link = self._link
        if self._error is not None or self._sent_end or link.mux.queued_bytes(self.id) >= SEND_AHEAD_BYTES:
            return False
        link.mux.send(self.id, message)
        link.flush()
        return True

    async def receive(self) -> Message | None:
        """Messages that came before an error are delivered before it. Raises LinkLost, StreamCancelled, the peer's error."""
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
            """Keep errors for the listener: this runs in the link's reader, which serves other streams too."""
            try:
                take(message)
            except Exception as error:  # noqa: BLE001  # raised below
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
            self._read_no_more()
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
            self._leave()  # queued data is still sent; the accepting side need not read on
        else:
            self.cancel()

    # --- called by the link -------------------------------------------------------------------------------------------

    def arrive(self, inbound: Inbound) -> None:
        """A message came."""
        if self._error is not None or self._deaf:
            self._link.mux.consumed(self.id, inbound)
        elif self._take is not None:
            self._take(self._read(inbound))
        else:
            self._inbox.append(inbound)
            self._arrived.unpark_all()

    def finish(self) -> None:
        """The peer ended its side."""
        self._ended = True
        self._arrived.unpark_all()

    def break_off(self, error: MeshdError) -> None:
        """Abort both directions. The first error wins."""
        if self._error is None:
            self._error = error
        self._arrived.unpark_all()
        self._link.room.unpark_all()

    def _read_no_more(self) -> None:
        """Discard unread and future messages. Their credit is returned, or the peer could not even send END."""
        self._deaf = True
        for inbound in (*self._inbox, *([self._first] if self._first else ())):
            self._link.mux.consumed(self.id, inbound)
        self._inbox.clear()
        self._first = None

    def _leave(self) -> None:
        """Abandon the stream; queued data is still sent."""
        self._read_no_more()
        if self._error is not None:
            self._error.__traceback__ = None  # its frames hold this stream, and with it what was being sent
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


# --- the link ---------------------------------------------------------------------------------------------------------

PINGS_KEPT: Final = 8


@dataclass(frozen=True, slots=True)
class LinkTiming:
    """Keepalive intervals and timeouts, for watched and idle links.

    The stuck limit allows two lost segments in a row (TCP's minimum timeouts: 0.2 and 0.4 s). ``idle_silence_s`` bounds total
    silence.
    """

    watched_ping_s: float = 0.25
    idle_ping_s: float = 2.0
    watched_stuck_s: float = 0.6
    idle_stuck_s: float = 1.5
    watched_silence_s: float = 10.0
    idle_silence_s: float = 30.0


_OWN_TRIPS: Final = 4  # the ping's own, and those by which TCP's two timeouts grow with the distance
_LONGEST_TRIP_S: Final = 0.5  # a longer one is a stalled peer's


class PeerLink:
    """One connection as a `meshd.links.interface.Link`."""

    def __init__(
        self,
        transport: trio.abc.Stream,
        mux: Multiplexer,
        peer: NodeId,
        *,
        run_id: object = None,
        host: str = "",
        accept: Callable[[PeerStream], None],
        early: Iterable[Event] = (),
        timing: LinkTiming | None = None,
    ) -> None:
        self.run_id = run_id  # names the peer's process, so that a restart is noticed
        self.host = host
        self.bypassed = False  # a connection to a better address was tried
        # Dials the second connection, for large transfers.
        self.bulk_link: Callable[[], Awaitable[PeerLink]] | None = None
        self.when_stuck: Callable[[], None] = _nothing
        self._peer = peer
        self._transport = transport_of(transport)
        self.mux = mux  # also for this link's streams, as `room` is
        self._accept = accept  # takes each stream that the peer opens
        self._early = list(early)  # events that arrived with the handshake
        self._timing = timing or LinkTiming()
        self._streams: dict[int, PeerStream] = {}
        self._last_heard = trio.current_time()
        self._rtt_ms: float | None = None
        self._least_rtt_s: float | None = None
        self._watchers = 0  # while there are any, pings are frequent and silence ends the link sooner
        self._dispatching = False
        self._silence_s = self._watched_silence_s = 0.0
        self._nonce = 0  # numbers the pings
        self._sent_at: dict[int, float] = {}  # unanswered pings, by nonce
        self._goaway: str | None = None  # why no new streams may be opened
        self._reason: str | None = None  # why it is closed; None while it is open
        self._closed = trio.Event()
        self._scope = trio.CancelScope()
        self._output = trio.lowlevel.ParkingLot()  # the writer, while nothing is left over
        self.room = trio.lowlevel.ParkingLot()  # senders, while their stream has enough queued
        self._hurry = trio.lowlevel.ParkingLot()  # the pinger, until its next ping

    # --- what a holder of the link sees -------------------------------------------------------------------------------

    @property
    def peer(self) -> NodeId:
        return self._peer

    @property
    def last_heard(self) -> float:
        return self._last_heard

    @property
    def rtt_ms(self) -> float | None:
        return self._rtt_ms

    @property
    def usable(self) -> bool:
        """True while streams can be opened."""
        return self._reason is None and self._goaway is None

    def stuck(self, now: float) -> bool:
        """True when a ping is long overdue and nothing else has arrived.

        After an outage of seconds, TCP's next retransmission is seconds away. A new connection has no such backoff.
        """
        limit_s = self._timing.watched_stuck_s if self._watchers else self._timing.idle_stuck_s
        return self.usable and self._overdue_s(now) > limit_s

    def answers(self, now: float) -> bool:
        """True until a ping is overdue. Also sends a ping, so that the next call has fresh evidence."""
        self._hurry.unpark_all()
        return self.usable and self._overdue_s(now) <= self._timing.watched_stuck_s

    def _overdue_s(self, now: float) -> float:
        """Return how long the oldest unanswered ping has waited in silence, beyond what the distance explains."""
        waited_s = now - max(min(self._sent_at.values(), default=now), self._last_heard)
        return waited_s - _OWN_TRIPS * min(self._least_rtt_s or 0.0, _LONGEST_TRIP_S)

    @property
    def streams(self) -> int:
        """How many streams are alive, both ways."""
        return self.mux.streams

    @property
    def reason(self) -> str | None:
        """Why the link is gone; None while it lives."""
        return self._reason

    @asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        self._watchers += 1
        self._hurry.unpark_all()
        try:
            yield
        finally:
            self._watchers -= 1

    async def open(self, first: Message, *, bulk: bool = False) -> PeerStream:
        """Open a stream. Raises LinkLost, Busy (too many streams), ValueError (a message above a cap)."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if bulk and self.bulk_link is not None:
            return await (await self.bulk_link()).open(first)
        self.check()
        stream = PeerStream(self, self.mux.open(first), None)
        self._streams[stream.id] = stream
        self.flush()
        return stream

    async def closed(self) -> str:
        await self._closed.wait()
        return self._reason or ""

    def close(self, reason: str) -> None:
        """Drop the connection now; every stream ends with LinkLost. The first reason stays."""
        if self._reason is None:
            self._reason = reason
            self._scope.cancel()

    async def drain(self, reason: str, *, grace_s: float) -> None:
        """Send GOAWAY, give running streams ``grace_s`` to finish, and close."""
        self.mux.goaway(reason)
        self._goaway = self._goaway or reason
        self.flush()
        with trio.move_on_after(grace_s):
            while self._reason is None and (self.mux.streams or self.mux.has_output or self._transport.pending):
                await self.room.park()
        self.close(reason)

    def check(self) -> None:
        """Raises LinkLost when the link is gone or going."""
        if self._reason is not None or self._goaway is not None:
            raise LinkLost(f"the link to {self._peer[:8]} is gone: {self._reason or self._goaway}")

    # --- tasks --------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve the link until it is closed from either end. Does not raise for what a peer or the network does."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read)
                    nursery.start_soon(self._write)
                    nursery.start_soon(self._keep_pinging)
        finally:
            self._reason = self._reason or "closed here"
            self._closed.set()
            lost = LinkLost(f"the link to {self._peer[:8]} is gone: {self._reason}")
            for stream in list(self._streams.values()):
                stream.break_off(lost)
            self._streams.clear()
            self.room.unpark_all()
            self.bulk_link, self.when_stuck = None, _nothing
            transport, self._transport = self._transport, ClosedTransport()
            await trio.aclose_forcefully(transport)

    async def _read(self) -> None:
        try:
            self._dispatch(self._early)
            self._early = []
            while True:
                self.flush()
                raw = await self._transport.receive_some(READ_BYTES)
                if not raw:
                    self.close(self._goaway or "closed by the peer")
                    return
                events = self.mux.receive_untrusted(raw)
                if not events or not all(isinstance(event, Pinged) for event in events):
                    self._last_heard = trio.current_time()
                    self._silence_s = self._watched_silence_s = 0.0
                self._dispatch(events)
        except BadFrame as error:
            self.close(f"bad frame: {error.message}")
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")

    async def _write(self) -> None:
        """Drain the transport after partial writes."""
        try:
            while True:
                while self._transport.pending:
                    await self._transport.drain()
                    self.flush()
                self.room.unpark_all()
                await self._output.park()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")

    async def _keep_pinging(self) -> None:
        while True:
            self._ping()
            watched = self._watchers > 0
            interval_s = self._timing.watched_ping_s if watched else self._timing.idle_ping_s
            asked_at = trio.current_time()
            with trio.move_on_after(interval_s):
                await self._hurry.park()
            now = trio.current_time()
            self._count_silence(min(interval_s, now - asked_at), watched=watched)
            paused = now - asked_at >= 2 * interval_s  # this process stalled: input may be unread
            if self._watchers and not paused and self.stuck(now):
                self.when_stuck()

    def _count_silence(self, silence_s: float, *, watched: bool) -> None:
        """Add ``silence_s`` to the silence counters; close the link on timeout."""
        timing = self._timing
        self._silence_s += silence_s
        self._watched_silence_s += silence_s if watched else 0.0
        if self._watched_silence_s > timing.watched_silence_s or self._silence_s > timing.idle_silence_s:
            self.close("silent")

    def _ping(self) -> None:
        self._nonce += 1
        self._sent_at[self._nonce] = trio.current_time()
        if len(self._sent_at) > PINGS_KEPT:
            del self._sent_at[self._nonce - 1]  # keep the oldest: `stuck` uses it
        self.mux.ping(self._nonce)
        self.flush()

    def flush(self) -> None:
        """Write sendable frames until the transport is full."""
        if self.mux.has_output and self._reason is None:
            self._push()
            self.prune()
            if self.room:
                self.room.unpark_all()

    def _push(self) -> None:
        try:
            while self.mux.has_output and not self._transport.pending:
                self._transport.write(self.mux.next_bytes())
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")
        if self._transport.pending:
            self._output.unpark()

    # --- events -------------------------------------------------------------------------------------------------------

    def _dispatch(self, events: Iterable[Event]) -> None:
        self._dispatching = True
        for event in events:
            self._take(event)
        self._dispatching = False
        self.prune()

    def _take(self, event: Event) -> None:
        match event:
            case StreamOpened(stream, inbound):
                opened = self._streams[stream] = PeerStream(self, stream, inbound)
                self._accept(opened)
            case Arrived(stream, inbound):
                if stream in self._streams:
                    self._streams[stream].arrive(inbound)
                else:
                    self.mux.consumed(stream, inbound)
            case Ended(stream) if stream in self._streams:
                self._streams[stream].finish()
            case StreamFailed(stream, error) if stream in self._streams:
                self._streams[stream].break_off(error)
            case Cancelled(stream) if stream in self._streams:
                self._streams[stream].break_off(StreamCancelled(f"{self._peer[:8]} cancelled the stream"))
            case Pinged(nonce):
                self.mux.pong(nonce, {})
            case Ponged(nonce):
                self._ponged(nonce)
            case GoingAway(reason):
                self._goaway = reason
            case _:
                pass  # event for an unknown stream

    def _ponged(self, nonce: int) -> None:
        sent_at = self._sent_at.get(nonce)
        self._sent_at = {later: at for later, at in self._sent_at.items() if later > nonce}
        if sent_at is not None:
            sample_s = trio.current_time() - sent_at
            self._least_rtt_s = sample_s if self._least_rtt_s is None else min(sample_s, self._least_rtt_s)
            sample_ms = sample_s * 1000
            self._rtt_ms = sample_ms if self._rtt_ms is None else 0.75 * self._rtt_ms + 0.25 * sample_ms

    def prune(self) -> None:
        """Forget streams that both ends finished, once all that came on them is handed over."""
        if len(self._streams) > self.mux.streams and not self._dispatching:
            self._streams = {key: stream for key, stream in self._streams.items() if self.mux.is_live(key)}
            self.room.unpark_all()


def _nothing() -> None:
    """The default ``when_stuck``."""
