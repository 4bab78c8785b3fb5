"""Both ends of a link in memory."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio
import trio.testing

from meshd.links.link import PeerLink
from meshd.links.multiplex import Multiplexer
from meshd.links.stream import PeerStream
from meshd.vocabulary import NodeId

A, B = NodeId("a" * 32), NodeId("b" * 32)
Handler = Callable[[PeerStream], Awaitable[None]]


async def ignore(_stream: PeerStream) -> None:
    return


class Ends:
    """A dialling end, an accepting end, and a handler for what the dialling end opens."""

    def __init__(self, nursery: trio.Nursery, left: trio.abc.Stream, right: trio.abc.Stream, handler: Handler) -> None:
        def serve(stream: PeerStream) -> None:
            nursery.start_soon(handler, stream)

        self.dialler = PeerLink(left, Multiplexer(dialler=True), B, accept=serve)
        self.acceptor = PeerLink(right, Multiplexer(dialler=False), A, accept=serve)
        nursery.start_soon(self.dialler.run)
        nursery.start_soon(self.acceptor.run)


@asynccontextmanager
async def ends(handler: Handler = ignore, *, memory: bool = True) -> AsyncIterator[Ends]:
    left: trio.abc.Stream
    right: trio.abc.Stream
    if memory:
        left, right = trio.testing.memory_stream_pair()
    else:
        one, two = trio.socket.socketpair()
        left, right = trio.SocketStream(one), trio.SocketStream(two)
    async with trio.open_nursery() as nursery:
        yield Ends(nursery, left, right, handler)
        nursery.cancel_scope.cancel()


def run(test: Callable[[], Awaitable[None]], *, mock_clock: bool = False) -> None:
    async def bounded() -> None:
        with trio.fail_after(1e6 if mock_clock else 30):
            await test()

    trio.run(bounded, clock=trio.testing.MockClock(autojump_threshold=0) if mock_clock else None)
