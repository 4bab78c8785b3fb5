"""When a node steps back, and when it returns."""

from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.node.yielding.policy import INITIAL_COOLDOWN_S, MAX_COOLDOWN_S, DeviceUsage, OwnerNeed, YieldPolicy
from meshd.vocabulary import MB

STEP_S = 0.5


class Device:
    """8 GB, of which other programs hold 2 and the node 3."""

    def __init__(self):
        self.now, self.policy, self.history = 0.0, YieldPolicy(0.0), []

    def runs(self, seconds, share=0.0, others_mb=2000, own_mb=3000):
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            self.policy.see(DeviceUsage(share, (8000 - others_mb - own_mb) * MB, 8000 * MB, own_mb * MB), self.now)
            self.history.append(self.policy.needs)
        return self.policy.needs


def test_a_busy_program_counts_within_two_seconds_and_a_short_burst_does_not():
    device = Device()
    assert device.runs(1, share=1.0) == ()
    assert device.runs(5) == ()
    assert device.runs(1.5, share=0.5) == (OwnerNeed.PROCESSOR,)
    assert device.runs(INITIAL_COOLDOWN_S - 1)
    assert device.runs(1) == ()


def test_the_page_that_shows_the_answer_is_no_reason():
    assert Device().runs(600, share=0.35) == ()


def test_short_bursts_do_not_keep_it_away():
    device = Device()
    device.runs(2, share=1.0)
    for _ in range(4):
        device.runs(5)
        device.runs(0.5, share=1.0)
    assert device.policy.needs == ()


def test_a_node_stays_away_from_a_build_that_runs_every_minute():
    device = Device()
    for _ in range(60):
        device.runs(10, share=1.0)
        device.runs(50)
    assert sum(not needs for needs, _ in groupby(device.history)) <= 3


def test_a_sleep_is_neither_calm_nor_pressure():
    device = Device()
    device.now += 3600
    assert device.runs(STEP_S, share=1.0) == ()
    device.runs(2, share=1.0)
    device.now += 3600
    assert device.runs(STEP_S)


def test_memory_that_the_node_gave_back_does_not_call_it_back():
    device = Device()
    device.runs(1)
    assert device.runs(2, others_mb=4500) == (OwnerNeed.MEMORY,)
    assert device.runs(600, others_mb=4500, own_mb=60)
    assert device.runs(INITIAL_COOLDOWN_S, others_mb=3000, own_mb=60) == ()


def test_a_model_that_fills_the_memory_is_no_need_of_others():
    device = Device()
    device.runs(1)
    assert device.runs(60, own_mb=5700) == ()
    assert device.runs(2, others_mb=2500, own_mb=5300) == (OwnerNeed.MEMORY,)
    assert device.runs(INITIAL_COOLDOWN_S, own_mb=60) == ()


PHASES = st.lists(
    st.tuples(st.sampled_from([0.5, 1, 2, 10, 20]), st.floats(0, 1), st.integers(2000, 5000), st.integers(0, 3000)),
    max_size=20,
)


@pytest.mark.slow
@given(PHASES)
def test_whatever_happens_it_does_not_flap_and_returns_in_the_end(phases):
    device = Device()
    device.runs(1)
    for phase in phases:
        device.runs(*phase)
    assert device.runs(MAX_COOLDOWN_S + 2) == ()
    for need in OwnerNeed:
        spans = [len(list(samples)) for on, samples in groupby(need in each for each in device.history) if on]
        assert all(span * STEP_S >= INITIAL_COOLDOWN_S for span in spans)


@given(PHASES, st.floats(0.4, 1))
def test_whatever_came_before_it_steps_back_for_a_busy_program(phases, share):
    device = Device()
    for phase in phases:
        device.runs(*phase)
    assert OwnerNeed.PROCESSOR in device.runs(1.5, share=share)
