"""A laptop that leaves and returns. Whether it is away is given here; tests/planning/test_away.py has that rule."""

import pytest
import trio

from tests.sim.models.rooms import names_on_route
from tests.sim.whole.asking import call
from tests.sim.whole.models import story


@pytest.fixture
def travelling(monkeypatch):
    nodes = set()
    monkeypatch.setattr("meshd.planning.away.is_away", lambda directory: directory.self_id in nodes)
    return nodes


def offline(script, laptop):
    others = script.room.devices.keys() - {laptop.name}
    return script.net.silence(way for other in others for way in ((other, laptop.name), (laptop.name, other)))


def seen_by(device, other):
    """Return the advert of ``other`` as ``device`` has received it."""
    return device.daemon.node.directory().get(other.node_id).advert


@pytest.mark.slow
@pytest.mark.parametrize("models", [(12,), (12, 11)])
def test_away_it_keeps_a_whole_model_for_its_own_requests_only(travelling, models):
    async def play(script):
        desk = script.add(900, models=models)
        laptop = script.add(900, models=models)
        await script.until(lambda: all(script.room.replicas(layers) == 2 for layers in models), 60.0)
        changes = len(script.room.changes)
        travelling.add(laptop.node_id)
        await script.until(lambda: not any(offer.layers for offer in seen_by(desk, laptop).offers))
        await trio.sleep(30.0)
        assert seen_by(desk, laptop).capability.capacity_mb == 0
        for layers in models:
            assert names_on_route((await script.ask(desk, layers)).wish.final) == [desk.name]
            await script.answered(laptop, layers)
        with offline(script, laptop):
            for layers in models:
                assert await script.answered(laptop, layers) < 3.0
        travelling.clear()
        await script.until(lambda: all(offer.layers for offer in seen_by(desk, laptop).offers))
        assert script.room.changes[changes:] == []

    story(play)()


@pytest.mark.slow
def test_it_loads_its_whole_model_again_after_a_restart_away(travelling):
    async def play(script):
        desk = script.add(900, models=(12,))
        laptop = script.add(900, models=(12,))
        await script.until(lambda: script.room.replicas(12) == 2, 60.0)
        travelling.add(laptop.node_id)
        await trio.sleep(10.0)
        await laptop.kill()
        script._start(laptop)
        await trio.sleep(20.0)
        assert script.room.replicas(12) == 2
        assert seen_by(desk, laptop).offer.layers is None

    story(play)()


@pytest.mark.slow
@pytest.mark.parametrize("online_s", [0.0, 1.0], ids=["before the first token", "in mid-stream"])
def test_a_request_that_was_forwarded_home_finishes_on_the_laptop_when_it_goes_offline(
    travelling, monkeypatch, online_s
):
    # The laptop must hear of its room before it decides on its layers.
    monkeypatch.setattr("meshd.election.elector.Elector._always_loads_whole_model", lambda _elector: False)

    async def play(script):
        script.add(900, models=(12,))
        await script.until(lambda: script.room.replicas(12))
        laptop = script.add(900, models=(12,))
        travelling.add(laptop.node_id)
        await trio.sleep(10.0)
        assert laptop.layers is None

        async def drop_out():
            await trio.sleep(online_s)
            with offline(script, laptop):
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drop_out)
            attempt = await script.ask(laptop, 12, tokens=150)
            nursery.cancel_scope.cancel()
        assert attempt.wish.got == attempt.wish.want, attempt.message
        assert names_on_route(attempt.wish.final) == [laptop.name]

    story(play)()


@pytest.mark.slow
@pytest.mark.parametrize("models", [(12,), (12, 11)])
def test_away_it_gives_up_a_part_of_a_model_and_passes_requests_home_and_back_home_it_helps_again(travelling, models):
    async def play(script):
        desk = script.add(900, models=models)
        laptop = script.add(75, models=models)
        script.add(110, models=models)

        def laptop_helps():
            return laptop.daemon and any(host.served.stage.layers for host in laptop.daemon.hosts)

        await script.until(lambda: laptop_helps() and all(map(script.room.replicas, models)), 60.0)
        entered = []
        for host in laptop.daemon.hosts:
            host.chain.requests.subscribe(lambda request, _events: entered.append(request))
        travelling.add(laptop.node_id)
        await script.until(lambda: not laptop_helps())
        await trio.sleep(3.0)
        for layers in models:
            await script.answered(laptop, layers)
        assert not entered
        assert "is remote" in (await call(laptop, "/status"))["reason"]
        assert seen_by(desk, laptop).capability.capacity_mb == 0
        travelling.clear()
        await script.until(laptop_helps, 30.0)
        await script.answered(laptop, 12)
        assert entered

    story(play)()


@pytest.mark.slow
@pytest.mark.parametrize(("home_mb", "helps"), [(900, False), (110, True)])
def test_it_takes_layers_only_of_a_model_that_home_cannot_hold(travelling, home_mb, helps):
    async def play(script):
        laptop = script.add(110, models=(12,))
        travelling.add(laptop.node_id)
        script.add(home_mb, models=(12,))
        await script.until(lambda: script.room.replicas(12))
        await trio.sleep(10.0)
        await script.answered(laptop, 12)
        assert (laptop.layers is not None) == helps

    story(play)()


@pytest.mark.slow
def test_it_takes_the_layers_of_a_device_at_home_that_is_gone_without_a_spare(travelling):
    async def play(script):
        entry = script.add(0, models=(12,))
        desk, laptop = script.add(900, models=(12,)), script.add(900, models=(12,))
        await script.until(lambda: script.room.replicas(12) == 2, 60.0)
        travelling.add(laptop.node_id)
        await script.until(lambda: seen_by(entry, laptop).offer.layers is None)
        await trio.sleep(3.0)
        await desk.kill()
        await script.until(lambda: seen_by(entry, laptop).offer.layers, 60.0)
        await script.answered(entry, 12)
        await script.answered(laptop, 12)

    story(play)()


@pytest.mark.slow
def test_an_answer_from_another_site_outlives_a_minute_without_a_network():
    async def play(script):
        script.net.weather.latency_s = 0.02
        desk, laptop = script.add(900, models=(12,)), script.add(0, models=(12,))
        await script.until(lambda: script.room.replicas(12))
        await trio.sleep(10.0)

        async def drop_out():
            await trio.sleep(0.5)
            assert desk.host.chain.in_flight
            with script.net.silence([(desk.name, laptop.name), (laptop.name, desk.name)]):
                await trio.sleep(60.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drop_out)
            assert await script.answered(laptop, 12, tokens=150, deadline_s=200.0) > 60.0

    story(play)()
