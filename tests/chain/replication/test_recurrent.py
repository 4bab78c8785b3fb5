"""The state of recurrent layers reaches standbys, peers and a node's next engine. The model is the rehearsal's hybrid form."""

import contextlib

import pytest
import trio

from meshd.chain.replication.settings import CopySettings
from meshd.chain.replication.snapshots import TARGET_REPLAY_TOKENS, SnapshotSpacing
from meshd.errors import Busy
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.replicated_cache import ReplicatedCache, ReplicatedLayer
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, SECOND_TURN, WHOLE, computed, over, struck, virtual
from tests.chain.room import LAYERS, open_room, spec


@contextlib.asynccontextmanager
async def room_of(*ranges, state_bytes=0):
    async with open_room() as room:
        room.copying, room.recurrent = CopySettings(), True
        room.state_bytes = state_bytes
        for number, layers in [*enumerate(ranges, 1), (ENTRY, None)]:
            await room.add(number, layers, step_ms=40.0)
        yield room


@pytest.mark.parametrize("later", [(WHOLE,), (FRONT, BACK)])
@pytest.mark.parametrize("state_bytes", [0, 1000])
@virtual
async def test_a_second_turn_fetches_the_state_of_a_checkpoint(later, state_bytes):
    async with room_of(FRONT, BACK, state_bytes=state_bytes) as room:
        await room.ask(ENTRY, over(1, 2, max_tokens=30))
        for number, layers in enumerate(later, 3):
            await room.add(number, layers, step_ms=40.0)
        out = await room.ask(ENTRY, over(*range(3, 3 + len(later)), prompt=SECOND_TURN, max_tokens=5))
        assert (out.tokens, out.finished.cached_tokens) == (reference(SECOND_TURN, 5, LAYERS), 640)


@virtual
async def test_a_turn_that_ends_while_the_next_is_looked_up_still_serves_it():
    async with room_of(WHOLE) as room, trio.open_nursery() as nursery:
        engine, nearly, ended = room.nodes[1].engine, trio.Event(), trio.Event()

        async def first_turn():
            await room.ask(ENTRY, over(1, max_tokens=30), on_token=lambda count: count == 27 and nearly.set())
            await trio.sleep(0.05)
            ended.set()

        async def open_slowly(opening, open_now=engine.open):
            have = await open_now(opening)
            await ended.wait()
            return have

        nursery.start_soon(first_turn)
        await nearly.wait()
        engine.open = open_slowly
        out = await room.ask(ENTRY, over(1, prompt=SECOND_TURN, max_tokens=5))
        assert out.finished.cached_tokens >= 640


@pytest.mark.slow
@pytest.mark.parametrize("state_bytes", [0, 1000])
@virtual
async def test_a_node_that_moves_keeps_the_state_of_the_layers_that_stay(state_bytes):
    async with room_of(FRONT, BACK, LayerRange(9, 12), state_bytes=state_bytes) as room, trio.open_nursery() as nursery:
        node, rows = room.nodes[2], computed(room)

        async def move():
            new = HashEngine(spec(), LayerRange(4, 9), generation=2, recurrent=True, state_bytes=state_bytes)
            await node.copies.hand_over(node.engine, new)
            node.served.engine, node.layers, node.epoch = new, new.info.layers, 2
            room.publish()
            rows.clear()

        assert await struck(room, over(1, 2), {40: lambda: nursery.start_soon(move)})
        assert max(rows) <= 16


@pytest.mark.parametrize(
    ("behind", "unread", "owed_ms", "due"),
    [
        (512, 100, 0.0, True),
        (64, 100, 9000.0, False),
        (1024, 3000, 9000.0, True),
        (128, 3000, 1000.0, False),  # too little is at stake
        (1024, 500, 9000.0, False),  # it would hold up the one for the answer
    ],
)
def test_a_snapshot_sets_out_before_a_long_prompt_ends_and_finds_the_link_free(behind, unread, owed_ms, due):
    assert SnapshotSpacing(owed_ms=owed_ms).is_due_in_prefill(behind, unread, 63 * MB) == due


@pytest.mark.parametrize(("travel_rows", "period"), [(0, 12), (4, 12), (10, 30), (30, 74), (100, 132)])
def test_a_spare_of_experts_gets_snapshots_as_often_as_a_resting_link_allows(travel_rows, period):
    spacing = SnapshotSpacing(passed_rows=travel_rows, is_timed=True)
    assert next(rows for rows in range(1000) if spacing.due_for_experts_on_disk(rows)) == period
    assert SnapshotSpacing().due_for_experts_on_disk(12)


def test_a_slow_first_snapshot_is_followed_at_once():
    assert SnapshotSpacing(passed_rows=85, fresh=True).due(85)


@pytest.mark.parametrize("travel_rows", [0, 10, 30, 70, 130, 400])
def test_snapshots_bound_the_replay_on_a_fast_link_and_leave_a_slow_one_half_of_its_time(travel_rows):
    spacing = SnapshotSpacing(passed_rows=travel_rows)
    period = next(rows for rows in range(1000) if spacing.due(rows))
    assert travel_rows <= period / 2
    assert period + travel_rows == max(TARGET_REPLAY_TOKENS, 3 * travel_rows)


@pytest.mark.parametrize("travel_rows", [41, 50, 60])
def test_a_link_that_can_just_bound_the_replay_rests_less(travel_rows):
    period = next(rows for rows in range(1000) if SnapshotSpacing(passed_rows=travel_rows).due(rows))
    assert travel_rows <= period <= 128 - travel_rows


@pytest.mark.parametrize("travel_rows", [80, 100, 116])
def test_a_slower_link_pauses_less_to_keep_the_replay_within_256_tokens(travel_rows):
    period = next(rows for rows in range(1000) if SnapshotSpacing(passed_rows=travel_rows).due(rows))
    assert travel_rows <= period <= 240 - travel_rows


def test_an_answers_first_snapshot_leaves_time_for_its_way():
    assert SnapshotSpacing().due(128 - 50)


def test_a_snapshot_that_has_given_way_is_not_restored_as_zeros():
    layers = LayerRange(0, 1)
    snapshots = dict.fromkeys((512, 768, 960), b"state")
    copy = ReplicatedCache(
        BlockStore({}), {0: ReplicatedLayer(0, 960, snapshots=snapshots)}, recurrent={0}, marks=(512,)
    )
    assert copy.reach(layers, 0, 600) == 512
    copy.drop_marks()
    with pytest.raises(Busy):
        next(copy.rows(layers, 0, 512))
