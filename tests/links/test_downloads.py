"""A long download over a link: in wide frames, and at a pace that leaves the network's queue short."""

import math
import random

import pytest
import trio

from meshd.links.flow_control import MAX_IN_FLIGHT_BYTES, MIN_IN_FLIGHT_BYTES
from meshd.links.interface import Message
from meshd.links.multiplex import Multiplexer
from meshd.links.transport import READ_BYTES
from meshd.vocabulary import MB
from tests.links.link_pair import Ends, run


@pytest.mark.parametrize("seed", range(4))
def test_wide_frames_arrive_whole_however_the_reads_and_the_credit_cut_them(seed):
    rng = random.Random(seed)
    bodies = [rng.randbytes(size) for size in (65_537, 0, 3 * MB + 1, 5, 512 << 10)]
    sender, receiver = Multiplexer(dialler=True), Multiplexer(dialler=False)
    sender.widen()
    stream = sender.open(Message("x", {}, bodies[0]))
    for body in bodies[1:]:
        sender.send(stream, Message("x", {}, body))
    came = []
    while wire := sender.next_bytes():
        while wire:
            size = rng.choice([1, 8, 1000, 70_000, 300_000])
            for event in receiver.receive_untrusted(wire[:size]):
                came.append(event.inbound.message.body)
                receiver.consumed(stream, event.inbound)
            wire = wire[size:]
        receiver.limit(stream, rng.choice([MIN_IN_FLIGHT_BYTES, 200_001, MAX_IN_FLIGHT_BYTES]))
        sender.receive_untrusted(receiver.next_bytes())
    assert came == bodies
    assert all(type(body) is bytes for body in came)


class Radio(trio.abc.Stream):
    """One end of a path with a queue that drops nothing. ``waits_s``: how long each write has kept that queue busy."""

    def __init__(self, bytes_per_s, rtt_s):
        self.other = self
        self.waits_s = []
        self._bytes_per_s, self._rtt_s = bytes_per_s, rtt_s
        self._free_at = 0.0
        self._arrive, self._arriving = trio.open_memory_channel(math.inf)

    async def send_all(self, data):
        now = trio.current_time()
        for at in range(0, len(data), READ_BYTES):
            packet = data[at : at + READ_BYTES]
            self._free_at = max(self._free_at, now) + len(packet) / self._bytes_per_s
            self.other._arrive.send_nowait((self._free_at + self._rtt_s / 2, packet))
        self.waits_s.append(self._free_at - now)

    async def receive_some(self, _max_bytes=None):
        due, packet = await self._arriving.receive()
        await trio.sleep_until(due)
        return packet

    async def wait_send_all_might_not_block(self):
        raise NotImplementedError

    async def aclose(self):
        self._arrive.close()


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize(
    ("mb_per_s", "rtt_s", "longest_wait_s"), [(1.0, 0.005, 0.16), (4.0, 0.005, 0.07), (4.0, 0.08, 0.3)]
)
def test_a_download_fills_a_slow_path_but_not_its_queue(mb_per_s, rtt_s, longest_wait_s, wide):
    async def give(stream):
        for _ in range(12):
            await stream.send(Message("piece", {}, bytes(MB)))

    async def test():
        near, far = (Radio(mb_per_s * MB, rtt_s) for _ in range(2))
        near.other, far.other = far, near
        async with trio.open_nursery() as nursery:
            ends = Ends(nursery, near, far, give)
            if wide:
                ends.acceptor.mux.widen()
            stream = await ends.dialler.open(Message("ask"))
            await stream.end()
            for _ in range(4):
                await stream.receive()
            far.waits_s.clear()
            began = trio.current_time()
            for _ in range(8):
                await stream.receive()
            assert 8 / (trio.current_time() - began) > 0.95 * mb_per_s
            assert max(far.waits_s) < longest_wait_s
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)
