"""A direct TCP connection between two workers, encrypted with ChaCha20-Poly1305.

A round trip through both daemons would take longer than most matmuls. Each connection has its own key, which the
daemons exchange over their link. Nonces count the messages in each direction, which prevents replay and reordering. An
empty message is a ping, which the partner echoes. Socket errors raise OSError, and unauthenticated data raises
BadFrame.
"""

from __future__ import annotations

import itertools
import select
import socket
import struct
import time
from typing import Annotated, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec import Meta, Struct

from meshd.errors import BadFrame
from meshd.links.codec import Position

# A message may have at most this size, which must be enough for the logits of a whole batch.
MAX_BYTES: Final = 32 << 20
# Encryption appends a Poly1305 authentication tag of this size to each message.
_TAG_BYTES: Final = 16
# Each socket read asks for this many bytes, which is below the size at which malloc maps new memory every time.
_READ_BYTES: Final = 96 << 10
# Every message starts with this length prefix.
_LENGTH: Final = struct.Struct("<I")


class MatmulRequest(Struct, frozen=True, array_like=True):
    """Asks the tensor-parallel partner to multiply the float32 ``rows`` by parts of some weight matrices.

    Each entry of ``parts`` names a matrix and its first row to use. The part extends to the end of that matrix.
    """

    parts: Annotated[list[tuple[str, Position]], Meta(min_length=1, max_length=16)]
    rows: bytes


class MatmulResult(Struct, frozen=True, array_like=True):
    """The float32 result for each requested part. The list is empty if the partner is busy."""

    parts: list[bytes]


class SealedChannel:
    """One end of an encrypted connection between two workers.

    One thread uses it. A message that cannot be sent within ``send_s`` raises TimeoutError.
    """

    def __init__(self, sock: socket.socket, key: bytes, *, leads: bool, send_s: float) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.settimeout(send_s)
        self._socket, self._cipher, self._buffer = sock, ChaCha20Poly1305(key), bytearray()
        self._ours, self._theirs = itertools.count(leads, 2), itertools.count(not leads, 2)

    def close(self) -> None:
        self._socket.close()

    def send(self, message: bytes) -> None:
        sealed = self._cipher.encrypt(next(self._ours).to_bytes(12), message, None)
        self._socket.sendall(_LENGTH.pack(len(sealed)) + sealed)

    def receive_untrusted(self, timeout_s: float, most_bytes: int = MAX_BYTES) -> bytes | None:
        """Return the next message, or None on timeout. A partly received message stays buffered."""
        buffer, deadline = self._buffer, time.perf_counter() + timeout_s
        while True:
            if len(buffer) >= _LENGTH.size:
                (size,) = _LENGTH.unpack_from(buffer)
                if size > most_bytes + _TAG_BYTES:
                    raise BadFrame(f"a message of {size} bytes")
                if len(buffer) >= (end := _LENGTH.size + size):
                    break
            if not select.select([self._socket], [], [], max(0.0, deadline - time.perf_counter()))[0]:
                return None
            if not (data := self._socket.recv(_READ_BYTES)):
                raise ConnectionResetError("the other worker closed the connection")
            buffer += data
        sealed = bytes(memoryview(buffer)[_LENGTH.size : end])
        del buffer[:end]
        try:
            return self._cipher.decrypt(next(self._theirs).to_bytes(12), sealed, None)
        except InvalidTag:
            raise BadFrame("a message that is not sealed with the connection's key") from None
