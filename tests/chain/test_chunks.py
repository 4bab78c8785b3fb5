"""How many rows of a prompt a model's only node, or a route with a GPU, gets at once."""

import pytest

from meshd.chain.steps import LONGEST_S, gpu_chunk_rows, lone_chunk_rows


@pytest.mark.parametrize(("block_s", "rows"), [(0.0, 64), (0.1, 256), (2.5, 128), (7.0, 64), (60.0, 64)])
def test_a_chunk_has_more_blocks_only_where_they_end_well_within_a_steps_time(block_s, rows):
    assert lone_chunk_rows(64, block_s) == rows
    assert rows == 64 or rows / 64 * block_s < LONGEST_S / 2


@pytest.mark.parametrize(
    ("gpu_s", "processor_s", "width", "rows"),
    [
        (0.1, 0.0, 2048, 1024),
        (0.1, 1.0, 2048, 256),
        (0.1, 9.0, 2048, 64),
        (0.1, 0.0, 16_384, 256),
        (20.0, 0.0, 64, 128),
    ],
)
def test_a_gpu_gets_as_many_rows_as_the_other_stages_and_a_message_allow(gpu_s, processor_s, width, rows):
    assert gpu_chunk_rows(64, gpu_s=gpu_s, processor_s=processor_s, row_bytes=4 * width) == rows
