"""Whole daemons whose network is cut in half, while a shared file carries their beacons."""

import pytest
import trio

from meshd.hosting.reports.views import peer_entry
from tests.sim.whole.asking import Wish
from tests.sim.whole.room import LAYERS, ask
from tests.sim.whole.script import Plan, Script, run


def states(device):
    directory = device.daemon.node.directory()
    return {member.advert.name: peer_entry(member, directory).state for member in directory.peers}


async def until(condition, limit_s):
    with trio.fail_after(limit_s):
        while not condition():
            await trio.sleep(0.1)


class CutInHalf(Script):
    async def _play(self):
        room = self.room
        devices = [room.add(f"n{i}", 80, "--beacon", str(room._home / "air")) for i in range(4)]
        for device in devices:
            device.disk.failing = device.disk.slowest_s = 0.0
            device.start(self._nursery)
        await until(lambda: all(device.layers for device in devices) and not room.unrest(), 45)
        devices.sort(key=lambda device: device.layers)
        assert devices[1].layers.end < LAYERS, "each half must lack layers"
        assert devices[2].layers.start > 0
        apart = [(a, b) for a in devices for b in devices if (a in devices[:2]) != (b in devices[:2])]
        for a, b in apart:
            self.net.cut(a.name, b.name)
        await trio.sleep(60)

        assert {states(a)[b.name] for a, b in apart} == {"suspect"}
        for number, device in enumerate(devices):
            attempt = await ask(room, Wish(number, "hello", 4, LAYERS, deadline_s=1.0), device)
            assert attempt.wish.final, attempt.message
        self.net.mend()
        await until(lambda: {states(a)[b.name] for a, b in apart} == {"alive"}, 3)


@pytest.mark.slow
def test_each_half_fills_its_gaps_and_calls_no_node_dead():
    result = run(1, Plan("live"), CutInHalf)
    assert not result.broken
    assert [line for line in result.trace if " suspect " in line]
    assert not [line for line in result.trace if " failed " in line]
