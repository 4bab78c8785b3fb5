"""The time that a prefill has left, against prefills whose cost is known."""

import pytest

from meshd.hosting.prompts.time_left import PrefillPace

TOKENS = 12_000


def time_at(position, doubles_at):
    return 0.005 * position * (1 + position / doubles_at / 2)


@pytest.mark.parametrize("cached", [0, 4096])
@pytest.mark.parametrize("doubles_at", [1500, 4000, 10_000, 1e9])
def test_a_wrong_advert_and_a_wrong_slope_are_corrected_by_the_chunks(cached, doubles_at):
    pace = PrefillPace(cached, -30.0, token_s=0.001, slowing=1 / 4000)  # its first chunk waits in a queue
    for read in range(cached + 64, TOKENS, 64):
        now = time_at(read, doubles_at)
        pace.advance(read, now)
        if read - cached >= (128 if doubles_at == 4000 else 3200):
            assert pace.left_s(TOKENS, now) == pytest.approx(time_at(TOKENS, doubles_at) - now, rel=0.12)


def test_the_time_runs_down_within_a_chunk_and_is_unknown_while_nothing_moves():
    pace = PrefillPace(0, 0.0, token_s=0.01, slowing=0.0)
    assert pace.left_s(1000, 0.0) == pytest.approx(10)
    pace.advance(100, 1.0)
    assert [pace.left_s(1000, now) for now in (1.0, 1.5, 5.0)] == pytest.approx([9, 8.5, 8])
    assert pace.left_s(1000, 60.0) is None


def test_the_first_chunk_corrects_an_advert_that_is_too_slow():
    pace = PrefillPace(0, 0.0, token_s=0.05, slowing=0.0)
    pace.advance(100, 1.0)
    assert pace.left_s(1000, 1.0) == pytest.approx(9)
