"""The daemon's end of the socketpair to an engine worker: remote procedure calls with callbacks.

A call spawns no task. All calls triggered by one read are sent in one write (`links/cork.py`), which keeps a batch
together.

Invariants: every call that is not cancelled gets exactly one final reply, at the latest from `fail_all`. Calls in
flight and unsent bytes are bounded (Busy). A busy worker sends four heartbeats a second, and the link closes after
`HEARTBEAT_TIMEOUT_S` without one.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from meshd.errors import BadFrame, Busy, LinkLost, MeshdError
from meshd.inference.engine import EngineHealth
from meshd.inference.worker.calls import framing
from meshd.inference.worker.calls.messages import LoadProgress
from meshd.links.codec import unpack_untrusted
from meshd.links.cork import CORK
from meshd.links.fault import from_err
from meshd.links.frame import MAX_BODY_BYTES, Err
from meshd.links.interface import Message
from meshd.links.transport import SocketTransport
from meshd.system.work_limit import WorkLimit
from meshd.ticks import tick

# A worker that sends no heartbeat for this long is stopped. Heavy load can delay heartbeats briefly.
HEARTBEAT_TIMEOUT_S: Final = 30
# A worker counts as frozen if it has work, but is silent and uses no CPU time for this long.
FROZEN_AFTER_S: Final = 2
# At most this many calls to a worker may be in flight.
MAX_CALLS: Final = 512
# New calls raise Busy while this much data is waiting to be written to the worker.
MAX_UNSENT_BYTES: Final = 4 * MAX_BODY_BYTES

Answer = Callable[[Message | MeshdError], None]


class WorkerCaller(ABC):
    """The base class of the RPC clients through which the daemon sends requests to an engine worker."""

    on_wants_memory: Callable[[], None] | None = None  # This is called when `EngineHealth.wants_memory` changes.

    @abstractmethod
    def call(self, message: Message, answer: Answer) -> int:
        """Send a request and return its call id. Raises LinkLost or Busy.

        The callback ``answer`` receives the reply or the error.
        """

    @abstractmethod
    def withdraw(self, number: int) -> None:
        """Cancel a call, unless it has already completed."""

    async def ask(self, message: Message, progress: Callable[[Message], None] = lambda _message: None) -> Message:
        """Send a request, and return its reply or raise the worker's error. Cancelling this task cancels the request."""
        put, take = trio.open_memory_channel[Message | MeshdError](1)

        def answer(what: Message | MeshdError) -> None:
            if isinstance(what, Message) and what.kind == LoadProgress.KIND:
                progress(what)
            else:
                put.send_nowait(what)

        # A cancelled task runs on until its next checkpoint. Its call could reopen a session that has just been dropped,
        # and nothing would drop that again.
        await trio.lowlevel.checkpoint_if_cancelled()
        number = self.call(message, answer)
        try:
            reply = await take.receive()
        finally:
            self.withdraw(number)
        if isinstance(reply, MeshdError):
            try:
                raise reply
            finally:
                # This breaks a reference cycle between the error and the frame, which would keep the callers' KV chunks
                # alive until a full garbage collection.
                del reply
        return reply


class WorkerRpc(WorkerCaller):
    """The daemon's RPC client for a worker's socket.

    Run it in a nursery. ``health`` is the worker's last heartbeat, and ``last_heard`` is when data last arrived.
    ``used_s`` returns the worker's CPU time, which is needed because imports can delay the first heartbeat for a long
    time on a slow device.
    """

    def __init__(self, stream: trio.SocketStream, used_s: Callable[[], float] = float) -> None:
        self._used_s = used_s
        self.health = EngineHealth()
        self.last_heard = trio.current_time()
        self.has_timed_out = False  # This is True if the link was closed for lack of heartbeats.
        self._transport = SocketTransport(stream)
        self._numbers = itertools.count(1)
        self._calls: dict[int, Answer] = {}
        self._unsent = bytearray()
        self._lost: LinkLost | None = None
        # Writes normally happen inline. The background writer task waits here, and is woken only when the socket is
        # full.
        self._full = trio.lowlevel.ParkingLot()

    def call(self, message: Message, answer: Answer) -> int:
        """Send a request and return its call id.

        The callback ``answer`` receives each `LoadProgress`, and then the reply or the error. It is never called before
        this method returns. Raises LinkLost, Busy, or ValueError if the message is too large.
        """
        if self._lost is not None:
            raise self._lost.with_traceback(None)
        if len(self._calls) >= MAX_CALLS or len(self._unsent) >= MAX_UNSENT_BYTES:
            raise Busy(f"{len(self._calls)} calls wait for the engine already")
        number = next(self._numbers)
        self._send(number, message)
        self._calls[number] = answer
        return number

    def withdraw(self, number: int) -> None:
        if self._calls.pop(number, None) is not None:
            self._send(number, framing.WITHDRAW)

    async def run(self) -> None:
        """Serve until the worker closes the socket, sends a malformed frame, or stays silent."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            nursery.start_soon(self._watch, nursery.cancel_scope)
            with contextlib.suppress(BadFrame, trio.BrokenResourceError, trio.ClosedResourceError):
                await self._read()
            nursery.cancel_scope.cancel()

    def fail_all(self) -> None:
        """Fail all pending and future calls with LinkLost. Call this after `run` returns."""
        self._lost = LinkLost("the link to the engine worker broke")
        while self._calls:
            self._calls.pop(next(iter(self._calls)))(self._lost)

    async def _read(self) -> None:
        decoder = framing.CallDecoder()
        while data := await self._transport.receive_some():
            self.last_heard = trio.current_time()
            frames = decoder.feed_untrusted(data)
            with CORK.around(frames):
                for frame in frames:
                    self._take_untrusted(frame.call, frame.message)

    def _take_untrusted(self, number: int, message: Message) -> None:
        if message.kind == framing.HEALTH:
            wanted_memory = self.health.wants_memory
            self.health = unpack_untrusted(message.body, EngineHealth)
            if self.health.wants_memory != wanted_memory and self.on_wants_memory:
                self.on_wants_memory()
            return
        what = from_err(unpack_untrusted(message.body, Err)) if message.kind == framing.FAILED else message
        answer = self._calls.get(number) if message.kind == LoadProgress.KIND else self._calls.pop(number, None)
        if answer is not None:
            answer(what)

    def _send(self, number: int, message: Message) -> None:
        self._unsent += framing.header(number, time.perf_counter(), message)
        self._unsent += message.body
        if not CORK.holds(self._flush):
            self._flush()

    def _flush(self) -> None:
        if self._unsent and not self._transport.pending:
            # A closed socket can be ignored here, because the reader task detects it too.
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                self._transport.write(self._unsent)
            self._unsent = bytearray()
        if self._transport.pending:
            self._full.unpark()

    async def _write(self) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                while self._transport.pending:
                    await self._transport.drain()
                    self._flush()
                await self._full.park()

    async def _watch(self, link: trio.CancelScope) -> None:
        """Report a worker that stops sending heartbeats as frozen, and later close the link.

        The timeout counts loop iterations instead of clock time, so that suspending the device does not trigger it.
        """
        while True:
            heard = self.last_heard
            limit = None
            used_s: list[float] = []
            for turn in itertools.count(1):
                await tick(1)
                if self.last_heard != heard:
                    break
                # Reading the worker's CPU time is expensive, so that begins only once a heartbeat is overdue.
                if self._calls:
                    used_s = [*used_s[-FROZEN_AFTER_S:], self._used_s()]
                    self.health = replace(self.health, frozen=used_s.count(used_s[0]) > FROZEN_AFTER_S)
                if turn > min(framing.IDLE_HEARTBEAT_S, HEARTBEAT_TIMEOUT_S):
                    limit = limit or WorkLimit(HEARTBEAT_TIMEOUT_S - turn, self._used_s, turn)
                    if limit.is_over(turn):
                        self.has_timed_out = True
                        link.cancel()
