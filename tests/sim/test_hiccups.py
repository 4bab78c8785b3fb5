"""Hiccups in rooms of whole nodes: each costs only its own length, and a death costs no more for them."""

from dataclasses import replace

import pytest
import trio

from meshd.background_policy import Activity, BackgroundJob
from meshd.links.codec import pack
from meshd.models.spread.messages import ROUTE, Evict
from tests.sim.whole.asking import Wish, _request
from tests.sim.whole.models import story
from tests.sim.whole.room import LAYERS, PROMPT_S, ask
from tests.sim.whole.wifi import OPENING, WifiScript

pytestmark = pytest.mark.slow

TWO_HALVES = (80, 80)
ROOMS = {"neither": (TWO_HALVES, False), "spare": (TWO_HALVES, True), "replica": ((80, 80, 80, 80), False)}
LONG = OPENING * 30


def play(scene):
    story(scene, WifiScript, spares=True)()


async def answer_through(script, entry, hiccup, *, prompt="Hi", tokens=40):
    """Return an answer in which ``hiccup`` happens after half a second."""

    async def strike():
        await trio.sleep(0.5)
        assert script.room.under_way
        await hiccup()
        await script.room.expect_tokens(PROMPT_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(strike)
        return await script.ask(entry, prompt, tokens)


async def failure(script, entry):
    """Return the error of an answer, and the seconds until it came."""
    script.room.expects_answers = script.room.is_settled = False
    attempt = await ask(script.room, Wish(1, "Hi", 400, LAYERS, 600.0), entry)
    return attempt.error, trio.current_time() - attempt.began


@pytest.mark.parametrize("kind", ROOMS)
def test_a_silence_of_all_others_costs_its_own_length(kind):
    async def scene(script):
        capacities, spares = ROOMS[kind]
        entry, *_ = await script.build(capacities, spares=spares)
        for seconds in (2.0, 10.0):
            await answer_through(script, entry, lambda seconds=seconds: script.silence(entry, seconds))

    play(scene)


@pytest.mark.parametrize("kind", ROOMS)
def test_a_silence_in_a_prefill_costs_its_own_length(kind):
    async def scene(script):
        capacities, spares = ROOMS[kind]
        entry, *_ = await script.build(capacities, spares=spares)
        calm = await script.ask(entry, f"a {LONG}", 1)
        calm_s = calm.heard_at - calm.began
        async with trio.open_nursery() as nursery:
            nursery.start_soon(later, calm_s / 2, script.silence, entry, 4.0)
            struck = await script.ask(entry, f"b {LONG}", 1)
        assert struck.heard_at - struck.began <= calm_s + 4.0 + PROMPT_S

    play(scene)


@pytest.mark.parametrize("asked_after_s", [0.1, 7.0])
def test_a_pull_reaches_a_keeper_through_its_silence(asked_after_s):
    async def scene(script):
        entry, other = await script.build(TWO_HALVES, spares=False)
        (other.home / "models").mkdir(exist_ok=True)
        request = replace(_request(ROUTE, {}, ROUTE), query={"node": other.node_id}, body=pack(Evict(1)))
        answers = []

        async def post(daemon):
            answers.append(await daemon.app.plan(request, None).answer(request, None))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(script.silence, other, 9.0)
            await trio.sleep(asked_after_s)
            await entry.run_in(post)
        assert [answer.status for answer in answers] == [200]

    play(scene)


async def later(seconds, act, *arguments):
    await trio.sleep(seconds)
    await act(*arguments)


def test_an_answer_leaves_a_slow_spare_as_soon_as_the_holder_is_back():
    async def scene(script):
        entry, other = await script.build(TWO_HALVES, spares=True, disk_bytes_per_s=30e6)
        attempt = await answer_through(script, entry, lambda: script.silence(other, 8.0))
        assert [each["reason"] for each in attempt.wish.final["recoveries"]] == ["silent", "memory"]
        assert attempt.heard_at - attempt.began < 8.0 + 40 * 0.15 + PROMPT_S

    play(scene)


def test_a_restarted_node_takes_an_answer_off_the_disk_before_it_prepares_its_spare():
    async def scene(script):
        entry, other = await script.build(TWO_HALVES, spares=True, disk_bytes_per_s=300e6)
        script.room.is_settled = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(script.ask, entry, "Hi", 300)
            await trio.sleep(0.5)
            script.room.lost(other)
            await other.kill()
            await trio.sleep(5.0)
            nursery.start_soon(script.restart, other)
            await trio.sleep(1.0)
            background = other.daemon.background
            with trio.fail_after(30.0):
                while Activity.MIGRATION not in background.policy.activity:
                    await trio.sleep(0.01)
                async with background.turn(BackgroundJob.SPARE_START):
                    assert Activity.MIGRATION not in background.policy.activity
                    assert Activity.COMPUTE in background.policy.activity
            assert Activity.REQUEST in entry.daemon.background.policy.activity

    play(scene)


@pytest.mark.parametrize("asked_after_s", [0.1, 7.0])
def test_a_chat_that_goes_on_in_a_silence_waits_and_is_not_read_again(asked_after_s):
    async def scene(script):
        entry, other = await script.build(TWO_HALVES, spares=False)
        await script.ask(entry, OPENING * 4, 8, turn=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(script.silence, other, 9.0)
            await trio.sleep(asked_after_s)
            second = await script.ask(entry, OPENING * 4, 8, turn=2)
        assert second.wish.final["usage"]["prompt_tokens_details"]["cached_tokens"] >= 256

    play(scene)


def test_a_silence_moves_no_layers_where_a_death_does():
    async def scene(script):
        devices = await script.build((80, 80, 80), spares=False)
        (alone,) = (device for device in devices if [other.layers for other in devices].count(device.layers) == 1)
        await script.silence(alone, 10.0)
        await trio.sleep(5.0)
        script.room.is_settled = False
        for is_off, within_s in ((False, 8.5), (True, 16.0)):
            held = [device.layers for device in devices]
            victim = next(device for device in devices if held.count(device.layers) == 1)
            script.room.lost(victim)
            await victim.kill(power=is_off)
            with trio.fail_after(within_s):
                while script.room.gaps():
                    await trio.sleep(0.1)
            await script.restart(victim)

    play(scene)


@pytest.mark.parametrize(("is_off", "least_s", "most_s"), [(False, 0.0, 1.5), (True, 15.0, 20.0)])
def test_an_answer_without_a_route_waits_for_a_silent_device_but_not_for_an_ended_process(is_off, least_s, most_s):
    async def scene(script):
        entry, other = await script.build(TWO_HALVES, spares=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(later, 0.5, lambda: other.kill(power=is_off))
            error, took_s = await failure(script, entry)
        assert error == "stage_unavailable"
        assert least_s < took_s < most_s

    play(scene)


def test_a_replica_gets_new_requests_again_once_it_is_heard():
    async def scene(script):
        *replicas, entry = await script.build((220, 220, 0), spares=False)

        async def silence_the_busy_one():
            (hop,) = script.room.under_way[0].route
            struck.append(hop["name"])
            await script.silence(script.room.devices[hop["name"]], 2.0)

        struck = []
        await answer_through(script, entry, silence_the_busy_one)
        routes = [(await script.ask(entry, "Hi", 1)).route[0]["name"] for _ in range(20)]
        assert set(routes) == {device.name for device in replicas}, struck

    play(scene)


@pytest.mark.parametrize("how", ["roam", "close_lid"])
def test_an_answer_outlasts_another_address_and_a_lid(how):
    async def scene(script):
        devices = await script.build(TWO_HALVES, spares=False)
        for device in devices:
            await answer_through(script, devices[0], lambda device=device: getattr(script, how)(device, 4.0))

    play(scene)


def test_a_forwarded_prompt_outlasts_a_second_hiccup():
    async def scene(script):
        (holder,) = await script.build((220,), spares=False)
        asked = await script.join("asked", 0, model="hash:3")
        holder.engine.worker.stage.step_ms = 4000.0
        async with trio.open_nursery() as nursery:
            for seconds in (0.5, 22.0):
                nursery.start_soon(later, seconds, script.silence, holder, 3.5)
            attempt = await script.ask(asked, LONG, 1, more={"model": f"hash:{LAYERS}"})
        assert attempt.heard_at - attempt.began > 25.0

    play(scene)


@pytest.mark.parametrize("asked_after_s", [-0.5, 7.0])
def test_a_forwarded_request_waits_for_its_only_entry(asked_after_s):
    async def scene(script):
        (holder,) = await script.build((220,), spares=False)
        asked = await script.join("asked", 0, model="hash:3")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(later, 0.5, script.silence, holder, 9.0)
            await trio.sleep(0.5 + asked_after_s)
            attempt = await script.ask(asked, "Hi", 12, more={"model": f"hash:{LAYERS}"})
        assert attempt.route[0]["name"] == holder.name
        assert attempt.heard_at - attempt.began < 9.0 - asked_after_s + 12 * 0.15 + PROMPT_S

    play(scene)


def test_a_step_right_behind_the_announcement_of_its_session_is_not_lost():
    async def scene(script):
        devices = await script.build((80, 80, 80, 80), spares=False)
        entry = next(device for device in devices if device.layers.start == 0)
        first = await script.ask(entry, OPENING * 4, 8, turn=1)
        route = [entry.name, first.route[-1]["name"]]
        await script.ask(entry, OPENING * 4, 8, turn=1, more={"route": route})
        script.room.is_settled = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(later, 1.0, lambda: script.room.devices[route[-1]].kill(power=False))
            second = await script.ask(entry, OPENING * 4, 40, turn=2, more={"route": route})
        (recovery,) = second.wish.final["recoveries"]
        assert recovery["stall_ms"] < 1000

    play(scene)
