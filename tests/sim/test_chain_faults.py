"""Random faults against the chain: same answer or honest error, nothing doubled, nothing left behind.

Seeds rotate from run to run; ``MESHD_SEED`` fixes the first one. A failure prints its seed and its last events.
"""

from __future__ import annotations

import os
import secrets

import pytest

from tests.sim.chain_faults import Tally, run_schedule

FAULTS = 200
BATCH = 10
BASE = int(os.environ.get("MESHD_SEED", secrets.randbelow(1 << 30)))


def _run(seeds: range, faults: int = FAULTS, *, whole_states: bool = False) -> list[Tally]:
    print(f"MESHD_SEED={BASE}: seeds {seeds.start}..{seeds.stop - 1}")
    return [run_schedule(seed, faults, calm=seed % 2 == 0, warm=True, whole_states=whole_states) for seed in seeds]


@pytest.mark.parametrize("batch", range(10))
@pytest.mark.slow
def test_rotating_seeds(batch: int) -> None:
    tallies = _run(range(BASE + batch * BATCH, BASE + (batch + 1) * BATCH))
    assert sum(tally.answered for tally in tallies) > sum(tally.requests for tally in tallies) // 4
    assert sum(tally.recoveries for tally in tallies) > 0
    assert sum(tally.cached for tally in tallies) > 1000
    assert sum(tally.accepted for tally in tallies) > 100
    assert sum(tally.rejected for tally in tallies) > 100


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(60, 70), pytest.param(range(BASE, BASE + 300), marks=pytest.mark.soak)])
def test_replicated_and_damaged_whole_states_change_no_token(seeds: range) -> None:
    """Most seeds restore no state, so the short run has fixed seeds."""
    tallies = _run(seeds, faults=40, whole_states=True)
    assert sum(tally.restored_states for tally in tallies) > 0
    assert sum(tally.rejected_pieces for tally in tallies) > 0


def test_a_third_slow_node_is_avoided_although_two_hedges_already_run() -> None:
    tally = run_schedule(54, 40, calm=True, warm=True, whole_states=True)
    assert tally.answered > 0
    assert tally.failed == 0


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(200))
def test_many_seeds(batch: int) -> None:
    _run(range(BASE + 1_000_000 + batch * BATCH, BASE + 1_000_000 + (batch + 1) * BATCH))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 3, 23, 24])
def test_seeds_that_once_failed(seed: int) -> None:
    """1: state left by a computation under way; 3: a log read that spun; 23, 24: a Need that was lost."""
    run_schedule(seed, FAULTS, calm=True)
    run_schedule(seed, FAULTS, calm=False)


@pytest.mark.slow
def test_a_lost_step_is_resent_if_its_hedge_hangs() -> None:
    tally = run_schedule(166114924, FAULTS, calm=True, warm=True)
    assert tally.answered > 0
    assert tally.failed == 0


@pytest.mark.slow
def test_a_lost_reply_to_many_draft_tokens_is_noticed_as_soon_as_any_other() -> None:
    assert run_schedule(60927998, FAULTS, calm=True, warm=True).failed == 0
