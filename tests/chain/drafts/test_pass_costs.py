"""The use of guesses that follows from measured passes."""

from meshd.chain.drafts.pass_costs import PassCosts, RowCost
from meshd.chain.messages import Trace
from meshd.chain.routing.draft_plan import NO_DRAFTS


def passes(costs, count, stage_ms, *, overlapped):
    for _ in range(count):
        costs.learn([Trace(stage_ms, stage_ms, 0, True)] * 2, stage_ms / 500, 1, overlapped=overlapped)
    return costs.best(0.7, 0.01, pipelines=True)


def test_stages_that_share_a_core_stop_guessing_and_try_again_later():
    costs = PassCosts(RowCost(0.8))
    assert passes(costs, 2, 50, overlapped=False).depth == 2
    assert passes(costs, 10, 100, overlapped=True) == NO_DRAFTS
    assert passes(costs, 3, 50, overlapped=False) == NO_DRAFTS
    assert passes(costs, 30, 50, overlapped=False).depth == 2


def test_guessing_goes_on_when_a_busy_program_has_come_and_gone():
    costs = PassCosts(RowCost(0.8))
    passes(costs, 2, 50, overlapped=False)
    assert passes(costs, 10, 150, overlapped=True) == NO_DRAFTS
    assert passes(costs, 3, 150, overlapped=False).depth == 2
    passes(costs, 10, 150, overlapped=True)
    assert passes(costs, 8, 50, overlapped=False).depth == 2


def windows_that_miss(redo_ms):
    """One node takes 50 ms for a row and 25 for each further one. Every window has a wrong guess."""
    costs = PassCosts(RowCost())

    def one(ms, rows, **how):
        costs.learn([Trace(ms, ms, 0, True)], ms / 1000, rows, overlapped=False, **how)

    for _ in range(12):
        one(50, 1)
        one(75, 2)
        one(50 + redo_ms, 1, redoes=True)
    return costs, one


def test_windows_pay_less_where_a_wrong_guess_has_rows_computed_again():
    (plain, _), (recurrent, _) = windows_that_miss(0), windows_that_miss(50)
    assert plain.best(0.7, 0.0, pipelines=False).window
    assert recurrent.best(0.7, 0.0, pipelines=False) == NO_DRAFTS
    assert recurrent.best(0.95, 0.0, pipelines=False).window


def test_windows_are_tried_again_long_after_a_dear_redo():
    costs, one = windows_that_miss(50)
    for _ in range(2000):
        one(50, 1)
    assert costs.best(0.7, 0.0, pipelines=False).window


def windows_sent(first_ms, later_ms):
    """In 500 passes of a node that takes 50 ms for a row, and so much more for each further one."""
    costs = PassCosts(RowCost())
    sent = 0
    for _ in range(500):
        window = costs.best(0.7, 0.008, pipelines=False).window
        ms = 50 + window * (later_ms if sent else first_ms)
        costs.learn([Trace(ms, ms, 0, True)], ms / 1000, 1 + window, overlapped=False)
        sent += bool(window)
    return sent


def test_one_slow_window_does_not_end_the_guessing():
    assert windows_sent(first_ms=45, later_ms=5) > 300


def test_rows_that_stay_dear_are_seldom_tried():
    assert 1 < windows_sent(first_ms=35, later_ms=35) <= 8


def after_a_dear_trial(others=0):
    """A row takes 100 ms. A window of three also paid for a step that was computed ahead."""
    costs = PassCosts(RowCost())
    for ms, rows in ((100, 1), (100, 1), (300, 3)):
        costs.learn([Trace(ms, ms, 0, True, others=others)], ms / 1000, rows, overlapped=False)
    return costs


def test_sure_guesses_get_the_widest_window_that_every_release_accepts():
    assert after_a_dear_trial().best(1.0, 0.0, pipelines=False).window == 31


def test_no_wide_window_goes_for_doubtful_guesses_or_beside_other_answers():
    assert after_a_dear_trial().best(0.8, 0.0, pipelines=False) == NO_DRAFTS
    assert after_a_dear_trial(others=7).best(1.0, 0.0, pipelines=False) == NO_DRAFTS


def test_one_late_wide_window_does_not_end_them():
    costs = after_a_dear_trial()
    costs.learn([Trace(60_000, 60_000, 0, True)], 60.0, 32, overlapped=False)
    assert costs.best(0.995, 0.0, pipelines=False).window > 8


def test_a_window_stays_within_the_rows_that_are_cheap():
    costs = PassCosts(RowCost())
    sent = []
    for _ in range(100):
        rows = 1 + costs.best(0.9, 0.003, pipelines=False).window
        ms = 50 + 2 * (rows - 1) + 60 * (rows > 4)
        costs.learn([Trace(ms, ms, 0, True)], ms / 1000, rows, overlapped=False)
        sent.append(rows)
    assert not {5, 6} & set(sent[10:])


def test_a_slow_device_waits_for_guesses_in_proportion():
    costs = PassCosts(RowCost(0.1))
    for _ in range(2):
        costs.learn([Trace(3000, 3000, 0, True)], 3.0, 1, overlapped=False)
    assert costs.best(0.9, 0.3, pipelines=False).window >= 3


def test_a_stage_that_also_drafts_lowers_the_gain():
    def gain(drafting):
        costs = PassCosts(RowCost(0.8))
        for _ in range(2):
            costs.learn([Trace(50, 50, 0, True)] * 4, 0.2, 1, overlapped=False, drafting=drafting)
        return costs.best(0.8, 0.04, pipelines=True).gain

    assert 1.5 < gain([1]) < 0.8 * gain([])


def test_a_plan_is_reused_until_the_costs_change():
    costs = PassCosts(RowCost(0.1))
    plan = passes(costs, 2, 50, overlapped=False)
    assert passes(costs, 3, 51, overlapped=False) is plan
    assert passes(costs, 3, 100, overlapped=False).gain > plan.gain


def test_windows_stop_on_a_link_that_is_slower_than_estimated():
    costs = PassCosts(RowCost())
    sent = []
    for _ in range(30):
        sent.append(1 + costs.best(0.6, 0.0, pipelines=False).window)
        costs.learn([Trace(5, 5, 0, True)] * 2, 0.01 + 0.05 * sent[-1], sent[-1], overlapped=False)
    assert max(sent) > 1 == max(sent[5:])


def test_absurd_stage_times_still_give_a_plan():
    for time_ms in (-1e308, -1e6, 0.0, 1e-310, 1e308):
        costs = PassCosts(RowCost())
        for rows in (1, 1, 2, 1):
            trail = [Trace(time_ms if rows == 1 else 5, time_ms, 0, True)] * 2
            costs.learn(trail, 0.01, rows, overlapped=False, drafting=[1])
            assert costs.best(0.7, 0.005, pipelines=True).gain >= 1.0
