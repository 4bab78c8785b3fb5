"""The background scheduler: its guarantees under random jobs and activities, and each job's rule."""

import math

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from meshd.background import BackgroundScheduler
from meshd.background_policy import (
    LEASE_S,
    RULES,
    Activity,
    BackgroundJob,
    BackgroundPolicy,
    JobPace,
    JobTurn,
    activity_of,
)
from meshd.vocabulary import Health

Job = BackgroundJob
NEVER = math.inf
TIMES = st.integers(0, 400)
ACTIVITIES = st.dictionaries(TIMES, st.integers(0, (~Activity.NONE).value).map(Activity), max_size=6)
# A turn is its job, when it asks, its cost, its real duration, and when someone begins to wait for it.
TURNS = st.lists(
    st.tuples(st.sampled_from(Job), TIMES, st.integers(0, 9), TIMES | st.just(NEVER), TIMES | st.just(NEVER)),
    max_size=8,
)


def starts(turns, activities):
    """Return when each turn starts. ``activities`` maps a time to what goes on from then."""
    found = [NEVER] * len(turns)
    scheduler = BackgroundScheduler()

    async def report(at, source, activity):
        await trio.sleep_until(at)
        scheduler.report(source, activity)

    async def work(number):
        job, at, cost_s, lasts_s, awaited_at = turns[number]
        await trio.sleep_until(at)
        await trio.lowlevel.checkpoint()
        async with scheduler.turn(job, cost_s, is_awaited=lambda: trio.current_time() >= awaited_at):
            found[number] = trio.current_time()
            await trio.sleep(lasts_s)

    async def main():
        with trio.move_on_after(2000):
            async with trio.open_nursery() as nursery:
                for at, activity in activities.items():
                    nursery.start_soon(report, at, "node", activity)
                for number, turn in enumerate(turns):
                    nursery.start_soon(work, number)
                    nursery.start_soon(report, turn[-1], "waiter", Activity.NONE)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert not scheduler.policy.turns
    return found


@given(TURNS, ACTIVITIES)
def test_no_turn_outwaits_its_limit_or_keeps_someone_waiting(turns, activities):
    for (job, at, _, _, awaited_at), start in zip(turns, starts(turns, activities), strict=True):
        assert at <= start <= min(at + RULES[job].max_wait_s, max(at, awaited_at))


@given(TURNS)
def test_other_turns_delay_a_turn_only_briefly_even_if_they_never_end(turns):
    for turn, start in zip(turns, starts(turns, {}), strict=True):
        assert start <= starts([turn], {})[0] + RULES[turn[0]].queue_s


@given(TURNS, ACTIVITIES)
def test_a_paused_job_starts_only_if_it_is_awaited_or_overdue(turns, activities):
    activities = {at + 0.37: activity for at, activity in activities.items()}
    for (job, at, _, _, awaited_at), start in zip(turns, starts(turns, activities), strict=True):
        current = activities.get(max((each for each in activities if each <= start), default=None), Activity.NONE)
        is_at_a_change = start in activities
        if current & RULES[job].paused_by and not is_at_a_change:
            assert start >= min(awaited_at, at + RULES[job].max_wait_s)


@pytest.mark.parametrize("job", [Job.SPARE_START, Job.SPARE_FETCH, Job.TRIAL_RUN, Job.SCRUB])
def test_protection_never_starves(job):
    assert starts([(job, 1, 1000, 1, NEVER)], {0: ~Activity.NONE})[0] <= 301


def test_the_more_important_job_goes_first_and_never_queues_behind_a_lesser_one():
    turns = [(Job.SCRUB, 1, 0, NEVER, NEVER), (Job.TRIAL_RUN, 2, 0, 7, NEVER), (Job.SPARE_START, 20, 0, 1, NEVER)]
    assert starts(turns, {0: Activity.STARTUP | Activity.LOAD, 10: Activity.NONE}) == [17, 10, 20]


def test_nothing_queues_behind_a_stuck_turn():
    assert starts([(Job.SPARE_FETCH, 0, 0, NEVER, NEVER), (Job.SCRUB, LEASE_S, 0, 1, NEVER)], {}) == [0, LEASE_S]


def test_a_short_gap_between_requests_starts_no_fetch():
    activities = {0: Activity.COMPUTE, 5: Activity.NONE, 6: Activity.PEERS, 9: Activity.NONE}
    assert starts([(Job.SPARE_FETCH, 1, 0, 1, NEVER)], activities) == [11]


@pytest.mark.parametrize(("health", "rest_s"), [(Health(), 3), (Health(on_ac=False), 60), (Health(yielding=True), 60)])
def test_a_scrub_spares_the_owner_and_the_battery(health, rest_s):
    assert starts([(Job.SCRUB, 1, 1, 1, NEVER)], {0: activity_of(health, (), ())}) == [1 + rest_s]


def test_the_owner_pauses_a_trial_run_unless_it_is_awaited_or_overdue():
    policy = BackgroundPolicy()
    policy.see(Activity.OWNER, 0)
    assert policy.pace(JobTurn(Job.TRIAL_RUN, 0, 0, lambda: False, started_at=0)) is JobPace.PAUSED
    assert policy.pace(JobTurn(Job.TRIAL_RUN, 0, 0, lambda: False, started_at=300)) is JobPace.LOW
    assert policy.pace(JobTurn(Job.TRIAL_RUN, 0, 0, lambda: True, started_at=0)) is JobPace.NORMAL
