"""Accepts connections on the mesh port, which unauthenticated peers can also reach.

An unauthenticated peer gets little time, memory and CPU, and cannot lock members out by occupying connection slots:

* No TLS state is allocated until a connection sends data. On Linux, the kernel defers the accept until then, for up to
  a few seconds.
* Silent connections and handshakes in progress have separate limits. At the limit, a new connection evicts the oldest
  connection of the host that has the most.
* Hosts that recently failed a handshake or presented an invite share a rate limit, so junk traffic and replays use
  little CPU time.
"""

from __future__ import annotations

import contextlib
import logging
import math
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.links.handshake import endpoint_of
from meshd.links.settings import PoolSettings

_THROTTLED_HANDSHAKE_INTERVAL_S: Final = 0.02
_THROTTLE_DURATION_S: Final = 10.0
_MAX_THROTTLED_HOSTS: Final = 1024

_log = logging.getLogger(__name__)


class _ConnectionSlots:
    """A bounded set of connection slots, shared fairly among hosts."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._held: dict[str, list[trio.CancelScope]] = {}

    @contextlib.contextmanager
    def held(self, host: str, scope: trio.CancelScope) -> Iterator[None]:
        """Occupy a slot for the duration of the context. `scope` is cancelled if a new connection evicts this one."""
        if sum(map(len, self._held.values())) >= self._most:
            max(self._held.values(), key=len).pop(0).cancel()
        self._held.setdefault(host, []).append(scope)
        try:
            yield
        finally:
            if others := [each for each in self._held.get(host, ()) if each is not scope]:
                self._held[host] = others
            else:
                self._held.pop(host, None)


class Listener:
    """Accepts connections and passes each to `welcome`, which either takes ownership of it or raises MeshdError."""

    def __init__(self, welcome: Callable[[trio.SocketStream, str], Awaitable[None]], settings: PoolSettings) -> None:
        self._welcome = welcome
        self._settings = settings
        self._silent = _ConnectionSlots(settings.max_silent)
        self._greeting = _ConnectionSlots(settings.max_greeting)
        self._throttled_at: dict[str, float] = {}  # This records when each host was last throttled, oldest first.
        self._turn = trio.Lock()
        self._next_turn = -math.inf
        self._scope = trio.CancelScope()

    async def run(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Accept until cancelled or stopped. Closes the listeners."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for listener in listeners:
                        _defer_silent(listener, self._settings.greet_s)
                        nursery.start_soon(self._accept, listener, nursery)
        finally:
            for listener in listeners:
                await trio.aclose_forcefully(listener)

    def stop(self) -> None:
        self._scope.cancel()

    def throttle(self, host: str) -> None:
        """Rate-limit a host's next handshakes, because its last handshake did not authenticate it as a member."""
        self._throttled_at.pop(host, None)
        self._throttled_at[host] = trio.current_time()
        if len(self._throttled_at) > _MAX_THROTTLED_HOSTS:
            del self._throttled_at[next(iter(self._throttled_at))]

    async def _accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        while True:
            try:
                nursery.start_soon(self._serve, await listener.accept())
            except OSError as error:
                # The process has run out of file descriptors, or the peer has already disconnected.
                _log.warning("accepting a link failed: %s", error)
                await trio.sleep(0.1)

    async def _serve(self, stream: trio.SocketStream) -> None:
        is_taken = False
        try:
            host = endpoint_of(stream.socket.getpeername()).host
            with trio.move_on_after(self._settings.greet_s) as scope:
                with self._silent.held(host, scope):
                    await self._until_due(stream, host)
                with self._greeting.held(host, scope):
                    await self._greet(stream, host)
                is_taken = True
        except (MeshdError, OSError) as error:
            _log.debug("an inbound link was refused: %s", error)
        except Exception:  # noqa: BLE001  # Input from an unauthenticated peer must not crash the node.
            _log.exception("greeting an inbound link failed")
        finally:
            if not is_taken:
                await trio.aclose_forcefully(stream)

    async def _until_due(self, stream: trio.SocketStream, host: str) -> None:
        """Wait for a connection's first bytes, and then apply the rate limit if its host is throttled."""
        if isinstance(stream, trio.SocketStream):
            await trio.lowlevel.wait_readable(stream.socket)
        if trio.current_time() < self._throttled_at.get(host, -math.inf) + _THROTTLE_DURATION_S:
            async with self._turn:
                await trio.sleep_until(self._next_turn)
                self._next_turn = trio.current_time() + _THROTTLED_HANDSHAKE_INTERVAL_S

    async def _greet(self, stream: trio.SocketStream, host: str) -> None:
        try:
            await self._welcome(stream, host)
        except BaseException:
            self.throttle(host)
            raise


def _defer_silent(listener: trio.SocketListener, seconds: float) -> None:
    """Ask the kernel to defer accepting a connection until it sends data, for up to `seconds`, where supported."""
    option = getattr(socket, "TCP_DEFER_ACCEPT", None)
    if option is not None and isinstance(listener, trio.SocketListener):
        with contextlib.suppress(OSError):  # Emulated kernels may not support this option.
            listener.socket.setsockopt(socket.IPPROTO_TCP, option, int(seconds))
