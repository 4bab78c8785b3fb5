"""The hop side alone: what is ignored, refused, asked for and forgotten."""

from __future__ import annotations

from collections import deque
from itertools import pairwise

import pytest

from meshd.chain.effects import Compute, Forget, ReadLog, Send, SwapOut, TakeOver, Vacate
from meshd.chain.effects import HopEffect as Effect
from meshd.chain.messages import Ask, End, Fill, LossReason, Lost, Need, Open, Phase, Progress, Reply, Step, Transcribe
from meshd.chain.relay.hop import FILL_ROWS, NEED_BYTES, NEED_RETRY_S
from meshd.chain.relay.hops import (
    ABANDONED_AFTER_S,
    ORPHAN_TIMEOUT_S,
    SESSION_IDLE_TIMEOUT_S,
    HeldLayers,
    HopTable,
    LoggedRows,
    Missing,
    Outcome,
    RunFailed,
)
from meshd.chain.steps import pack_ids
from meshd.chain.streams import OUTBOX_CAPACITY
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Choice, Ran, Sampling
from meshd.vocabulary import FIRST_SPARE_GENERATION, Hop, LayerRange, SessionId
from tests.chain.relay.hop_table import compute, hops, sent
from tests.chain.steps import ENTRY, MIDDLE, SESSION, STEP, A, B, C, changed


def test_a_step_is_computed_and_passed_on() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 10.0))
    assert (job.run.start, job.run.n, job.run.emit, job.run.sampling) == (0, 3, 3, None)
    ((to, onward),) = sent(table.settle(job, Ran(rows=b"y" * 48, compute_ms=4.0), 10.5))
    assert to == C
    assert isinstance(onward, Step)
    assert (onward.plan.route, onward.plan.origin, onward.rows) == (STEP.plan.route[1:], MIDDLE, b"y" * 48)
    assert onward.remaining_ms == 4500
    assert [(t.compute_ms, t.hold_ms) for t in onward.trail] == [(4.0, 500.0)]


@pytest.mark.parametrize("other", [Hop(A, LayerRange(0, 4)), STEP.plan.route[1]], ids=["before", "after"])
def test_a_hop_of_another_kv_type_is_reported_as_lost(other: Hop) -> None:
    table = hops()
    table.has_other_kv_type = lambda node: node == other.node_id
    ((to, lost),) = sent(table.receive(STEP, A, 10.0))
    assert isinstance(lost, Lost)
    assert (to, lost.node, lost.layers, len(table)) == (ENTRY, other.node_id, other.layers, 0)


def test_the_exit_draws_and_replies_to_the_entry() -> None:
    table = HopTable(C)
    table.held = HeldLayers("d", LayerRange(8, 12), 1)
    step = changed(STEP, route=STEP.plan.route[1:], origin=MIDDLE)
    job = compute(table.receive(step, B, 0.0))
    assert (job.run.emit, job.run.sampling) == (1, Sampling())
    choice = Choice(3, 65, 65, 1.0)
    (effect,) = table.settle(job, Ran(choices=(choice,)), 0.1)
    assert isinstance(effect, Send)
    assert (effect.to, effect.via) == (ENTRY, B)
    assert isinstance(effect.message, Reply)
    assert effect.message.choices == (choice,)


def test_doubled_and_old_steps_are_ignored() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 0.0))
    assert table.receive(STEP, A, 0.0) == []
    table.settle(job, Ran(rows=b"y" * 48), 0.0)
    assert table.receive(STEP, A, 0.0) == []
    assert table.receive(changed(STEP, attempt=0, seq=9), A, 0.0) == []
    compute(table.receive(changed(STEP, attempt=1, seq=2, start=3), A, 0.0))


def test_a_later_attempt_supersedes_what_runs() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 0.0))
    assert table.receive(changed(STEP, attempt=2, seq=2), A, 0.0) == []
    (again,) = table.settle(job, Ran(rows=b"y" * 48), 0.1)
    assert (type(again), again.start, again.end) == (ReadLog, 0, 3), "a prompt's rows are not computed twice"
    ((_, onward),) = sent(table.settle(again, LoggedRows(b"y" * 48), 0.2))
    assert isinstance(onward, Step)
    assert (onward.attempt, onward.rows) == (2, b"y" * 48)


@pytest.mark.parametrize("outcome", [Missing(0), RunFailed(LossReason.ENGINE)])
def test_repeated_rows_that_the_log_lacks_are_computed_again(outcome) -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.1)
    (read,) = table.receive(changed(STEP, attempt=2, seq=2), A, 0.2)
    again = compute(table.settle(read, outcome, 0.2))
    assert (again.run.start, again.run.n) == (0, 3)


def test_the_exit_confirms_repeated_rows_at_once_but_draws_again() -> None:
    table = HopTable(C)
    table.held = HeldLayers("d", LayerRange(8, 12), 1)
    first = changed(STEP, route=STEP.plan.route[1:], origin=MIDDLE, prompt_len=6, emit=0)
    last = changed(first, seq=2, start=3, emit=1)
    for step in (first, last):
        table.settle(compute(table.receive(step, B, 0.0)), Ran(), 0.1)
    ((_, reply),) = sent(table.receive(changed(first, attempt=2, seq=3), B, 0.2))
    assert (reply.attempt, reply.end) == (2, 3)
    assert compute(table.receive(changed(last, attempt=2, seq=4), B, 0.2)).run.emit == 1


def test_a_spare_stops_its_work_when_an_attempt_goes_without_it() -> None:
    table = hops()
    last = LayerRange(8, 12)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", last, FIRST_SPARE_GENERATION)}
    on_disk = changed(STEP, route=(Hop(B, last, FIRST_SPARE_GENERATION),), origin=MIDDLE, prompt_len=9, emit=0)
    running = compute(table.receive(on_disk, B, 0.0))
    assert table.receive(changed(on_disk, seq=2, start=3), B, 0.0) == []
    compute(table.receive(changed(STEP, attempt=2, seq=3), A, 0.1))
    assert table.settle(running, Ran(), 0.2) == []


@pytest.mark.parametrize(
    ("attempt", "is_needed", "is_vacated"), [(2, False, True), (1, False, False), (2, True, False)]
)
def test_a_long_chat_gets_the_memory_of_a_spare_whose_session_waits_on_another_route(attempt, is_needed, is_vacated):
    table = HopTable(B)
    last = LayerRange(8, 12)
    table.held = HeldLayers("d", MIDDLE, 7, kv_tokens=STEP.reserve_tokens - 1)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", last, FIRST_SPARE_GENERATION, is_needed=is_needed)}
    on_disk = changed(STEP, route=(Hop(B, last, FIRST_SPARE_GENERATION),), origin=MIDDLE, prompt_len=9, emit=0)
    table.settle(compute(table.receive(on_disk, B, 0.0)), Ran(), 0.0)
    table.receive(Ask(SESSION, attempt, 1), ENTRY, 0.1)
    effects = table.receive(changed(STEP, session=SessionId("f" * 32)), A, 0.2)
    assert (Vacate(SESSION, FIRST_SPARE_GENERATION) in effects) == is_vacated


@pytest.mark.parametrize(("asking", "is_vacated"), [(1, False), (3, True)])
def test_a_spare_keeps_a_prepared_migration_until_a_newer_attempt_passes_it_by(asking, is_vacated):
    table = hops()
    last = LayerRange(8, 12)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", last, FIRST_SPARE_GENERATION)}
    on_disk = changed(STEP, route=(Hop(B, last, FIRST_SPARE_GENERATION),), origin=MIDDLE, prompt_len=9, emit=0)
    table.receive(changed(on_disk, attempt=2, start=3, n=0, rows=b""), B, 0.0)
    table.receive(Ask(SESSION, asking, 1), ENTRY, 0.1)
    assert (Vacate(SESSION, FIRST_SPARE_GENERATION) in table.tick(0.2, is_low_on_memory=True)) == is_vacated


def test_a_session_that_has_left_a_spare_frees_it_when_the_node_is_low_on_memory():
    table = hops()
    last = LayerRange(8, 12)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", last, FIRST_SPARE_GENERATION)}
    on_disk = changed(STEP, route=(Hop(B, last, FIRST_SPARE_GENERATION),), origin=MIDDLE, prompt_len=9, emit=0)
    table.settle(compute(table.receive(on_disk, B, 0.0)), Ran(), 0.0)
    assert table.tick(0.1, is_low_on_memory=True) == []
    table.receive(changed(STEP, attempt=2, seq=3), A, 0.2)
    assert table.tick(0.3) == []
    assert table.tick(0.4, is_low_on_memory=True) == [Vacate(SESSION, FIRST_SPARE_GENERATION)]


def test_missing_rows_are_asked_for_computed_and_kept() -> None:
    table = hops()
    late = changed(STEP, start=5, n=1, rows=b"x" * 16)
    ((to, need),) = sent(table.receive(late, A, 0.0))
    assert (to, need) == (A, Need(SESSION, 1, 1, MIDDLE, 0, LayerRange(0, 4), 5))
    behind = changed(late, seq=2, start=6)
    assert table.receive(behind, A, 0.0) == []
    assert table.receive(Fill(SESSION, 1, 1, MIDDLE, 2, 3, b""), A, 0.0) == []  # not what comes next
    assert table.receive(Fill(SESSION, 9, 1, MIDDLE, 0, 5, b""), A, 0.0) == []  # not what was asked for
    job = compute(table.receive(Fill(SESSION, 1, 1, MIDDLE, 0, 5, b"f" * 80), A, 0.0))
    assert (job.run.start, job.run.n, job.run.emit) == (0, 5, 0)
    job = compute(table.settle(job, Ran(), 0.1))
    assert job.run.start == 5
    forward, job2 = table.settle(job, Ran(rows=b"y" * 16), 0.2)
    assert isinstance(forward, Send)
    assert isinstance(forward.message, Step)
    assert forward.message.trail[-1].filled == 5
    assert isinstance(job2, Compute)
    assert job2.run.start == 6


def test_a_spare_computes_the_last_missing_rows_in_one_run_with_their_step() -> None:
    table = HopTable(B)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", MIDDLE, FIRST_SPARE_GENERATION)}
    route = (Hop(B, MIDDLE, FIRST_SPARE_GENERATION), *STEP.plan.route[1:])
    table.receive(changed(STEP, route=route, start=5, n=1, rows=b"x" * 16), A, 0.0)
    job = compute(table.receive(Fill(SESSION, 1, 1, MIDDLE, 0, 2, b"e" * 32), A, 0.0))
    assert table.receive(Fill(SESSION, 1, 1, MIDDLE, 2, 3, b"f" * 48), A, 0.0) == []
    job = compute(table.settle(job, Ran(), 0.1))
    assert (job.run.start, job.run.n, job.run.emit, job.run.rows) == (2, 4, 1, b"f" * 48 + b"x" * 16)

    assert sent(table.settle(job, Missing(0), 0.2)) == [(A, Need(SESSION, 1, 1, MIDDLE, 0, LayerRange(0, 4), 5))]
    job = compute(table.receive(Fill(SESSION, 1, 1, MIDDLE, 0, 5, b"f" * 80), A, 0.2))
    ((_, onward),) = sent(table.settle(job, Ran(rows=b"y" * 16), 0.3))
    assert isinstance(onward, Step)
    assert (onward.start, onward.n, onward.trail[-1].filled) == (5, 1, 7)
    assert table.tick(10 * NEED_RETRY_S) == []


@pytest.mark.parametrize(("embeddings", "tokens"), [(b"", 3), (b"e" * 16, 2)], ids=["text", "image"])
def test_a_spare_of_the_first_layer_appends_no_token_ids_to_image_embeddings(embeddings, tokens) -> None:
    first = LayerRange(0, MIDDLE.end)
    table = HopTable(B)
    table.spares = {FIRST_SPARE_GENERATION: HeldLayers("d", first, FIRST_SPARE_GENERATION)}
    route = (Hop(B, first, FIRST_SPARE_GENERATION), *STEP.plan.route[1:])
    table.receive(changed(STEP, route=route, origin=None, start=2, n=1, rows=pack_ids([7])), ENTRY, 0.0)
    job = compute(table.receive(Fill(SESSION, 1, 1, first, 0, 2, pack_ids([5, 6]) + embeddings), ENTRY, 0.0))
    assert (job.run.n, job.run.rows) == (tokens, pack_ids([5, 6, 7][:tokens]) + embeddings)


def test_an_evicted_session_asks_again() -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    job = compute(table.receive(changed(STEP, seq=2, start=3, n=1), A, 0.0))
    ((_, need),) = sent(table.settle(job, Missing(0), 0.0))
    assert isinstance(need, Need)
    assert (need.have, need.upto) == (0, 3)


def test_an_unanswered_need_is_repeated() -> None:
    table = hops()
    table.receive(changed(STEP, start=5), A, 0.0)
    assert table.tick(0.9) == []
    assert table.deadline() == NEED_RETRY_S
    ((to, need),) = sent(table.tick(table.deadline()))
    assert to == A
    assert isinstance(need, Need)
    assert table.deadline() > NEED_RETRY_S


def test_a_slow_wire_is_not_taken_for_a_need_that_was_lost() -> None:
    """Each repeated Need sends all the rest again, on the wire that is slow already."""
    table = hops()
    upto, fill_s = 10 * FILL_ROWS, 1.6 * NEED_RETRY_S
    wire: deque[Fill] = deque()
    arrives, needs = fill_s, 0

    def send(effects: list[Effect]) -> None:
        nonlocal needs
        for _, need in sent(effects):
            if isinstance(need, Need):
                needs += 1
                for start in range(need.have, upto, FILL_ROWS):
                    wire.append(Fill(SESSION, 1, 1, MIDDLE, start, FILL_ROWS, b"f"))

    send(table.receive(changed(STEP, start=upto), A, 0.0))
    while wire:
        while (now := table.deadline()) < arrives:
            send(table.tick(now))
        for effect in table.receive(wire.popleft(), A, arrives):
            assert isinstance(effect, Compute)
            table.settle(effect, Ran(), arrives)
        arrives += fill_s
    assert needs <= 2


def test_what_answers_a_need_finds_room_where_it_waits_however_long_the_prompt_is() -> None:
    table = hops()
    upto = 2 * OUTBOX_CAPACITY * FILL_ROWS + 100
    needs = [need for _, need in sent(table.receive(changed(STEP, start=upto), A, 0.0)) if isinstance(need, Need)]
    job: Compute | None = None
    have = most = 0
    for need in needs:  # each brings the next
        assert need.have == have
        fills = [*range(need.have, need.upto, FILL_ROWS), need.upto]
        most = max(most, len(fills) - 1)
        for start, end in pairwise(fills):
            for effect in table.receive(Fill(SESSION, 1, 1, MIDDLE, start, end - start, b"f"), A, 0.0):
                if isinstance(effect, Compute):
                    job = effect
                elif isinstance(effect, Send) and isinstance(effect.message, Need):
                    needs.append(effect.message)
        have = need.upto
    while job is not None and job.run.emit == 0:
        job = next((effect for effect in table.settle(job, Ran(), 0.0) if isinstance(effect, Compute)), None)
    assert have == upto
    assert job is not None
    assert job.run.start == upto, "the step runs when all the rows are there"
    assert most <= OUTBOX_CAPACITY // 4, "and there is room for what else waits, or comes twice"


def test_wide_rows_are_asked_for_no_faster_than_they_are_computed() -> None:
    """DeepSeek V4's have 64 kB, so a conversation of 32,768 tokens has 2 GB of them."""
    row_bytes = 64 << 10
    rows = bytes(FILL_ROWS * row_bytes)
    table = hops()
    table.held = HeldLayers("d", LayerRange(2, 10), 7, row_bytes=row_bytes)
    effects = table.receive(changed(STEP, start=32_768), A, 0.0)
    assert table.deadline() >= len(rows) / (5 << 20), "a fill takes seconds on Wi-Fi"
    computed = 0
    while computed < 32_768:
        effects.sort(key=lambda effect: isinstance(effect, Compute))  # the link is faster than the engine
        match effects.pop(0):
            case Send(message=Need() as need):
                assert (need.upto - computed) * row_bytes <= 3 * NEED_BYTES
                for start in range(need.have, need.upto, FILL_ROWS):
                    effects += table.receive(Fill(SESSION, 1, 1, MIDDLE, start, FILL_ROWS, rows), A, 0.0)
            case Compute() as job:
                computed += job.run.n
                effects += table.settle(job, Ran(), 0.0)
    assert compute(effects).run.start == 32_768


def test_a_need_is_answered_from_the_log_whatever_its_attempt() -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    (read,) = table.receive(Need(SESSION, 5, 9, LayerRange(8, 12), 1, MIDDLE, 3), C, 0.0)
    assert isinstance(read, ReadLog)
    assert (read.start, read.end) == (1, 3)
    ((to, fill),) = sent(table.settle(read, LoggedRows(b"ab" * 16), 0.0))
    assert (to, fill) == (C, Fill(SESSION, 5, 9, LayerRange(8, 12), 1, 2, b"ab" * 16))


def test_long_fills_are_cut() -> None:
    table = hops()
    table.settle(compute(table.receive(changed(STEP, n=600, rows=b"x" * 9600), A, 0.0)), Ran(rows=b"y" * 9600), 0.0)
    (read,) = table.receive(Need(SESSION, 1, 1, LayerRange(8, 12), 0, MIDDLE, 600), C, 0.0)
    assert isinstance(read, ReadLog)
    fills = [message for _, message in sent(table.settle(read, LoggedRows(b"z" * 9600), 0.0))]
    assert [(f.start, f.n, len(f.rows)) for f in fills if isinstance(f, Fill)] == [
        (0, 256, 4096),
        (256, 256, 4096),
        (512, 88, 1408),
    ]


def test_a_log_that_is_too_short_is_filled_from_upstream() -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    (read,) = table.receive(Need(SESSION, 1, 1, LayerRange(8, 12), 0, MIDDLE, 3), C, 0.0)
    assert isinstance(read, ReadLog)
    ((to, need),) = sent(table.settle(read, Missing(1), 0.0))
    assert (to, need) == (A, Need(SESSION, 1, 1, MIDDLE, 1, LayerRange(0, 4), 3))
    job = compute(table.receive(Fill(SESSION, 1, 1, MIDDLE, 1, 2, b"f" * 32), A, 0.0))
    (again,) = table.settle(job, Ran(), 0.0)
    assert isinstance(again, ReadLog)
    ((to, fill),) = sent(table.settle(again, LoggedRows(b"y" * 48), 0.0))
    assert to == C
    assert isinstance(fill, Fill)


def test_a_log_that_cannot_be_read_costs_the_attempt_that_wants_it_and_nothing_that_is_held() -> None:
    """It is not an empty one: filled from upstream it would fail again, for ever."""
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    (read,) = table.receive(Need(SESSION, 5, 9, LayerRange(8, 12), 0, MIDDLE, 3), C, 0.0)
    assert isinstance(read, ReadLog)
    ((to, lost),) = sent(table.settle(read, RunFailed(LossReason.ENGINE, "too long"), 0.0))
    assert (to, lost) == (ENTRY, Lost(SESSION, 5, B, MIDDLE, LossReason.ENGINE, "too long"))
    assert table.settle(read, RunFailed(LossReason.ENGINE, "too long"), 0.0) == []
    assert compute(table.receive(changed(STEP, seq=2, start=3, n=1), A, 0.0)).run.start == 3


@pytest.mark.parametrize(
    "late", [LoggedRows(b"o" * 48), Missing(0), RunFailed(LossReason.ENGINE)], ids=lambda late: type(late).__name__
)
def test_an_answer_to_a_session_that_was_forgotten_is_none_to_the_one_that_came_after(late: Outcome) -> None:
    need = Need(SESSION, 1, 1, LayerRange(8, 12), 0, MIDDLE, 3)
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    (old,) = table.receive(need, C, 0.0)
    assert isinstance(old, ReadLog)
    (gone,) = table.tick(SESSION_IDLE_TIMEOUT_S)
    assert isinstance(gone, Forget)
    job = compute(table.receive(STEP, A, SESSION_IDLE_TIMEOUT_S))
    assert table.settle(old, late, SESSION_IDLE_TIMEOUT_S) == []
    table.settle(job, Ran(rows=b"n" * 48), SESSION_IDLE_TIMEOUT_S)
    (new,) = table.receive(need, C, SESSION_IDLE_TIMEOUT_S)
    assert isinstance(new, ReadLog)
    assert table.settle(old, late, SESSION_IDLE_TIMEOUT_S) == []
    ((_, fill),) = sent(table.settle(new, LoggedRows(b"n" * 48), SESSION_IDLE_TIMEOUT_S))
    assert isinstance(fill, Fill)
    assert fill.rows == b"n" * 48


def test_preparing_does_not_touch_the_running_session() -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    prepare = changed(STEP, attempt=2, seq=2, start=3, n=0, emit=0, rows=b"")
    ((to, onward),) = sent(table.receive(prepare, A, 0.0))
    assert to == C
    assert isinstance(onward, Step)
    assert onward.n == 0
    compute(table.receive(changed(STEP, seq=3, start=3, n=1), A, 0.0))  # attempt 1 still runs


def test_preparing_fills_a_newcomer() -> None:
    table = hops()
    prepare = changed(STEP, attempt=2, seq=2, start=3, n=0, emit=0, rows=b"")
    ((to, need),) = sent(table.receive(prepare, A, 0.0))
    assert to == A
    assert isinstance(need, Need)
    job = compute(table.receive(Fill(SESSION, 2, 2, MIDDLE, 0, 3, b"f" * 48), A, 0.0))
    ((to, onward),) = sent(table.settle(job, Ran(), 0.0))
    assert to == C
    assert isinstance(onward, Step)
    assert onward.n == 0


@pytest.mark.parametrize(
    ("held", "change", "why"),
    [
        (None, {}, LossReason.STALE),
        (HeldLayers("other", LayerRange(2, 10), 7), {}, LossReason.STALE),
        (HeldLayers("d", LayerRange(2, 7), 7), {}, LossReason.STALE),
        (HeldLayers("d", LayerRange(2, 10), 8), {}, LossReason.STALE),
        (HeldLayers("d", LayerRange(2, 10), 7), {"route": (Hop(A, MIDDLE, 7), STEP.plan.route[1])}, LossReason.STALE),
        (HeldLayers("d", LayerRange(2, 10), 7), {"origin": LayerRange(0, 3)}, LossReason.STALE),
    ],
)
def test_a_step_that_does_not_fit_is_refused(
    held: HeldLayers | None, change: dict[str, object], why: LossReason
) -> None:
    table = hops()
    table.held = held
    ((to, lost),) = sent(table.receive(changed(STEP, **change), A, 0.0))
    assert to == ENTRY
    assert isinstance(lost, Lost)
    assert (lost.why, lost.node) == (why, B)
    assert len(table) == 0


def test_too_many_sessions_are_refused() -> None:
    table = HopTable(B, max_sessions=1)
    table.held = HeldLayers("d", LayerRange(2, 10), 7)
    table.receive(STEP, A, 0.0)
    ((_, lost),) = sent(table.receive(changed(STEP, session=SessionId("b" * 32)), A, 0.0))
    assert isinstance(lost, Lost)
    assert lost.why is LossReason.FULL


def test_no_new_session_while_too_many_steps_wait_and_those_that_run_go_on() -> None:
    table = HopTable(B, max_computing=2)
    table.held = HeldLayers("d", LayerRange(2, 10), 7)
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    table.computing = 2
    ((_, lost),) = sent(table.receive(changed(STEP, session=SessionId("b" * 32)), A, 0.0))
    assert isinstance(lost, Lost)
    assert lost.why is LossReason.FULL
    assert compute(table.receive(changed(STEP, seq=2, start=3, n=1), A, 0.0))
    table.computing = 1
    assert compute(table.receive(changed(STEP, session=SessionId("c" * 32)), A, 0.0))


@pytest.mark.parametrize("is_coming", [False, True])
@pytest.mark.parametrize("kv_tokens", [100, 1000], ids=["by the hop", "by the engine"])
def test_a_refusal_passes_while_lent_memory_is_on_its_way(kv_tokens: int, is_coming: bool) -> None:
    table = HopTable(B)
    table.held = HeldLayers("d", MIDDLE, 7, kv_tokens=kv_tokens)
    table.reclaim = lambda _tokens: is_coming
    effects = table.receive(STEP, A, 0.0)
    if kv_tokens > STEP.reserve_tokens:
        effects = table.settle(compute(effects), RunFailed(LossReason.FULL), 0.0)
    ((_, lost),) = sent(effects)
    assert isinstance(lost, Lost)
    assert (lost.why, lost.passing) == (LossReason.FULL, is_coming)


def test_only_standbys_in_memory_are_reported() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 0.0))
    table.hop(SESSION, MIDDLE).standbys = Hop(A, LayerRange(4, 6), FIRST_SPARE_GENERATION), Hop(C, LayerRange(6, 8), 1)
    ((_, onward),) = sent(table.settle(job, Ran(rows=b"y" * 48), 0.0))
    assert onward.trail[0].standbys == ((C, LayerRange(6, 8)),)


def table_with_an_early_step() -> HopTable:
    """A chat's next turn has failed over to this table, which has its earlier turns but not yet its token ids."""
    table = HopTable(B)
    table.held = HeldLayers("d", MIDDLE, 7, is_replicated=True)
    table.copied = lambda session, layers: table.hop(session, layers).transcript.end
    assert table.receive(changed(STEP, start=1000, prompt_len=1003, answers=((900, 990),)), A, 0.0) == []
    return table


def test_a_step_that_overtakes_the_token_ids_still_restores_the_earlier_turns() -> None:
    ids = Transcribe(SESSION, 1, Transcript(prompt_len=1003, ids=bytes(4 * 1003)))
    (job,) = table_with_an_early_step().receive(ids, ENTRY, 0.2)
    assert isinstance(job, TakeOver)


def test_a_hop_recomputes_if_the_token_ids_never_arrive() -> None:
    ((to, need),) = sent(table_with_an_early_step().tick(NEED_RETRY_S))
    assert (to, type(need), need.have, need.upto) == (A, Need, 0, 1000)


def test_an_engine_that_fails_loses_the_hop() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 0.0))
    ((to, lost),) = sent(table.settle(job, RunFailed(LossReason.ENGINE, "out of memory"), 0.0))
    assert (to, lost) == (ENTRY, Lost(SESSION, 1, B, MIDDLE, LossReason.ENGINE, "out of memory"))


def test_a_lost_next_hop_is_told_once() -> None:
    table = hops()
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    assert table.unreachable(SESSION, A, LossReason.RESET) == []
    ((to, lost),) = sent(table.unreachable(SESSION, C, LossReason.RESET))
    assert (to, lost) == (ENTRY, Lost(SESSION, 1, C, LayerRange(8, 12), LossReason.RESET))
    assert table.unreachable(SESSION, C, LossReason.REFUSED, 1) == []


def test_expired_steps_are_dropped() -> None:
    table = hops()
    job = compute(table.receive(STEP, A, 0.0))
    table.receive(changed(STEP, seq=2, start=3, n=1, remaining_ms=10), A, 0.0)
    ((_, onward),) = sent(table.settle(job, Ran(rows=b"y" * 48), 1.0))
    assert isinstance(onward, Step)
    assert onward.seq == 1


def test_a_hop_reports_the_prompts_of_other_sessions_while_they_are_computed() -> None:
    table = hops()
    table.receive(STEP, A, 0.0)
    job = compute(table.receive(changed(STEP, session=other("b")), A, 0.0))
    ((_, during),) = sent(table.receive(Ask(SESSION, 1, 1), ENTRY, 0.0))
    table.settle(job, Ran(rows=b"y" * 48), 0.0)
    table.receive(changed(STEP, session=other("b"), seq=2, start=3, n=1), A, 0.0)
    ((_, after),) = sent(table.receive(Ask(SESSION, 1, 1), ENTRY, 0.0))
    assert (during.backlog, after.backlog) == (3, 0)


def test_where_a_step_is() -> None:
    table = hops()

    def phase(seq: int) -> tuple[Phase, int]:
        ((to, answer),) = sent(table.receive(Ask(SESSION, 1, seq), ENTRY, 0.0))
        assert to == ENTRY
        assert isinstance(answer, Progress)
        return answer.phase, answer.have

    assert phase(1) == (Phase.UNSEEN, 0)
    job = compute(table.receive(STEP, A, 0.0))
    table.receive(changed(STEP, seq=2, start=3, n=1), A, 0.0)
    assert [phase(seq) for seq in (1, 2, 3)] == [(Phase.COMPUTING, 0), (Phase.QUEUED, 0), (Phase.UNSEEN, 0)]
    job = next(e for e in table.settle(job, Ran(rows=b"y" * 48), 0.0) if isinstance(e, Compute))
    assert phase(1) == (Phase.SENT, 3)
    table.settle(job, Missing(0), 0.0)
    assert phase(2) == (Phase.NEEDING, 0)


def test_a_node_that_was_only_asked_for_its_cache_says_that_no_step_came() -> None:
    table = hops()
    table.receive(Open(SESSION, 1, STEP.plan.route[0], STEP.plan.digest, "", 8, pack_ids([1, 2, 3])), ENTRY, 0.0)
    assert len(table) == 1
    ((to, answer),) = sent(table.receive(Ask(SESSION, 2, 1), ENTRY, 0.0))
    assert (to, answer.phase) == (ENTRY, Phase.UNSEEN)


def test_sessions_end() -> None:
    table = hops()
    table.receive(STEP, A, 0.0)
    assert table.receive(End(SESSION, 0), ENTRY, 0.0) == []  # an older route's end
    assert table.receive(End(SESSION, 1), A, 0.0) == []  # only the entry may
    assert table.receive(End(SESSION, 1), ENTRY, 0.0) == [Forget(SESSION)]
    assert table.receive(STEP, A, 0.0) == []  # still under way when it ended
    assert len(table) == 0
    compute(table.receive(changed(STEP, attempt=2), A, 0.0))


def test_silent_and_orphaned_sessions_end() -> None:
    table = hops()
    table.receive(STEP, A, 0.0)
    assert table.deadline() == SESSION_IDLE_TIMEOUT_S
    table.entry_gone(ENTRY, 5.0)
    assert table.deadline() == 5.0 + ORPHAN_TIMEOUT_S
    table.receive(Ask(SESSION, 1, 1), ENTRY, 6.0)
    assert table.tick(65.0) == []
    assert table.tick(table.deadline()) == [Forget(SESSION)]


def test_ids_are_rows() -> None:
    assert pack_ids([1, 2]) == b"\x01\0\0\0\x02\0\0\0"


def other(letter: str) -> SessionId:
    return SessionId(letter * 32)


def full_table() -> HopTable:
    """Two places, taken by sessions of `ENTRY`; the second was heard later."""
    table = HopTable(B, max_sessions=2)
    table.held = HeldLayers("d", LayerRange(2, 10), 7)
    table.receive(changed(STEP, session=other("a")), A, 0.0)
    table.receive(changed(STEP, session=other("b")), A, 0.5)
    return table


def test_places_of_silent_entries_go_to_a_request_that_begins_and_no_more_than_it_needs() -> None:
    table = full_table()
    new = changed(STEP, session=other("c"), entry=C)
    ((_, refused),) = sent(table.receive(new, A, ABANDONED_AFTER_S - 0.1))
    assert isinstance(refused, Lost)
    forget, job = table.receive(new, A, 0.5 + ABANDONED_AFTER_S)
    assert forget == Forget(other("a"))
    assert isinstance(job, Compute)
    assert len(table) == 2


def test_an_entry_that_still_asks_keeps_its_place() -> None:
    table = full_table()
    for letter in "ab":
        table.receive(Ask(other(letter), 1, 1), ENTRY, 1.9)
    ((_, refused),) = sent(table.receive(changed(STEP, session=other("c"), entry=C), A, 2.0))
    assert isinstance(refused, Lost)


def test_a_request_that_begins_ends_the_sessions_of_dead_entries() -> None:
    """Their prompts are kept by the engine: perhaps it is the same client with the same prompt."""
    table = hops()
    table.receive(STEP, A, 0.0)
    table.entry_gone(ENTRY, 0.1)
    assert table.receive(changed(STEP, session=other("c"), entry=C), A, 0.2)[0] == Forget(SESSION)


def test_memory_of_abandoned_sessions_goes_to_a_run_that_was_refused() -> None:
    table = hops()
    table.receive(STEP, A, 0.0)
    job = compute(table.receive(changed(STEP, session=other("c"), entry=C), A, 1.0))
    assert table.settle(job, RunFailed(LossReason.FULL), 2.0) == [Forget(SESSION), job]
    ((_, lost),) = sent(table.settle(job, RunFailed(LossReason.FULL), 2.0))
    assert isinstance(lost, Lost)
    assert lost.why is LossReason.FULL


def test_a_long_session_that_seems_abandoned_is_swapped_out_before_it_is_evicted():
    table, full = hops(), RunFailed(LossReason.FULL)
    table.is_swappable = lambda _hop: True
    table.settle(compute(table.receive(STEP, A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    job = compute(table.receive(changed(STEP, session=other("c"), entry=C), A, 1.0))
    assert table.settle(job, full, 2.0) == [SwapOut(SESSION)]
    assert table.swapped_out(SESSION) == [job]
    assert Forget(SESSION) in table.settle(job, full, 2.0)


@pytest.mark.parametrize(("now", "is_evicted"), [(2.0, False), (5.0, True)])
def test_a_session_is_not_abandoned_while_its_migration_is_prepared(now: float, is_evicted: bool) -> None:
    table = hops()
    table.receive(changed(STEP, start=3, n=0, emit=0, rows=b"", remaining_ms=5000), A, 0.0)
    job = compute(table.receive(changed(STEP, session=other("c"), entry=C), A, now))
    assert (Forget(SESSION) in table.settle(job, RunFailed(LossReason.FULL), now)) == is_evicted


def test_a_session_that_ran_on_after_its_swap_is_swapped_out_again() -> None:
    table, full, ran = hops(), RunFailed(LossReason.FULL), Ran(rows=b"y" * 48)
    table.is_swappable = lambda _hop: True
    table.settle(compute(table.receive(changed(STEP, rank=9), A, 0.0)), ran, 0.0)
    first, second = (
        compute(table.receive(changed(STEP, session=other(letter), rank=rank), A, 0.0))
        for letter, rank in (("c", 1), ("d", 2))
    )
    assert table.settle(first, full, 0.0) == [SwapOut(SESSION)]
    assert table.settle(second, full, 0.0) == []
    assert table.swapped_out(SESSION) == [first]
    assert table.settle(first, ran, 0.0)[-1] == second
    assert table.settle(second, full, 0.0) == [SwapOut(SESSION)]
    assert table.swapped_out(SESSION) == [second]
    assert Forget(SESSION) in table.settle(second, full, 0.0)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_prefill_pauses_while_it_is_swapped_out(has_ended: bool) -> None:
    table = hops()
    table.is_swappable = lambda _hop: True
    victim, ran = changed(STEP, rank=9), Ran(rows=b"y" * 48)
    table.settle(compute(table.receive(victim, A, 0.0)), ran, 0.0)
    running = compute(table.receive(changed(victim, seq=victim.seq + 1, start=3), A, 0.0))
    table.receive(changed(victim, seq=victim.seq + 2, start=6), A, 0.0)
    older = compute(table.receive(changed(STEP, session=other("c"), rank=1), A, 0.0))
    assert table.settle(older, RunFailed(LossReason.FULL), 0.0) == [SwapOut(SESSION)]

    assert not any(isinstance(effect, Compute) for effect in table.settle(running, ran, 0.0))
    ((_, progress),) = sent(table.receive(Ask(SESSION, victim.attempt, victim.seq + 2), ENTRY, 0.0))
    assert progress.phase is Phase.QUEUED
    if has_ended:
        table.retire(SESSION, victim.layers)
    retried, *resumed = table.swapped_out(SESSION)
    assert retried == older
    assert [job.run.start for job in resumed] == ([] if has_ended else [6])


def test_steps_of_abandoned_sessions_do_not_hold_up_a_request_that_begins() -> None:
    table = HopTable(B, max_computing=1)
    table.held = HeldLayers("d", LayerRange(2, 10), 7)
    table.settle(compute(table.receive(changed(STEP, session=other("a")), A, 0.0)), Ran(rows=b"y" * 48), 0.0)
    table.receive(changed(STEP, session=other("b")), A, 0.1)
    table.computing = 1
    assert table.receive(changed(STEP, session=other("c"), entry=C), A, 3.0)[0] == Forget(other("b"))
