"""The time that a prefill has left, against prefills whose cost is known."""

import pytest

from meshd.hosting.prompts.time_left import PrefillPace

TOKENS = 12_000


def time_at(position, doubles_at):
    return 0.005 * position * (1 + position / doubles_at / 2)


@pytest.mark.parametrize("cached", [0, 4096])
@pytest.mark.parametrize("doubles_at", [1500, 4000, 10_000, 1e9])
def test_a_wrong_slope_is_corrected_by_the_chunks(cached, doubles_at):
    pace = PrefillPace(cached, -30.0, slowing=1 / 4000)  # its first chunk waits in a queue
    for read in range(cached + 64, TOKENS, 64):
        now = time_at(read, doubles_at)
        pace.advance(read, now)
        if read - cached >= (128 if doubles_at == 4000 else 3200):
            assert pace.left_s(TOKENS, now) == pytest.approx(time_at(TOKENS, doubles_at) - now, rel=0.12)


def test_the_time_runs_down_within_a_chunk_and_is_unknown_while_nothing_moves():
    pace = PrefillPace(0, 0.0, slowing=0.0)
    pace.advance(100, 1.0)
    pace.advance(200, 2.0)
    assert [pace.left_s(1100, now) for now in (2.0, 2.5, 6.0)] == pytest.approx([9, 8.5, 8])
    assert pace.left_s(1100, 60.0) is None


def test_no_time_is_announced_from_a_slow_start():
    pace = PrefillPace(0, 0.0, slowing=0.0)
    assert pace.left_s(6000, 0.0) is None
    pace.advance(100, 16.0)
    assert pace.left_s(6000, 16.0) is None
    pace.advance(200, 17.0)
    assert pace.left_s(6000, 17.0) == pytest.approx(58)
