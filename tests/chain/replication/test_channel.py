"""Replication over a link of limited bandwidth, in virtual time."""

from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

from meshd.chain.replication.channel import PeerChannel, RateLimit
from meshd.chain.replication.messages import Ack, Fragment
from meshd.chain.transcript import Transcript
from meshd.links.interface import Message
from meshd.vocabulary import MB
from tests.chain.replication.rooms import virtual
from tests.fakes.scheduling import seeded_scheduler
from tests.links.link_pair import Ends, Radio


@pytest.fixture(autouse=True, params=range(3))
def _task_order(request):
    # The order of tasks decides which packet gets which jitter.
    with seeded_scheduler(request.param):
        yield


@pytest.mark.parametrize("mbit", [10, 100])
@pytest.mark.parametrize("late_fraction", [0.0, 0.85])
@virtual
async def test_replication_neither_starves_nor_fills_the_queue_of_a_slow_link(mbit, late_fraction):
    received = bytearray()

    async def standby(stream):
        while message := await stream.receive():
            received.extend(Fragment.read_untrusted(message).data)
            await stream.send(Ack(len(received) // len(piece)).message())

    rng = Random(1)
    bytes_per_s = mbit * 125_000
    piece = rng.randbytes(bytes_per_s // 4)
    near, far = Radio.pair(bytes_per_s, 0.001)
    far.jitter_s = lambda: rng.uniform(0.005, 0.015) if rng.random() < late_fraction else 0.0
    async with trio.open_nursery() as nursery:
        ends = Ends(nursery, near, far, standby)
        ends.busy.add("dialler")
        stream = await ends.dialler.open(Message("offer"))
        channel = PeerChannel(RateLimit(None), Counter())
        for count in range(1, 9):
            assert await channel.send(stream, piece, Fragment) == Ack(count)
        nursery.cancel_scope.cancel()
    elapsed_s = trio.current_time()
    utilisation = 2 / elapsed_s
    assert received == 8 * piece
    assert utilisation > 0.25
    assert near.delay_integral / elapsed_s < 0.002


@pytest.mark.parametrize("pass_s", [0.0, 2.0])
@virtual
async def test_a_channel_tells_a_standbys_long_forward_pass_from_a_slow_link(pass_s):
    async def standby(stream):
        while message := await stream.receive():
            if Fragment.read_untrusted(message).tokens is not None:
                await trio.sleep(pass_s)
            await stream.send(Ack(0).message())

    async with trio.open_nursery() as nursery:
        ends = Ends(nursery, *Radio.pair(10 * MB, 0.001), standby)
        stream = await ends.dialler.open(Message("offer"))
        channel = PeerChannel(RateLimit(8), Counter())
        await channel.send(stream, bytes(3 * MB), partial(Fragment, tokens=Transcript()))
        nursery.cancel_scope.cancel()
    assert trio.current_time() > 2.5 + pass_s
    assert channel.delay_s == pytest.approx(pass_s, abs=0.25)
