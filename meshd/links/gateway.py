"""Relays connections between members that cannot reach each other directly. See `circuit`.

A gateway uses only direct links, so a circuit has exactly one relay and cannot loop. The gateway buffers at most one
stream window in each direction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable

import trio

from meshd.errors import Busy, LinkLost, MeshdError, StreamCancelled
from meshd.links.circuit import INCOMING, Connect
from meshd.links.interface import LinkReplaced, Message, Stream
from meshd.links.link import PeerLink
from meshd.links.settings import PoolSettings
from meshd.vocabulary import NodeId


class Gateway:
    """Relays connections for this node's peers.

    `reach` returns a direct link that supports circuits. Set `is_leaving` before closing the links at shutdown.
    """

    def __init__(self, reach: Callable[[NodeId], Awaitable[PeerLink]], settings: PoolSettings) -> None:
        self.is_leaving = False
        self._reach = reach
        self._settings = settings
        self._carried: Counter[NodeId] = Counter()  # This counts the open circuits per requesting peer.

    async def serve(self, asker: NodeId, request: Connect, near: Stream) -> None:
        """Forward traffic between the requesting peer and its target until either closes. Raises Busy, LinkLost or WrongPeer."""
        is_full = self._carried.total() >= self._settings.max_circuits
        if is_full or self._carried[asker] >= self._settings.max_circuits_of_one:
            raise Busy("it has reached its limit of relayed connections")
        self._carried[asker] += 1
        try:
            far = await (await self._reach(request.target)).open(Message(INCOMING), bulk=request.bulk)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pass_on, near, far)
                nursery.start_soon(self._pass_on, far, near)
        finally:
            self._carried -= Counter([asker])

    async def _pass_on(self, source: Stream, sink: Stream) -> None:
        """Forward messages from `source` to `sink`, and then propagate the source's error or cancellation."""
        try:
            while (message := await source.receive()) is not None:
                try:
                    await sink.send(message)
                except MeshdError:
                    # The task for the opposite direction reports this error after forwarding the sink's remaining
                    # messages.
                    return
            raise LinkLost("the other end has ended the circuit")
        except MeshdError as error:
            is_cut = self.is_leaving or isinstance(error, (LinkReplaced, StreamCancelled))
            sink.cancel() if is_cut else sink.fail(error)
