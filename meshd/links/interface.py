"""The link interface: messages on multiplexed streams between peers.

A *link* is one framed, ordered byte stream to a peer (TLS over TCP, or a plain loopback socket).
A *stream* is one ordered, bidirectional exchange on it, with its own credit.
A *message* is a small header map and a raw body (tensor rows, ids, file parts), sent as HEAD and DATA frames (`frame.py`).

`link.py` implements this for trio, and tests with fakes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol

from msgspec import Struct, field

from meshd.errors import LinkLost
from meshd.vocabulary import Endpoint, NodeId

REPLACED: Final = "a newer connection answers"
"""The close reason for a stalled or surplus link that a newer link to the same peer replaces.

It is also used for a circuit that was interrupted at its gateway, because the peer has not failed and can be dialled
again.
"""


class LinkReplaced(LinkLost):
    """The stream's link was closed as `REPLACED`. The peer is still alive, but messages in flight may have been lost."""


class LinkPath(Struct, frozen=True):
    """The network path of a link: either direct to the peer's `host`, or relayed by a `gateway`.

    `dialled` is the address that this node dialled, if the connection is outbound.
    """

    host: str = ""
    dialled: Endpoint | None = None
    gateway: NodeId | None = None
    # This is true if the peer's version supports relayed connections and gossip datagrams over links.
    takes_circuits: bool = False


class Message(Struct, frozen=True):
    """One message on a stream.

    `kind` is the message type, `head` is plain data that fits in 16 KiB of msgpack, and `body` is raw bytes.
    """

    kind: str
    head: Mapping[str, Any] = field(default_factory=dict)
    body: bytes = b""


class Stream(Protocol):
    """An ordered, bidirectional message stream on a link. Abandoning it without calling `end` cancels it at the peer."""

    async def send(self, message: Message) -> None:
        """Queue a message, and send it as flow control allows.

        Raises LinkLost, or the peer's error if it ended the stream with one.
        """
        ...

    def offer(self, message: Message) -> bool:
        """Try to send without blocking. If this returns False, call `send`, which waits or raises the stream's error."""
        ...

    def deprioritise(self) -> None:
        """Send later messages as a background transfer, which yields to requests (`pacing.py`)."""
        ...

    def background_bytes_per_s(self) -> float:
        """Return the rate that background transfers to the peer can expect, or infinity if no request limits it."""
        ...

    async def receive(self) -> Message | None:
        """Return the next message, or None once the peer has half-closed the stream. Raises LinkLost or the peer's error."""
        ...

    async def listen(self, take: Callable[[Message], None]) -> None:
        """Pass each message to ``take`` on arrival, without a task switch, until the peer's END.

        Raises as `receive` or ``take`` does. Once this call ends, even by cancellation, further messages are dropped.
        """
        ...

    async def end(self) -> None:
        """Half-close the stream."""
        ...

    def cancel(self) -> None:
        """Send CANCEL and forget the stream. Never waits or fails."""
        ...

    def fail(self, error: Exception) -> None:
        """End the stream and send the error's code and message to the peer. Never blocks or raises."""
        ...


class Link(Protocol):
    """An open link to a verified peer."""

    @property
    def peer(self) -> NodeId: ...

    @property
    def last_heard(self) -> float:
        """The time on trio's clock when data other than a ping last arrived from the peer."""
        ...

    @property
    def rtt_ms(self) -> float | None: ...

    def watch(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which the link pings every 250 ms instead of every 2 s."""
        ...

    async def open(self, first: Message, *, bulk: bool = False) -> Stream:
        """Open a stream with its first message. If `bulk` is set, use the separate connection for large transfers."""
        ...

    async def closed(self) -> str:
        """Wait until the link closes; return the reason."""
        ...


class Links(Protocol):
    """This node's connection pool, which dials on demand, keeps links open and delivers inbound streams."""

    async def get(self, node_id: NodeId, *, deadline_s: float = 3.0) -> Link:
        """Return an open link, dialling the peer if needed (3 s connect timeout). Raises LinkLost or WrongPeer."""
        ...

    def live(self, node_id: NodeId) -> Link | None:
        """Return the open link to a node, or None if there is none. Never dials."""
        ...

    async def dial(self, endpoint: Endpoint, *, deadline_s: float = 3.0) -> Link:
        """Dial an address without requiring a particular node id."""
        ...

    def inbound(self) -> AsyncIterator[tuple[NodeId, Message, Stream]]:
        """Yield (peer, first message, stream) for each stream that a peer opens."""
        ...
