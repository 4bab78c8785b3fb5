"""Encodes and decodes the frames that carry calls between a daemon and its engine worker. This module does no I/O.

A frame consists of a header, the message's kind and its body. Both ends are meshd's own processes, and a worker handles
calls in arrival order. The streams, flow control and priorities of peer links are therefore omitted, because they would
cost more time per token than the framing itself.
"""

from __future__ import annotations

import struct
from typing import Final

from msgspec import Struct

from meshd.errors import BadFrame
from meshd.links.frame import MAX_BODY_BYTES
from meshd.links.interface import Message

WITHDRAW: Final = Message("withdraw")
"""The message with which the daemon cancels a call."""
DONE: Final = Message("done")
"""The reply to a call that has no result."""
FAILED: Final = "failed"
"""An error reply has this message type, and a `links.frame.Err` as its body."""
HEALTH: Final = "health"
"""A heartbeat has this message type, and an `EngineHealth` as its body. It is not part of any call."""
IDLE_HEARTBEAT_S: Final = 5.0  # Even an idle worker sends its health this often.

# The header holds the call number, the send time, and the lengths of the kind and the body.
_HEADER: Final = struct.Struct("<QdBI")


class CallFrame(Struct, frozen=True):
    """One message of a call between a daemon and its worker.

    ``sent`` is on `time.perf_counter`, which all processes of a machine share.
    """

    call: int
    sent: float
    message: Message


def encode(call: int, sent: float, message: Message) -> bytes:
    """Encode one frame. The message's ``head`` is not sent. Raises ValueError if the body is too large."""
    return header(call, sent, message) + message.body


def header(call: int, sent: float, message: Message) -> bytes:
    """Encode the part of a frame that precedes its body. Raises ValueError if the body is too large."""
    if len(message.body) > MAX_BODY_BYTES:
        raise ValueError(f"a body of {len(message.body)} bytes is above {MAX_BODY_BYTES}")
    kind = message.kind.encode("ascii")
    return _HEADER.pack(call, sent, len(kind), len(message.body)) + kind


class CallDecoder:
    """Splits a byte stream into frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def partial(self) -> bool:
        """Whether an incomplete frame is buffered."""
        return bool(self._buffer)

    def feed_untrusted(self, data: bytes | bytearray) -> list[CallFrame]:
        """Append ``data`` to the buffer, and return the frames that are now complete. Raises only BadFrame."""
        buffer, frames, at = self._buffer, [], 0
        buffer += data
        while len(buffer) - at >= _HEADER.size:
            call, sent, kind_bytes, body_bytes = _HEADER.unpack_from(buffer, at)
            if body_bytes > MAX_BODY_BYTES:
                raise BadFrame(f"a body of {body_bytes} bytes is above {MAX_BODY_BYTES}")
            body = at + _HEADER.size + kind_bytes
            if body + body_bytes > len(buffer):
                break
            kind, at = buffer[at + _HEADER.size : body].decode("ascii", "replace"), body + body_bytes
            frames.append(CallFrame(call, sent, Message(kind, {}, bytes(memoryview(buffer)[body:at]))))
        del buffer[:at]
        return frames
