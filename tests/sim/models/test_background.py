"""The background scheduler in a room of whole daemons."""

from unittest import mock

import pytest
import trio

from meshd.background_policy import Activity, BackgroundJob
from meshd.hosting.spares import service
from tests.sim.models.spared import SPARES, A, answer_during, halves, spared
from tests.sim.whole.models import SIZES, story

pytestmark = pytest.mark.slow


async def while_a_peer_fetches(script):
    """Return two devices, 30 s into the second one's fetch of 40 s. The first one needs 20 s to verify a spare."""

    async def fetch(progress):
        for second in range(40):
            progress("fetching", second / 40)
            await trio.sleep(1)

    with mock.patch.object(service, "MIN_EARLY_BYTES", 0):
        front, back = await halves(script)
        back.disk.read = fetch
        await script.until(lambda: front.host and front.host.served.engine)
        front.disk.read = lambda _progress: trio.sleep(20)
        await trio.sleep(30)
    assert front.host.served.offers()[0].spares == ()
    return front, back


@story
async def test_a_device_with_the_files_protects_the_first_response(script):
    front, back = await while_a_peer_fetches(script)
    await script.until(lambda: len(front.host.roster.directory.holders(front.host.digest)) == 2)
    (recovery,) = (await answer_during(script, front, back.kill, tokens=20)).final["recoveries"]
    assert recovery["from_disk"]
    assert recovery["stall_ms"] < 3000


@story
async def test_an_early_spare_serves_nothing_and_is_dropped_if_its_peer_never_loads(script):
    front, back = await while_a_peer_fetches(script)
    spares = front.host.serving._spares._spares
    assert spares
    await back.kill()
    assert (await script.ask(front, A, deadline_s=10.0)).wish.final is None
    await script.until(lambda: not spares, 120.0)


@story
async def test_one_models_job_waits_for_another_models_response(script):
    device = script.add(400, models=SIZES[:2])
    await script.until(lambda: all(map(script.room.replicas, SIZES[:2])))
    answering, other = device.daemon.hosts

    async def save():
        assert answering.chain.running
        async with other.served.background.turn(BackgroundJob.CACHE_SAVE):
            assert not answering.chain.running

    assert (await answer_during(script, device, save, tokens=20)).final
    await script.until(lambda: device.daemon.background.policy.activity is Activity.NONE)


@story
async def test_a_spare_gets_ready_behind_a_stuck_job_on_a_device_that_its_owner_needs(script):
    front = script.add(80, "--layers", "0..6", *SPARES, models=(A,))
    await script.until(lambda: front.daemon)
    background = front.daemon.background
    background.report("test", Activity.OWNER | Activity.BATTERY | Activity.COMPUTE)
    async with background.turn(BackgroundJob.KERNEL_BUILD, is_awaited=lambda: True):
        back = script.add(80, "--layers", "6..12", *SPARES, models=(A,))
        with trio.fail_after(20):
            await spared(script, front)
        assert (await answer_during(script, front, back.kill, tokens=20)).final
