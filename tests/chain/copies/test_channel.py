"""Replication over a link of limited bandwidth, in virtual time."""

from collections import Counter, deque
from random import Random

import pytest
import trio

from meshd.chain.copies.channel import PeerChannel
from meshd.chain.copies.messages import Ack, Fragment
from meshd.chain.copies.pacing import TARGET_DELAY_S, RateLimit
from tests.chain.copies.rooms import virtual

RTT_S = 0.001


class Bottleneck:
    """A stream through a queue, to a standby whose CPU delays ``late_fraction`` of its acknowledgements.

    ``delay_integral`` is the queueing delay that other traffic would see, integrated over time.
    """

    def __init__(self, bytes_per_s, late_fraction):
        self._bytes_per_s = bytes_per_s
        self._late_fraction = late_fraction
        self._rng = Random(1)
        self._acks = deque()
        self._free_at = 0.0
        self.delay_integral = 0.0

    async def send(self, message):
        now = trio.current_time()
        queued_s = max(0.0, self._free_at - now)
        transmit_s = len(Fragment.read_untrusted(message).data) / self._bytes_per_s
        self.delay_integral += transmit_s * (queued_s + transmit_s / 2)
        self._free_at = now + queued_s + transmit_s
        late_s = self._rng.uniform(0.005, 0.015) if self._rng.random() < self._late_fraction else 0.0
        self._acks.append(self._free_at + RTT_S + late_s)

    async def receive(self):
        await trio.sleep_until(self._acks[0])
        self._acks.popleft()
        return Ack(0).message()


@pytest.mark.parametrize("mbit", [10, 100])
@pytest.mark.parametrize("late_fraction", [0.0, 0.85])
@virtual
async def test_replication_neither_starves_nor_fills_the_queue_of_a_slow_link(mbit, late_fraction):
    bytes_per_s = mbit * 125_000
    link = Bottleneck(bytes_per_s, late_fraction)
    channel = PeerChannel(RateLimit(None), Counter(), lambda: False)
    for _ in range(8):
        await channel.send(link, bytes(bytes_per_s // 4), Fragment)
    elapsed_s = trio.current_time()
    utilisation = 2 / elapsed_s
    assert utilisation > 0.1
    assert link.delay_integral / elapsed_s < TARGET_DELAY_S / 2
