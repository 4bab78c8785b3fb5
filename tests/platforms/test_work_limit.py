"""Time limits for other processes: a slow one is waited for, one that spins or is frozen is not."""

import os

import pytest
import trio

from meshd import system
from meshd.system.process import Child
from meshd.system.work_limit import WorkLimit


@pytest.mark.parametrize(("share", "over_at"), [(0.0, 60), (0.125, 480), (1.0, 60), (4.0, 60)])
def test_only_computing_and_standing_still_count(share, over_at):
    now = 0
    limit = WorkLimit(60.0, lambda: 5.0 + share * now, now)
    while not limit.is_over(now):
        now += 1
    assert now == over_at


def test_the_processor_time_of_a_process():
    assert system.processor_s(os.getpid()) >= sum(os.times()[:2]) - 0.5
    assert system.processor_s(2**22 + 1) == 0.0


def test_a_child_is_waited_for_while_it_gets_a_little_of_the_processor(monkeypatch):
    async def scenario():
        async with trio.open_nursery() as nursery:
            child = await Child.start(nursery, "this", log=print)
            monkeypatch.setattr(child, "used_s", lambda: min(trio.current_time() - began, 0.6) / 100)
            began = trio.current_time()
            with child.fail_after(0.3):
                await trio.sleep(0.6)
            with pytest.raises(trio.TooSlowError), child.fail_after(0.1):
                await trio.sleep_forever()

    trio.run(scenario)
