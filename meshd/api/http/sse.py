"""Server-sent events (SSE): framing, the ``/events`` stream and keep-alives.

Every event is ``data: ``, one JSON document and a blank line. A stream starts with its first event or keep-alive. Earlier
failures set the HTTP status; later ones become an event.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import trio

from meshd.api.http.message import Headers, Request, Response, Writer, dump_json
from meshd.errors import CallerError, MeshdError
from meshd.eventlog import EventLog

_SSE_MEDIA_TYPE = "text/event-stream"
SSE_HEADERS: Headers = (("Content-Type", f"{_SSE_MEDIA_TYPE}; charset=utf-8"), ("X-Accel-Buffering", "no"))
_NDJSON_MEDIA_TYPE = "application/x-ndjson"
NDJSON_HEADERS: Headers = (("Content-Type", _NDJSON_MEDIA_TYPE), ("X-Accel-Buffering", "no"))
DONE = b"data: [DONE]\n\n"
KEEP_ALIVE = b": still here\n\n"


def frame(document: Any) -> bytes:
    """Encode a document as one server-sent event."""
    return b"data: " + dump_json(document) + b"\n\n"


def is_comment(data: bytes) -> bool:
    """Return whether the data is an SSE comment, such as a keep-alive."""
    return data.startswith(b":")


def are_events(headers: Headers) -> bool:
    """Return whether the headers describe an SSE or NDJSON stream."""
    return any(
        name.lower() == "content-type" and value.startswith((_SSE_MEDIA_TYPE, _NDJSON_MEDIA_TYPE))
        for name, value in headers
    )


async def send_error(writer: Writer, error: MeshdError) -> None:
    """End a started stream with an error event. It includes the status, since the status line is already sent."""
    await writer.send(_error_event(error.json(), error.status))


def refusal_event(response: Response) -> bytes:
    """Convert an error response to a final stream event. Raises ValueError if the response is not an error."""
    document = json.loads(response.body)
    if not isinstance(document, dict) or not isinstance(document.get("error"), dict):
        raise ValueError("not an error document")
    return _error_event(document["error"], response.status)


def _error_event(error: Mapping[str, Any], status: int) -> bytes:
    return frame({"error": {**error, "status": status}})


@dataclass(frozen=True, slots=True)
class ErrorFormat:
    """An API's error encoders: ``document`` builds a response body, and ``event`` builds a stream's final event."""

    document: Callable[[dict[str, Any], int], dict[str, Any]]
    event: Callable[[dict[str, Any], int], bytes]


OPENAI_ERRORS: Final = ErrorFormat(lambda error, _status: {"error": error}, _error_event)


# --- the event stream -------------------------------------------------------------------------------------------------
# ``GET /events`` streams the event log; ``?last=N`` starts with the latest N events. Each client has a bounded queue. A slow
# client loses the oldest events and receives their count (``lost``).

QUEUE_EVENTS = 256
# An idle /events stream sends a keep-alive at this interval.
KEEP_ALIVE_S = 15.0


class EventQueue:
    """A bounded queue of events for one client. `put` never blocks."""

    def __init__(self, size: int = QUEUE_EVENTS) -> None:
        self._events: deque[Mapping[str, Any]] = deque(maxlen=size)
        self._there = trio.Event()
        self._lost = 0

    def put(self, event: Mapping[str, Any]) -> None:
        """Add an event, dropping the oldest if full."""
        if len(self._events) == self._events.maxlen:
            self._lost += 1
        self._events.append(event)
        self._there.set()

    async def take(self) -> list[Mapping[str, Any]]:
        """Wait for events and return all queued ones. If the queue overflowed, a ``lost`` event with the count comes first."""
        await self._there.wait()
        self._there = trio.Event()
        taken = list(self._events)
        self._events.clear()
        if self._lost:
            taken.insert(0, {"ev": "lost", "count": self._lost})
            self._lost = 0
        return taken


async def stream_events(log: EventLog, request: Request, writer: Writer) -> None:
    """Stream the node's event log to the client until it disconnects."""
    last = _last(request)
    queue = EventQueue()
    for event in log.recent[-last:] if last else ():
        queue.put(event)
    unsubscribe = log.subscribe(queue.put)
    try:
        await writer.start(200, SSE_HEADERS)
        await writer.send(KEEP_ALIVE)
        while True:
            events: list[Mapping[str, Any]] = []
            with trio.move_on_after(KEEP_ALIVE_S):
                events = await queue.take()
            await writer.send(b"".join(frame(event) for event in events) or KEEP_ALIVE)
    finally:
        unsubscribe()


def _last(request: Request) -> int:
    text = request.query.get("last")
    if text is None:
        return 0
    if not (text.isascii() and text.isdigit() and len(text) < 7):
        raise CallerError("last must be a whole number", param="last")
    return min(int(text), QUEUE_EVENTS)


# --- keep-alives ------------------------------------------------------------------------------------------------------
# A prefill can take minutes. Clients and proxies drop idle connections, and only a write detects a disconnect. An idle
# stream therefore sends its status line and then SSE comments:
# 1. By default, it sends one after every `QUIET_S` of silence.
# 2. With ``X-Mesh-Beat``, it sends one every `BEAT_S`, so that a client with failover detects a hung node within a
#    second.
# 3. These fast heartbeats pause while this node is isolated from its peers, so that the client fails over. Other
#    clients keep waiting for the outage to end.
# A failure after the status line becomes the stream's last event.
#
# A non-streaming response is padded with leading spaces instead. That commits it to status 200, so padding starts only
# after `PAD_AFTER_S`. `Outgoing.respond` then completes the response.

HEADER: Final = "x-mesh-beat"
# This is the keep-alive interval for clients that request fast heartbeats with the header above.
BEAT_S: Final = 0.25
# This is the default keep-alive interval.
QUIET_S: Final = 10.0
# While heartbeats are paused because this node is isolated from its peers, the isolation is rechecked at this interval.
ISOLATION_POLL_S: Final = 0.1
# A non-streaming response starts to send keep-alive spaces after this long, because most proxies time out after 60 s.
PAD_AFTER_S: Final = 45.0
# A non-streaming response uses a space as its keep-alive. A newline would break Ollama's Go client, which parses each
# line as JSON.
PADDING: Final = b" "
_PADDED_HEADERS: Final = (("Content-Type", "application/json"), ("X-Accel-Buffering", "no"))


class _KeepAliveWriter:
    """A `Writer` that sends keep-alives while the stream is idle.

    If a keep-alive has already started the response, the handler's own status and headers are dropped.
    """

    def __init__(self, writer: Writer, every_s: float, deaf: Callable[[], bool]) -> None:
        self._writer = writer
        self._every_s = every_s
        self._is_isolated = deaf
        self._lock = trio.Lock()
        self._due = trio.current_time() + every_s

    @property
    def started(self) -> bool:
        return self._writer.started

    async def start(self, status: int, headers: Headers) -> None:
        async with self._lock:
            if not self._writer.started:
                await self._writer.start(status, headers)
            self._reset_timer()

    async def send(self, data: bytes) -> None:
        try:
            self._lock.acquire_nowait()  # This avoids a scheduler round trip for each token.
        except trio.WouldBlock:
            await self._lock.acquire()
        try:
            await self._writer.send(data)
            self._reset_timer()
        finally:
            self._lock.release()

    def _reset_timer(self) -> None:
        self._due = trio.current_time() + self._every_s

    async def beat(self) -> None:
        """Send keep-alives until cancelled. Raises the writer's error after a disconnect."""
        while True:
            await trio.sleep_until(self._due)
            if trio.current_time() < self._due:
                continue
            if self._every_s < QUIET_S and self._is_isolated():
                self._due = trio.current_time() + ISOLATION_POLL_S
            else:
                await self.start(200, SSE_HEADERS)
                await self.send(KEEP_ALIVE)

    async def rest(self) -> None:
        """Wait for the current write, then block further keep-alives."""
        await self._lock.acquire()


class _PaddingWriter:
    """A `Writer` that transparently sends spaces as keep-alives until the handler starts its response."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._lock = trio.Lock()
        self.started = False

    async def start(self, status: int, headers: Headers) -> None:
        async with self._lock:
            self.started = True
            if not self._writer.started:
                await self._writer.start(status, headers)

    async def send(self, data: bytes) -> None:
        await self._writer.send(data)

    async def beat(self) -> None:
        """Send keep-alive spaces until the handler starts its response. Raises the writer's error after a disconnect."""
        await trio.sleep(PAD_AFTER_S)
        while True:
            async with self._lock:
                if self.started:
                    return
                if not self._writer.started:
                    await self._writer.start(200, _PADDED_HEADERS)
                await self._writer.send(PADDING)
            await trio.sleep(QUIET_S)

    async def rest(self) -> None:
        """Wait for the current write to finish, and prevent any further keep-alive spaces."""
        await self._lock.acquire()


def every_s(headers: Mapping[str, str]) -> float:
    """Return the keep-alive interval for a request's headers."""
    return BEAT_S if HEADER in headers else QUIET_S


async def beating(
    writer: Writer, run: Callable[[Writer], Awaitable[Response | None]], *, every_s: float, deaf: Callable[[], bool]
) -> Response | None:
    """Run a streaming handler with keep-alives. Fast heartbeats pause while ``deaf`` reports the node as isolated.

    Errors from ``run`` propagate. A disconnect cancels the handler and raises the writer's error.
    """
    return await _kept_alive(_KeepAliveWriter(writer, every_s, deaf), run)


async def padded(writer: Writer, run: Callable[[Writer], Awaitable[Response | None]]) -> Response | None:
    """Run a non-streaming handler, sending spaces as keep-alives if it is slow. Errors behave as in `beating`."""
    return await _kept_alive(_PaddingWriter(writer), run)


async def _kept_alive(
    beating_writer: _KeepAliveWriter | _PaddingWriter, run: Callable[[Writer], Awaitable[Response | None]]
) -> Response | None:
    failure: Exception | None = None
    response: Response | None = None
    async with trio.open_nursery() as nursery:

        async def beat() -> None:
            nonlocal failure
            try:
                await beating_writer.beat()
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError, MeshdError) as error:
                failure = error
                nursery.cancel_scope.cancel()

        nursery.start_soon(beat)
        try:
            response = await run(beating_writer)
        except Exception as error:  # noqa: BLE001 - The error is re-raised unwrapped, outside the nursery.
            failure = error
        await beating_writer.rest()
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return response
