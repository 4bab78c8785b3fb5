"""How many rows of a prompt a model's only node gets at once."""

import pytest

from meshd.chain.steps import LONGEST_S, lone_chunk_rows


@pytest.mark.parametrize(("block_s", "rows"), [(0.0, 64), (0.1, 256), (2.5, 128), (7.0, 64), (60.0, 64)])
def test_a_chunk_has_more_blocks_only_where_they_end_well_within_a_steps_time(block_s, rows):
    assert lone_chunk_rows(64, block_s) == rows
    assert rows == 64 or rows / 64 * block_s < LONGEST_S / 2
