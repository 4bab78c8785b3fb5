"""The gateway: carries circuits between members that cannot reach each other. See `circuit`.

It uses only direct links, so a circuit has one gateway and cannot loop. It holds at most a stream's window for each direction.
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
    """This node as a gateway. ``reach`` returns a direct link that takes circuits. Set ``is_leaving`` before the links close."""

    def __init__(self, reach: Callable[[NodeId], Awaitable[PeerLink]], settings: PoolSettings) -> None:
        self.is_leaving = False
        self._reach = reach
        self._settings = settings
        self._carried: Counter[NodeId] = Counter()  # by the member that asked

    async def serve(self, asker: NodeId, request: Connect, near: Stream) -> None:
        """Carry a circuit until it ends. Raises Busy, LinkLost, WrongPeer."""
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
        """Pass one direction on, and then the way in which it has ended."""
        try:
            while (message := await source.receive()) is not None:
                try:
                    await sink.send(message)
                except MeshdError:
                    return  # the other direction passes that on, behind what the sink has sent
            raise LinkLost("the other end has ended the circuit")
        except MeshdError as error:
            is_cut = self.is_leaving or isinstance(error, (LinkReplaced, StreamCancelled))
            sink.cancel() if is_cut else sink.fail(error)
