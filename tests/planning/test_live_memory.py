"""How ceilings and the capacity follow the machine's memory."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.planning.live_memory import (
    FALL_AFTER_S,
    KILL_RECOVERY_S,
    RISE_AFTER_S,
    UNLIMITED,
    Ceiling,
    EngineUse,
    Growth,
    KillPenalty,
    LastingMemory,
    ceilings,
)
from meshd.planning.workspace import FREE_WORKSPACE_BYTES, PassShape, plan_workspace
from meshd.vocabulary import MB

GB = 1024 * MB
SIZES = st.integers(0, 8 * GB)
USES = st.lists(st.builds(EngineUse, SIZES, SIZES, SIZES, st.booleans()), min_size=1, max_size=4)


@given(USES, st.integers(-32 * GB, 8 * GB), SIZES)
def test_the_ceilings_free_what_is_missing_and_caches_go_first(uses, spare_bytes, margin_bytes):
    found = ceilings(uses, spare_bytes, margin_bytes)
    cuts = [use.resident_bytes - ceiling.session_bytes for use, ceiling in zip(uses, found, strict=True)]
    assert all(ceiling.cache_bytes <= ceiling.session_bytes for ceiling in found)
    assert spare_bytes >= 0 or sum(cuts) >= -spare_bytes
    if -spare_bytes <= sum(use.evictable_bytes for use in uses):
        assert all(cut <= use.evictable_bytes for cut, use in zip(cuts, uses, strict=True))


def test_an_idle_model_sheds_its_weights_before_a_busy_one():
    idle, busy = EngineUse(10, 10, 100), EngineUse(50, 20, 100, is_busy=True)
    assert ceilings([idle, busy], -90, 0) == [Ceiling(-60, -60), Ceiling(30, 30)]


def test_free_ram_does_not_limit_what_a_gpu_holds_until_it_runs_out():
    use = EngineUse(100, 80, is_on_gpu=True)
    assert ceilings([use], 30, 20) == [Ceiling(UNLIMITED, UNLIMITED)]
    assert ceilings([use], -30, 20) == [Ceiling(50, UNLIMITED)]


def test_growth_is_expected_to_continue_only_while_it_lasts():
    growth = Growth()
    expected = [growth.see(used, at / 2) for at, used in enumerate([0, 10, 20, 30, 30, 30, 30, 30, 30, 0])]
    assert expected == [0, 10, 20, 30, 30, 20, 10, 0, 0, 0]


def adopted(offered, seconds):
    """Return the times and sizes at which a capacity of 6 GB changes, if the machine offers ``offered(time)``."""
    lasting, changes = LastingMemory(6 * GB), []
    for now in range(seconds):
        size = lasting.see(offered(now), now, rise_after_s=RISE_AFTER_S, fall_after_s=FALL_AFTER_S)
        if size != lasting.size_bytes:
            lasting.adopt(size)
            changes.append((now, size))
    return changes


@pytest.mark.parametrize("change", [-2 * GB, 2 * GB])
@pytest.mark.parametrize("phase_s", [10, 20])
def test_a_program_that_comes_and_goes_changes_no_capacity(change, phase_s):
    assert adopted(lambda now: 6 * GB + change * (now // phase_s % 2), 600) == []


def test_a_lasting_change_counts_with_the_least_that_it_has_been():
    assert adopted(lambda now: 4 * GB - now % 7 * MB, 100) == [(FALL_AFTER_S, 4 * GB)]
    assert adopted(lambda now: 7 * GB + now % 7 * MB, 100) == [(RISE_AFTER_S, 7 * GB)]


def test_the_headroom_absorbs_a_small_loss():
    assert adopted(lambda _now: 6 * GB - 100 * MB, 600) == []


def test_each_kill_withholds_more_and_for_longer():
    penalty = KillPenalty()
    penalty.note_kill(0.0)
    penalty.note_kill(10.0)
    withheld = [penalty.withheld_bytes(1000, now) for now in (11, KILL_RECOVERY_S + 1, 2 * KILL_RECOVERY_S + 11)]
    assert withheld == [200, 100, 0]


@given(
    st.sampled_from([576, 2048, 4096, 8192]), st.integers(256, 1 << 20), st.integers(1, 16), st.integers(GB, 64 * GB)
)
def test_the_workspace_costs_less_than_a_tenth_of_the_context(width, tokens, threads, kv_bytes):
    shape = PassShape(
        row_bytes=4 * width, tokens=tokens, best_rows=256, block_rows=64, threads=threads, score_bytes=296 * threads
    )
    planned = plan_workspace(shape, kv_bytes)
    assert planned.size_bytes - FREE_WORKSPACE_BYTES <= kv_bytes / 10
    assert planned.rows in (64, 128, 192, 256)
    assert planned.rows == 256 or width > 2048


def test_an_indexer_is_reserved_for_but_does_not_shrink_shallow_batches():
    shape = PassShape(row_bytes=8192, tokens=1 << 20, best_rows=256, block_rows=64, threads=4, score_bytes=1000)
    dense, sparse = (plan_workspace(replace(shape, has_indexer=each), GB) for each in (False, True))
    assert (sparse.rows, sparse.attention_bytes) == (256, dense.attention_bytes)
    assert sparse.size_bytes > dense.size_bytes + 600 * MB
