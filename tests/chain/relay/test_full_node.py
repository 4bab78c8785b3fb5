"""A full node keeps a long chat's KV cache, and tells the entry node whether it is worth waiting for (`Lost.ahead`)."""

import pytest
from msgspec import structs

from meshd.chain.effects import SwapOut, TakeOver
from meshd.chain.messages import End, Fill, LossReason, Lost, Need, Open
from meshd.chain.prefix_cache.thresholds import WAIT_TOKENS
from meshd.chain.relay.hops import CachedPrefix, HeldLayers, Missing, RunFailed
from meshd.chain.steps import pack_ids
from meshd.inference.engine import Ran
from meshd.vocabulary import FIRST_SPARE_GENERATION, Hop, LayerRange, SessionId
from tests.chain.relay.hop_table import compute, hops, sent
from tests.chain.steps import ENTRY, MIDDLE, SESSION, STEP, A, B, changed

FRONT = LayerRange(0, 4)
FULL = RunFailed(LossReason.FULL)
LONG = changed(STEP, n=2 * WAIT_TOKENS, prompt_len=2 * WAIT_TOKENS, reserve_tokens=3 * WAIT_TOKENS, rank=9)
ON_DISK = changed(LONG, route=(Hop(B, FRONT, FIRST_SPARE_GENERATION), *STEP.plan.route), origin=None)
OLDER = changed(STEP, session=SessionId("c" * 32), rank=1)


def survivor(*, is_spare_replicated):
    """Return a node that has run a long chat, from disk and from memory. A standby has all that is in memory."""
    table = hops()
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", FRONT, FIRST_SPARE_GENERATION)}
    for step, source in ((ON_DISK, ENTRY), (LONG, B)):
        table.settle(compute(table.receive(step, source, 0.0)), Ran(), 0.0)
    table.hop(SESSION, MIDDLE).replicated = LONG.n
    table.hop(SESSION, FRONT).replicated = LONG.n * is_spare_replicated
    return table


def reports(effects):
    return {(lost.passing, lost.ahead) for _, lost in sent(effects) if isinstance(lost, Lost)}


@pytest.mark.parametrize("is_spare_replicated", [True, False])
def test_a_hop_without_memory_speaks_for_the_other_hops_of_its_node(is_spare_replicated):
    table = survivor(is_spare_replicated=is_spare_replicated)
    table.settle(compute(table.receive(OLDER, A, 0.0)), Ran(), 0.0)
    job = compute(table.receive(changed(LONG, seq=2, start=LONG.n, n=1), B, 0.0))
    assert reports(table.settle(job, FULL, 0.0)) == {(True, not is_spare_replicated)}


@pytest.mark.parametrize("is_spare_replicated", [True, False])
def test_a_node_that_is_freeing_memory_for_the_chat_is_worth_waiting_for(is_spare_replicated):
    table = survivor(is_spare_replicated=is_spare_replicated)
    table.held = structs.replace(table.held, layers=MIDDLE, kv_tokens=LONG.reserve_tokens)
    table.reclaim = lambda _tokens: True
    longer = changed(LONG, seq=2, start=LONG.n, n=1, reserve_tokens=LONG.reserve_tokens + 1)
    assert reports(table.receive(longer, B, 0.0)) == {(True, not is_spare_replicated)}


def test_a_chat_that_has_outgrown_the_node_is_saved_once_it_has_no_other_route():
    table = survivor(is_spare_replicated=False)
    table.held = structs.replace(table.held, layers=MIDDLE, kv_tokens=LONG.reserve_tokens)
    table.is_swappable = lambda _hop: True
    saves = []
    for attempt, queues in enumerate((False, True, True), LONG.attempt + 1):
        longer = changed(
            LONG, attempt=attempt, start=LONG.n, n=1, reserve_tokens=LONG.reserve_tokens + 1, queues=queues
        )
        saves.append(table.receive(longer, B, 0.0).count(SwapOut(SESSION)))
        table.swapped_out(SESSION)
        table.tick(0.0)
    assert saves == [0, 1, 0]


def test_a_chat_that_could_not_run_even_alone_preempts_no_other():
    table = hops()
    too_long = changed(LONG, session=OLDER.session, rank=OLDER.plan.rank)
    table.settle(compute(table.receive(too_long, A, 0.0)), FULL, 0.0)
    table.held = structs.replace(table.held, layers=MIDDLE, kv_tokens=LONG.reserve_tokens - 1)
    table.settle(compute(table.receive(changed(STEP, rank=9), A, 0.0)), Ran(), 0.0)
    ((_, lost),) = sent(table.receive(changed(too_long, attempt=LONG.attempt + 1), A, 0.0))
    assert (lost.session, lost.why) == (OLDER.session, LossReason.FULL)
    assert table.hop(SESSION, MIDDLE).have == STEP.end


def test_every_hop_of_a_preempted_chat_gives_the_same_advice():
    table = survivor(is_spare_replicated=False)
    table.is_swappable = lambda _hop: True
    older = compute(table.receive(OLDER, A, 0.0))
    assert table.settle(older, FULL, 0.0) == [SwapOut(SESSION)]
    table.swapped_out(SESSION)
    assert reports(table.settle(older, FULL, 0.0)) == {(True, True)}


def test_a_chat_that_is_preempted_before_its_restore_still_has_its_state_there():
    table = hops(max_sessions=1)
    table.copied = lambda _session, _layers: LONG.n
    (restore,) = table.receive(changed(LONG, start=LONG.n, n=1), A, 0.0)
    assert isinstance(restore, TakeOver)
    table.copied = lambda _session, _layers: 0
    assert reports(table.receive(OLDER, A, 0.0)) == {(True, True)}


def test_a_running_restore_ends_before_its_chat_is_swapped_out():
    table = hops()
    table.is_swappable = lambda holder: holder.final > 0
    table.copied = lambda session, _layers: LONG.n * (session == SESSION)
    (restore,) = table.receive(changed(LONG, start=LONG.n, n=1), A, 0.0)
    older = compute(table.receive(OLDER, A, 0.0))
    assert table.settle(older, FULL, 0.0) == []
    table.settle(restore, CachedPrefix(LONG.n), 0.0)
    assert table.tick(0.1) == [older]
    assert table.settle(older, FULL, 0.1) == [SwapOut(SESSION)]


def test_a_refusal_is_retried_if_another_session_has_ended_meanwhile():
    table = hops()
    table.settle(compute(table.receive(OLDER, A, 0.0)), Ran(), 0.0)
    job = compute(table.receive(LONG, A, 0.0))
    table.receive(End(OLDER.session, OLDER.attempt), ENTRY, 0.0)
    assert table.settle(job, FULL, 0.0) == [job]
    assert reports(table.settle(job, FULL, 0.0)) == {(False, False)}


@pytest.mark.parametrize("is_memory_expected", [True, False])
def test_a_restore_without_memory_is_given_up_only_if_none_is_expected(is_memory_expected):
    table = hops()
    table.copied = lambda _session, _layers: LONG.n
    table.reclaim = lambda _tokens: is_memory_expected
    (restore,) = table.receive(changed(LONG, start=LONG.n, n=1), A, 0.0)
    ((_, message),) = sent(table.settle(restore, FULL, 0.0))
    assert type(message) is (Lost if is_memory_expected else Need)


def test_a_cached_prefix_is_swapped_out_even_before_its_first_step():
    table = hops()
    table.is_swappable = lambda holder: holder.final > 0
    lookup = Open(SESSION, 1, STEP.plan.route[0], "d", "", LONG.reserve_tokens, pack_ids([1] * LONG.n), rank=9)
    (begin,) = table.receive(lookup, ENTRY, 0.0)
    table.settle(begin, CachedPrefix(WAIT_TOKENS), 0.0)
    assert table.settle(compute(table.receive(OLDER, A, 0.0)), FULL, 0.0) == [SwapOut(SESSION)]
    assert [(each.layers, each.final) for each in table.holders(SESSION)] == [(MIDDLE, WAIT_TOKENS)]


def test_a_chat_that_has_left_the_spare_gets_its_memory_and_keeps_its_state():
    table = survivor(is_spare_replicated=False)
    table.is_swappable = lambda _holder: True
    table.held = structs.replace(table.held, layers=MIDDLE, kv_tokens=LONG.reserve_tokens)
    returned = changed(LONG, attempt=2, start=LONG.n, n=1, reserve_tokens=LONG.reserve_tokens + 1)
    vacate, _ = table.receive(returned, A, 0.0)
    assert vacate.generation == FIRST_SPARE_GENERATION
    assert [(each.layers, each.final) for each in vacate.saved] == [(FRONT, LONG.n)]


def test_an_evicted_chat_is_looked_for_on_its_standbys_once():
    table = hops()
    table.is_swappable = lambda _holder: True
    table.settle(compute(table.receive(LONG, A, 0.0)), Ran(), 0.0)
    job = compute(table.receive(changed(LONG, seq=2, start=LONG.n, n=1), A, 0.0))
    (restore,) = table.settle(job, Missing(0), 0.0)
    assert isinstance(restore, TakeOver)
    job = compute(table.settle(restore, CachedPrefix(LONG.n), 0.0))
    ((_, need),) = sent(table.settle(job, Missing(0), 0.0))
    assert (need.have, need.upto) == (0, LONG.n)


def test_a_chat_that_is_found_evicted_during_a_replay_is_restored():
    table = hops()
    table.is_swappable = lambda _holder: True
    table.settle(compute(table.receive(LONG, A, 0.0)), Ran(), 0.0)
    ((_, need),) = sent(table.receive(changed(LONG, seq=2, start=LONG.n + 2, n=1), A, 0.0))
    replay = compute(table.receive(Fill(SESSION, need.attempt, need.seq, MIDDLE, LONG.n, 2, b""), A, 0.0))
    (restore,) = table.settle(replay, Missing(0), 0.0)
    assert isinstance(restore, TakeOver)
