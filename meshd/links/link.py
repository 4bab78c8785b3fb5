"""A link to one peer, which runs the multiplexer on trio with keepalive pings and backpressure.

`PeerLink.run` supervises the reader, writer and ping tasks, and returns when the link closes for any reason. The task
that queues data also writes it, in `flush`. The writer task takes over when the transport is full. The transport
receives only whole frames and buffers any remainder, so cancellation never truncates a frame. `send` queues whole
messages and waits only for buffer space.

Failure detection:

* The link closes when pings stay unanswered for the timeout in `LinkTiming`. Callers use `last_heard` to detect
  failures much sooner.
* The peer's own pings do not update `last_heard`, because the peer may be able to send but not receive.
* Each ping sent adds at most one ping interval to the measured silence, so links survive suspend and resume.
* `watch` turns on fast failure detection for every main connection to the peer that carries a stream, which may be the
  caller's, and for the one that new streams would use.
* All links ping on the same ticks, so that they share one wake-up. While both ends ping at the same interval, the
  accepting end instead piggybacks its pings on its pongs, which saves a timer and one packet in four.
* Silence from before `watch` was called does not count towards the shorter timeout.
* A link is reported as `stuck` long before it times out. A watched link then calls `when_stuck`, so that a new
  connection can be dialled before the callers' deadlines expire.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import BadFrame, LinkLost, StreamCancelled
from meshd.links.black_holes import SAFE_BYTES, LargeWrite
from meshd.links.cork import CORK
from meshd.links.identity.mesh_key import MeshKey
from meshd.links.interface import REPLACED, LinkPath, LinkReplaced, Message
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
from meshd.links.pacing import Pacer
from meshd.links.stream import PeerStream
from meshd.links.transport import ClosedTransport, transport_of
from meshd.ticks import next_tick
from meshd.vocabulary import NodeId

# A connection remembers the send times of at most this many unanswered pings.
MAX_TRACKED_PINGS: Final = 8
# A pong has this key if its sender takes part in a request, and the value is whether any request there uses the
# network. Older releases neither send nor read it.
_BUSY_FIELD: Final = "busy"


@dataclass(frozen=True, slots=True)
class LinkTiming:
    """Keepalive intervals and timeouts, for idle links and for links that a caller monitors with `watch`.

    The stall threshold tolerates two consecutive lost segments (TCP's minimum retransmission timeouts are 0.2 s and 0.4
    s). `idle_silence_s` limits the total silence in either mode.
    """

    watched_ping_s: float = 0.25
    idle_ping_s: float = 2.0
    superseded_ping_s: float = 10.0
    watched_stuck_s: float = 0.6
    idle_stuck_s: float = 1.5
    watched_silence_s: float = 10.0
    idle_silence_s: float = 30.0


# The time allowed for a ping's reply is extended by this many round-trip times. One covers the ping itself. The others
# cover two TCP retransmissions, whose timeouts grow with the round-trip time.
_PING_ALLOWANCE_RTTS: Final = 4
# Round-trip times are capped at this value, because a longer one indicates a stalled peer rather than network latency.
_MAX_RTT_S: Final = 0.5
# An end that piggybacks its pings sends one on its own if the peer's ping is this late.
_PIGGYBACK_SLACK_S: Final = 0.05


class PeerLink:
    """The implementation of `meshd.links.interface.Link` for one connection."""

    def __init__(
        self,
        transport: trio.abc.Stream,
        mux: Multiplexer,
        peer: NodeId,
        *,
        run_id: object = None,
        run_token: object = None,
        way: LinkPath | None = None,
        accept: Callable[[PeerStream], None],
        early: Iterable[Event] = (),
        timing: LinkTiming | None = None,
        is_busy: Callable[[], bool] = lambda: False,
        is_interactive: Callable[[], bool] = lambda: True,
    ) -> None:
        self.run_id = run_id  # This identifies the peer's process, so that a restart can be detected.
        # The peer's process sends this same secret on all its connections to this node, which shows that they belong
        # together.
        self.run_token = run_token
        # The peer's process authenticated with these keys, on this or a later connection.
        self.mesh_keys: set[MeshKey] = set()
        self.way = way or LinkPath()
        self.bypassed = False  # This is set once the pool has tried to replace the link with one to a better address.
        # This callback returns the separate connection for large transfers, dialling it if needed.
        self.bulk_link: Callable[[], Awaitable[PeerLink]] | None = None
        self.when_stuck: Callable[[], None] = _nothing
        self.when_delivered: Callable[[LargeWrite], None] | None = None
        self.connected_at = trio.current_time()
        # These are the main connections to this peer, oldest first.
        self.siblings: Sequence[PeerLink] = (self,)
        self._peer = peer
        self._transport = transport_of(transport)
        self.mux = mux  # `mux` and `senders` are public because `PeerStream` uses them.
        self._accept = accept  # This callback receives each stream that the peer opens.
        self._early = list(early)  # These events arrived together with the handshake.
        self._timing = timing or LinkTiming()
        self._is_busy = is_busy
        self._is_interactive = is_interactive
        self._pacer = Pacer()
        self._burst_timer = trio.CancelScope()  # Its deadline wakes the writer task for the next background burst.
        self._streams: dict[int, PeerStream] = {}
        self._last_heard = trio.current_time()
        self._rtt_ms: float | None = None
        self.least_rtt_s: float | None = None
        self._watchers = 0  # While any `watch` context is active, the ping interval and the timeout are shorter.
        self._pings_fast = False  # This is True while the ping task waits for the shorter interval.
        self._ping_timer = trio.CancelScope()  # Its deadline ends the current ping interval.
        self._interval_s = 0.0
        self._interval_began_at = trio.current_time()
        self._peer_pinged_at = -math.inf
        self._piggybacked_at = -math.inf
        self._dispatching = False
        self._silence_s = self._watched_silence_s = 0.0
        self._nonce = 0  # This is the sequence number of the last ping sent.
        self._sent_at: dict[int, float] = {}  # This maps the nonce of each unanswered ping to its send time.
        self._unconfirmed: LargeWrite | None = None
        self._goaway: str | None = None  # Once a GOAWAY reason is set, no new streams may be opened.
        self._reason: str | None = None  # The close reason is None while the link is open.
        self._closed = trio.Event()
        self._scope = trio.CancelScope()
        self._output = trio.lowlevel.ParkingLot()  # The writer task waits here until there is unsent data.
        self.senders = trio.lowlevel.ParkingLot()  # Senders wait here while their stream's queue is full.
        self._ping_wakeup = trio.lowlevel.ParkingLot()  # The ping task waits here, and can be woken to ping early.

    # --- public interface ---------------------------------------------------------------------------------------------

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
        """Return whether the link has stalled: a ping is long overdue and no other data has arrived.

        After an outage of several seconds, TCP's next retransmission is seconds away, whereas a new connection has no
        backoff. A draining link can also stall, because it still carries streams.
        """
        limit_s = self._timing.watched_stuck_s if self._is_watched else self._timing.idle_stuck_s
        return self._reason is None and self._overdue_s(now) > limit_s

    def answers(self, now: float) -> bool:
        """Whether the link is usable and no ping is overdue. Also sends a ping, so that the next call has fresh evidence."""
        self._ping_wakeup.unpark_all()
        return self.usable and self._overdue_s(now) <= self._timing.watched_stuck_s

    def _overdue_s(self, now: float) -> float:
        """Return the seconds of silence since the oldest unanswered ping, less an allowance for the round-trip time."""
        waited_s = now - max(min(self._sent_at.values(), default=now), self._last_heard)
        return waited_s - _PING_ALLOWANCE_RTTS * min(self.least_rtt_s or 0.0, _MAX_RTT_S)

    @property
    def streams(self) -> int:
        """The number of open streams, both inbound and outbound."""
        return self.mux.streams

    @property
    def reason(self) -> str | None:
        """The reason why the link was closed, or None while it is open."""
        return self._reason

    @property
    def is_replaced(self) -> bool:
        """Whether either end has closed this link because a newer link replaces it."""
        return (self._reason or self._goaway) == REPLACED

    @property
    def stalled_write(self) -> LargeWrite | None:
        """The large write after which pings have gone unanswered, if there is one."""
        write = self._unconfirmed
        return write if write is not None and self._nonce > write.last_ping else None

    @property
    def has_watchers(self) -> bool:
        """Whether a caller is within `watch`, as every request is for the links that it uses."""
        return self._watchers > 0

    @property
    def _is_watched(self) -> bool:
        if self._watchers:
            return True
        return not self._is_superseded and any(link._watchers for link in self.siblings)

    @property
    def _is_superseded(self) -> bool:
        """Whether this connection has no streams, and new ones would use another connection that still responds."""
        newest = next((link for link in reversed(self.siblings) if link.usable), self)
        return self is not newest and not self.streams and not newest.stuck(trio.current_time())

    def _hurry_pings(self) -> None:
        """Wake the ping task of each connection to this peer that has become watched since its last ping."""
        for link in self.siblings:
            if not link._pings_fast and link._is_watched:
                link._ping_wakeup.unpark_all()

    @asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        self._watchers += 1
        self._hurry_pings()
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
        # Send the first ping now. If it queued behind the response, it would measure queueing delay instead of network
        # latency.
        if not self._nonce:
            self._queue_ping()
            self.flush()
        stream = PeerStream(self, self.mux.open(first), None)
        self._streams[stream.id] = stream
        self.flush()
        return stream

    async def closed(self) -> str:
        await self._closed.wait()
        return self._reason or ""

    def close(self, reason: str) -> None:
        """Close the connection immediately, failing every stream with LinkLost. Repeated calls keep the first reason."""
        if self._reason is None:
            self._reason = reason
            self._scope.cancel()

    def close_as_replaced(self) -> None:
        """Close the link as `REPLACED`, with a best-effort notification to the peer."""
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
        """Raise LinkLost if the link is closed or draining."""
        if self._reason is not None or self._goaway is not None:
            raise self._loss()

    def _loss(self) -> LinkLost:
        lost = LinkReplaced if self.is_replaced else LinkLost
        return lost(f"the link to {self._peer[:8]} is gone: {self._reason or self._goaway}")

    # --- tasks --------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve the link until either end closes it. Peer and network errors close the link instead of raising."""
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
            # What ended this connection may have broken the others, which could be far from their next ping.
            for link in self.siblings:
                link._ping_wakeup.unpark_all()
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
                # A WINDOW frame produces no event, but shows that a slow transfer is making progress.
                if not events and self._unconfirmed is not None:
                    self._unconfirmed.stalled_checks = 0
                with CORK.around(events):
                    self._dispatch(events)
        except BadFrame as error:
            self.close(f"bad frame: {error.message}")
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")

    async def _write(self) -> None:
        """Drain the transport after partial writes, and send background data when it is due."""
        try:
            while True:
                while self._transport.pending:
                    await self._transport.drain()
                    self.flush()
                self.senders.unpark_all()
                with self._burst_timer:
                    await self._output.park()
                self._burst_timer = trio.CancelScope()
                self.flush()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")

    async def _keep_pinging(self) -> None:
        while True:
            self._begin_interval()
            self.flush()
            # A silent peer's rhythm is kept, so that the switch back to the shared ticks does not delay `when_stuck`.
            fell_silent = self._last_heard < self._piggybacked_at + self._interval_s
            due = next_tick(self._interval_s, self._piggybacked_at if fell_silent else 0.0)
            with trio.move_on_at(due) as self._ping_timer:
                await self._ping_wakeup.park()
            self._end_interval()

    def _on_ping(self, nonce: int) -> None:
        self.mux.pong(nonce, {_BUSY_FIELD: self._is_interactive()} if self._is_busy() else {})
        now = trio.current_time()
        has_same_interval = abs(now - self._peer_pinged_at - self._interval_s) < _PIGGYBACK_SLACK_S
        self._peer_pinged_at = now
        # Only one end may answer a ping with a ping, or the exchange could go on for ever.
        if has_same_interval and not self.mux.is_dialler:
            self._end_interval()
            self._begin_interval()
            self._piggybacked_at = now
            self._ping_timer.deadline = now + self._interval_s + _PIGGYBACK_SLACK_S

    def _begin_interval(self) -> None:
        """Queue a keepalive ping, and choose the interval until the next one."""
        self._queue_ping()
        self._pings_fast = self._is_watched
        self._hurry_pings()
        unwatched_s = self._timing.superseded_ping_s if self._is_superseded else self._timing.idle_ping_s
        self._interval_s = self._timing.watched_ping_s if self._pings_fast else unwatched_s
        self._interval_began_at = trio.current_time()

    def _end_interval(self) -> None:
        """Count the ping interval as silence until the peer replies, and report a watched link that has stalled."""
        now = trio.current_time()
        elapsed_s = now - self._interval_began_at
        self._count_silence(min(self._interval_s, elapsed_s), watched=self._pings_fast)
        # If this process was paused, the peer's reply may be waiting unread.
        paused = elapsed_s >= 2 * self._interval_s
        if self._is_watched and not paused and self.stuck(now):
            self.when_stuck()

    def _count_silence(self, silence_s: float, *, watched: bool) -> None:
        """Add ``silence_s`` to the silence counters; close the link on timeout."""
        timing = self._timing
        self._silence_s += silence_s
        self._watched_silence_s += silence_s if watched else 0.0
        if self._watched_silence_s > timing.watched_silence_s or self._silence_s > timing.idle_silence_s:
            self.close("silent")

    def _queue_ping(self) -> int:
        self._nonce += 1
        self._sent_at[self._nonce] = trio.current_time()
        if len(self._sent_at) > MAX_TRACKED_PINGS:
            # Too many pings are unanswered. Forget a recent one rather than the oldest, from which the length of a
            # stall is measured.
            del self._sent_at[self._nonce - 1]
        self.mux.ping(self._nonce)
        return self._nonce

    def flush(self) -> None:
        """Write sendable frames until the transport is full."""
        has_data = self.mux.has_output or self.mux.has_background
        if has_data and self._reason is None and not CORK.holds(self.flush):
            self._push()
            self.prune()
            if self.senders:
                self.senders.unpark_all()

    def _push(self) -> None:
        try:
            while not self._transport.pending:
                if self.mux.has_output:
                    self._transport.write(self._next_bytes())
                has_written = self.mux.has_background and self._write_background()
                if not (has_written or self.mux.has_output):
                    break
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.close(self._goaway or "reset")
        if self._transport.pending:
            self._output.unpark()

    def background_bytes_per_s(self) -> float:
        """Return the rate that background streams can expect, or infinity if no request limits it."""
        now = trio.current_time()
        self._note_own_request(now)
        return self._pacer.bytes_per_s(now)

    def _note_own_request(self, now: float) -> None:
        if self._is_busy():
            self._pacer.note_request(now, is_interactive=self._is_interactive())

    def _write_background(self) -> bool:
        """Write one burst of background data if the pacer allows it, and return whether it did."""
        now = trio.current_time()
        pacer = self._pacer
        self._note_own_request(now)
        if pacer.is_idle(now):
            self._transport.write(self._next_bytes(background=True))
            if not self._sent_at:
                self._queue_ping()  # The pong tells whether the peer is still idle.
            return True
        if now < pacer.next_burst_at:
            self._burst_timer.deadline = pacer.next_burst_at
            return False
        burst = b"" if pacer.needs_baseline else self._next_bytes(pacer.limit_bytes(now), background=True)
        pacer.sent(self._queue_ping(), len(burst), now)
        self._transport.write(burst + self._next_bytes())
        return True

    def _next_bytes(self, limit_bytes: int | None = None, *, background: bool = False) -> bytes:
        data = self.mux.next_bytes(limit_bytes, background=background)
        if len(data) > SAFE_BYTES:
            self._record_large_write(len(data))
        return data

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
                self._on_ping(nonce)
            case Ponged(nonce, state):
                self._on_pong(nonce, state)
            case GoingAway(reason):
                self._goaway = reason
            case _:
                pass  # Events for unknown streams are ignored.

    def _on_pong(self, nonce: int, state: Mapping[str, object]) -> None:
        now = trio.current_time()
        self._pacer.acked(nonce, now)
        if _BUSY_FIELD in state:
            self._pacer.note_request(now, is_interactive=bool(state[_BUSY_FIELD]))
        if (write := self._unconfirmed) is not None and nonce > write.last_ping:
            self._unconfirmed = None
            if self.when_delivered is not None:
                self.when_delivered(write)
        sent_at = self._sent_at.get(nonce)
        self._sent_at = {later: at for later, at in self._sent_at.items() if later > nonce}
        if sent_at is not None:
            sample_s = now - sent_at
            self.least_rtt_s = sample_s if self.least_rtt_s is None else min(sample_s, self.least_rtt_s)
            sample_ms = sample_s * 1000
            self._rtt_ms = sample_ms if self._rtt_ms is None else 0.75 * self._rtt_ms + 0.25 * sample_ms

    def prune(self) -> None:
        """Forget the streams that both ends finished, once all their messages are delivered."""
        if len(self._streams) > self.mux.streams and not self._dispatching:
            self._streams = {key: stream for key, stream in self._streams.items() if self.mux.is_live(key)}
            self.senders.unpark_all()


def _nothing() -> None:
    """Do nothing. This is the default `when_stuck` callback."""
