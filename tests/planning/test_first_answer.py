"""The estimate of the time until a first answer."""

from itertools import pairwise

import pytest

from meshd.planning.first_answer import TRIAL_RUN, WINDOW_S, Estimator, WaitPhase, of_load, of_pull
from meshd.vocabulary import MB

SIZE = 12_000 * MB


def follow(*samples):
    """Return the estimate after samples of (seconds, phase, share), where that phase is the last."""
    estimator = Estimator()
    return [estimator.left_s("n1", [WaitPhase(name, SIZE, share)], at) for at, name, share in samples][-1]


def test_the_present_phase_counts_at_its_measured_pace():
    assert follow((0, "loading", 0.3), (20, "loading", 0.4)) == pytest.approx(120, abs=3)
    assert follow((0, "loading", 0.4), (20, "loading", 0.8)) == pytest.approx(10, abs=3)


def test_a_new_phase_does_not_inherit_the_pace_of_the_last():
    assert follow((0, "download", 0.3), (50, "loading", 0.4)) == follow((0, "loading", 0.4))


def test_the_wait_for_a_phases_first_progress_is_no_pace():
    assert follow((0, "loading", 0), (9, "loading", 0.01), (13, "loading", 0.21)) == pytest.approx(16, abs=3)


def test_a_slow_start_is_not_extrapolated_until_it_has_lasted():
    crawl = [(at, "loading", 0.01 + at / 1080) for at in range(40)]
    assert follow(*crawl[:4]) is None
    assert follow(*crawl[:15]) is None
    assert follow(*crawl[:15], (20, "loading", 0.75)) == pytest.approx(9, abs=1)
    assert follow(*crawl) == pytest.approx(1030, rel=0.02)


def test_a_pace_that_has_changed_is_forgotten():
    quick = [(at, "download", at / 200) for at in range(100)]
    slow = [(100 + at, "download", 0.5 + at / 2000) for at in range(100)]
    assert follow(*quick, *slow) == pytest.approx(900, rel=0.02)


def test_work_that_has_stalled_has_no_estimate():
    assert follow((0, "loading", 0.1), *((at, "loading", 0.4) for at in range(9, int(WINDOW_S) + 15))) is None


def test_the_estimate_counts_down_through_all_phases():
    estimator = Estimator()
    copying = [of_pull(WaitPhase("copy", SIZE, at / 30), 20_000) for at in range(30)]
    loading = [of_load(WaitPhase("loading", SIZE, at / 24)) for at in range(24)]
    estimates = [estimator.left_s("n1", phases, at) for at, phases in enumerate([*copying, *loading])]
    assert all(abs(left - (54 - at)) < 10 for at, left in enumerate(estimates))
    assert all(later < earlier + 6 for earlier, later in pairwise(estimates))


def test_only_a_model_that_needs_other_devices_waits_for_its_trial_run():
    download = WaitPhase("download", SIZE)
    assert TRIAL_RUN not in [phase.name for phase in of_pull(download, 20_000)]
    assert TRIAL_RUN in [phase.name for phase in of_pull(download, 8_000)]
