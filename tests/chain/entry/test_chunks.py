"""How many rows of a prompt a model's only node, or a route with a GPU, gets at once."""

import pytest

from meshd.chain.entry import entry
from meshd.chain.prefix_cache.prefix_lookup import MAX_LOOKUP_TIMEOUT_S
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import Attempt, gpu_chunk_rows, single_node_chunk_tokens, window_rows_of
from meshd.vocabulary import LayerRange
from tests.chain.room import open_room, run


@pytest.mark.parametrize(("block_s", "rows"), [(0.0, 64), (0.1, 256), (2.5, 128), (7.0, 64), (60.0, 64)])
def test_a_chunk_has_more_blocks_only_where_they_end_well_within_a_steps_time(block_s, rows):
    assert single_node_chunk_tokens(64, block_s) == rows
    assert rows == 64 or rows / 64 * block_s < MAX_LOOKUP_TIMEOUT_S / 2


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


@pytest.mark.parametrize(("width", "rows"), [(4 * 4096, 2048), (9 * 7168, 640)], ids=["DeepSeek V4", "Kimi K3"])
def test_fewer_of_the_widest_rows_are_under_way_at_once(monkeypatch, width, rows):
    under_way = []
    record = Attempt.record

    def recorded(attempt, step, now):
        record(attempt, step, now)
        under_way.append(len(attempt.unacked) * step.n)

    async def main():
        async with open_room() as room:
            await room.add(1, LayerRange(0, 6))
            await room.add(2, LayerRange(6, 12))
            await room.ask(1, GenerationRequest((7,) * 2200, 1))

    monkeypatch.setattr(Attempt, "record", recorded)
    monkeypatch.setattr(entry, "window_rows_of", lambda _row_bytes: window_rows_of(4 * width))
    run(main)
    assert max(under_way) == rows
