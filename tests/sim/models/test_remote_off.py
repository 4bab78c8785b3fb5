"""`remote off` while a member is connected through a port that the router keeps forwarding."""

import pytest
import trio

from tests.sim.models.spared import A
from tests.sim.whole.asking import Wish, administer
from tests.sim.whole.models import story
from tests.sim.whole.room import ask

pytestmark = pytest.mark.slow


async def home_and_laptop(script):
    script.net.open_ports = {"n1"}
    script.net.places = {"n3": "away"}
    desk = script.add(80, "--layers", "0..6", models=(A,))
    mini = script.add(80, "--layers", "6..12", models=(A,))
    laptop = script.add(0, models=(A,))
    await script.until(lambda: script.room.replicas(A))
    await script.answered(laptop, A)
    return desk, mini, laptop


def is_linked(device, other):
    return other.node_id in device.daemon.network.links.peers


@story
async def test_the_member_is_cut_off_in_mid_stream_and_stays_out_while_home_loses_nothing(script):
    desk, mini, laptop = await home_and_laptop(script)
    script.room._denied = lambda _attempt: ""  # The laptop is meant to miss layers that healthy nodes hold.
    outside = Wish(101, "from outside", 500, A, 20.0)
    at_home = Wish(102, "from home", 60, A, 20.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, script.room, outside, laptop)
        nursery.start_soon(ask, script.room, at_home, mini)
        await script.until(lambda: outside.got and at_home.got)
        assert not at_home.final
        status = await administer(desk, "remote", on=False)
        await script.until(lambda: not is_linked(desk, laptop) and not is_linked(mini, laptop), 1.0)
        received = len(outside.got)
    assert status["disconnected"] == [laptop.name]
    assert len(outside.got) == received
    assert at_home.got == at_home.want
    assert not at_home.final["recoveries"]

    for device in (desk, laptop):
        await device.kill()
    laptop.wipe()
    for device in (desk, laptop):
        script._start(device)
    await trio.sleep(10.0)
    assert not laptop.daemon.node.directory().peers
    script.net.places = {}
    await script.until(lambda: is_linked(mini, laptop), 60.0)
    await script.answered(laptop, A)
