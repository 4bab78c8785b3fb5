"""Copies in rooms of real services on the rehearsal model, in virtual time. One wrong byte of state changes every later token."""

import functools
import gc
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from msgspec import structs

from meshd.chain.replication import sender
from meshd.chain.replication.catalog import CopyRecord
from meshd.chain.replication.messages import Fragment
from meshd.chain.steps import pack_ids, tenant_key
from meshd.chain.transcript import Transcript
from meshd.errors import Busy
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.engine import HashEngine
from meshd.memory_ledger import LEDGER, MemoryLedger
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.faults import FAULTS, spoil
from tests.chain.replication.rooms import (
    BACK,
    ENTRY,
    FEW,
    FRONT,
    OTHER_ENTRY,
    PROMPT,
    RIGHT,
    SECOND_TURN,
    TOKENS,
    WHOLE,
    computed,
    over,
    room_of,
    struck,
    virtual,
)
from tests.chain.room import LAYERS, Outcome, node_id, spec
from tests.fakes.drafts import ScriptedDrafts
from tests.fakes.rehearsal import copied_bytes


def killing(room, *numbers):
    return lambda: [room.kill(number) for number in numbers]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranges", "route", "victims"),
    [
        ((FRONT, BACK, FRONT, BACK), (1, 2), (1,)),
        ((FRONT, BACK, BACK, BACK, BACK, BACK), (1, 2), (2,)),
        ((FRONT, BACK, FRONT, BACK), (1, 2), (1, 2)),
        ((FRONT, BACK, WHOLE), (1, 2), (1, 2)),
        ((WHOLE, FRONT, BACK), (1,), (1,)),
        ((LayerRange(0, 7), LayerRange(1, 12), LayerRange(0, 4), LayerRange(4, 12)), (1, 2), (1, 2)),
        ((FRONT, BACK, LayerRange(0, 4), LayerRange(3, 9), LayerRange(9, 12)), (1, 2), (1, 2)),
    ],
)
@virtual
async def test_a_death_costs_a_few_rows_whatever_the_ranges(ranges, route, victims):
    async with room_of(*ranges) as room:
        rows = computed(room)
        recoveries = await struck(room, over(*route), {40: lambda: (killing(room, *victims)(), rows.clear())})
        assert min(one.copied_tokens for one in recoveries) > len(PROMPT)
        assert max(rows) <= FEW
        await room.quiet()


@virtual
async def test_a_hedge_that_uses_up_the_replicated_cache_and_loses_leaves_the_prompt_cached():
    async with room_of(WHOLE) as room:
        await room.add(2, WHOLE, step_ms=1000.0)
        standby = room.nodes[2].engine
        restore = standby.restore

        async def restore_and_lose(ask):
            standby.restore = restore
            have = await restore(ask)
            standby.end_copy(ask.source, keep=False)
            room.net.thaw(node_id(1))
            return have

        standby.restore = restore_and_lose
        strikes = {40: lambda: room.net.freeze(node_id(1)), 44: lambda: (room.kill(1), room.forget(1))}
        (recovery,) = await struck(room, over(1), strikes)
        assert recovery.copied_tokens >= len(PROMPT) - 64


async def fail_over_to_a_full_replica(room, layers, route, other_route, *, is_older):
    """Kill node 1 while its replica, node 2, runs another chat and has memory for only one.

    Return the stalls of both chats in ms, and the sizes of the steps after the kill.
    """
    await room.add(2, layers, step_ms=40.0, kv_bytes=1400 * len(layers) * spec().kv_bytes_per_token_layer)
    other = PROMPT[::-1]
    rows = computed(room)
    other_recoveries = []

    async def beside():
        await trio.sleep(0.1 if is_older else 0.0)
        out = await room.ask(ENTRY, over(*other_route, prompt=other))
        assert out.tokens == reference(other, TOKENS, LAYERS)
        other_recoveries.extend(out.finished.recoveries)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(beside)
        await trio.sleep(0.0 if is_older else 0.1)
        (recovery,) = await struck(room, over(*route), {40: lambda: (room.kill(1), rows.clear())})
    return recovery.stall_ms, max((each.stall_ms for each in other_recoveries), default=0), rows


@pytest.mark.usefixtures("disks")
@pytest.mark.parametrize("is_older", [True, False])
@virtual
async def test_a_failover_to_a_full_replica_waits_its_turn_and_recomputes_nothing(is_older):
    async with room_of(WHOLE) as room:
        stall_ms, _, rows = await fail_over_to_a_full_replica(room, WHOLE, (1,), (2,), is_older=is_older)
        assert stall_ms > 1000
        assert max(rows) <= FEW


@pytest.mark.usefixtures("disks")
@pytest.mark.parametrize("is_older", [True, False])
@pytest.mark.parametrize(
    ("layers", "rest", "route", "other_route"), [(FRONT, BACK, (1, 3), (2, 3)), (BACK, FRONT, (3, 1), (3, 2))]
)
@virtual
async def test_chats_in_a_full_pipeline_take_turns_and_recompute_nothing(layers, rest, route, other_route, is_older):
    async with room_of(layers) as room:
        await room.add(3, rest, step_ms=40.0)
        *stalls_ms, rows = await fail_over_to_a_full_replica(room, layers, route, other_route, is_older=is_older)
        assert max(stalls_ms) > 1000
        assert max(rows) <= FEW


@pytest.mark.usefixtures("disks")
@virtual
async def test_the_engine_learns_that_a_chat_still_waits_for_its_restore(monkeypatch):
    kept_at = []
    end_copy = HashEngine.end_copy

    def record(engine, session, *, keep):
        kept_at.extend([trio.current_time()] * keep)
        end_copy(engine, session, keep=keep)

    async def publish(roster):
        while True:
            await trio.sleep(0.1)
            roster.changed.emit(roster.directory)

    monkeypatch.setattr(HashEngine, "end_copy", record)
    monkeypatch.setattr("meshd.chain.replication.catalog.FAILOVER_GRACE_S", 1.0)
    async with room_of(WHOLE) as room, trio.open_nursery() as nursery:
        add = room.add

        async def add_and_publish(number, *more, **options):
            await add(number, *more, **options)
            nursery.start_soon(publish, room.nodes[number].copies._roster)

        room.add = add_and_publish
        stall_ms, *_ = await fail_over_to_a_full_replica(room, WHOLE, (1,), (2,), is_older=False)
        renewals = len(kept_at)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert renewals >= stall_ms // 1000 > 1
    assert len(kept_at) <= renewals + 1


@virtual
async def test_a_chat_that_cannot_be_swapped_out_is_recomputed(monkeypatch):
    monkeypatch.setattr(HashEngine, "store", AsyncMock(side_effect=Busy("the disk is full")))
    async with room_of(BACK) as room:
        await room.add(3, FRONT, step_ms=40.0)
        *_, rows = await fail_over_to_a_full_replica(room, BACK, (3, 1), (3, 2), is_older=True)
        assert max(rows) > FEW
        assert dict(room.notices)["swap_failed"]["reason"] == "the disk is full"


@virtual
async def test_the_replacement_is_copied_in_turn_and_so_is_a_newcomer():
    async with room_of(FRONT, BACK, BACK) as room, trio.open_nursery() as nursery:
        join = functools.partial(nursery.start_soon, room.add, 4, BACK)
        recoveries = await struck(room, over(1, 2), {30: killing(room, 2), 40: join, 110: killing(room, 3)})
        assert [one.replayed_tokens <= FEW for one in recoveries] == [True, True]


@pytest.mark.slow
@virtual
async def test_a_death_early_in_the_answer_to_a_cached_prompt_costs_a_few_rows():
    async with room_of(FRONT, BACK, BACK) as room:
        await struck(room, over(1, 2), {})
        await room.quiet()
        (recovery,) = await struck(room, over(1, 2), {2: killing(room, 2)})
        assert recovery.replayed_tokens <= FEW


@pytest.mark.slow
@virtual
async def test_rows_that_no_log_has_are_computed_again():
    async with room_of(WHOLE, FRONT, BACK) as room:
        room.copying = None
        await room.add(4, BACK)
        first, second = await struck(room, over(1), {30: killing(room, 1), 60: killing(room, 3)})
        assert (first.replayed_tokens <= FEW, second.copied_tokens) == (True, 0)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@virtual
async def test_spoilt_pieces_change_no_token(fault):
    async with room_of(FRONT, BACK, BACK) as room:
        spoilt = functools.partial(spoil, room.nodes[2].engine, Random(1), [fault])
        (recovery,) = await struck(room, over(1, 2), {30: spoilt, 45: killing(room, 2)})
        assert len(PROMPT) < recovery.copied_tokens <= len(PROMPT) + 34
        assert ("bad_copy" in dict(room.notices)) == (fault != "late")


@virtual
async def test_the_copies_of_a_node_that_was_found_wrong_are_not_used():
    async with room_of(FRONT, BACK, BACK) as room:

        def quarantine():
            room.nodes[2].admitted = False
            room.publish()

        (recovery,) = await struck(room, over(1, 2), {40: quarantine})
        assert recovery.copied_tokens == 0


@pytest.mark.slow
@virtual
async def test_a_copy_gives_way_to_a_session():
    async with room_of(FRONT, BACK) as room:
        standby = await room.add(3, BACK, kv_bytes=(len(PROMPT) + TOKENS) * 64 * len(BACK))
        await room.ask(ENTRY, over(1, 2))
        assert copied_bytes(standby.engine.worker) > 0
        assert await struck(room, over(1, 3, tenant="other"), {}) == ()
        assert copied_bytes(standby.engine.worker) == 0


@pytest.mark.slow
@virtual
async def test_a_standby_keeps_no_fragment_while_its_stream_is_idle():
    async with room_of(FRONT, BACK, BACK) as room:
        await room.ask(ENTRY, over(1, 2))
        await trio.sleep(0.1)
        (holding,) = room.nodes[3].copies.standby.catalog.values()
        assert (holding.writers, holding.have(BACK) > len(PROMPT)) == (1, True)
        gc.collect()
        assert not [each for each in gc.get_objects() if type(each) is Fragment]


@virtual
async def test_under_a_rate_limit_the_copy_lags_and_catches_up():
    async with room_of(FRONT, BACK, BACK, mbit=0.2) as room:
        copies, behind = room.nodes[2].copies, []
        out = await room.ask(ENTRY, over(1, 2), on_token=lambda _: behind.append(copies.behind))
        assert behind[10] > 200
        assert behind[-1] <= FEW
        assert copies.counters["copy_sent_bytes"] < 25_000 * out.times[-1]


@virtual
async def test_tokens_without_their_sliding_window_count_as_lag(monkeypatch):
    async def export(engine, ask, export=HashEngine.export):
        return structs.replace(await export(engine, ask), windowless=ask.start < 300)

    monkeypatch.setattr(HashEngine, "export", export)
    monkeypatch.setattr(sender, "PIECE_BYTES", (2048, 2048))
    monkeypatch.setattr(sender.CopySender, "_follows_turns", lambda *_: True)
    async with room_of(FRONT, BACK, BACK, mbit=0.2) as room:
        copies, behind = room.nodes[2].copies, []
        await room.ask(ENTRY, over(1, 2), on_token=lambda _: behind.append(copies.behind))
        assert all(lag >= len(PROMPT) or lag <= TOKENS for lag in behind)
        assert behind[0] >= len(PROMPT)
        assert behind[-1] <= FEW


@virtual
async def test_a_hop_copies_its_prompt_while_a_later_hop_still_reads():
    async with room_of(FRONT, FRONT, lag_s=60.0) as room:
        await room.add(3, BACK, step_ms=400.0)
        copies, behind = room.nodes[1].copies, []
        await room.ask(ENTRY, over(1, 3, max_tokens=2), on_token=lambda _: behind.append(copies.behind))
        assert behind[0] <= 1
        assert copies.counters["copy_sent_bytes"] > 0


@virtual
async def test_the_copy_of_a_long_prompt_keeps_up_with_its_reading():
    async with room_of(FRONT, lag_s=60.0) as room:
        for number in (2, 3):
            await room.add(number, BACK, step_ms=600.0)
        behind, request = [], over(1, 2, prompt=tuple(i % 251 for i in range(1000)), max_tokens=2)
        await room.ask(ENTRY, request, on_token=lambda _: behind.append(room.nodes[2].copies.behind))
        assert behind[0] <= 256


@virtual
async def test_a_slow_crowd_is_copied_in_few_pieces(monkeypatch):
    exports, export = [], HashEngine.export
    monkeypatch.setattr(HashEngine, "export", lambda engine, asked: exports.append(asked) or export(engine, asked))
    async with room_of(WHOLE, lag_s=60.0) as room:
        await room.add(2, WHOLE, step_ms=400.0)
        async with trio.open_nursery() as crowd:
            for first in range(4):
                crowd.start_soon(room.ask, ENTRY, over(2, prompt=(first, 1, 2), max_tokens=64))
    assert 4 * 3 <= len(exports) <= 4 * 6


def chunk_limits(monkeypatch, free_bytes):
    """Give the room's nodes a ledger with this much memory, and return the list that collects their exports' limits."""
    LEDGER.set(ledger := MemoryLedger())
    ledger.measured(free_bytes)
    limits = []
    export = HashEngine.export
    monkeypatch.setattr(HashEngine, "export", lambda engine, ask: limits.append(ask.most_bytes) or export(engine, ask))
    return limits


@pytest.mark.parametrize("low_side", [None, "sender", "standby"])
@virtual
async def test_a_prefill_is_replicated_in_small_pieces_while_memory_is_low(monkeypatch, low_side):
    limits = chunk_limits(monkeypatch, 48 * MB if low_side == "sender" else 1000 * MB)
    monkeypatch.setattr("meshd.chain.replication.standby.is_low_on_memory", lambda: low_side == "standby")
    async with room_of(WHOLE) as room:
        await room.add(2, WHOLE, step_ms=100.0)
        await room.ask(ENTRY, over(2, prompt=tuple(range(250)) * 8, max_tokens=2))
    assert max(limits) == (4 * MB if low_side else 16 * MB)


@pytest.mark.usefixtures("disks")
@virtual
async def test_a_chat_is_swapped_out_in_small_pieces_while_memory_is_low(monkeypatch):
    limits = chunk_limits(monkeypatch, 12 * MB)
    async with room_of(BACK) as room:
        await room.add(3, FRONT, step_ms=40.0)
        *_, rows = await fail_over_to_a_full_replica(room, BACK, (3, 1), (3, 2), is_older=True)
    assert max(rows) <= FEW
    assert max(limits) == MB


@virtual
async def test_a_slow_stage_replicates_four_tokens_at_a_time(monkeypatch):
    exports = []
    export = HashEngine.export
    monkeypatch.setattr(HashEngine, "export", lambda engine, asked: exports.append(asked) or export(engine, asked))
    async with room_of(WHOLE, lag_s=2.0) as room:
        await room.add(2, WHOLE, step_ms=400.0)
        await room.ask(ENTRY, over(2, prompt=(1, 2, 3), max_tokens=32))
    assert {asked.end - asked.start for asked in exports} == {4}


@virtual
async def test_a_drain_hands_the_state_over():
    async with room_of(FRONT, BACK, BACK) as room:

        def drain():
            room.nodes[2].draining = True
            room.publish()

        (recovery,) = await struck(room, over(1, 2), {40: drain})
        assert (recovery.reason, recovery.replayed_tokens <= FEW, recovery.copied_tokens > len(PROMPT)) == (
            "drain",
            True,
            True,
        )


@pytest.mark.slow
@virtual
async def test_a_node_that_moves_keeps_the_state_of_the_layers_that_stay():
    async with room_of(FRONT, BACK, LayerRange(9, 12)) as room, trio.open_nursery() as nursery:
        node, rows = room.nodes[2], computed(room)

        async def move():
            new = HashEngine(spec(), LayerRange(4, 9), generation=2)
            await node.copies.hand_over(node.engine, new)
            node.served.engine, node.layers, node.epoch = new, new.info.layers, 2
            room.publish()
            rows.clear()

        assert await struck(room, over(1, 2), {40: lambda: nursery.start_soon(move)})
        assert max(rows) <= FEW


async def orphaned(room, request, *also):
    """The first 100 tokens of an answer whose entry dies."""
    out = Outcome()
    with trio.CancelScope() as scope:
        strike = room.at(100, lambda _: (killing(room, ENTRY, *also)(), scope.cancel()), 0)
        await room.ask(ENTRY, request, outcome=out, on_token=strike)
    await trio.sleep(0.1)
    return tuple(out.tokens)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("also", "route", "length"), [((), (), 700), ((), (), 5), ((5,), (), 700), ((), (1, 2), 700), ((), (3, 4), 700)]
)
@virtual
async def test_a_resume_goes_on_from_the_state_that_is_left(also, route, length):
    async with room_of(*[FRONT, BACK] * 3) as room:
        got = await orphaned(room, over(5, 6, prompt=PROMPT[:length]), *also)
        await room.ask(OTHER_ENTRY, over(1, 6, prompt=(1, 2), max_tokens=1))
        rows = computed(room)
        rest = await room.ask(OTHER_ENTRY, over(*route, prompt=PROMPT[:length], forced=got))
        assert [*got, *rest.tokens] == reference(PROMPT[:length], TOKENS, LAYERS)
        assert (max(rows) <= FEW, rest.finished.cached_tokens) == (True, length)


@virtual
async def test_a_resume_with_other_tokens_takes_only_what_is_equal():
    async with room_of(FRONT, BACK) as room:
        got = await orphaned(room, over(1, 2))
        other = (*got[:50], got[50] + 1, *got[51:])
        assert (await room.ask(OTHER_ENTRY, over(forced=other))).tokens == reference(PROMPT + other, 20, LAYERS)


@pytest.mark.slow
@virtual
async def test_state_of_another_arithmetic_serves_a_resume_as_inexact_and_no_prompt():
    async with room_of(FRONT, BACK, BACK) as room:
        room.nodes[2].arith = "other"
        room.publish()
        got = await orphaned(room, over(1, 2))
        assert (await room.ask(OTHER_ENTRY, over(1, 3, max_tokens=1))).finished.cached_tokens == 0
        (recovery,) = (await room.ask(OTHER_ENTRY, over(1, 3, forced=got))).finished.recoveries
        assert (recovery.from_node, recovery.exact) == (node_id(2), False)


@pytest.mark.slow
@pytest.mark.parametrize("resumed", [False, True])
@virtual
async def test_foreign_state_is_not_passed_off_as_native(resumed):
    async with room_of(FRONT, BACK, BACK, BACK) as room:
        room.nodes[2].arith = "other"
        room.publish()
        if resumed:
            await room.ask(OTHER_ENTRY, over(forced=await orphaned(room, over(1, 2), 2)))
        else:
            await struck(room, over(1, 2), {40: killing(room, 2)})
        assert (await room.ask(OTHER_ENTRY, over(1, 3, max_tokens=1))).finished.cached_tokens == 0


@pytest.mark.slow
@virtual
async def test_a_resume_may_use_a_part_of_a_lane():
    async with room_of(FRONT, BACK, WHOLE) as room:
        rest = await room.ask(OTHER_ENTRY, over(forced=await orphaned(room, over(1, 2), 1)))
        assert (rest.tokens, rest.finished.cached_tokens) == (RIGHT[100:], len(PROMPT))


@virtual
async def test_a_resume_takes_the_memory_of_a_frozen_entrys_session():
    async with room_of() as room:
        await room.add(1, WHOLE, step_ms=40.0, kv_bytes=1200 * 64 * LAYERS)
        with trio.CancelScope() as scope:
            await room.ask(
                ENTRY, over(1), on_token=room.at(100, lambda _: (room.net.freeze(node_id(ENTRY)), scope.cancel()), 0)
            )
        rest = await room.ask(OTHER_ENTRY, over(forced=tuple(RIGHT[:100])))
        assert (rest.tokens, rest.finished.cached_tokens) == (RIGHT[100:], len(PROMPT))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tenant", "settings", "cached"), [("", {}, 640), ("other", {}, 0), ("", {"keep_s": 0}, 0), ("", {"mbit": 0.1}, 0)]
)
@pytest.mark.parametrize("later", [(WHOLE,), (FRONT, BACK)])
@virtual
async def test_a_second_turn_fetches_the_prompt_where_that_is_allowed_and_quicker(later, tenant, settings, cached):
    async with room_of(FRONT, BACK, **settings) as room:
        await room.ask(ENTRY, over(1, 2, max_tokens=30))
        for number, layers in enumerate(later, 3):
            await room.add(number, layers, step_ms=40.0)
        out = await room.ask(ENTRY, over(*range(3, 3 + len(later)), prompt=SECOND_TURN, max_tokens=5, tenant=tenant))
        assert (out.tokens, out.finished.cached_tokens) == (reference(SECOND_TURN, 5, LAYERS), cached)


@pytest.mark.parametrize(("late_s", "cached"), [(1.0, 640), (4.0, 0)])
@virtual
async def test_a_node_that_reads_slowly_waits_a_little_for_a_late_peers_state(late_s, cached):
    async with room_of(WHOLE) as room, trio.open_nursery() as nursery:
        await room.ask(ENTRY, over(1, max_tokens=30))
        await room.add(2, WHOLE, step_ms=4000.0)  # the prompt takes it 46 s

        async def thaw():
            await trio.sleep(late_s)
            room.net.thaw(node_id(1))

        room.net.freeze(node_id(1))
        nursery.start_soon(thaw)
        out = await room.ask(ENTRY, over(2, prompt=SECOND_TURN, max_tokens=1))
        assert (out.tokens, out.finished.cached_tokens) == (reference(SECOND_TURN, 1, LAYERS), cached)


@pytest.mark.slow
@virtual
async def test_a_chat_sends_each_turn_once_and_its_copies_expire():
    async with room_of(WHOLE, WHOLE) as room:
        counters = room.nodes[1].copies.counters
        await room.ask(ENTRY, over(1, max_tokens=30))
        first = counters["copy_sent_bytes"]
        out = await room.ask(ENTRY, over(1, prompt=SECOND_TURN, max_tokens=30), on_token=room.at(20, room.kill, 1))
        assert out.tokens == reference(SECOND_TURN, 30, LAYERS)
        assert out.finished.recoveries[0].replayed_tokens <= FEW
        assert counters["copy_sent_bytes"] < 1.3 * first
        await trio.sleep(4000)
        room.publish()
        assert copied_bytes(room.nodes[2].engine.worker) == 0


@pytest.mark.parametrize("evicted", [0, -1])
@virtual
async def test_a_copy_starts_from_an_earlier_one_that_the_engine_has_not_evicted(evicted):
    async with room_of(WHOLE, WHOLE) as room:
        standby, counters = room.nodes[2], room.nodes[1].copies.counters
        for _ in range(2):
            await room.ask(ENTRY, over(1, max_tokens=30))
        await room.quiet()
        standby.engine.end_copy(list(standby.copies.standby.catalog)[evicted], keep=False)
        before = counters["copy_sent_bytes"]
        await room.ask(ENTRY, over(1, max_tokens=30))
        assert counters["copy_sent_bytes"] < 1.3 * before


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(12, 500))])
@virtual
async def test_any_faults_under_drafts_and_spoilt_copies_change_no_token(seed):
    rng = Random(seed)
    cuts = [rng.randrange(1, LAYERS) for _ in range(3)]
    ranges = [LayerRange(*ends) for cut in cuts for ends in ((0, cut), (cut, LAYERS))]
    async with room_of(*ranges, WHOLE, state_bytes=100 if seed % 3 == 2 else 0) as room:
        room.drafts = lambda _request: ScriptedDrafts((*PROMPT, *RIGHT), rng, 0.7)
        for number in range(1, 8):
            spoil(room.nodes[number].engine, rng, share=rng.choice([0.0, 0.1]))

        async def strike():
            for number in (*rng.sample([1, 2], 2), *rng.sample(range(3, 7), 3)):
                await trio.sleep(rng.uniform(0.01, 0.8))
                room.kill(number) if rng.random() < 0.7 else room.net.freeze(node_id(number))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(strike)
            assert await struck(room, over(1, 2), {})


@virtual
async def test_a_session_whose_state_a_resume_took_is_over():
    """Its last step would have everything computed again, and its hop would promise state that is gone."""
    async with room_of(FRONT, BACK) as room:
        got = await orphaned(room, over(1, 2))
        await room.ask(OTHER_ENTRY, over(forced=got))
        await trio.sleep(0.1)
        assert [hop for node in room.nodes.values() for hop in node.service.hops] == []


@virtual
async def test_a_resume_takes_the_next_best_state_if_the_best_was_evicted():
    async with room_of(FRONT, BACK) as room:
        got, rows = await orphaned(room, over(1, 2)), computed(room)
        evicted = CopyRecord(
            "e" * 32, Transcript(tenant_key(over().tenant), len(PROMPT), pack_ids(PROMPT + got)), {BACK: 9999}
        )
        room.nodes[2].copies.standby.catalog[evicted.session] = evicted
        assert (await room.ask(OTHER_ENTRY, over(forced=got))).tokens == RIGHT[100:]
        assert max(rows) <= FEW


@virtual
async def test_a_standby_lists_a_long_chat_only_while_it_runs():
    async with room_of(WHOLE, WHOLE) as room:
        standby, counts = room.nodes[2].copies.standby, []
        await struck(room, over(1), {60: lambda: counts.extend(len(standby.longer_than(n)) for n in (700, 2048))})
        await trio.sleep(5)
        assert counts == [1, 0]
        assert standby.catalog
        assert not standby.longer_than(700)
