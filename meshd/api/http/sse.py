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

_TYPE = "text/event-stream"
SSE_HEADERS: Headers = (("Content-Type", f"{_TYPE}; charset=utf-8"), ("X-Accel-Buffering", "no"))
_LINES = "application/x-ndjson"
NDJSON_HEADERS: Headers = (("Content-Type", _LINES), ("X-Accel-Buffering", "no"))
DONE = b"data: [DONE]\n\n"
KEEP_ALIVE = b": still here\n\n"


def frame(document: Any) -> bytes:
    """Encode a document as one server-sent event."""
    return b"data: " + dump_json(document) + b"\n\n"


def is_comment(data: bytes) -> bool:
    """True for a keep-alive comment, which is not part of the answer."""
    return data.startswith(b":")


def are_events(headers: Headers) -> bool:
    """True for the headers of a stream of events or of JSON lines."""
    return any(name.lower() == "content-type" and value.startswith((_TYPE, _LINES)) for name, value in headers)


async def send_error(writer: Writer, error: MeshdError) -> None:
    """End a started stream with an error event. It includes the status, since the status line is already sent."""
    await writer.send(_error_event(error.json(), error.status))


def refusal_event(response: Response) -> bytes:
    """An error document as the event that ends a stream. Raises ValueError for any other document."""
    document = json.loads(response.body)
    if not isinstance(document, dict) or not isinstance(document.get("error"), dict):
        raise ValueError("not an error document")
    return _error_event(document["error"], response.status)


def _error_event(error: Mapping[str, Any], status: int) -> bytes:
    return frame({"error": {**error, "status": status}})


@dataclass(frozen=True, slots=True)
class ErrorFormat:
    """How a dialect encodes an error object and its status: as a response's ``document``, and as a stream's last ``event``."""

    document: Callable[[dict[str, Any], int], dict[str, Any]]
    event: Callable[[dict[str, Any], int], bytes]


OPENAI_ERRORS: Final = ErrorFormat(lambda error, _status: {"error": error}, _error_event)


# --- the event stream -------------------------------------------------------------------------------------------------
# ``GET /events`` streams the event log; ``?last=N`` starts with the latest N events. Each client has a bounded queue. A slow
# client loses the oldest events and receives their count (``lost``).

QUEUE_EVENTS = 256
KEEP_ALIVE_S = 15.0


class EventQueue:
    """One client's events. `put` never waits."""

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
        """Wait for events and return all that are queued. Begins with a ``lost`` event if some were lost."""
        await self._there.wait()
        self._there = trio.Event()
        taken = list(self._events)
        self._events.clear()
        if self._lost:
            taken.insert(0, {"ev": "lost", "count": self._lost})
            self._lost = 0
        return taken


async def stream_events(log: EventLog, request: Request, writer: Writer) -> None:
    """Send events until the client leaves."""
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


# --- keep-alive -------------------------------------------------------------------------------------------------------
# A prefill can take minutes. Clients and proxies drop idle connections, and only a write detects a disconnect. So a silent stream
# sends the status line, then comments:
# 1. By default, after every `QUIET_S` of silence.
# 2. With ``X-Mesh-Beat``, every `BEAT_S`: a client that can fail over must detect a hung entry within a second.
# 3. Those pause while this entry hears no other node: it cannot produce an answer, so the client should fail over. Any other
#    client is kept waiting for the hiccup's end.
# A failure after the status line becomes the stream's last event.
#
# A JSON document is *padded* instead: spaces go before it. That gives up its status, so it begins only after `PAD_AFTER_S`.
# `Outgoing.respond` completes it.

HEADER: Final = "x-mesh-beat"
BEAT_S: Final = 0.25
QUIET_S: Final = 10.0
LISTEN_S: Final = 0.1
PAD_AFTER_S: Final = 45.0  # most proxies wait for 60
PADDING: Final = b" "  # no line break: Ollama's Go client parses each line
_PADDED_HEADERS: Final = (("Content-Type", "application/json"), ("X-Accel-Buffering", "no"))


class _Beating:
    """A `Writer` that sends keep-alives while idle. If it has already sent a status line, the handler's is dropped."""

    def __init__(self, writer: Writer, every_s: float, deaf: Callable[[], bool]) -> None:
        self._writer = writer
        self._every_s = every_s
        self._deaf = deaf
        self._lock = trio.Lock()
        self._due = trio.current_time() + every_s

    @property
    def started(self) -> bool:
        return self._writer.started

    async def start(self, status: int, headers: Headers) -> None:
        async with self._lock:
            if not self._writer.started:
                await self._writer.start(status, headers)
            self._spoke()

    async def send(self, data: bytes) -> None:
        try:
            self._lock.acquire_nowait()  # saves a turn of the scheduler for each token
        except trio.WouldBlock:
            await self._lock.acquire()
        try:
            await self._writer.send(data)
            self._spoke()
        finally:
            self._lock.release()

    def _spoke(self) -> None:
        self._due = trio.current_time() + self._every_s

    async def beat(self) -> None:
        """Send keep-alives until cancelled. Raises the writer's error after a disconnect."""
        while True:
            await trio.sleep_until(self._due)
            if trio.current_time() < self._due:
                continue
            if self._every_s < QUIET_S and self._deaf():
                self._due = trio.current_time() + LISTEN_S
            else:
                await self.start(200, SSE_HEADERS)
                await self.send(KEEP_ALIVE)

    async def rest(self) -> None:
        """Wait for the current write, then block further keep-alives."""
        await self._lock.acquire()


class _Padding:
    """A `Writer` that sends spaces until the handler begins its document. The handler does not notice them."""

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
        """Send spaces until the document begins. Raises the writer's error after a disconnect."""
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
        """Wait for the current write, then block further spaces."""
        await self._lock.acquire()


def every_s(headers: Mapping[str, str]) -> float:
    """Return the keep-alive interval for a request's headers."""
    return BEAT_S if HEADER in headers else QUIET_S


async def beating(
    writer: Writer, run: Callable[[Writer], Awaitable[Response | None]], *, every_s: float, deaf: Callable[[], bool]
) -> Response | None:
    """Run a streamed answer with keep-alives, of which the frequent ones pause while this node is ``deaf``.

    Errors of ``run`` propagate. A disconnect cancels the answer and raises the writer's error.
    """
    return await _kept_alive(_Beating(writer, every_s, deaf), run)


async def padded(writer: Writer, run: Callable[[Writer], Awaitable[Response | None]]) -> Response | None:
    """Run an answer that is one JSON document, with spaces before it if it takes long. Errors are as in `beating`."""
    return await _kept_alive(_Padding(writer), run)


async def _kept_alive(
    beating_writer: _Beating | _Padding, run: Callable[[Writer], Awaitable[Response | None]]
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
        except Exception as error:  # noqa: BLE001 # re-raised unwrapped, outside the nursery
            failure = error
        await beating_writer.rest()
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return response
