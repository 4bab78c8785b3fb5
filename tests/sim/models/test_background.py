"""The background scheduler in a room of whole daemons."""

import pytest
import trio

from meshd.background_policy import Activity, BackgroundJob
from tests.sim.models.spared import SPARES, A, answer_during, spared
from tests.sim.whole.models import SIZES, story

pytestmark = pytest.mark.slow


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
