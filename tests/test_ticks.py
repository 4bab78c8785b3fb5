"""Periodic work shares its wake-ups, and a settled loop runs only when it must."""

import pytest
import trio
import trio.testing

from meshd.ticks import ACTIVE_S, Rounds, tick

RESYNC_S = 60.0


def play(scene):
    trio.run(scene, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("period_s", [0.1, 0.5, 2.0])
def test_every_tick_is_the_next_multiple_of_its_period(period_s):
    async def scene():
        await trio.sleep(0.03)
        for number in range(1, 100):
            await tick(period_s)
            assert trio.current_time() == pytest.approx(number * period_s)

    play(scene)


@pytest.mark.parametrize(("cause", "delay_s"), [("nothing", RESYNC_S), ("wake", 0), ("input", 1), ("busy", 1)])
def test_a_settled_loop_waits_for_a_cause(cause, delay_s):
    async def scene():
        causes = set()
        rounds = Rounds(RESYNC_S, inputs=lambda: "input" in causes, is_busy=lambda: "busy" in causes)
        for expected_at in (*range(1, int(ACTIVE_S) + 1), RESYNC_S):
            await rounds.wait(1.0)
            assert trio.current_time() == expected_at
        # The cause arises during a round, while nobody waits.
        causes.add(cause)
        if cause == "wake":
            rounds.wake()
        await rounds.wait(1.0)
        assert trio.current_time() == RESYNC_S + delay_s

    play(scene)
