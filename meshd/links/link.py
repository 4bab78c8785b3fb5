"""A link to one peer: the multiplexer on trio, with keepalive pings and backpressure.

`PeerLink.run` supervises a reader, a writer and a pinger, and returns when the link closes for any reason. The task that queues
data writes it in `flush`; the writer takes over when the transport is full. The transport gets only whole frames and buffers any
remainder, so cancellation never tears a frame. `send` queues whole messages and waits only for space.

Liveness:
* The link closes when pings stay unanswered for the timeout in `LinkTiming`. Callers judge much sooner, by `last_heard`.
* The peer's own pings do not count as heard: it may be able to send but not receive.
* Silence is counted in pings sent, at most one interval each, so a suspended device keeps its links on waking.
* A watch is on the peer, so it counts for all of its main connections: any of them may carry the watcher's streams.
* Silence from before a watch began does not count towards its timeout.
* A link is `stuck` long before it times out. If watched, it calls ``when_stuck``, so that a new connection can be tried while
  callers still have time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import BadFrame, LinkLost, StreamCancelled
from meshd.links.black_holes import SAFE_BYTES, LargeWrite
from meshd.links.cork import CORK
from meshd.links.identity.mesh_key import MeshKey
from meshd.links.interface import REPLACED, LinkReplaced, Message, Way
from meshd.links.multiplex import (
    Arrived,
    Cancelled,
    Ended,
    Event,
    GoingAway,
    Multiplexer,
    Pinged,
    Ponged,
    StreamFailed,
    StreamOpened,
)
from meshd.links.stream import PeerStream
from meshd.links.transport import ClosedTransport, transport_of
from meshd.vocabulary import NodeId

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
        run_token: object = None,
        way: Way | None = None,
        accept: Callable[[PeerStream], None],
        early: Iterable[Event] = (),
        timing: LinkTiming | None = None,
    ) -> None:
        self.run_id = run_id  # names the peer's process, so that a restart is noticed
        self.run_token = run_token  # See `meshd.links.handshake.Guest.run_token`.
        self.mesh_keys: set[MeshKey] = set()  # The peer's process proved these keys, on this or a later connection.
        self.way = way or Way()
        self.bypassed = False  # a connection to a better address was tried
        # Dials the second connection, for large transfers.
        self.bulk_link: Callable[[], Awaitable[PeerLink]] | None = None
        self.when_stuck: Callable[[], None] = _nothing
        self.when_delivered: Callable[[LargeWrite], None] | None = None
        self.connected_at = trio.current_time()
        self.siblings: Sequence[PeerLink] = (self,)  # the peer's connections that share their watches
        self._peer = peer
        self._transport = transport_of(transport)
        self.mux = mux  # also for this link's streams, as `senders` is
        self._accept = accept  # takes each stream that the peer opens
        self._early = list(early)  # events that arrived with the handshake
        self._timing = timing or LinkTiming()
        self._streams: dict[int, PeerStream] = {}
        self._last_heard = trio.current_time()
        self._rtt_ms: float | None = None
        self.least_rtt_s: float | None = None
        self._watchers = 0  # while there are any, pings are frequent and silence ends the link sooner
        self._dispatching = False
        self._silence_s = self._watched_silence_s = 0.0
        self._nonce = 0  # numbers the pings
        self._sent_at: dict[int, float] = {}  # unanswered pings, by nonce
        self._unconfirmed: LargeWrite | None = None
        self._goaway: str | None = None  # why no new streams may be opened
        self._reason: str | None = None  # why it is closed; None while it is open
        self._closed = trio.Event()
        self._scope = trio.CancelScope()
        self._output = trio.lowlevel.ParkingLot()  # the writer, while nothing is left over
        self.senders = trio.lowlevel.ParkingLot()  # parked while their stream has enough queued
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
        A link that takes no more streams can be stuck too, with those that it still has.
        """
        limit_s = self._timing.watched_stuck_s if self._is_watched else self._timing.idle_stuck_s
        return self._reason is None and self._overdue_s(now) > limit_s

    def answers(self, now: float) -> bool:
        """Whether the link is usable and no ping is overdue. Also sends a ping, so that the next call has fresh evidence."""
        self._hurry.unpark_all()
        return self.usable and self._overdue_s(now) <= self._timing.watched_stuck_s

    def _overdue_s(self, now: float) -> float:
        """Return the seconds of silence since the oldest unanswered ping, less an allowance for the round-trip time."""
        waited_s = now - max(min(self._sent_at.values(), default=now), self._last_heard)
        return waited_s - _OWN_TRIPS * min(self.least_rtt_s or 0.0, _LONGEST_TRIP_S)

    @property
    def streams(self) -> int:
        """How many streams are alive, both ways."""
        return self.mux.streams

    @property
    def reason(self) -> str | None:
        """Why the link is gone; None while it lives."""
        return self._reason

    @property
    def is_replaced(self) -> bool:
        """Whether either end has closed the link for a newer one."""
        return (self._reason or self._goaway) == REPLACED

    @property
    def stalled_write(self) -> LargeWrite | None:
        """The large write after which pings have gone unanswered, if there is one."""
        write = self._unconfirmed
        return write if write is not None and self._nonce > write.last_ping else None

    @property
    def _is_watched(self) -> bool:
        return any(link._watchers for link in self.siblings)

    @asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        for link in () if self._is_watched else self.siblings:
            link._hurry.unpark_all()
        self._watchers += 1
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
        if not self._nonce:  # behind the answer, the first ping would measure a queue and not the distance
            self._ping()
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

    def give_way(self) -> None:
        """Close the link as `REPLACED`, and tell the peer so if that still gets through."""
        self._goaway = REPLACED
        self.mux.goaway(REPLACED)
        self._push()
        self.close(REPLACED)

    async def drain(self, reason: str, *, grace_s: float) -> None:
        """Send GOAWAY, give running streams ``grace_s`` to finish, and close."""
        self.mux.goaway(reason)
        self._goaway = self._goaway or reason
        self.flush()
        with trio.move_on_after(grace_s):
            while self._reason is None and (self.mux.streams or self.mux.has_output or self._transport.pending):
                await self.senders.park()
        self.close(reason)

    def check(self) -> None:
        """Raises LinkLost when the link is gone or going."""
        if self._reason is not None or self._goaway is not None:
            raise self._loss()

    def _loss(self) -> LinkLost:
        lost = LinkReplaced if self.is_replaced else LinkLost
        return lost(f"the link to {self._peer[:8]} is gone: {self._reason or self._goaway}")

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
            lost = self._loss()
            for stream in list(self._streams.values()):
                stream.break_off(lost)
            self._streams.clear()
            self.senders.unpark_all()
            self.bulk_link, self.when_stuck, self.siblings = None, _nothing, ()
            transport, self._transport = self._transport, ClosedTransport()
            await trio.aclose_forcefully(transport)

    async def _read(self) -> None:
        try:
            self._dispatch(self._early)
            self._early = []
            while True:
                self.flush()
                raw = await self._transport.receive_some()
                if not raw:
                    self.close(self._goaway or "closed by the peer")
                    return
                events = self.mux.receive_untrusted(raw)
                if not events or not all(isinstance(event, Pinged) for event in events):
                    self._last_heard = trio.current_time()
                    self._silence_s = self._watched_silence_s = 0.0
                if not events and self._unconfirmed is not None:  # Credit causes no event, and shows a slow delivery.
                    self._unconfirmed.stalled_checks = 0
                with CORK.around(events):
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
                self.senders.unpark_all()
                await self._output.park()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")

    async def _keep_pinging(self) -> None:
        while True:
            self._ping()
            watched = self._is_watched
            interval_s = self._timing.watched_ping_s if watched else self._timing.idle_ping_s
            asked_at = trio.current_time()
            with trio.move_on_after(interval_s):
                await self._hurry.park()
            now = trio.current_time()
            self._count_silence(min(interval_s, now - asked_at), watched=watched)
            paused = now - asked_at >= 2 * interval_s  # this process stalled: input may be unread
            if self._is_watched and not paused and self.stuck(now):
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
        if self.mux.has_output and self._reason is None and not CORK.holds(self.flush):
            self._push()
            self.prune()
            if self.senders:
                self.senders.unpark_all()

    def _push(self) -> None:
        try:
            while self.mux.has_output and not self._transport.pending:
                data = self.mux.next_bytes()
                if len(data) > SAFE_BYTES:
                    self._record_large_write(len(data))
                self._transport.write(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")
        if self._transport.pending:
            self._output.unpark()

    def _record_large_write(self, size_bytes: int) -> None:
        if self._unconfirmed is None:
            self._unconfirmed = LargeWrite(size_bytes, trio.current_time(), self._nonce)
        elif self._unconfirmed.last_ping == self._nonce:
            self._unconfirmed.size_bytes = max(self._unconfirmed.size_bytes, size_bytes)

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
        if (write := self._unconfirmed) is not None and nonce > write.last_ping:
            self._unconfirmed = None
            if self.when_delivered is not None:
                self.when_delivered(write)
        sent_at = self._sent_at.get(nonce)
        self._sent_at = {later: at for later, at in self._sent_at.items() if later > nonce}
        if sent_at is not None:
            sample_s = trio.current_time() - sent_at
            self.least_rtt_s = sample_s if self.least_rtt_s is None else min(sample_s, self.least_rtt_s)
            sample_ms = sample_s * 1000
            self._rtt_ms = sample_ms if self._rtt_ms is None else 0.75 * self._rtt_ms + 0.25 * sample_ms

    def prune(self) -> None:
        """Forget the streams that both ends finished, once all their messages are delivered."""
        if len(self._streams) > self.mux.streams and not self._dispatching:
            self._streams = {key: stream for key, stream in self._streams.items() if self.mux.is_live(key)}
            self.senders.unpark_all()


def _nothing() -> None:
    """Do nothing: the default ``when_stuck``."""
