"""Serves invites on the mesh port, which is the only port that is open to the internet.

A joining device identifies its invite by the server name (SNI) in its TLS handshake. Only those connections are
diverted from the peer listener. They use HTTPS with the invite's own certificate, and can reach only the routes passed
to `InvitePort`.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final

import trio

from meshd.api.app import Route
from meshd.api.http.connection import HttpLimits, RequestPlan, ResponseStyle
from meshd.api.http.guards import anonymous_tenant
from meshd.api.http.message import Request
from meshd.api.http.server import HttpServer
from meshd.api.http.tls import ServerCertificate, TlsAcceptor, TlsCall
from meshd.errors import Forbidden, NotFound
from meshd.gossip.invites.certificate import InviteCertificate, certificate_of
from meshd.install.bootstrap import invite_host, pin_of
from meshd.links.identity.certificates import secret_file

# A redeemed invite is served for this long, because the new device still has to download its inference engine.
LINGER_S: Final = 3600.0
# This many bytes of a new connection are inspected for the server name in its TLS ClientHello.
_HELLO_BYTES: Final = 4096
# A TLS handshake starts with this byte.
_TLS_HANDSHAKE: Final = b"\x16"
_LIMITS: Final = HttpLimits(connections=16, reserve=1)


@dataclass
class _ServedInvite:
    """An invite's certificate, and the last time at which the invite was known to be valid."""

    certificate: InviteCertificate
    open_at: float

    @cached_property
    def host(self) -> str:
        """The TLS server name (SNI) that selects this invite."""
        return invite_host(pin_of(self.certificate.der))

    @cached_property
    def loaded(self) -> ServerCertificate:
        """The certificate with its TLS context, which all handshakes for this invite share."""
        with secret_file(self.certificate.pem) as file:
            return ServerCertificate.load(self.certificate.der, file, file)


class InvitePort:
    """Serves the HTTP ``routes`` to invited devices. ``is_withdrawn`` reports whether an invite's key has lost access."""

    def __init__(self, routes: Iterable[Route], is_withdrawn: Callable[[bytes], bool] = lambda _key: False) -> None:
        self._is_withdrawn = is_withdrawn
        self._routes = {(route.method, route.path): route for route in routes}
        self._served: dict[bytes, _ServedInvite] = {}  # The dict is indexed by invite key.
        self._server = HttpServer(self, [], _LIMITS, tls=TlsAcceptor(self._certificate))

    def pin(self, key: bytes) -> str:
        """Return the hash that a joining device uses to pin the TLS certificate of the invite with this key."""
        return pin_of(certificate_of(key).der)

    def renew(self, open_keys: Iterable[bytes], now: float) -> bool:
        """Serve the given invites and those that were valid within `LINGER_S`. Return whether any are served."""
        for key in open_keys:
            if key not in self._served:
                self._served[key] = _ServedInvite(certificate_of(key), now)
            self._served[key].open_at = now
        self._served = {
            key: each
            for key, each in self._served.items()
            if now < each.open_at + LINGER_S and not self._is_withdrawn(key)
        }
        return bool(self._served)

    async def take(self, stream: trio.SocketStream, nursery: trio.Nursery) -> bool:
        """Serve a new connection in ``nursery`` if its TLS handshake names an invite.

        Otherwise, return False without consuming any bytes. Raises OSError.
        """
        hello = await stream.socket.recv(_HELLO_BYTES, socket.MSG_PEEK)
        is_invited = hello.startswith(_TLS_HANDSHAKE) and any(
            each.host.encode() in hello for each in self._served.values()
        )
        if is_invited:
            nursery.start_soon(self._server.serve, stream)
        return is_invited

    def _certificate(self, call: TlsCall) -> ServerCertificate:
        served = next((each for each in self._served.values() if each.host == call.name), None)
        if served is None:
            raise NotFound("a handshake on the mesh port names no invite")
        return served.loaded

    def _check_invite(self, head: Request) -> None:
        """Raise Forbidden if the invite with which a request's connection was opened is no longer served."""
        key = next((key for key, each in self._served.items() if each.certificate.der == head.certificate), None)
        if key is None or self._is_withdrawn(key):
            raise Forbidden("this invite has expired or was revoked; `meshd invite` makes a new one")

    # --- `Application` ------------------------------------------------------------------------------------------------

    def style(self, _head: Request) -> ResponseStyle:
        return ResponseStyle()

    def plan(self, head: Request, _authority: str | None) -> RequestPlan:
        route = self._routes.get((head.method, head.path))
        if route is None:
            raise NotFound("the mesh port serves only what an invited device needs")
        return RequestPlan(
            route.body_bytes or 0,
            route.handler,
            tenant=anonymous_tenant(head),
            recheck=partial(self._check_invite, head),
        )
