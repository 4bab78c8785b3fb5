"""One HTTP/1.1 connection, its response writer and the server's resource limits.

Requests are served in sequence. This module handles framing (h11), client timeouts, disconnect detection and the
lingering close after a rejection. The `Application` picks the body limit and handler from the request head. A failure
or shutdown is reported in an error response or a stream's last event.

Tenants share connections and body memory as described in `budget`. A connection that is waiting for its client can be
evicted for a new request, unless it is sending a response to the room's owner. A response is aborted when its API key
expires or is revoked.

A client that half-closes is treated as disconnected, because no major HTTP client does that while it expects a
response.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Protocol

import h11
import trio

from meshd.api.http.budget import OWNER, Budget
from meshd.api.http.message import (
    Handler,
    Headers,
    Request,
    Response,
    dump_json,
    error_response,
    request_id,
    split_target,
    with_defaults,
)
from meshd.api.http.sse import OPENAI_ERRORS, PADDING, ErrorFormat, are_events
from meshd.errors import Busy, CallerError, MeshdError, NotReady, PayloadTooLarge, RequestTimeout, leaf_error
from meshd.links.transport import TlsTransport, transport_of
from meshd.system.socket_owner import Address, socket_owner
from meshd.vocabulary import MB, Endpoint

if TYPE_CHECKING:
    from meshd.api.http.tls import TlsAcceptor

# --- limits -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """Resource limits and timeouts of the HTTP server.

    ``connections`` is the number of regular slots. Another ``reserve`` connections can wait for a slot or run a health
    check, so a full node still reports liveness. Most slots are meant for queued requests, which are cheap. Other
    requests, such as downloads, hold buffers, so guests share only ``unqueued`` connections for those.

    ``header_s`` limits reading a request head. A body gets ``body_s`` plus its transfer time at ``body_rate`` bytes per
    second. ``idle_s`` limits the time between requests, and ``write_s`` limits each blocked write. ``linger_s`` lets a
    client that is still sending read a rejection.
    """

    head_bytes: int = 16 * 1024
    target_bytes: int = 8 * 1024
    body_bytes: int = 8 * MB
    all_bodies_bytes: int = 256 * MB
    connections: int = 2048
    unqueued: int = 256
    reserve: int = 256
    header_s: float = 10.0
    body_s: float = 15.0
    body_rate: int = 64 * 1024
    idle_s: float = 60.0
    write_s: float = 30.0
    linger_s: float = 2.0
    grace_s: float = 5.0

    def within(self, open_files: int) -> HttpLimits:
        """Return limits that leave a quarter of the process's ``open_files`` to links, workers and model files."""
        scale = min(1.0, 0.75 * open_files / (self.connections + self.reserve))
        return replace(self, connections=int(scale * self.connections), reserve=int(scale * self.reserve))

    def guest_cost(self, *, queued: bool) -> int:
        """Return how many of a guest's share of ``connections`` one request takes."""
        return 1 if queued else max(1, self.connections // self.unqueued)


# --- writing ----------------------------------------------------------------------------------------------------------
# Every write has a deadline, so a client that stops reading ends only its own response. Writes raise trio's stream errors after a
# disconnect, and trio.TooSlowError on a timeout.

_WRITE_BYTES: Final = 256 * 1024  # A large response is written in slices of this size, each with its own timeout.


@dataclass(frozen=True, slots=True)
class ResponseStyle:
    """The error format and the extra headers (such as CORS) for any response to a request, including errors."""

    errors: ErrorFormat = OPENAI_ERRORS
    headers: Headers = ()


class Outgoing:
    """Writes the response to one HTTP request to the client's socket. Implements `Writer`."""

    def __init__(self, stream: trio.abc.Stream, connection: h11.Connection, write_s: float) -> None:
        self._transport = transport_of(stream)
        self._h11 = connection
        self._write_s = write_s
        self._head_only = False
        self.request_id = request_id(None)
        self.style = ResponseStyle()
        self.close = False
        self._started = False
        self._events = False
        self._has_content = False  # This becomes true once data other than keep-alive padding is sent.
        self._headers: Headers = ()
        self._torn = False  # This is true if a write was interrupted partway.
        self.blocked_since: float | None = None  # This is set while a write is blocked on a slow client.
        self._writing = trio.CancelScope()

    @property
    def started(self) -> bool:
        return self._started

    @property
    def unfinished(self) -> bool:
        """Whether the response has been started but not completed."""
        return self._started and self._h11.our_state is h11.SEND_BODY

    @property
    def between_events(self) -> bool:
        """Whether an event stream is open and it is safe to send another event."""
        return self._events and self.unfinished and not self._torn

    @property
    def can_respond(self) -> bool:
        """Whether a complete body can still be sent, because at most headers and padding have been sent so far."""
        return not self._started or (self.unfinished and not self._events and not self._has_content)

    def begin(self, head_only: bool, name: str) -> None:
        self._head_only = head_only
        self.request_id = name

    async def start(self, status: int, headers: Headers) -> None:
        closing = (("Connection", "close"),) if self.close else ()
        own = (*headers, *self.style.headers, ("X-Request-Id", self.request_id), *closing)
        event = h11.Response(status_code=status, headers=list(with_defaults(own)), reason=b"")
        data = self._h11.send(event)
        self._headers = headers
        self._started, self._events = True, are_events(headers)
        await self._write(data)

    async def send(self, data: bytes) -> None:
        self._has_content = self._has_content or data != PADDING
        if data and not self._head_only:
            await self._write(self._h11.send(h11.Data(data=data)))

    async def end(self) -> None:
        await self._write(self._h11.send(h11.EndOfMessage()))

    async def respond(self, response: Response) -> None:
        if self._started:
            await self._respond_after_padding(response)
            return
        await self.start(response.status, (*response.headers, ("Content-Length", str(len(response.body)))))
        await self.send(response.body)
        await self.end()

    async def _respond_after_padding(self, response: Response) -> None:
        """Send the body after a 200 status and padding have already been sent. New headers become trailers.

        An error response is deliberately left incomplete. Clients would treat an error body with status 200 as an empty
        result, whereas a truncated response makes them raise an error or retry.
        """
        await self.send(response.body)
        if response.status == 200:
            is_chunked = self._h11.their_http_version == b"1.1"
            trailers = [header for header in response.headers if is_chunked and header not in self._headers]
            await self._write(self._h11.send(h11.EndOfMessage(headers=trailers)))

    async def respond_error(self, error: MeshdError) -> None:
        document = self.style.errors.document(error.json(), error.status)
        await self.respond(replace(error_response(error), body=dump_json(document)))

    async def _write(self, data: bytes | None) -> None:
        view = memoryview(data or b"")
        while view:
            self._transport.write(view[:_WRITE_BYTES])
            view = view[_WRITE_BYTES:]
            # Wait only if the socket did not accept all the data. That is rare when streaming, because each token's
            # event is small.
            if self._transport.pending:
                self._torn = bool(view)  # If the drain is cancelled, the remaining data is lost.
                await self._drain()
        self._torn = False

    async def _drain(self) -> None:
        self.blocked_since = trio.current_time()
        try:
            with trio.fail_after(self._write_s) as self._writing:
                await self._transport.drain()
        finally:
            self.blocked_since = None

    def give_up(self) -> None:
        """Make the blocked write time out immediately.

        Later writes that block also time out, because the current write may just have completed.
        """
        self.blocked_since = None
        self._writing.deadline = -math.inf
        self._write_s = 0.0


# --- one connection ---------------------------------------------------------------------------------------------------

_log = logging.getLogger(__name__)

# One socket read returns at most this many bytes.
_READ_BYTES = 64 * 1024
_READ_AHEAD_BYTES = 64 * 1024  # A client that pipelines more than this many bytes during a response is disconnected.
# A TLS handshake starts with these bytes.
_TLS_HANDSHAKE = b"\x16\x03"
_EVICTION_GRACE_S = 0.25  # A client that stalls for longer than this may lose its connection slot.
# This shorter header timeout applies to connections that were accepted while all regular slots were taken.
_RESERVE_HEADER_TIMEOUT_S = 2.0
_KEY_RECHECK_INTERVAL_S = 1.0  # A running request's API key is revalidated at this interval.
# The body reader yields to the event loop after this many HTTP chunks, because one read may hold thousands of tiny
# chunks.
_CHUNKS_PER_CHECKPOINT = 32
ERROR_WRITE_S = 1.0  # This is the timeout for sending the error that aborts a response.


@dataclass(frozen=True, slots=True)
class RequestPlan:
    """The handler and limits for a request, chosen from its request line and headers.

    If ``body_bytes`` is None, the server's default limit applies. A limit that is costly to compute is a function,
    because a whole burst is planned at once. A ``health`` request is served even on a reserve slot. A ``live`` response
    never ends, so shutdown does not wait for it. ``recheck`` raises MeshdError if the client is no longer authorised.
    ``queue`` is the space for requests that may wait for a model.
    """

    body_bytes: int | Callable[[], int | None] | None
    answer: Handler
    health: bool = False
    live: bool = False
    tenant: str = OWNER
    recheck: Callable[[], None] | None = None
    queue: Budget | None = None


class Application(Protocol):
    """The interface through which the HTTP server gets each request's handler and response style."""

    def style(self, head: Request) -> ResponseStyle:
        """Return the error format and extra headers for the response. This is called before `plan`, and must not raise."""
        ...

    def plan(self, head: Request, authority: str | None) -> RequestPlan:
        """Choose a request's handler and limits from its head, before the body is read.

        ``authority`` is the host part of an absolute-form request target. Raise MeshdError to reject the request.
        """
        ...


class TargetTooLong(CallerError):
    """The request target exceeds the length limit."""

    code = "target_too_long"
    status = 414


class HeadTooLarge(CallerError):
    """The request line and headers exceed the size limit."""

    code = "head_too_large"
    status = 431


class _InternalError(MeshdError):
    """A bug in meshd. The traceback is logged under the request id that the client receives."""


class _ClientDisconnected(Exception):
    """The client disconnected during its request."""


class Connection:
    """One client connection. `run` returns when it closes, and never raises for client behaviour."""

    def __init__(
        self,
        stream: trio.SocketStream,
        app: Application,
        limits: HttpLimits,
        bodies: Budget,
        slots: Budget,
        *,
        place: Callable[[Connection], Awaitable[bool]] | None,
        pace: Callable[[], Awaitable[None]],
        tls: TlsAcceptor | None = None,
        is_only_address: bool = False,
    ) -> None:
        """Wrap an accepted stream.

        ``place`` is given if all regular slots are taken, and is called to acquire one when a request arrives.
        ``pace`` is awaited before a request with a `RequestPlan.queue` is handled.
        ``is_only_address`` means that the server is not bound to a wildcard address, so local clients cannot use
        loopback.
        """
        self._socket = stream
        self._stream: trio.SocketStream | TlsTransport = stream
        self._tls = tls
        self._certificate = b""
        self._app = app
        self._limits = limits
        self._bodies, self._slots = bodies, slots
        self._for_owner = False  # This is true while the connection serves the room's owner.
        self._place = place
        self._pace = pace
        self.crowded = place is not None
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.head_bytes)
        self._client, self._local, self._user = _ends(stream)
        self._is_only_address = is_only_address
        self._waiting = trio.CancelScope()
        self._finishing = False
        self._end_by = math.inf
        self.dropped = False
        self._out: Outgoing | None = None
        self._running: trio.CancelScope | None = None  # This scope cancels the running handler.
        self._live = False
        self._first = True  # This is true until the first request arrives.
        self.idle_since: float | None = None
        # The connection may be evicted if the client has not sent its next data by this time.
        self._due: float | None = None

    def finish(self, end_by: float = math.inf) -> None:
        """Close the connection after the current response, or immediately if it is idle.

        The response must finish by ``end_by`` on trio's clock. A newly connected client may still send its request,
        because clients retry only when a reused connection closes.
        """
        self._finishing, self._end_by = True, end_by
        if self._out is not None:
            self._out.close = True
        if self._running is not None:
            self._running.deadline = self._handler_ends()
        if self.idle_since is not None:
            self.idle_since = None
            self._waiting.deadline = min(self._waiting.deadline, trio.current_time() + self._first * _EVICTION_GRACE_S)

    def is_evictable(self, now: float) -> bool:
        """Whether the connection can be evicted, because it is idle or its client has stalled while sending or reading."""
        if (due := self._client_due) is not None:
            return now > due
        return self.idle_since is not None and (not self._first or now - self.idle_since > _EVICTION_GRACE_S)

    @property
    def _client_due(self) -> float | None:
        blocked_since = None if self._out is None or self._for_owner else self._out.blocked_since
        return self._due if blocked_since is None else blocked_since + _EVICTION_GRACE_S

    @property
    def waits(self) -> bool:
        """Whether the connection is idle, or waits for its client to send or to read."""
        return self.idle_since is not None or self._client_due is not None

    @property
    def waits_since(self) -> float:
        """The time at which the connection became idle or its client became overdue."""
        return self.idle_since or self._client_due or 0.0

    def drop(self) -> None:
        """Evict this idle or stalled connection to free its slot."""
        self.finish()
        self.dropped, self._due = True, None
        self._waiting.cancel()
        if self._out is not None:
            self._out.give_up()

    async def run(self) -> None:
        """Serve the connection's requests until the client or the server closes it."""
        try:
            if self._tls is not None:
                await self._accept_tls(self._tls)
            while await self._exchange():
                self._h11.start_next_cycle()
            self._end_tls()
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError, _ClientDisconnected):
            pass  # The client has disconnected or is not reading, so no error can be sent.
        finally:
            await trio.aclose_forcefully(self._stream)

    async def _accept_tls(self, tls: TlsAcceptor) -> None:
        """Complete the TLS handshake if the client starts one. The connection counts as idle until then."""
        self.idle_since = trio.current_time()
        self._waiting = trio.CancelScope(deadline=self.idle_since + self._head_s)
        with self._waiting:
            self._stream, self._certificate = await tls.accept(self._socket, self._client, self._local) or (
                self._socket,
                b"",
            )
        if self._waiting.cancelled_caught or self.dropped:
            raise _ClientDisconnected

    def _end_tls(self) -> None:
        if isinstance(self._stream, TlsTransport):
            self._stream.end_writing()

    @property
    def _is_exposed(self) -> bool:
        """Whether this is an unencrypted connection from another device, although HTTPS is enabled."""
        if self._tls is None or self._certificate:
            return False
        is_own_device = self._is_only_address and self._client == self._local
        return not (is_own_device or Endpoint(self._client, 0).is_loopback)

    @property
    def _head_s(self) -> float:
        return _RESERVE_HEADER_TIMEOUT_S if self.crowded or (self._finishing and self._first) else self._limits.header_s

    async def _exchange(self) -> bool:
        """Serve one request, and return whether the connection can be reused."""
        out = self._out = Outgoing(self._stream, self._h11, self._limits.write_s)
        out.close, self._for_owner = self.crowded or self._finishing, False
        try:
            event = await self._read_head()
            if event is None:
                return False
            await self._answer(event, out)
        except MeshdError as error:
            await self._refuse(out, error)
        done = self._h11.our_state is h11.DONE and self._h11.their_state is h11.DONE
        return done and not (self.crowded or self._finishing)

    async def _answer(self, event: h11.Request, out: Outgoing) -> None:
        headers = _headers(event)
        out.begin(event.method == b"HEAD", request_id(headers.get("x-request-id")))
        target = event.target.decode("ascii")
        if len(target) > self._limits.target_bytes:
            raise _target_too_long(self._limits)
        authority, path, query = split_target(target)
        request = Request(
            method=event.method.decode("ascii"),
            path=path,
            query=query,
            headers=headers,
            client=self._client,
            request_id=out.request_id,
            user=self._user,
            certificate=self._certificate,
            exposed=self._is_exposed,
            local=self._local,
        )
        out.style = self._app.style(request)
        plan = self._app.plan(request, authority)
        self._for_owner = plan.tenant == OWNER
        with self._slots.share(plan.tenant) as slot, self._bodies.share(plan.tenant) as share:
            try:
                slot.grow(0 if self._for_owner else self._limits.guest_cost(queued=plan.queue is not None))
            except Busy:
                if not plan.health:
                    raise
                self.finish()
            if self._place is not None and self.crowded and not plan.health:
                if not await self._place(self):
                    raise Busy("this node has no free connection now; health checks are still answered")
                self.crowded = False
                out.close = self._finishing
            refusal = await self._wait_for_start(plan)
            limit = plan.body_bytes() if callable(plan.body_bytes) else plan.body_bytes
            body = await self._read_body(self._limits.body_bytes if limit is None else limit, headers, share.grow)
            if refusal is not None:  # With an unread body, the connection would linger in its slot.
                raise refusal
            if plan.recheck is not None:  # Check the API key again, because uploading a body can take minutes.
                plan.recheck()
            await self._run_handler(plan, replace(request, body=body), out)

    async def _wait_for_start(self, plan: RequestPlan) -> Busy | None:
        """Wait for the request's turn in a burst, or return an error at once if its queue is full.

        The request takes queue space during this wait. It takes none during its upload, or slow clients could fill it.
        """
        if plan.queue is not None:
            try:
                with plan.queue.share(plan.tenant, 1):
                    await self._pace()
            except Busy as refusal:
                return refusal
        return None

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _read_head(self) -> h11.Request | None:
        """Read the next request head. Return None on disconnect, idle timeout or shutdown."""
        if self._finishing and not self._first and not self._h11.trailing_data[0]:
            return None
        head_s = self._head_s
        self.idle_since = trio.current_time()
        begun = False
        wait_s = head_s if self._first else self._limits.idle_s
        self._waiting = trio.CancelScope(deadline=self.idle_since + wait_s)
        try:
            with self._waiting, self._expecting():
                while True:
                    event = self._next_event()
                    if isinstance(event, h11.Request):
                        self._first = False
                        return event
                    if event is not h11.NEED_DATA:
                        return None
                    data = await self._stream.receive_some(_READ_BYTES)
                    if self._first and not begun and data.startswith(_TLS_HANDSHAKE):
                        raise CallerError("this port speaks HTTP without TLS: use http://, not https://")
                    if not begun:
                        begun = True
                        self.idle_since = None
                        self._due = trio.current_time() + _EVICTION_GRACE_S
                        self._waiting.deadline = trio.current_time() + head_s
                    self._h11.receive_data(data)
            if begun:
                raise RequestTimeout(f"the request's headers were not complete after {head_s:g} s")
            return None
        finally:
            self.idle_since = None

    async def _read_body(self, limit: int, headers: dict[str, str], grow: Callable[[int], None]) -> bytes:
        """Read a request body of at most ``limit`` bytes. ``grow`` is called to reserve memory for each chunk."""
        too_large = PayloadTooLarge(f"the body is larger than the {limit} bytes allowed here")
        if int(headers.get("content-length", "0")) > limit:
            raise too_large
        body = bytearray()
        started = trio.current_time()
        self._waiting = trio.CancelScope(deadline=started + self._limits.body_s)
        with self._waiting, self._expecting():
            for turn in itertools.count(1):
                if turn % _CHUNKS_PER_CHECKPOINT == 0:
                    await trio.lowlevel.checkpoint()
                self._due = started + _EVICTION_GRACE_S + len(body) / self._limits.body_rate
                event = self._next_event()
                if isinstance(event, h11.Data):
                    if len(body) + len(event.data) > limit:
                        raise too_large
                    grow(len(event.data))
                    body += event.data
                    self._waiting.deadline = started + self._limits.body_s + len(body) / self._limits.body_rate
                elif isinstance(event, h11.EndOfMessage):
                    return bytes(body)
                elif event is h11.NEED_DATA:
                    if self._h11.they_are_waiting_for_100_continue:
                        await self._send_continue()
                    self._h11.receive_data(await self._stream.receive_some(_READ_BYTES))
                else:
                    raise _ClientDisconnected
        raise RequestTimeout("the request's body came too slowly")

    @contextlib.contextmanager
    def _expecting(self) -> Iterator[None]:
        """Wrap a read from the client, and clear the eviction deadline (`_due`) afterwards."""
        try:
            yield
        finally:
            self._due = None

    def _next_event(self) -> object:
        try:
            return self._h11.next_event()
        except h11.RemoteProtocolError as error:
            if error.error_status_hint == 431:
                if b"\n" not in self._h11.trailing_data[0]:
                    raise _target_too_long(self._limits) from None
                raise HeadTooLarge(f"the request's headers are larger than {self._limits.head_bytes} bytes") from None
            raise CallerError(f"not an HTTP/1.1 request: {error}") from None

    async def _send_continue(self) -> None:
        data = self._h11.send(h11.InformationalResponse(status_code=100, headers=[], reason=b"Continue"))
        with trio.fail_after(self._limits.write_s):
            await self._stream.send_all(data or b"")

    # --- responding ---------------------------------------------------------------------------------------------------

    async def _run_handler(self, plan: RequestPlan, request: Request, out: Outgoing) -> None:
        """Run the handler. Cancel it if the client disconnects or loses access, or the shutdown grace period ends."""
        left = done = usable = False
        ended: MeshdError | None = None
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                nonlocal left
                await self._wait_for_disconnect()
                left = True
                nursery.cancel_scope.cancel()

            async def recheck(check: Callable[[], None]) -> None:
                nonlocal ended
                try:
                    while True:
                        await trio.sleep(_KEY_RECHECK_INTERVAL_S)
                        check()
                except MeshdError as error:
                    ended = error
                    nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            if plan.recheck is not None:
                nursery.start_soon(recheck, plan.recheck)
            self._running, self._live = nursery.cancel_scope, plan.live
            nursery.cancel_scope.deadline = self._handler_ends()
            usable = await _guarded(plan, request, out)
            done = True
            nursery.cancel_scope.cancel()
        self._running = None
        if not (left or done) and (ended or not plan.live):
            with trio.move_on_after(ERROR_WRITE_S):
                usable = await _send_error(
                    out, ended or NotReady("this node is shutting down; another node can continue the response")
                )
        if left or not usable or out.unfinished:
            raise _ClientDisconnected

    def _handler_ends(self) -> float:
        return -math.inf if self._finishing and self._live else self._end_by

    async def _wait_for_disconnect(self) -> None:
        """Return when the client closes its side or exceeds the read-ahead limit.

        After a complete response, further data of any size is the next request and is left for later.
        """
        ahead = 0
        try:
            while ahead <= _READ_AHEAD_BYTES:
                data = await self._stream.receive_some(_READ_BYTES)
                if not data:
                    return
                ahead += len(data)
                self._h11.receive_data(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return
        if self._h11.our_state is h11.DONE:
            await trio.sleep_forever()

    async def _refuse(self, out: Outgoing, error: MeshdError) -> None:
        """Send an error response. If the client is still sending, delay the close so that it can read the response."""
        if out.started:
            raise _ClientDisconnected
        unread = self._h11.their_state is not h11.DONE
        out.close = out.close or unread
        await out.respond_error(error)
        if not unread or self.dropped:
            return
        self._due = trio.current_time() + _EVICTION_GRACE_S
        with trio.move_on_after(self._limits.linger_s) as self._waiting, self._expecting():
            self._end_tls()
            await self._socket.send_eof()
            while await self._socket.receive_some(_READ_BYTES):
                pass


async def _guarded(plan: RequestPlan, request: Request, out: Outgoing) -> bool:
    """Run the handler and send its response or error. Return False if the connection can no longer be used."""
    try:
        response = await plan.answer(request, out)
        if response is None:
            await out.end()
        else:
            await out.respond(response)
        return True
    except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
        return False
    except Exception as error:  # noqa: BLE001 - A bug in a handler must fail only its own request.
        ours = leaf_error(error)
        if ours is None:
            _log.exception("request %s to %s failed", request.request_id, request.path)
            if not out.can_respond:
                return False  # Abort the connection, so that a client with failover resumes on another node.
            ours = _InternalError(f"internal error in meshd; see its log under request {request.request_id}")
        return await _send_error(out, ours)


async def _send_error(out: Outgoing, error: MeshdError) -> bool:
    """Send an error response or a final error event. Return False if the connection is no longer usable."""
    try:
        if out.can_respond:
            await out.respond_error(error)
        elif out.between_events:
            await out.send(out.style.errors.event(error.json(), error.status))
            await out.end()
        else:
            return False
    except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
        return False
    return True


def _target_too_long(limits: HttpLimits) -> TargetTooLong:
    return TargetTooLong(f"the request target is longer than {limits.target_bytes} bytes")


def _headers(event: h11.Request) -> dict[str, str]:
    """Return the headers with lower-case names. Repeated headers are joined with commas, as HTTP allows."""
    table: dict[str, str] = {}
    for raw_name, raw_value in event.headers:
        name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
        table[name] = f"{table[name]}, {value}" if name in table else value
    return table


def _ends(stream: trio.SocketStream) -> tuple[str, str, int | None]:
    """Return the client's address, the server's address, and the OS user of a local client.

    The addresses are empty if the client has already disconnected.
    """
    try:
        client, server = _unmapped(stream.socket.getpeername()), _unmapped(stream.socket.getsockname())
    except (OSError, ValueError):
        return "", "", None
    return client[0], server[0], socket_owner(client, server) if ipaddress.ip_address(client[0]).is_loopback else None


def _unmapped(name: tuple[str, int]) -> Address:
    """Return a socket's host and port, with an IPv4-mapped IPv6 address converted to IPv4."""
    address = ipaddress.ip_address(name[0].partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address), name[1]
