"""Both ends of a link in memory."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio
import trio.testing

from meshd.links.link import PeerLink
from meshd.links.multiplex import Multiplexer
from meshd.links.stream import PeerStream
from meshd.links.transport import READ_BYTES
from meshd.vocabulary import NodeId

A, B = NodeId("a" * 32), NodeId("b" * 32)
Handler = Callable[[PeerStream], Awaitable[None]]


async def ignore(_stream: PeerStream) -> None:
    return


class Radio(trio.abc.Stream):
    """One end of a path with a queue that drops nothing. ``waits_s``: how long each write has kept that queue busy."""

    def __init__(self, bytes_per_s, rtt_s):
        self.other = self
        self.waits_s = []
        self.delay_integral = 0.0  # This is the queueing delay that other traffic would see, integrated over time.
        self.jitter_s = lambda: 0.0
        self._bytes_per_s, self._rtt_s = bytes_per_s, rtt_s
        self._free_at = 0.0
        self._arrive, self._arriving = trio.open_memory_channel(math.inf)

    @classmethod
    def pair(cls, bytes_per_s, rtt_s):
        near, far = (cls(bytes_per_s, rtt_s) for _ in range(2))
        near.other = far
        far.other = near
        return near, far

    async def send_all(self, data):
        now = trio.current_time()
        transmit_s = len(data) / self._bytes_per_s
        self.delay_integral += transmit_s * (max(0.0, self._free_at - now) + transmit_s / 2)
        for at in range(0, len(data), READ_BYTES):
            packet = data[at : at + READ_BYTES]
            self._free_at = max(self._free_at, now) + len(packet) / self._bytes_per_s
            self.other._arrive.send_nowait((self._free_at + self._rtt_s / 2 + self.jitter_s(), packet))
        self.waits_s.append(self._free_at - now)

    async def receive_some(self, _max_bytes=None):
        due, packet = await self._arriving.receive()
        await trio.sleep_until(due)
        return packet

    async def wait_send_all_might_not_block(self):
        raise NotImplementedError

    async def aclose(self):
        self._arrive.close()


class Ends:
    """A dialling end, an accepting end, and a handler for what the dialling end opens."""

    def __init__(self, nursery: trio.Nursery, left: trio.abc.Stream, right: trio.abc.Stream, handler: Handler) -> None:
        def serve(stream: PeerStream) -> None:
            nursery.start_soon(handler, stream)

        self.busy: set[str] = set()  # This names the ends that take part in a request.
        self.dialler = PeerLink(
            left, Multiplexer(dialler=True), B, accept=serve, is_busy=lambda: "dialler" in self.busy
        )
        self.acceptor = PeerLink(
            right, Multiplexer(dialler=False), A, accept=serve, is_busy=lambda: "acceptor" in self.busy
        )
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
