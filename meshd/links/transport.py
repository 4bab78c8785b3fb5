"""Transports: byte streams with a non-blocking write, which links run on.

`Transport.write` sends what the kernel accepts, and `drain` sends the rest. Only a slow connection needs a writer task. Waking a
task costs more than the write (measured: 40 of 55 us).

Bytes leave in write order, and a cancelled `drain` loses nothing. One task reads and one drains. As in trio, a lost connection
raises BrokenResourceError (with any TLS error as its cause), and a locally closed one ClosedResourceError.
"""

from __future__ import annotations

import ssl
from abc import abstractmethod
from contextlib import suppress
from typing import Final

import trio

from meshd.system import socket_read, socket_write

# One socket read normally requests this many bytes. Much larger buffers would make malloc call mmap and munmap for
# every read.
READ_BYTES: Final = 64 << 10
# After a socket read has filled its buffer, the next one requests this larger size. Fewer reads save CPU time, because
# each wait for the socket costs as much as copying 200 KB.
_BULK_READ_BYTES: Final = 8 * READ_BYTES
RECORD_BYTES: Final = 16 << 10  # This is the maximum size of a TLS record, and therefore of one TLS read.
Buffer = bytes | bytearray | memoryview

_WRONG_PORT_BODY: Final = (
    b'{"error": {"message": "this is the mesh port, which only nodes speak to; HTTP has a port of its own, 8090 by default",'
    b' "type": "invalid_request_error", "param": null, "code": "mesh_port"}}\n'
)
_HTTP_REFUSAL: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s"
    % (len(_WRONG_PORT_BODY), _WRONG_PORT_BODY)
)


def http_refusal(begin: bytes | bytearray) -> bytes:
    """Return an HTTP error response if a connection starts with an HTTP request, and empty bytes otherwise.

    `GET /status` gets no response, because nodes send it to test whether a `--join` address is an HTTP port.
    """
    refused = begin.startswith((b"GET ", b"POST ", b"HEAD ", b"PUT ")) and not begin.startswith(b"GET /status ")
    return _HTTP_REFUSAL if refused else b""


class Transport(trio.abc.Stream):
    """A trio byte stream that also has a non-blocking, buffered `write`."""

    @abstractmethod
    def write(self, data: Buffer) -> None:
        """Send as much as possible without blocking; buffer the rest."""

    @property
    @abstractmethod
    def pending(self) -> bool:
        """True while unsent bytes are buffered: call `drain` before writing more."""

    @abstractmethod
    async def drain(self) -> None:
        """Wait until everything is sent."""

    async def send_all(self, data: Buffer) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self.write(data)
        await self.drain()

    async def wait_send_all_might_not_block(self) -> None:
        await self.drain()


def transport_of(stream: trio.abc.Stream) -> Transport:
    """Wrap any trio stream in a `Transport`, unless it already is one."""
    if isinstance(stream, Transport):
        return stream
    return SocketTransport(stream) if isinstance(stream, trio.SocketStream) else BufferedTransport(stream)


class SocketTransport(Transport):
    """A transport over a connected socket."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._socket = stream.socket
        self._rest: Buffer = b""
        self._read_bytes = READ_BYTES

    @property
    def pending(self) -> bool:
        return bool(self._rest)

    def write(self, data: Buffer) -> None:
        if self._rest:
            self._rest = bytes(self._rest) + data
            return
        try:
            sent = socket_write(self._descriptor(), data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from error
        if sent < len(data):
            self._rest = memoryview(data)[sent:]

    async def drain(self) -> None:
        while self._rest:
            await trio.lowlevel.wait_writable(self._socket)
            rest, self._rest = self._rest, b""
            self.write(rest)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                data = socket_read(self._descriptor(), max_bytes or self._read_bytes)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError(str(error)) from error
            self._read_bytes = _BULK_READ_BYTES if len(data) >= READ_BYTES else READ_BYTES
            return data

    async def aclose(self) -> None:
        await self._stream.aclose()

    def _descriptor(self) -> int:
        """Return the raw non-blocking descriptor; trio's sockets offer only async I/O."""
        descriptor = self._socket.fileno()
        if descriptor < 0:
            raise trio.ClosedResourceError("this socket was closed here")
        return descriptor


class TlsTransport(Transport):
    """A TLS transport over another stream. Call `do_handshake` before reading or writing."""

    def __init__(self, stream: trio.abc.Stream, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._carrier = transport_of(stream)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)

    async def do_handshake(self) -> None:
        begin = b""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._send_outgoing()
                data = await self._fetch()
                begin = begin or bytes(data)
            except ssl.SSLError as error:
                self._carrier.write(http_refusal(begin))
                raise trio.BrokenResourceError(str(error)) from error
            else:
                await self._send_outgoing()
                return

    def end_writing(self) -> None:
        """Send close_notify without blocking, so that the peer can distinguish a clean close from a dropped connection."""
        with suppress(ssl.SSLError):  # The peer's close_notify is not awaited.
            self._tls.unwrap()
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            self._carrier.write(self._outgoing.read())

    def certificate(self) -> bytes:
        """Return the peer's certificate in DER format, or empty bytes if it presented none."""
        return self._tls.getpeercert(binary_form=True) or b""

    @property
    def pending(self) -> bool:
        return self._carrier.pending

    def write(self, data: Buffer) -> None:
        try:
            sent = self._tls.write(data)
            while sent < len(data):
                sent += self._tls.write(memoryview(data)[sent:])
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(str(error)) from error
        self._carrier.write(self._outgoing.read())

    async def drain(self) -> None:
        await self._carrier.drain()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while True:
            data = self._decrypt(max_bytes or _BULK_READ_BYTES)
            if data is not None:
                return data
            await self._fetch()

    async def aclose(self) -> None:
        await self._carrier.aclose()

    def _decrypt(self, most_bytes: int) -> bytes | None:
        """Decrypt all complete records. Returns b"" at EOF, None if more input is needed."""
        records: list[bytes] = []
        left = most_bytes
        try:
            while left > 0 and (self._incoming.pending or self._tls.pending() or self._incoming.eof):
                data = self._tls.read(min(left, RECORD_BYTES))
                if not data:
                    self._incoming.write_eof()  # This makes later calls return EOF too, even if the socket stays open.
                    return b"".join(records)
                records.append(data)
                left -= len(data)
        except ssl.SSLWantReadError:
            pass  # The rest of the TLS record has not arrived yet.
        except ssl.SSLError as error:
            if not records:  # Any decrypted data is returned first, and the next call raises the error.
                raise trio.BrokenResourceError(str(error)) from error
        return b"".join(records) if records else None

    async def _fetch(self) -> bytes | bytearray:
        data = await self._carrier.receive_some()
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()
        return data

    async def _send_outgoing(self) -> None:
        self._carrier.write(self._outgoing.read())
        await self._carrier.drain()


class BufferedTransport(Transport):
    """A transport over a trio stream other than a socket. It buffers writes and sends them in `drain`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._rest = b""

    @property
    def pending(self) -> bool:
        return bool(self._rest)

    def write(self, data: Buffer) -> None:
        self._rest += data

    async def drain(self) -> None:
        await self._stream.send_all(self._rest)
        self._rest = b""

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self._stream.receive_some(max_bytes or READ_BYTES)

    async def aclose(self) -> None:
        await self._stream.aclose()


class ClosedTransport(Transport):
    """A placeholder that replaces a closed transport, so that its TLS buffers (70 kB) are freed immediately.

    Tracebacks may keep the link itself alive until the garbage collector runs.
    """

    @property
    def pending(self) -> bool:
        return False

    def write(self, _data: Buffer) -> None:
        raise trio.ClosedResourceError("this connection was closed here")

    async def drain(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, _max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        raise trio.ClosedResourceError("this connection was closed here")

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
