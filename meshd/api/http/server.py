"""The HTTP server: listeners, connection limits and a bounded graceful shutdown.

It is built on h11 and trio. General-purpose servers lack at least one of: limits on connections and bodies, handler cancellation
on disconnect, and a shutdown that finishes while a client is not reading. `Application` interprets requests. `connection.py`
handles each connection.

Errors: `LocalError` when an address cannot be bound.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

import trio

from meshd.api.http.budget import Budget, MemoryBudget
from meshd.api.http.bursts import BatchListener, StartPacer
from meshd.api.http.connection import ERROR_WRITE_S, Application, Connection, HttpLimits
from meshd.errors import LocalError
from meshd.vocabulary import Endpoint

if TYPE_CHECKING:
    from meshd.api.http.tls import TlsAcceptor

_log = logging.getLogger(__name__)

# When the server is at its connection limit, a new request waits this long for a free slot. That is four times as long
# as another connection must be stalled before it can be evicted.
_SLOT_TIMEOUT_S = 1.0
# A waiting request checks for a free connection slot at this interval.
_POLL_S = 0.05

_BIND_ERROR_MESSAGES = {
    errno.EADDRINUSE: "the port is in use; choose others, such as --http :8092 --mesh :8093",
    errno.EADDRNOTAVAIL: "this device has no such address",
    errno.EACCES: "no permission to bind this port",
}


async def listen(endpoints: Sequence[Endpoint], flag: str = "--http") -> list[trio.SocketListener]:
    """Listen on all ``endpoints``. If one fails, close the others and raise LocalError, naming the address and ``flag``."""
    listeners: list[trio.SocketListener] = []
    try:
        for endpoint in endpoints:
            listeners += await _bind(endpoint, flag)
    except BaseException:
        for listener in listeners:
            listener.socket.close()
        raise
    return listeners


async def _bind(endpoint: Endpoint, flag: str) -> list[trio.SocketListener]:
    try:
        return list(await trio.open_tcp_listeners(endpoint.port, host=endpoint.host))
    except OSError as error:
        # If a host name resolves to several addresses, the errors arrive as an exception group. Report the first one.
        cause: BaseException = error
        while isinstance(cause.__cause__, BaseException):
            cause = cause.__cause__
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        number = cause.errno if isinstance(cause, OSError) else None
        why = _BIND_ERROR_MESSAGES.get(number or 0, str(cause))
        raise LocalError(f"cannot listen on {endpoint} ({flag}): {why}") from error


class _Slots:
    """At most ``limit`` connections, of which an idle or stalled one is evicted for a new one."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.taken: set[Connection] = set()
        # One scan finds the candidates for many evictions. Each is listed with the start of its wait, the oldest last.
        self._evictable: list[tuple[float, Connection]] = []

    def make_space(self) -> bool:
        """Return whether a slot is free, after evicting the connection that has waited longest if necessary."""
        if len(self.taken) < self._limit or self._evict_listed():
            return True
        now = trio.current_time()
        found = ((each.waits_since, each) for each in self.taken if each.is_evictable(now))
        self._evictable = sorted(found, key=itemgetter(0), reverse=True)
        return self._evict_listed()

    def release(self, connection: Connection) -> None:
        self.taken.discard(connection)
        if len(self._evictable) > len(self.taken):  # The list must not keep closed connections in memory.
            self._evictable.clear()

    def _evict_listed(self) -> bool:
        while self._evictable:
            since, connection = self._evictable.pop()
            if (
                connection in self.taken
                and connection.waits_since == since
                and connection.is_evictable(trio.current_time())
            ):
                self.taken.remove(connection)
                connection.drop()
                return True
        return False


class HttpServer:
    """Serves an application until `run` is cancelled or `shutdown` is called. With ``tls``, the listeners also accept HTTPS."""

    def __init__(
        self,
        app: Application,
        listeners: Sequence[trio.SocketListener],
        limits: HttpLimits | None = None,
        *,
        tls: TlsAcceptor | None = None,
    ) -> None:
        self._app = app
        self._listeners = list(listeners)
        self._tls = tls
        self._is_only_address = tls is not None and not any(endpoint.is_any for endpoint in self.endpoints)
        self._limits = limits or HttpLimits()
        self._bodies = MemoryBudget(self._limits.all_bodies_bytes, "request bodies")
        # Requests from the cluster's owner do not count against this connection quota.
        self._slots = Budget(self._limits.connections, "connections")
        self._connections: set[Connection] = set()
        self._regular, self._reserve = _Slots(self._limits.connections), _Slots(self._limits.reserve)
        self._pacer = StartPacer()
        self._placing = trio.Lock()
        self._accepting = trio.CancelScope()
        self._everything = trio.CancelScope()
        self.refused = 0

    @property
    def endpoints(self) -> list[Endpoint]:
        """The addresses that the server listens on, with the ports that the system chose."""
        names = [listener.socket.getsockname() for listener in self._listeners]
        return [Endpoint(str(name[0]), int(name[1])) for name in names]

    @property
    def connections(self) -> int:
        return len(self._connections)

    @property
    def waiting(self) -> int:
        """The number of idle connections."""
        return sum(connection.idle_since is not None for connection in self._connections)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept and serve connections.

        Return after `shutdown` is called, once all connections have closed or the grace period has ended.
        """
        listeners = [BatchListener(listener, self._accept_batch) for listener in self._listeners]
        try:
            with self._everything:
                async with trio.open_nursery() as nursery:
                    with self._accepting:
                        await trio.serve_listeners(
                            self.serve, listeners, handler_nursery=nursery, task_status=_Ready(task_status)
                        )
        finally:
            for listener in self._listeners:
                listener.socket.close()

    def shutdown(self, grace_s: float | None = None) -> None:
        """Stop accepting connections, close idle ones, and give running requests ``grace_s`` to finish.

        The default is `HttpLimits.grace_s`. Clients still waiting after that get an error. Repeated calls have no
        effect.
        """
        if self._accepting.cancel_called:
            return
        self._accepting.cancel()
        for listener in self._listeners:
            listener.socket.close()
        end_by = trio.current_time() + (self._limits.grace_s if grace_s is None else grace_s)
        self._everything.deadline = end_by + ERROR_WRITE_S
        for connection in self._connections:
            connection.finish(end_by)

    async def _accept_batch(self) -> int:
        """Return how many connections to accept at once. The free slots must hold the batches of several turns."""
        if self._reserve.taken:  # Requests that are about to get a 429 will free their slots.
            await self._pacer.wait()
        free = self._limits.connections - len(self._regular.taken)
        return min(self._limits.reserve, (free + self._limits.reserve) // 4)

    async def _place(self, connection: Connection) -> bool:
        """Try to move a connection to a regular slot, waiting briefly for an idle connection to become evictable."""
        give_up = trio.current_time() + _SLOT_TIMEOUT_S
        async with self._placing:
            while not self._regular.make_space():
                if trio.current_time() >= give_up or not any(each.waits for each in self._regular.taken):
                    return False
                await trio.sleep(_POLL_S)
            self._reserve.release(connection)
            self._regular.taken.add(connection)
        return True

    async def serve(self, stream: trio.SocketStream) -> None:
        """Serve one accepted connection, within the limits, and close it."""
        crowded = not self._regular.make_space()
        if crowded and not self._reserve.make_space():
            self.refused += 1
            await trio.aclose_forcefully(stream)
            return
        place = self._place if crowded else None
        connection = Connection(
            stream,
            self._app,
            self._limits,
            self._bodies,
            self._slots,
            place=place,
            pace=self._pacer.wait,
            tls=self._tls,
            is_only_address=self._is_only_address,
        )
        self._connections.add(connection)
        (self._reserve if crowded else self._regular).taken.add(connection)
        if self._accepting.cancel_called:  # This connection was accepted just before the shutdown.
            connection.finish(self._everything.deadline - ERROR_WRITE_S)
        try:
            await connection.run()
        except Exception:  # noqa: BLE001 - An error in one connection must not stop the server.
            _log.exception("a connection ended in an internal error")
        finally:
            self._connections.discard(connection)
            self._regular.release(connection)
            self._reserve.release(connection)


class _Ready:
    """Forwards ``task_status.started`` without trio's list of listeners."""

    def __init__(self, status: trio.TaskStatus[None]) -> None:
        self._status = status

    def started(self, _listeners: object = None) -> None:
        self._status.started()
