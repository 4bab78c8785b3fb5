"""Serves HTTPS and plain HTTP on the same port. A connection's first byte identifies its protocol."""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.links.transport import TlsTransport

_HANDSHAKE: Final = b"\x16"  # A TLS handshake starts with this byte, and no HTTP method does.

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServerCertificate:
    """A certificate in DER, and the TLS context that presents it."""

    der: bytes
    context: ssl.SSLContext

    @classmethod
    def load(cls, der: bytes, chain: Path, key: Path) -> ServerCertificate:
        """Load a certificate chain and its private key. ``der`` is the chain's first certificate.

        Raises OSError, which includes `ssl.SSLError`.
        """
        context = _context()
        # Without a password argument, OpenSSL would prompt on the terminal.
        context.load_cert_chain(chain, key, password="")
        return cls(der, context)


@dataclass(frozen=True, slots=True)
class TlsCall:
    """The details of a TLS handshake that are used to select a certificate.

    ``name`` is the SNI, which is empty for an IP address. ``client`` and ``local`` are the connection's two addresses.
    """

    name: str
    client: str
    local: str


class TlsAcceptor:
    """Accepts TLS handshakes. ``choose`` returns the certificate to present, or raises MeshdError."""

    def __init__(self, choose: Callable[[TlsCall], ServerCertificate]) -> None:
        self._choose = choose
        self._problem = ""

    async def accept(self, stream: trio.SocketStream, client: str, local: str) -> tuple[TlsTransport, bytes] | None:
        """Perform the TLS handshake, and return the encrypted stream and the server's certificate in DER.

        Returns None if the client uses plain HTTP. Raises trio.BrokenResourceError.
        """
        try:
            if await stream.socket.recv(1, socket.MSG_PEEK) != _HANDSHAKE:
                return None
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from error
        shown = b""

        def on_hello(connection: ssl.SSLObject, name: str | None, _context: ssl.SSLContext) -> int | None:
            nonlocal shown
            if (certificate := self._certificate(TlsCall(name or "", client, local))) is None:
                return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
            connection.context = certificate.context
            shown = certificate.der
            return None

        # A new context per connection ensures that no TLS session is cached or resumed with an old certificate.
        context = _context()
        context.sni_callback = on_hello
        transport = TlsTransport(stream, context, server_side=True)
        await transport.do_handshake()
        return transport, shown

    def _certificate(self, call: TlsCall) -> ServerCertificate | None:
        try:
            return self._choose(call)
        except MeshdError as error:
            if error.message != self._problem:
                _log.warning("no certificate for HTTPS: %s", error.message)
            self._problem = error.message
            return None


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.num_tickets = 0
    context.set_alpn_protocols(["http/1.1"])
    return context
