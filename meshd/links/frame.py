"""The frame codec, which defines the byte layout and size limits of peer links. It does no I/O.

A frame is a 9-byte header (u32 payload length, u8 type, u32 stream id, big-endian) and a payload. Stream 0 carries
link-level frames (PING, PONG, GOAWAY), and every other frame belongs to a stream. Maps are encoded as msgpack, and
bodies are sent as raw bytes.

Invariants:

* `FrameDecoder.feed_untrusted` raises only `BadFrame`.
* The decoder checks a frame's length before buffering the payload, so it buffers at most one frame between calls.
* A *wide* DATA frame (larger than `MAX_DATA_BYTES`) is not buffered, but delivered in parts as it arrives. Older
  releases reject wide frames, so they are sent only to peers that announce support in their hello.
* The encoder enforces the same limits as the decoder, because a header that the peer rejects would close the link.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec import Struct, field, structs

from meshd.errors import BadFrame
from meshd.links.codec import pack, unpack_untrusted
from meshd.links.interface import Message

if TYPE_CHECKING:
    from typing_extensions import TypeForm

MAX_HEAD_BYTES: Final = 16 << 10
MAX_DATA_BYTES: Final = 64 << 10
# This larger limit on DATA frames applies to peers that announce support for it.
MAX_WIDE_BYTES: Final = 512 << 10
MAX_BODY_BYTES: Final = 64 << 20
MAX_CREDIT_BYTES: Final = 1 << 30
# The next four values limit the msgpack data in a header: map entries, array items, string size and nesting depth.
MAX_MAP: Final = 32
MAX_ARRAY: Final = 64
MAX_STR_BYTES: Final = 256
MAX_DEPTH: Final = 8
HEAD_COST_BYTES: Final = 256
"""Flow control charges this many extra bytes for each message header (HEAD frame).

The value approximates the memory that an empty message takes at the receiver.
"""

# Every frame starts with its payload length, its type and its stream id.
_PREFIX: Final = struct.Struct(">IBI")
_U32: Final = struct.Struct(">I")
_U64: Final = struct.Struct(">Q")
PREFIX_BYTES: Final = _PREFIX.size

Buffer = bytes | bytearray | memoryview


class Head(Struct, frozen=True):  # noqa: PLW1641  # The class contains a mapping, so it is not hashable.
    """The frame that starts a message. A stream's first HEAD frame also opens the stream.

    It is followed by `body_bytes` bytes in DATA frames. `packed` is the encoded payload.
    """

    stream: int
    kind: str
    head: Mapping[str, Any]
    body_bytes: int
    packed: bytes = b""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Head) and structs.astuple(self)[:-1] == structs.astuple(other)[:-1]


class Data(Struct, frozen=True):
    """A frame with the next chunk of a message's body. Its payload is never empty."""

    stream: int
    payload: bytes | memoryview


class Fin(Struct, frozen=True):
    """Half-closes a stream."""

    stream: int


class Window(Struct, frozen=True):
    """A frame that allows the peer to send `credit_bytes` more bytes on the stream."""

    stream: int
    credit_bytes: int


class Cancel(Struct, frozen=True):
    """Cancels a stream: the sender no longer reads it."""

    stream: int


class Err(Struct, frozen=True):
    """A frame that ends a stream with an error. `detail` holds the extra fields of the exception class."""

    stream: int
    code: str
    message: str
    detail: Mapping[str, Any] = field(default_factory=dict)


class Ping(Struct, frozen=True):
    """Asks for a PONG with the same nonce."""

    nonce: int


class Pong(Struct, frozen=True):
    """The answer to a PING, with the sender's state."""

    nonce: int
    state: Mapping[str, Any] = field(default_factory=dict)


class Goaway(Struct, frozen=True):
    """A frame announcing that the sender will close the link, and neither opens nor accepts new streams."""

    reason: str


Frame = Head | Data | Fin | Window | Cancel | Err | Ping | Pong | Goaway

_HEAD, _DATA, _END, _WINDOW, _CANCEL, _ERR, _PING, _PONG, _GOAWAY = range(1, 10)

_MAX_PAYLOAD_BYTES: Final = {
    _HEAD: MAX_HEAD_BYTES,
    _DATA: MAX_WIDE_BYTES,
    _END: 0,
    _WINDOW: _U32.size,
    _CANCEL: 0,
    _ERR: MAX_HEAD_BYTES,
    _PING: _U64.size,
    _PONG: _U64.size + MAX_HEAD_BYTES,
    _GOAWAY: MAX_STR_BYTES,
}
_LINK_LEVEL_TYPES: Final = frozenset({_PING, _PONG, _GOAWAY})
_SCALARS: Final = frozenset({int, float, bool, bytes, type(None)})
_HeadFields = tuple[str, dict[str, Any], int]
_ErrFields = tuple[str, str, dict[str, Any]]
_PongState = dict[str, Any]
_T = TypeVar("_T")


def cost_bytes(frame: Head | Data) -> int:
    """Return the flow-control credit that a frame uses. Sender and receiver compute the same value."""
    return len(frame.payload) if isinstance(frame, Data) else len(frame.packed) + HEAD_COST_BYTES


def message_frames(stream: int, message: Message, data_bytes: int = MAX_DATA_BYTES) -> list[Head | Data]:
    """Split a message into frames without copying its body. Raises ValueError if it exceeds a size limit."""
    body, size = message.body, len(message.body)
    if size > MAX_BODY_BYTES:
        raise ValueError(f"a {message.kind} message of {size} bytes is above {MAX_BODY_BYTES}")
    head = Head(stream, message.kind, message.head, size, _pack([message.kind, message.head, size]))
    if size <= data_bytes:
        return [head, Data(stream, body)] if body else [head]
    view = memoryview(body)
    pieces = (view[start : start + data_bytes] for start in range(0, size, data_bytes))
    return [head, *(Data(stream, piece) for piece in pieces)]


def encode(frame: Frame) -> tuple[Buffer, ...]:  # noqa: PLR0911  # Each frame type has its own return.
    """Encode a frame as buffers to write, without copying a DATA payload.

    Raises ValueError for a map, string or payload above a cap.
    """
    match frame:
        case Data():
            size = len(frame.payload)
            if not 0 < size <= MAX_WIDE_BYTES:
                raise ValueError(f"a DATA frame of {size} bytes")
            return _PREFIX.pack(size, _DATA, frame.stream), frame.payload
        case Head():
            packed = frame.packed or _pack([frame.kind, frame.head, frame.body_bytes])
            return _PREFIX.pack(len(packed), _HEAD, frame.stream), packed
        case Fin(stream):
            return _framed(_END, stream, b"")
        case Window(stream, credit_bytes):
            return _framed(_WINDOW, stream, _U32.pack(credit_bytes))
        case Cancel(stream):
            return _framed(_CANCEL, stream, b"")
        case Err(stream, code, message, detail):
            return _framed(_ERR, stream, _pack([clip(code), clip(message), detail]))
        case Ping(nonce):
            return _framed(_PING, 0, _U64.pack(nonce))
        case Pong(nonce, state):
            return _framed(_PONG, 0, _U64.pack(nonce) + _pack(state))
        case Goaway(reason):
            return _framed(_GOAWAY, 0, clip(reason).encode())


def clip(text: str) -> str:
    """Truncate `text` to the protocol's maximum string length, and replace lone surrogates."""
    raw = text.encode("utf-8", "replace")
    if len(raw) <= MAX_STR_BYTES:
        return raw.decode()
    return raw[: MAX_STR_BYTES - 3].decode("utf-8", "ignore") + "…"


def _framed(kind: int, stream: int, payload: bytes) -> tuple[bytes]:
    return (_PREFIX.pack(len(payload), kind, stream) + payload,)


def _pack(value: object) -> bytes:
    try:
        _check_caps(value)
        packed = pack(value)
    except (ValueError, TypeError, OverflowError, BadFrame) as error:
        raise ValueError(f"invalid message header: {error}") from error
    if len(packed) > MAX_HEAD_BYTES:
        raise ValueError(f"invalid message header: {len(packed)} bytes are above {MAX_HEAD_BYTES}")
    return packed


def _unpack(payload: Buffer, shape: TypeForm[_T]) -> _T:
    value = unpack_untrusted(payload, shape)
    _check_caps(value)
    return value


def _check_caps(value: Any, depth: int = MAX_DEPTH) -> None:
    """Raise BadFrame unless ``value`` is a container of plain data within the protocol's size and depth limits."""
    kind = type(value)
    if kind is dict:
        for key in value:
            if type(key) is not str or (len(key) > MAX_STR_BYTES // 4 and len(key.encode()) > MAX_STR_BYTES):
                raise BadFrame("a map key that is not a short string")
        items, most = value.values(), MAX_MAP
    elif kind is list or kind is tuple:
        items, most = value, MAX_ARRAY
    else:
        raise BadFrame(f"{kind.__name__} is not plain data")
    if len(value) > most or not depth:
        raise BadFrame(f"a container with more than {most} entries, or nested deeper than {MAX_DEPTH}")
    for item in items:
        if type(item) in _SCALARS:
            continue
        if not isinstance(item, str):
            _check_caps(item, depth - 1)
        elif len(item.encode()) > MAX_STR_BYTES:
            raise BadFrame(f"a string of more than {MAX_STR_BYTES} bytes")


class FrameDecoder:
    """An incremental frame decoder. After a BadFrame it rejects all input."""

    __slots__ = ("_broken", "_rest", "_wide_left_bytes", "_wide_stream")

    def __init__(self) -> None:
        self._rest = b""  # This buffers the start of an incomplete frame.
        self._wide_stream = 0
        self._wide_left_bytes = 0  # This many bytes of the current oversized DATA frame have yet to arrive.
        self._broken = False

    def feed_untrusted(self, data: Buffer) -> list[Frame]:
        """Decode received bytes and return the complete frames. Raises only BadFrame, after which every call fails."""
        if self._broken:
            raise BadFrame("bytes after a bad frame")
        buffer = memoryview(self._rest + data if self._rest else data)
        frames: list[Frame] = []
        at = self._pass_wide(buffer, frames) if self._wide_left_bytes else 0
        try:
            while len(buffer) - at >= PREFIX_BYTES:
                length, kind, stream = _PREFIX.unpack_from(buffer, at)
                _check_prefix(length, kind, stream)
                if length > MAX_DATA_BYTES:
                    self._wide_stream = stream
                    self._wide_left_bytes = length
                    at += PREFIX_BYTES + self._pass_wide(buffer[at + PREFIX_BYTES :], frames)
                    continue
                end = at + PREFIX_BYTES + length
                if end > len(buffer):
                    break
                frames.append(_READ_UNTRUSTED[kind](stream, buffer[at + PREFIX_BYTES : end]))
                at = end
        except BadFrame:
            self._broken, self._rest = True, b""
            raise
        self._rest = bytes(buffer[at:])
        return frames

    def _pass_wide(self, buffer: memoryview, frames: list[Frame]) -> int:
        """Append the next part of the current oversized DATA frame to `frames`, and return the number of bytes consumed."""
        part = buffer[: self._wide_left_bytes]
        self._wide_left_bytes -= len(part)
        if part:
            # Short parts are copied, because a view would keep the whole read buffer in memory.
            may_share = part.readonly and len(part) >= MAX_DATA_BYTES
            frames.append(Data(self._wide_stream, part if may_share else bytes(part)))
        return len(part)


def _check_prefix(length: int, kind: int, stream: int) -> None:
    longest = _MAX_PAYLOAD_BYTES.get(kind)
    if longest is None:
        raise BadFrame(f"frame type {kind}")
    if length > longest:
        raise BadFrame(f"a frame of type {kind} with {length} bytes is above {longest}")
    if (stream == 0) != (kind in _LINK_LEVEL_TYPES):
        raise BadFrame(f"a frame of type {kind} on stream {stream}")


def _head_untrusted(stream: int, payload: memoryview) -> Head:
    packed = bytes(payload)
    kind, head, body_bytes = _unpack(packed, _HeadFields)
    if not 0 <= body_bytes <= MAX_BODY_BYTES:
        raise BadFrame(f"a body of {body_bytes} bytes is above {MAX_BODY_BYTES}")
    return Head(stream, kind, head, body_bytes, packed)


def _data_untrusted(stream: int, payload: memoryview) -> Data:
    if not payload:
        raise BadFrame("an empty DATA frame")
    return Data(stream, bytes(payload))


def _window_untrusted(stream: int, payload: memoryview) -> Window:
    if len(payload) != _U32.size:
        raise BadFrame(f"a WINDOW of {len(payload)} bytes")
    credit: int = _U32.unpack(payload)[0]
    if not 0 < credit <= MAX_CREDIT_BYTES:
        raise BadFrame(f"a WINDOW that grants {credit}")
    return Window(stream, credit)


def _err_untrusted(stream: int, payload: memoryview) -> Err:
    code, message, detail = _unpack(payload, _ErrFields)
    return Err(stream, code, message, detail)


def _pong_untrusted(_stream: int, payload: memoryview) -> Pong:
    nonce = _nonce_untrusted(payload)
    state = _unpack(payload[_U64.size :], _PongState)
    return Pong(nonce, state)


def _goaway_untrusted(_stream: int, payload: memoryview) -> Goaway:
    try:
        return Goaway(str(payload, "utf-8"))
    except UnicodeDecodeError as error:
        raise BadFrame("a GOAWAY whose reason is not text") from error


def _nonce_untrusted(payload: memoryview) -> int:
    if len(payload) < _U64.size:
        raise BadFrame(f"a PING or PONG of {len(payload)} bytes")
    nonce: int = _U64.unpack_from(payload)[0]
    return nonce


_READ_UNTRUSTED: Final[Mapping[int, Callable[[int, memoryview], Frame]]] = {
    _HEAD: _head_untrusted,
    _DATA: _data_untrusted,
    _END: lambda stream, _payload: Fin(stream),
    _WINDOW: _window_untrusted,
    _CANCEL: lambda stream, _payload: Cancel(stream),
    _ERR: _err_untrusted,
    _PING: lambda _stream, payload: Ping(_nonce_untrusted(payload)),
    _PONG: _pong_untrusted,
    _GOAWAY: _goaway_untrusted,
}
