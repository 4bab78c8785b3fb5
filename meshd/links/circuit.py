"""Circuits: connections between two members that are relayed by a third member, the *gateway*.

Each end has a stream to the gateway, which forwards messages between them. The ends run the usual handshake over the
circuit, so the gateway sees only TLS records. Circuits use existing links, so only linked peers can use a gateway.

If a stream fails with an error, the other end has closed the circuit or is unreachable. If the stream is cancelled or
its own link is lost, the other end may still be healthy. Such a circuit is called *cut*, and can be dialled again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Final

import trio

from meshd.errors import LinkLost, MeshdError, StreamCancelled
from meshd.links.codec import HexNodeId, Packed
from meshd.links.interface import Message, Stream
from meshd.links.transport import Buffer, Transport

# Streams whose kind starts with this prefix are handled by the connection pool itself.
PREFIX: Final = "circuit."
INCOMING: Final = "circuit.incoming"  # The gateway opens this kind of stream to the circuit's target.
# This message asks a peer that accepts no inbound connections to open a second connection, for large transfers, from
# its side.
CALL_BACK: Final = "circuit.call_back"
# Messages of this kind carry the relayed data.
_BYTES: Final = "bytes"


class Connect(Packed, frozen=True):
    """A request to a gateway for a relayed connection to `target`.

    If `bulk` is set, the circuit uses bulk connections, so that large transfers do not delay tokens.
    """

    KIND: ClassVar[str] = "circuit.connect"

    target: HexNodeId
    bulk: bool = False


class Circuit(Transport):
    """One end of a relayed connection.

    `error` is the error that ended its stream. `when_cut` is called if the relay was interrupted, as opposed to closed
    by the other end.
    """

    def __init__(self, stream: Stream) -> None:
        self.error: MeshdError | None = None
        self.when_cut: Callable[[], None] | None = None
        self._stream = stream
        self._unsent = b""
        self._unread = b""

    @property
    def is_cut(self) -> bool:
        return isinstance(self.error, (LinkLost, StreamCancelled))

    @property
    def pending(self) -> bool:
        return bool(self._unsent)

    def write(self, data: Buffer) -> None:
        is_sent = not self._unsent and (not data or self._stream.offer(Message(_BYTES, {}, bytes(data))))
        if not is_sent:
            self._unsent += data

    async def drain(self) -> None:
        while sending := self._unsent:
            try:
                await self._stream.send(Message(_BYTES, {}, sending))
            except MeshdError as error:
                raise self._broken(error) from None
            self._unsent = self._unsent[len(sending) :]

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while not self._unread:
            try:
                message = await self._stream.receive()
            except MeshdError as error:
                raise self._broken(error) from None
            if message is None:
                return b""
            self._unread = message.body
        data = self._unread[:max_bytes]
        self._unread = self._unread[len(data) :]
        return data

    async def aclose(self) -> None:
        self.when_cut = None
        self._stream.fail(LinkLost("the other end has closed the circuit"))
        await trio.lowlevel.checkpoint()

    def _broken(self, error: MeshdError) -> trio.BrokenResourceError:
        self.error = self.error or error.with_traceback(None)
        if self.is_cut and self.when_cut is not None:
            self.when_cut()
        return trio.BrokenResourceError(error.message)
