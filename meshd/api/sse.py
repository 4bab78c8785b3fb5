"""Server-sent events: every event is ``data: `` + one JSON document + a blank line, nothing else.

The stream starts with its first event or sign of life (`beat`). What fails before is answered with a status, later with an event.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import trio

from meshd.api.message import Headers, Request, Response, Writer, dump_json
from meshd.errors import CallerError, MeshdError
from meshd.eventlog import EventLog

_TYPE = "text/event-stream"
SSE_HEADERS: Headers = (("Content-Type", f"{_TYPE}; charset=utf-8"), ("X-Accel-Buffering", "no"))
DONE = b"data: [DONE]\n\n"
KEEP_ALIVE = b": still here\n\n"


def frame(document: Any) -> bytes:
    """One event."""
    return b"data: " + dump_json(document) + b"\n\n"


def is_comment(data: bytes) -> bool:
    """True for a sign of life, which says nothing of the answer."""
    return data.startswith(b":")


def are_events(headers: Headers) -> bool:
    """True for the headers of a stream of events."""
    return any(name.lower() == "content-type" and value.startswith(_TYPE) for name, value in headers)


async def send_error(writer: Writer, error: MeshdError) -> None:
    """The event that ends a stream that failed after its start; the status line is out, so the status goes with it."""
    await writer.send(_error_event(error.json(), error.status))


def refusal_event(response: Response) -> bytes:
    """An error document as the event that ends a stream. Raises ValueError for any other document."""
    document = json.loads(response.body)
    if not isinstance(document, dict) or not isinstance(document.get("error"), dict):
        raise ValueError("not an error document")
    return _error_event(document["error"], response.status)


def _error_event(error: Mapping[str, Any], status: int) -> bytes:
    return frame({"error": {**error, "status": status}})


# --- the event stream -------------------------------------------------------------------------------------------------
# ``GET /events``: the event log as server-sent events.
#
# Owns the queue of each client: bounded, the oldest events are lost when a client is slow, and it is told how many (``lost``).
# ``?last=N`` begins with the latest N events.

QUEUE_EVENTS = 256
KEEP_ALIVE_S = 15.0


class EventQueue:
    """One client's events. `put` never waits."""

    def __init__(self, size: int = QUEUE_EVENTS) -> None:
        self._events: deque[Mapping[str, Any]] = deque(maxlen=size)
        self._there = trio.Event()
        self._lost = 0

    def put(self, event: Mapping[str, Any]) -> None:
        """Add an event; the oldest makes room."""
        if len(self._events) == self._events.maxlen:
            self._lost += 1
        self._events.append(event)
        self._there.set()

    async def take(self) -> list[Mapping[str, Any]]:
        """What has come since; waits for the first. Begins with a ``lost`` event if some were lost."""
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
# Signs of life in a stream that has nothing to say yet: the status line, then comments.
#
# A prompt may take minutes. Clients, and proxies before them, take a connection for dead on which nothing comes for so long,
# and a client that has left is only noticed by sending to it. So a stream that is silent for `QUIET_S` sends a comment, and
# goes on so.
#
# A client with another entry to go to must notice within a second that its entry hangs. It asks for a sign every `BEAT_S`
# (``X-Mesh-Beat``): then silence means that the entry is gone.
#
# A failure after the status line becomes the stream's last event. An entry that hears no other node gives no sign: what it
# sends may still arrive, but no answer will come of it, and its client had better go on at another.

HEADER: Final = "x-mesh-beat"
BEAT_S: Final = 0.25
QUIET_S: Final = 10.0
LISTEN_S: Final = 0.1


class _Beating:
    """A `Writer` that speaks when its owner is silent. The status line may be out before the owner's: then that is dropped."""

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
        async with self._lock:
            await self._writer.send(data)
            self._spoke()

    def _spoke(self) -> None:
        self._due = trio.current_time() + self._every_s

    async def beat(self) -> None:
        """Until cancelled. Raises what the writer raises for a client that is gone."""
        while True:
            await trio.sleep_until(self._due)
            if trio.current_time() < self._due:
                continue
            if self._deaf():
                self._due = trio.current_time() + LISTEN_S
            else:
                await self.start(200, SSE_HEADERS)
                await self.send(KEEP_ALIVE)

    async def rest(self) -> None:
        """Once nothing is being sent: from now on nobody but the owner speaks."""
        await self._lock.acquire()


def every_s(headers: Mapping[str, str]) -> float:
    """How long a stream may be silent, by the headers of its request."""
    return BEAT_S if HEADER in headers else QUIET_S


async def beating(
    writer: Writer, run: Callable[[Writer], Awaitable[Response | None]], *, every_s: float, deaf: Callable[[], bool]
) -> Response | None:
    """Run a streamed answer with signs of life, but for while this node is ``deaf``. Raises what it raises, and what the writer
    raises for a client that is gone: then the answer is cancelled."""
    beating_writer = _Beating(writer, every_s, deaf)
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
        except Exception as error:  # noqa: BLE001  # raised below, outside the nursery, as what it is
            failure = error
        await beating_writer.rest()
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return response
