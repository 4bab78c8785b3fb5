"""Binds the node's listening sockets, and builds its HTTP access rules.

The sockets are bound before any other component is created. If one cannot be bound, all are closed.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import trio

from meshd.api.http import server
from meshd.api.http.guards import Access, ApiKey, Guards, Right, host_names
from meshd.config import Config
from meshd.errors import LocalError, StateError
from meshd.eventlog import EventLog
from meshd.gossip.transport import UdpSocket
from meshd.gossip.transport import bind as bind_udp
from meshd.links import pool
from meshd.links.identity import local_key, read_key
from meshd.links.identity.mesh_key import KeyRing
from meshd.system import socket_owner
from meshd.ticks import tick
from meshd.vocabulary import Endpoint

# The file with the read-only API key is checked for changes at this interval.
READ_KEY_POLL_S: Final = 2.0
# This environment variable passes the HTTP sockets across a restart, as an address followed by file descriptors.
_INHERITED_SOCKETS_ENV: Final = "_MESHD_HTTP_SOCKETS"


@dataclass(frozen=True)
class Sockets:
    """The node's bound sockets. Peer links (TCP) and gossip (UDP) share a port.

    ``inherited`` means that the HTTP sockets survived a restart, so clients may already be waiting.
    """

    web: list[trio.SocketListener]
    links: list[trio.SocketListener]
    udp: list[UdpSocket]
    inherited: bool = False

    @cached_property
    def mesh(self) -> Endpoint:
        """The address on which peer links and gossip listen, with the actual port number."""
        return pool.bound(self.links)[0]

    @cached_property
    def http(self) -> Endpoint:
        """The HTTP listen address. It is cached, so it stays available during shutdown after the port is closed."""
        return pool.bound(self.web)[0]


@contextlib.asynccontextmanager
async def bound(config: Config) -> AsyncIterator[Sockets]:
    """Bind the HTTP, peer link and gossip sockets.

    If one fails, close the others and raise a LocalError that names the address and its command-line flag.
    """
    if config.http is None or config.mesh is None:
        raise LocalError("no address to listen on")
    async with contextlib.AsyncExitStack() as stack:
        held = _inherit(config.http)
        web = held or await server.listen([config.http])
        stack.push_async_callback(_close, web)
        links = await pool.listen(config.mesh)
        stack.push_async_callback(_close, links)
        yield Sockets(web, links, bind_udp(Endpoint(config.mesh.host, pool.bound(links)[0].port)), bool(held))


def hold(config: Config, sockets: Sockets) -> None:
    """Keep the HTTP port open across a restart, so that clients wait instead of being refused."""
    if sys.platform != "win32":
        numbers = [os.dup(listener.socket.fileno()) for listener in sockets.web]
        for number in numbers:
            os.set_inheritable(number, True)
        os.environ[_INHERITED_SOCKETS_ENV] = " ".join(map(str, (config.http, *numbers)))


def held_descriptors() -> list[int]:
    """Return the file descriptors of the HTTP sockets that `hold` keeps open across a restart."""
    return [int(word) for word in os.environ.get(_INHERITED_SOCKETS_ENV, "").split()[1:]]


def _inherit(http: Endpoint) -> list[trio.SocketListener]:
    held = [socket.socket(fileno=number) for number in held_descriptors()]
    # The configured address has changed, so the old sockets cannot be reused.
    if os.environ.pop(_INHERITED_SOCKETS_ENV, "").partition(" ")[0] != str(http):
        for each in held:
            each.close()
        return []
    for each in held:
        each.set_inheritable(False)
    return [trio.SocketListener(trio.socket.from_stdlib_socket(each)) for each in held]


async def _close(listeners: list[trio.SocketListener]) -> None:
    for listener in listeners:
        await listener.aclose()


# --- access -----------------------------------------------------------------------------------------------------------


def guards_of(config: Config, ring: KeyRing | None) -> Guards:
    """Build the HTTP access rules (API keys and allowed host names) from the config and the mesh key ring.

    Keys from ``--api-key-file`` are handled separately, by `KeyFileWatch`.
    """
    keys = [ApiKey.of(key, Right.ADMIN, own=True) for key in (ring.api_keys() if ring else ())]
    open_all = config.insecure_lan and ring is None and config.api_key_file is None
    if ring is None and not open_all and not socket_owner.is_supported():
        keys.append(ApiKey.of(local_key.load_or_make(config.state), Right.ADMIN, own=True))
    # This is the OS host name, regardless of --name. It may not be valid UTF-8.
    device = socket.gethostname().encode(errors="replace").decode()
    access = Access(
        tuple(keys),
        trust_loopback=config.api_key_file is None,
        open_read=config.open_read,
        open_all=open_all,
        device=f"{config.name}@{device}",
    )
    own = [config.name, device, device.partition(".")[0], *config.given_hosts]
    return Guards(access, host_names(own), config.allow_origin)


class ReadKeyWatch:
    """Keeps ``keys`` in sync with the stored read-only API key. A corrupt file is logged once and treated as no key."""

    def __init__(self, state: Path, log: EventLog) -> None:
        self._state, self._log = state, log
        self._problem = ""
        self.keys = self._read()

    async def run(self) -> None:
        """Poll the file until cancelled."""
        while True:
            await tick(READ_KEY_POLL_S)
            self.keys = self._read()

    def _read(self) -> tuple[ApiKey, ...]:
        try:
            key, self._problem = read_key.load(self._state), ""
        except StateError as error:
            if error.message != self._problem:
                self._log.emit("key", level="warning", text=error.message)
            key, self._problem = None, error.message
        return (ApiKey.of(key, Right.READ),) if key else ()
