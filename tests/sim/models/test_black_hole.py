"""An MTU black hole: heartbeats and handshakes pass between two nodes, and large TCP segments do not."""

import pytest
import trio

from tests.sim.models.spared import A
from tests.sim.whole.asking import Wish, call
from tests.sim.whole.models import story
from tests.sim.whole.room import ask

pytestmark = pytest.mark.slow


async def long_prompt(script, entry, text="long "):
    return await ask(script.room, Wish(1000, text * 320, 4, A, 20.0), entry)


async def black_holes(device):
    findings = (await call(device, "/mesh/room"))["findings"]
    return [finding["nodes"] for finding in findings if finding["code"] == "mtu_black_hole"]


async def pipeline(script):
    """Start n1 and n2 with half of the model each, and n3 without layers."""
    script.add(900, "--layers", "0..6", models=(A,))
    script.add(900, "--layers", "6..12", models=(A,))
    script.add(0, models=(A,))
    await script.until(lambda: script.room.replicas(A))
    await trio.sleep(10.0)


@pytest.mark.parametrize(
    ("entry", "link"),
    [
        pytest.param("n1", ("n1", "n2"), id="behind the entry's own layers"),
        pytest.param("n3", ("n1", "n2"), id="between two other nodes"),
    ],
)
def test_the_error_and_every_node_s_doctor_name_the_link_until_it_works_again(entry, link):
    async def play(script):
        await pipeline(script)
        devices = script.room.devices
        script.net.path_mtus[link] = 1400
        attempt = await long_prompt(script, devices[entry])
        assert f"the link from {link[0]} to {link[1]} " in attempt.message
        assert "waiting for layers" not in attempt.message
        for device in devices.values():
            assert await black_holes(device) == [list(link)]
        script.net.path_mtus.clear()
        await trio.sleep(10.0)
        assert (await long_prompt(script, devices[entry], "other")).wish.final
        await trio.sleep(5.0)
        for device in devices.values():
            assert not await black_holes(device)

    story(play)()


@story
async def test_a_forwarded_request_names_the_link(script):
    script.net.weather.latency_s = 0.02
    script.add(900, models=(A,))
    laptop = script.add(0, models=(A,))
    await script.until(lambda: script.room.replicas(A))
    await trio.sleep(10.0)
    script.net.path_mtus["n2", "n1"] = 1400
    assert "the link from n2 to n1 " in (await long_prompt(script, laptop)).message


@story
async def test_outages_are_not_taken_for_a_black_hole(script):
    await pipeline(script)
    entry = script.room.devices["n1"]
    for number in range(4):
        async with trio.open_nursery() as nursery:
            with script.net.silence([("n1", "n2"), ("n2", "n1")]):
                nursery.start_soon(ask, script.room, Wish(number, f"{number}" * 400, 4, A, 30.0), entry)
                await trio.sleep(3.0)
        assert not await black_holes(entry)
