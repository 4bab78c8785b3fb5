"""The use of guesses that follows from measured passes."""

from meshd.chain.messages import Trace
from meshd.chain.pass_costs import PLAIN, PassCosts, RowCost


def passes(costs, count, stage_ms, *, overlapped):
    for _ in range(count):
        costs.learn([Trace(stage_ms, stage_ms, 0, True)] * 2, stage_ms / 500, 1, overlapped=overlapped)
    return costs.best(0.7, 0.01, pipelines=True)


def test_stages_that_share_a_core_stop_guessing_and_try_again_later():
    costs = PassCosts(RowCost(0.8))
    assert passes(costs, 2, 50, overlapped=False).depth == 2
    assert passes(costs, 10, 100, overlapped=True) == PLAIN
    assert passes(costs, 3, 50, overlapped=False) == PLAIN
    assert passes(costs, 30, 50, overlapped=False).depth == 2


def test_guessing_goes_on_when_a_busy_program_has_come_and_gone():
    costs = PassCosts(RowCost(0.8))
    passes(costs, 2, 50, overlapped=False)
    assert passes(costs, 10, 150, overlapped=True) == PLAIN
    assert passes(costs, 3, 150, overlapped=False).depth == 2
    passes(costs, 10, 150, overlapped=True)
    assert passes(costs, 8, 50, overlapped=False).depth == 2
