"""Gossip's UDP sockets, which send and receive raw datagrams. Parsing, timers and keys are handled elsewhere.

The sockets are non-blocking. A send never waits, so it cannot be cancelled half-way, and a full buffer counts as packet
loss. Send errors are treated as transient, so they never remove an address, close a socket or terminate the daemon.
EHOSTUNREACH, ENETUNREACH, ENETDOWN, ENOBUFS and EPERM all occur temporarily because of Wi-Fi, system sleep or
firewalls. Errors are counted by name, and consecutive identical errors are logged only once.

If an address cannot be bound, LocalError is raised with the address, the port and the flag that sets them.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol

import trio

from meshd.errors import LocalError
from meshd.gossip.addresses import is_literal
from meshd.vocabulary import Endpoint

RECEIVE_BUFFER_BYTES: Final = 1 << 20
_MAX_READ_BATCH: Final = 1024  # At most this many datagrams are read before yielding to other tasks.
# This is the buffer size for one read. It exceeds the datagram size limit, so an oversized datagram is detected by its
# length.
_RECV_BYTES: Final = 2048
# A batch of reads from one socket stops after this many errors.
_MAX_READ_ERRORS: Final = 16

_log = logging.getLogger(__name__)


class UdpSocket(Protocol):
    """The methods of a non-blocking UDP socket that gossip uses; tests pass in a fake."""

    @property
    def family(self) -> int: ...

    def fileno(self) -> int: ...

    def sendto(self, data: bytes, address: tuple[str, int], /) -> int: ...

    def recvfrom(self, size: int, /) -> tuple[bytes, tuple[str, int]]: ...

    def close(self) -> None: ...


def bind(endpoint: Endpoint) -> list[UdpSocket]:
    """Bind every address that the host resolves to (normally one). Raises LocalError.

    SO_REUSEADDR and SO_REUSEPORT are not set, because two daemons on one port would each get half of the datagrams.
    """
    bound: list[socket.socket] = []
    try:
        for family, _, _, _, address in socket.getaddrinfo(
            endpoint.host, endpoint.port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
        ):
            sock = socket.socket(family, socket.SOCK_DGRAM)
            bound.append(sock)
            sock.setblocking(False)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            sock.bind(address)
    except OSError as error:
        for sock in bound:
            sock.close()
        taken = error.errno == errno.EADDRINUSE
        reason = "is in use by another program" if taken else f"cannot be used ({error.strerror or error})"
        raise LocalError(f"{endpoint} (UDP) {reason}; choose another with --mesh HOST:PORT", param="--mesh") from error
    return [*bound]


class UdpTransport:
    """Sends and receives gossip's datagrams over UDP sockets."""

    def __init__(self, sockets: Sequence[UdpSocket]) -> None:
        self._sockets = sockets
        self.errors: Counter[str] = Counter()
        self._last_error = ""
        self.sent_datagrams = 0
        self.sent_bytes = 0
        self.received_datagrams = 0
        self.received_bytes = 0

    def send(self, to: Endpoint, data: bytes) -> bool:
        """Try once to send a datagram, and return whether it was sent.

        A failure may be transient. Host names always fail, because resolving them would block.
        """
        family = socket.AF_INET6 if ":" in to.host else socket.AF_INET
        sock = next((s for s in self._sockets if s.family == family), None)
        if sock is None or not is_literal(to.host):
            return False
        try:
            sock.sendto(data, (to.host, to.port))
        except BlockingIOError:
            self._failed("EAGAIN", to)
            return False
        except OSError as error:
            self._failed(errno.errorcode.get(error.errno or 0, "OSError"), to)
            return False
        except (TypeError, ValueError) as error:  # A peer's malformed address must not crash the daemon.
            self._failed(type(error).__name__, to)
            return False
        self._last_error = ""
        self.sent_datagrams += 1
        self.sent_bytes += len(data)
        return True

    def drain(self, sockets: Iterable[UdpSocket] | None = None) -> Iterator[tuple[bytes, Endpoint]]:
        """Yield the datagrams that have already arrived, up to `_MAX_READ_BATCH` per socket, without blocking."""
        for sock in self._sockets if sockets is None else sockets:
            failures = 0
            for _ in range(_MAX_READ_BATCH):
                try:
                    data, address = sock.recvfrom(_RECV_BYTES)
                except BlockingIOError:
                    break
                except OSError as error:  # Some systems report an ICMP error from an earlier send here.
                    self.errors[errno.errorcode.get(error.errno or 0, "OSError")] += 1
                    failures += 1
                    if failures >= _MAX_READ_ERRORS:
                        break
                    continue
                self.received_datagrams += 1
                self.received_bytes += len(data)
                yield data, Endpoint(address[0], address[1])

    async def readable(self, sock: UdpSocket) -> None:
        """Wait until the socket has a datagram to read."""
        await trio.lowlevel.wait_readable(sock.fileno())

    @property
    def sockets(self) -> Sequence[UdpSocket]:
        return self._sockets

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()

    def _failed(self, name: str, to: Endpoint) -> None:
        self.errors[name] += 1
        if name != self._last_error:
            _log.info("sending to %s failed: %s (tried again with the next datagram)", to, name)
        self._last_error = name
