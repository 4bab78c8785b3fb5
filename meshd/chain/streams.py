"""The transport for chain messages: one bidirectional stream per (session, peer), opened by the first sender.

This module owns the streams and their message order, and inspects only a message's address. `send` never blocks: under
backpressure, messages queue for the stream's writer task. A broken stream is dropped, so the next message redials. The
failure is reported once for each attempt with a message in flight or queued. A link is monitored while it carries a
stream, so that it recovers as soon as a brief outage ends.

Large steps and fills use a separate stream on the bulk connection, and so does a small one that continues them.
Otherwise a prompt's last tokens would overtake the rest, and each stage would start only after the previous one had
finished its prefill.

A message that cannot reach the entry node directly is forwarded through ``via``. Loopback messages are queued, so a
state machine is never re-entered while its effects run. Those caused by a peer's message are delivered right after it.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from meshd.chain.messages import ChainMessage, End, Fill, LossReason, Step, read_untrusted
from meshd.errors import BadFrame, LinkLost, MeshdError
from meshd.links.cork import CORK
from meshd.links.interface import LinkReplaced, Links, Message, Stream
from meshd.vocabulary import NodeId, SessionId

# Messages with more tokens than this are sent on the separate connection for large transfers (the bulk connection).
BULK_ROWS: Final = 16
# At most this many messages can wait to be sent on one stream.
OUTBOX_CAPACITY: Final = 128
# At most this many messages that a node sends to itself can wait for delivery.
LOOPBACK_CAPACITY: Final = 4096
# These message types carry token ids or hidden states, and so can be large.
_WITH_ROWS: Final = (Step, Fill)

Deliver = Callable[[NodeId, ChainMessage], None]
Report = Callable[[SessionId, NodeId, LossReason, int | None], None]
Reconnected = Callable[[SessionId, NodeId], None]
_StreamKey = tuple[SessionId, NodeId, bool]
_Rows = tuple[str, int, int]  # The items are a message's kind, its attempt, and a token position.


class _Outbox:
    """The queue of messages that wait to be sent on one stream."""

    def __init__(self, stream: Stream | None = None) -> None:
        self.stream = stream
        self.put, self.take = trio.open_memory_channel[ChainMessage](OUTBOX_CAPACITY)
        self.waiting = 0  # This counts the messages that are queued but not yet sent.
        self.attempt: int | None = None
        # This identifies the message whose tokens directly follow the last large message. It must use the same
        # connection, or it could arrive first.
        self.sequel: _Rows | None = None

    def offer(self, message: ChainMessage) -> bool:
        """Send ``message`` immediately if the queue is empty and the stream has space. Returns whether it was sent."""
        if self.waiting or self.stream is None or not self.stream.offer(message.message()):
            return False
        self.attempt = message.attempt
        return True


class SessionStreams:
    """Manages the network streams of all sessions.

    ``deliver`` is called for each inbound message, and ``lost`` when a peer is unreachable. ``reconnected`` is called
    when a stream breaks because a stuck connection was replaced by a new one.
    """

    def __init__(
        self, self_id: NodeId, links: Links, *, deliver: Deliver, lost: Report, reconnected: Reconnected
    ) -> None:
        self._self = self_id
        self._links = links
        self._deliver = deliver
        self._lost = lost
        self._reconnected = reconnected
        self._outboxes: dict[_StreamKey, _Outbox] = {}
        self._inbound: dict[SessionId, set[trio.CancelScope]] = {}
        self._local: deque[ChainMessage] = deque()  # This queue holds the messages that the node sends to itself.
        self._local_waits = trio.lowlevel.ParkingLot()  # `run` waits here while the loopback queue is empty.
        self._delivering = False
        self._nursery: trio.Nursery | None = None

    @property
    def streams(self) -> int:
        """The number of open streams, in both directions."""
        return len(self._outboxes) + sum(map(len, self._inbound.values()))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send and deliver the sessions' messages until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._keep_delivering()
            finally:
                self._nursery = None  # The node is stopping, so no further streams are opened.

    async def _keep_delivering(self) -> None:
        while True:
            self.at_once(_nothing)
            if self._local:
                await trio.lowlevel.checkpoint()
            else:
                await self._local_waits.park()

    def send(self, to: NodeId, message: ChainMessage, via: NodeId | None = None) -> None:
        """Queue ``message`` for sending. Failures are reported to the ``lost`` callback and are never raised."""
        if to == self._self:
            self._send_local(message)
            return
        if via is not None and via != to and self._links.live(to) is None:
            to = via
        bulk = isinstance(message, _WITH_ROWS) and self._is_bulk(to, message)
        place = (message.session, to, bulk)
        outbox = self._outboxes.get(place)
        if outbox is None:
            outbox = self._outboxes[place] = _Outbox()
            self._start(place, outbox)
        if bulk and isinstance(message, _WITH_ROWS):
            outbox.sequel = _continuation(message)
        if not outbox.offer(message):
            self._enqueue(to, outbox, message)
        # The peer stops reading this stream after an `End`, and would miss the step of a request that returns to it.
        if isinstance(message, End):
            self._drop(place, outbox)

    def _enqueue(self, to: NodeId, outbox: _Outbox, message: ChainMessage) -> None:
        try:
            outbox.put.send_nowait(message)
            outbox.waiting += 1
        except trio.WouldBlock:
            self._lost(message.session, to, LossReason.SILENT, message.attempt)

    def close(self, session: SessionId) -> None:
        """Flush and close the session's streams."""
        for place in [place for place in self._outboxes if place[0] == session]:
            self._outboxes.pop(place).put.close()
        for scope in self._inbound.pop(session, ()):
            scope.cancel()

    async def handle(self, source: NodeId, first: Message, stream: Stream) -> None:
        """Read a stream that a peer opened, until it ends."""
        message = self._decode(first, stream)
        if message is None:
            return
        session = message.session
        place = (session, source, False)
        outbox = None
        if place not in self._outboxes:
            outbox = self._outboxes[place] = _Outbox(stream)
            self._start(place, outbox)
        with trio.CancelScope() as scope:
            self._inbound.setdefault(session, set()).add(scope)
            try:
                self._deliver_from(source, message)
                await self._read(place, stream)
            finally:
                self._forget_scope(session, scope)
                if outbox is None:
                    stream.cancel()  # This node never sends on this stream.
                else:
                    self._drop(place, outbox)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _is_bulk(self, to: NodeId, message: Step | Fill) -> bool:
        if message.n > BULK_ROWS:
            return True
        outbox = self._outboxes.get((message.session, to, True))
        return outbox is not None and outbox.sequel == (message.KIND, message.attempt, message.start)

    def _start(self, place: _StreamKey, outbox: _Outbox) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self._write, place, outbox)

    def _send_local(self, message: ChainMessage) -> None:
        if len(self._local) >= LOOPBACK_CAPACITY:
            self._lost(message.session, self._self, LossReason.FULL, message.attempt)
            return
        self._local.append(message)
        if not self._delivering:
            self._local_waits.unpark()

    def _deliver_from(self, source: NodeId, message: ChainMessage) -> None:
        """Deliver a peer's message and the loopback messages it causes."""
        self.at_once(lambda: self._deliver(source, message))

    def at_once(self, act: Callable[[], None]) -> None:
        """Call ``act``, and then deliver the messages that it sent to this node itself, without yielding to other tasks."""
        if self._delivering:
            act()  # The outer call delivers any messages that this queues.
            return
        self._delivering = True
        try:
            with CORK:
                act()
                self._deliver_local()
                self._deliver_local()  # A reply from a local stage causes the next step, which may be local too.
        finally:
            self._delivering = False
            if self._local:
                self._local_waits.unpark()

    def _deliver_local(self) -> None:
        """Deliver only the messages queued so far, so other tasks are not starved."""
        for _ in range(len(self._local)):
            self._deliver(self._self, self._local.popleft())

    def _forget_scope(self, session: SessionId, scope: trio.CancelScope) -> None:
        scopes = self._inbound.get(session)
        if scopes is not None:
            scopes.discard(scope)
            if not scopes:
                del self._inbound[session]

    async def _write(self, place: _StreamKey, outbox: _Outbox) -> None:
        """Send the queued messages of an outbox, first opening a stream unless the peer has already opened one."""
        why = LossReason.REFUSED
        try:
            async with trio.open_nursery() as readers:
                async for message in outbox.take:
                    outbox.attempt = message.attempt
                    if outbox.stream is None:
                        link = await self._links.get(place[1])
                        outbox.stream = await link.open(message.message(), bulk=place[2])
                        readers.start_soon(self._read, place, outbox.stream)
                    else:
                        await outbox.stream.send(message.message())
                    outbox.waiting -= 1
                    why = LossReason.RESET
                if outbox.stream is not None:
                    await outbox.stream.end()
                readers.cancel_scope.cancel()
        except* LinkReplaced:
            self._drop(place, outbox)
            self._reconnected(place[0], place[1])
        except* MeshdError:
            self._break(place, outbox, why)

    async def _read(self, place: _StreamKey, stream: Stream) -> None:
        """Deliver incoming messages until the peer closes or aborts ``stream``, and then stop sending on it."""

        def take(raw: Message) -> None:
            message = self._decode(raw, stream)
            if message is not None:
                self._deliver_from(place[1], message)

        link = self._links.live(place[1])
        ended_by: MeshdError | None = None
        try:
            async with link.watch() if link else contextlib.nullcontext():
                await stream.listen(take)  # A peer closes the stream when it has finished with the session.
        except MeshdError as error:
            ended_by = error
        outbox = self._outboxes.get(place)
        # Close the send queue only if it belongs to this stream, because the peer may already have opened a newer one.
        if outbox is not None and outbox.stream is stream:
            self._drop(place, outbox)
        if isinstance(ended_by, LinkReplaced):
            self._reconnected(place[0], place[1])
        elif isinstance(ended_by, LinkLost):
            # Report only a lost connection. If a peer aborts just this stream, it reports the failure in a message of
            # its own.
            self._lost(place[0], place[1], LossReason.RESET, None)

    def _decode(self, raw: Message, stream: Stream) -> ChainMessage | None:
        try:
            return read_untrusted(raw)
        except BadFrame as error:
            stream.fail(error)
            return None

    def _drop(self, place: _StreamKey, outbox: _Outbox | None) -> None:
        """Close the outbox of a stream that has ended.

        Queued messages are still sent, and the next message opens a new stream.
        """
        if outbox is not None and self._outboxes.get(place) is outbox:
            del self._outboxes[place]
            outbox.put.close()

    def _break(self, place: _StreamKey, outbox: _Outbox, why: LossReason) -> None:
        if self._outboxes.get(place) is outbox:
            del self._outboxes[place]
        attempts = {outbox.attempt: None}
        with contextlib.suppress(trio.WouldBlock, trio.EndOfChannel):
            while True:
                attempts[outbox.take.receive_nowait().attempt] = None
        outbox.take.close()
        for attempt in attempts:
            self._lost(place[0], place[1], why, attempt)


def _continuation(message: Step | Fill) -> _Rows | None:
    """Return the kind, attempt and position of the message that would continue ``message``, or None.

    A step that samples a token has no continuation until that token returns.
    """
    if isinstance(message, Step) and message.emit and message.end >= message.plan.prompt_len:
        return None
    return message.KIND, message.attempt, message.end


def _nothing() -> None:
    """Do nothing, so that `at_once` only delivers the messages that are already queued."""
