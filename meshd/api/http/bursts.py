"""Keeps the HTTP server responsive while hundreds of requests arrive at once.

Accepting a connection is cheap, and starting a request is not. Connections are therefore accepted in batches, and
requests are started a few at a time. A health check overtakes the burst, and tokens and heartbeats keep flowing.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

# This many requests start in one turn of the event loop. Each takes a millisecond or more.
_STARTS_PER_TURN: Final = 8


class StartPacer:
    """Spreads the start of requests over turns of the event loop, in order of arrival."""

    def __init__(self) -> None:
        self._turn = trio.CapacityLimiter(_STARTS_PER_TURN)

    async def wait(self) -> None:
        """Wait until the requests that arrived earlier have started."""
        await self._turn.acquire()  # Acquiring the limiter holds it for one turn.
        self._turn.release()


class BatchListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts up to ``batch()`` pending connections in one turn of the event loop.

    trio accepts one per turn. On a busy node, a health check would then wait behind a whole burst in the backlog.
    """

    def __init__(self, listener: trio.SocketListener, batch: Callable[[], Awaitable[int]]) -> None:
        self._listener = listener
        self._batch = batch
        self._left = 0

    async def accept(self) -> trio.SocketStream:
        if self._left > 0:
            self._left -= 1
            with suppress(OSError):  # Usually the backlog is empty. trio handles any other error below.
                return self._accept_pending()
        self._left = await self._batch() - 1
        return await self._listener.accept()

    def _accept_pending(self) -> trio.SocketStream:
        own = self._listener.socket
        if own.fileno() < 0:
            raise OSError(errno.EBADF, "the server has shut down")
        borrowed = socket.socket(own.family, own.type, own.proto, own.fileno())
        try:
            borrowed.setblocking(False)
            return trio.SocketStream(trio.socket.from_stdlib_socket(borrowed.accept()[0]))
        finally:
            borrowed.detach()

    async def aclose(self) -> None:
        await self._listener.aclose()
