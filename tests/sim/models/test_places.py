"""Whole daemons in two places, on the simulator's clock. No UDP passes between the places, and TCP only to an open port."""

import pytest
import trio

from meshd.election.admission.book import MAX_ABSENCE_S
from meshd.election.admission.probe_server import ProbeServer
from tests.sim.models.rooms import names_on_route
from tests.sim.models.spared import SPARES, A, answer_during, halves, spared
from tests.sim.whole.asking import call
from tests.sim.whole.models import story

pytestmark = pytest.mark.slow


async def ways(device):
    return {row["name"]: row.get("reached_through") for row in (await call(device, "/mesh/peers"))["peers"]}


async def until_reached(device, name, through):
    with trio.fail_after(20):
        while (await ways(device)).get(name, "") != through:
            await trio.sleep(0.25)


def called_dead(script):
    return {line.split()[3] for line in script.room.trace if line.split()[2] == "failed"}


async def home_and_away(script):
    """Two devices with open ports and no layers, the front half beside them, and the back half in another place."""
    script.net.open_ports = {"n1", "n2"}
    script.net.places = {"n4": "away"}
    gateways = {device.name: device for device in (script.add(0, models=(A,)), script.add(0, models=(A,)))}
    front, back = await halves(script)
    await spared(script, front)
    return gateways, front, back


@story
async def test_a_newcomer_s_first_answer_comes_from_the_holder_behind_the_gateway(script):
    script.net.open_ports = {"n1"}
    script.net.places = {"n3": "away"}
    desk, _ = await halves(script)
    await spared(script, desk)
    laptop = script.add(0, *SPARES, models=(A,))
    await trio.sleep(0.2)
    attempt = await script.ask(laptop, A)
    assert names_on_route(attempt.wish.final) == ["n1", "n2"]
    assert await ways(laptop) == {"n1": None, "n2": "n1"}
    await trio.sleep(10)
    codes = {finding["code"] for finding in (await call(laptop, "/mesh/room"))["findings"]}
    assert not codes & {"one_way_link", "unreached"}
    script.net.places = {}
    await until_reached(laptop, "n2", None)
    assert not called_dead(script)


@story
async def test_an_answer_outlives_its_router_s_memory_and_its_gateway(script):
    gateways, front, _ = await home_and_away(script)
    gateway = gateways.pop((await ways(front))["n4"])

    async def forget():
        script.net.forget_connections("away")

    wish = await answer_during(script, front, forget, lambda: gateway.kill(power=True))
    assert names_on_route(wish.final) == ["n3", "n4"]
    await trio.sleep(15)
    assert (await ways(front))["n4"] in gateways
    assert called_dead(script) == {gateway.name}


@story
async def test_an_idle_room_outlives_its_router_s_memory(script):
    _, front, back = await home_and_away(script)
    for pause_s in (9.3, 9.6, 9.9):
        script.net.forget_connections("away")
        await trio.sleep(pause_s)
    assert not called_dead(script)
    for entry in (front, back):
        assert await script.answered(entry, A) < 1.0


@pytest.mark.parametrize(("probe_s", "is_admitted"), [(3.5, True), (1000.0, False)])
def test_the_first_request_after_coming_home_waits_for_admission_but_only_once(monkeypatch, probe_s, is_admitted):
    serve = ProbeServer.serve

    async def serve_slowly(*arguments):
        await trio.sleep(probe_s)
        await serve(*arguments)

    async def play(script):
        holders = await halves(script)
        laptop = script.add(0, *SPARES, models=(A,))
        await trio.sleep(1.0)
        await spared(script, laptop)

        def peers():
            return laptop.host.roster.directory.peers

        ways = [way for each in holders for way in ((each.name, laptop.name), (laptop.name, each.name))]
        with script.net.silence(ways):
            await script.until(lambda: all(peer.admitted is None for peer in peers()), 120.0)
            await trio.sleep(MAX_ABSENCE_S)
            monkeypatch.setattr(ProbeServer, "serve", serve_slowly)
        await script.until(lambda: all(peer.state == "alive" for peer in peers()), 60.0)
        route = (await script.ask(laptop, A)).route
        assert [hop.get("from_disk", False) for hop in route] == [not is_admitted] * 2
        assert await script.answered(laptop, A) < 3.0

    story(play)()
