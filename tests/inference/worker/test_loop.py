"""The computing loop over a stage that counts: its batches, its errors, its answers."""

from __future__ import annotations

import struct
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import (
    BadFrame,
    BadTensor,
    Busy,
    ContextLengthExceeded,
    EngineFailed,
    NeedRows,
    PeerError,
    RangeNotHeld,
)
from meshd.inference.engine import Constraint, Export, Opening, Ran, Run, Sampling
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Withdrawn
from meshd.inference.worker.kv.sessions import SESSION_TIMEOUT_S
from meshd.inference.worker.rows import residual_untrusted
from meshd.links.interface import Message
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import LayerRange, SessionId
from tests.inference.worker.counting_stage import (
    FRONT,
    POISON,
    VOCAB,
    WHOLE,
    Bench,
    CountingStage,
    ExportingStage,
)

BACK = LayerRange(2, 4)


def floats(*rows: tuple[float, float]) -> bytes:
    return b"".join(struct.pack("<2f", *row) for row in rows)


def test_what_waits_runs_together_and_rows_come_back_to_whom_they_belong() -> None:
    bench = Bench()
    a, b = bench.run("a", 0, [5, 6], emit=2), bench.run("b", 0, [9])
    bench.turns()
    assert bench.stage.batches == [[2, 1]]
    assert bench.ran(a).rows == floats((5, 0), (6, 1))
    assert bench.ran(b).rows == floats((9, 0))
    assert bench.ran(b).batch == 2


def test_a_prompt_beside_somebody_who_decodes_takes_small_chunks() -> None:
    bench = Bench(prefill_rows=128)
    bench.stage.clock, bench.stage.ms_per_row = bench, 1.0
    bench.run("first", 0, [1] * 160)
    bench.turns(2)
    assert bench.stage.batches == [[128], [32]], "nobody decodes yet"
    bench.run("decoder", 0, [5])
    bench.turns()
    bench.run("second", 0, [1] * 288, prompt_len=288)
    for position in range(1, 6):
        bench.run("decoder", position, [5], prompt_len=1)
        bench.turns(position % 2 + 1)  # sometimes its next step is not here yet
    chunks = [max(batch) for batch in bench.stage.batches[3:]]
    assert set(chunks) == {32}
    bench.now += 1.0  # the decoder has gone
    bench.turns()
    assert bench.stage.batches[-1] == [288 - 32 * len(chunks)]


def test_a_long_run_is_computed_in_chunks_and_answered_once() -> None:
    bench = Bench(prefill_rows=32)
    ids = [i % 12 for i in range(100)]
    stream = bench.run("a", 0, ids, emit=60)
    bench.turns()
    decode = bench.run("b", 0, [7])
    bench.turns(3)
    assert bench.stage.batches == [[32], [1, 32], [32], [4]]
    assert bench.ran(stream).rows == floats(*[(ids[p], p) for p in range(40, 100)])
    assert bench.ran(decode).rows == floats((7, 0))


def test_tokens_are_drawn_at_the_models_end() -> None:
    bench = Bench()
    window = bench.run("a", 0, [5, 6, 7], layers=WHOLE, emit=2, sampling=Sampling(logprobs=1))
    bench.turns()
    choices = bench.ran(window).choices
    assert [(c.position, c.token) for c in choices] == [(2, 7), (3, 8)]
    plain = bench.run("a", 3, [8], layers=WHOLE)
    early = bench.run("b", 0, [8], sampling=Sampling())
    bench.turns()
    assert bench.ran(plain).rows == floats((8, 3)), "nothing to draw: the residual, as a probe wants it"
    assert isinstance(bench.error(early), BadTensor)


@pytest.mark.parametrize("constraint", [None, Constraint(bias=((7, 100.0),))])
def test_a_suppressed_token_is_never_drawn(tmp_path, constraint) -> None:
    (tmp_path / "generation_config.json").write_text('{"suppress_tokens": [7, 9999]}')
    bench = Bench(str(tmp_path))
    window = bench.run("a", 0, [6, 7], layers=WHOLE, emit=2, sampling=Sampling(logprobs=2), constraint=constraint)
    bench.turns()
    assert [choice.token for choice in bench.ran(window).choices] == [0, 8]


def test_draws_of_a_chunked_window_see_each_other() -> None:
    bench = Bench(prefill_rows=32)
    sampling = Sampling(presence_penalty=10.0)
    stream = bench.run("a", 0, [4] * 40, layers=WHOLE, emit=40, sampling=sampling)
    bench.turns(2)
    tokens = [c.token for c in bench.ran(stream).choices]
    assert tokens[0] == 5
    assert len(set(tokens)) == 40


PROMPT = [i % 12 for i in range(70)]


def asked_again(bench: Bench, session: str, row: bytes, **more: Any) -> Ran:
    """Open a session with `PROMPT`, all of which is kept, and run its last position alone."""
    opened = bench.ask(opening_of(session, more["layers"]).message())
    bench.turns()
    reply = bench.desk.replies[opened]
    assert reply is not None
    assert messages.Positions.read_untrusted(reply).have == 69
    stream = bench.run(session, 69, PROMPT[69:], rows=row, prompt_len=70, **more)
    bench.turns()
    return bench.ran(stream)


def opening_of(session: str, layers: LayerRange) -> Opening:
    return Opening(SessionId(session), layers, "somebody", struct.pack("<70i", *PROMPT), 70)


@pytest.mark.parametrize("layers", [BACK, FRONT])
def test_a_prompts_last_row_is_computed_once_for_all_who_ask_the_same(layers: LayerRange) -> None:
    bench = Bench(prefix_bytes=50_000)
    rows = [struct.pack("<2f", i, 7) if layers == BACK else struct.pack("<i", i) for i in PROMPT]
    bench.ask(opening_of("first", layers).message())
    first = bench.run("first", 0, PROMPT, layers=layers, emit=70, rows=b"".join(rows))
    bench.turns()
    end = bench.ran(first).rows[-8:]
    bench.ask(messages.DropSession("first").message())
    bench.turns()
    computed = len(bench.stage.batches)
    again = asked_again(bench, "again", rows[69], layers=layers)
    assert (again.rows, again.compute_ms, len(bench.stage.batches)) == (end, 0.0, computed)
    goes_on = bench.run("again", 70, [5], layers=layers, rows=rows[5], prompt_len=70)
    bench.turns()
    assert bench.ran(goes_on).rows == floats((5, 70)), "and what follows goes on from there"
    other = asked_again(bench, "other", rows[3], layers=layers)  # the stage before computes in another way now
    assert (other.rows, len(bench.stage.batches)) == (floats((3, 69)), computed + 2)


def test_a_stage_that_splits_no_block_gets_whole_ones_and_keeps_whole_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CountingStage, "block_rows", 64)
    monkeypatch.setattr(CountingStage, "splits_blocks", False)
    ids = struct.pack("<128i", *[1] * 128)
    for length, have, batches in ((70, 64, [[70], [70]]), (128, 64, [[64], [64]]), (64, 0, [[64], [64]])):
        bench = Bench(prefix_bytes=50_000, prefill_rows=100)
        for session in ("first", "again"):
            opened = bench.ask(Opening(SessionId(session), FRONT, "somebody", ids[: 4 * length], length).message())
            bench.run(session, 0, [1] * length, layers=FRONT)
            bench.turns(2)
            bench.ask(messages.DropSession(session).message())
            bench.turns()
        reply = bench.desk.replies[opened]
        assert reply is not None
        assert messages.Positions.read_untrusted(reply).have == have
        assert bench.stage.batches[:2] == batches


@pytest.mark.parametrize(
    ("row_exact", "layers", "tenant", "same", "have"),
    [
        (True, WHOLE, "somebody", 58, 58),
        (True, WHOLE, "somebody", 15, 0),
        (True, WHOLE, "another", 58, 0),
        (True, FRONT, "somebody", 58, 32),
        (False, WHOLE, "somebody", 58, 32),
    ],
)
def test_a_whole_exact_replica_reuses_a_part_of_a_block(row_exact, layers, tenant, same, have):
    bench = Bench(prefix_bytes=50_000, row_exact=row_exact)
    bench.ask(opening_of("first", layers).message())
    bench.run("first", 0, PROMPT, layers=layers)
    bench.turns()
    bench.ask(messages.DropSession("first").message())
    ids = struct.pack("<70i", *PROMPT[:same], *(each + 1 for each in PROMPT[same:]))
    opened = bench.ask(Opening(SessionId("second"), layers, tenant, ids, 70).message())
    bench.turns()
    assert messages.Positions.read_untrusted(bench.desk.replies[opened]).have == have


def test_what_is_drawn_of_a_known_last_row_is_each_requests_own() -> None:
    bench = Bench(prefix_bytes=50_000)
    row = struct.pack("<i", PROMPT[69])
    bench.ask(opening_of("first", WHOLE).message())
    bench.run("first", 0, PROMPT, layers=WHOLE, sampling=Sampling())
    bench.turns()
    bench.ask(messages.DropSession("first").message())
    bench.turns()
    computed = len(bench.stage.batches)
    drawn = [
        asked_again(bench, f"again {seed}", row, layers=WHOLE, sampling=Sampling(temperature=5.0, seed=seed)).choices
        for seed in range(10)
    ]
    assert len(bench.stage.batches) == computed
    assert {choice.position for choices in drawn for choice in choices} == {70}
    assert len({choice.token for choices in drawn for choice in choices}) > 5
    residual = asked_again(bench, "probe", row, layers=WHOLE)
    assert residual.rows == floats((PROMPT[69], 69)), "logits are no residual"


def test_one_bad_run_does_not_hurt_its_batch() -> None:
    bench = Bench()
    good, bad, also_good = bench.run("a", 0, [1]), bench.run("b", 0, [POISON]), bench.run("c", 0, [2])
    bench.turns()
    assert bench.ran(good).rows == floats((1, 0))
    assert bench.ran(also_good).rows == floats((2, 0))
    error = bench.error(bad)
    assert isinstance(error, EngineFailed)
    assert "poisoned" in error.message
    retried = bench.run("b", 0, [3])
    bench.turns()
    assert bench.ran(retried).rows == floats((3, 0))


def test_a_batch_that_lacks_memory_runs_one_by_one_without_a_traceback(monkeypatch, capsys) -> None:
    bench = Bench()
    step = bench.stage.step
    sizes = []

    def only_alone(layers, items, **options):
        sizes.append(len(items))
        if len(items) > 1:
            raise Busy("full")
        return step(layers, items, **options)

    monkeypatch.setattr(bench.stage, "step", only_alone)
    runs = bench.run("a", 0, [1]), bench.run("b", 0, [2])
    bench.turns()
    assert [bench.ran(run).rows for run in runs] == [floats((1, 0)), floats((2, 0))]
    assert (sizes, capsys.readouterr().err) == ([2, 1, 1], "")


def test_outcomes_that_are_errors() -> None:
    bench = Bench(context=200)
    gap = bench.run("a", 5, [1])
    foreign = bench.run("b", 0, [1], layers=LayerRange(0, 9))
    short = bench.run("c", 0, [1], rows=b"xyz")
    unknown = bench.run("d", 0, [VOCAB])
    negative = bench.run("e", 0, [-1])
    infinite = bench.run("f", 0, [1], layers=BACK, rows=floats((float("inf"), 0)))
    far = bench.run("g", 200, [1])
    big = bench.run("h", 0, [1], reserve_tokens=5000)
    odd = bench.ask(Message("dance"))
    torn = bench.ask(Message(Run.KIND, {}))
    fine = bench.run("i", 0, [1])
    bench.turns()
    error = bench.error(gap)
    assert isinstance(error, NeedRows)
    assert error.have == 0
    wrong = bench.error(foreign)
    assert isinstance(wrong, RangeNotHeld)
    assert wrong.held == WHOLE
    for stream in (short, unknown, negative, infinite):
        assert isinstance(bench.error(stream), BadTensor)
    assert isinstance(bench.error(far), ContextLengthExceeded)
    assert isinstance(bench.error(big), Busy)
    assert isinstance(bench.error(odd), PeerError)
    assert isinstance(bench.error(torn), BadFrame)
    assert bench.ran(fine).rows == floats((1, 0))


def test_a_device_that_becomes_slow_takes_smaller_chunks() -> None:
    bench = Bench()
    bench.stage.clock = bench
    bench.stage.ms_per_row = 10.0
    bench.run("a", 0, [1] * 600)
    bench.turns(12)
    chunks = [n for batch in bench.stage.batches for n in batch]
    assert chunks[0] == 128
    assert chunks[-2] == 32
    assert sum(chunks) <= 600


def test_waiting_is_told_apart_from_computing() -> None:
    bench = Bench()
    stream = bench.run("a", 0, [1])
    bench.now = 0.25
    bench.turns()
    assert (bench.ran(stream).queue_ms, bench.ran(stream).compute_ms) == (250.0, 0.0)


def test_a_full_queue_is_busy() -> None:
    bench = Bench(max_queue=2)
    streams = [bench.run(name, 0, [1]) for name in "abc"]
    bench.turns()
    assert isinstance(bench.error(streams[2]), Busy)
    assert len(bench.desk.replies) == 2


def test_a_run_of_no_rows_asks_what_is_there() -> None:
    bench = Bench()
    bench.run("a", 0, [1, 2, 3])
    known = bench.run("a", 3, [], emit=0, prompt_len=3)
    unknown = bench.run("b", 3, [], emit=0, prompt_len=3)
    bench.turns(2)
    assert bench.ran(known) == Ran(queue_ms=0.0)
    assert isinstance(bench.error(unknown), NeedRows)


def test_boundary_rows_drop_and_withdrawal() -> None:
    bench = Bench()
    bench.run("a", 0, [1, 2, 3])
    bench.turns()
    sent = bench.ask(messages.ReadBoundary("a", FRONT, 1, 2).message())
    ahead = bench.ask(messages.ReadBoundary("a", FRONT, 1, 3).message())
    other = bench.ask(messages.ReadBoundary("a", WHOLE, 1, 2).message())
    bench.turns()
    reply = bench.desk.replies[sent]
    assert reply is not None
    assert reply.body == floats((2, 1), (3, 2))
    error = bench.error(ahead)
    assert isinstance(error, NeedRows)
    assert error.have == 3
    assert isinstance(bench.error(other), NeedRows)
    late = bench.run("a", 3, [4])
    dropped = bench.ask(messages.DropSession("a").message())
    left = bench.run("b", 0, [5])
    bench.desk.inbox.append(Withdrawn(left))
    bench.turns(2)
    assert dropped in bench.desk.replies
    assert isinstance(bench.error(late), NeedRows)
    assert left not in bench.desk.replies | bench.desk.errors
    assert bench.vitals.kv_used == 0


def test_stateless_calls() -> None:
    bench = Bench()
    forward = bench.ask(messages.Forward(FRONT, 2, struct.pack("<2i", 1, 2)).message())
    logits = bench.ask(messages.LmHead(1, floats((3, 0))).message())
    wrong = bench.ask(messages.LmHead(2, floats((3, 0))).message())
    bench.turns(3)
    answer = bench.desk.replies[forward]
    assert answer is not None
    assert answer.body == floats((1, 1), (1, 1))
    head = bench.desk.replies[logits]
    assert head is not None
    assert len(head.body) == 4 * VOCAB
    assert isinstance(bench.error(wrong), BadTensor)


def test_silent_sessions_end_and_vitals_tell() -> None:
    bench = Bench()
    bench.run("a", 0, [1, 2, 3], prompt_len=1)
    bench.turns()
    assert (bench.vitals.sessions, bench.vitals.runs, bench.vitals.rows) == (1, 1, 3)
    assert bench.vitals.tokens_per_s > 0
    assert bench.vitals.snapshot().kv_used_bytes == 300
    tick = bench.vitals.tick
    bench.now = SESSION_TIMEOUT_S
    bench.turns()
    assert bench.vitals.sessions == 0
    assert bench.vitals.tokens_per_s == 0
    assert bench.vitals.tick == tick + 1


def test_a_session_whose_step_waits_behind_slow_ones_stays() -> None:
    bench = Bench(max_batch=2)
    for session in "abc":
        bench.run(session, 0, [5, 6])
        bench.turns()
    bench.stage.clock, bench.stage.ms_per_row = bench, SESSION_TIMEOUT_S * 1e3
    streams = [bench.run(session, 2, [7], prompt_len=2) for session in "abc"]
    bench.turns(2)
    assert [bench.ran(stream).rows for stream in streams] == [floats((7, 2))] * 3


def ask_step(bench, session, start, ids, **more):
    how = {"layers": WHOLE, "emit": len(ids), "prompt_len": 1, "reserve_tokens": 6, "sampling": Sampling()}
    return bench.run(session, start, ids, **how | more)


def decoded(bench, session, start, ids, *, entry_is_quick=False):
    """The tokens that a step over the whole model draws, or the positions that the session has instead."""
    stream = ask_step(bench, session, start, ids)
    bench.turns()
    if bench.loop.busy and not entry_is_quick:
        bench.turns()
    if stream in bench.desk.errors:
        return bench.error(stream).have
    return [choice.token for choice in bench.ran(stream).choices]


def test_a_lone_session_is_computed_one_step_ahead_and_no_step_twice():
    bench = Bench()
    bench.stage.runs_ahead = True
    for position in range(5):
        assert decoded(bench, "a", position, [position]) == [position + 1]
        assert len(bench.stage.batches) == min(position + 2, 5)


@pytest.mark.parametrize(("goes_on", "charged_ms"), [(True, 30), (False, 20)])
def test_a_window_pays_for_a_discarded_step_only_if_later_ones_will_too(goes_on, charged_ms):
    bench = Bench()
    bench.stage.runs_ahead = True
    bench.stage.clock = bench
    bench.stage.ms_per_row = 10.0
    decoded(bench, "a", 0, [0])
    bench.may_run_ahead = goes_on
    window = bench.desk.next_stream
    assert decoded(bench, "a", 1, [1, 2]) == [2, 3]
    assert bench.ran(window).compute_ms == pytest.approx(charged_ms)


def test_a_batch_runs_ahead_together_and_goes_on_when_one_session_ends():
    bench = Bench()
    bench.stage.runs_ahead = True
    for session in "abc":
        ask_step(bench, session, 0, [0])
    bench.turns(2)
    bench.ask(messages.DropSession("c").message())
    streams = [ask_step(bench, session, 1, [1]) for session in "ab"]
    bench.turns()
    assert [(ran.choices[0].token, ran.batch) for ran in map(bench.ran, streams)] == [(2, 3)] * 2
    assert bench.stage.batches == [[1, 1, 1], [1, 1, 1], [1, 1]]


def test_nobody_runs_ahead_of_a_session_that_guesses():
    bench = Bench()
    for session in "ab":
        decoded(bench, session, 0, [0])
    bench.stage.runs_ahead = True
    ask_step(bench, "a", 1, [1, 2], guessed=1)
    ask_step(bench, "b", 1, [1])
    bench.turns(2)
    assert bench.stage.batches[2:] == [[2, 1]]


def test_a_daemon_that_disconnects_during_an_adjustment_ends_the_loop(monkeypatch):
    bench = Bench()
    bench.ask(messages.SetCeiling(Ceiling(0, 0)).message())
    monkeypatch.setattr(bench.loop, "_report", Mock(side_effect=EOFError))
    with pytest.raises(EOFError):
        bench.turns()
    assert not bench.desk.errors


@pytest.mark.parametrize(("cache_bytes", "trims"), [(10**9, 0), (0, 1)])
def test_a_worker_above_its_ceiling_returns_its_free_heap(monkeypatch, cache_bytes, trims):
    bench = Bench()
    bench.run("a", 0, [1] * 20)
    bench.turns()
    monkeypatch.setattr("meshd.system.trim_heap", trim_heap := Mock())
    bench.ask(messages.SetCeiling(Ceiling(cache_bytes, 10**9)).message())
    bench.turns()
    assert trim_heap.call_count == trims


@pytest.mark.parametrize(
    ("cache_bytes", "standing", "due"),
    [(0, True, [False, False, True]), (-1, True, [False, True, True]), (-1, False, [False] * 3)],
)
def test_an_idle_spare_sleeps_sooner_on_a_machine_that_is_short_of_memory(cache_bytes, standing, due):
    bench = Bench()
    bench.ask(messages.SetCeiling(Ceiling(cache_bytes, 0)).message())
    bench.ask(messages.StandBy(standing).message())
    bench.turns()
    seen = []
    for seconds in (0.0, 0.5, 3.0):
        bench.now += seconds
        seen.append(bench.loop.is_sleep_due())
    assert seen == due


def test_a_step_that_fails_ahead_fails_only_the_run_that_asks_for_it():
    bench = Bench()
    bench.stage.runs_ahead = True
    ask_step(bench, "a", 0, [POISON - 1])
    ask_step(bench, "b", 0, [0])
    bench.turns(2)
    poisoned = ask_step(bench, "a", 1, [POISON])
    assert decoded(bench, "b", 1, [1]) == [2]
    assert list(bench.desk.errors) == [poisoned]


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from("aaab"), st.integers(0, 3), st.lists(st.integers(0, 3), max_size=2))),
    st.booleans(),
)
def test_running_ahead_changes_no_answer(steps, entry_is_quick):
    """Other tokens, drafts, steps that come again or too early, company, ends."""
    plain, ahead = Bench(), Bench()
    ahead.stage.runs_ahead = True
    for session, start, ids in [("a", 0, [0]), *steps]:
        if ids:
            tokens = decoded(ahead, session, start, ids, entry_is_quick=entry_is_quick)
            assert tokens == decoded(plain, session, start, ids)
        else:
            for bench in (plain, ahead):
                bench.ask(messages.DropSession(session).message())


def test_infinite_half_precision_rows_are_refused() -> None:
    with pytest.raises(BadTensor):
        residual_untrusted(struct.pack("<2e", 1.0, float("inf")), 1, 2, "fp16")


@pytest.mark.parametrize("from_disk", [True, False])
def test_only_a_copy_overtakes_a_pass_and_only_one_from_the_disk(from_disk) -> None:
    bench = Bench(stage=ExportingStage(), from_disk=from_disk)
    bench.run("a", 0, [1] * 20)
    bench.turns()
    step = bench.run("a", 20, [1], prompt_len=20)
    piece = bench.ask(Export(SessionId("a"), FRONT, FRONT, 0, 20, 10).message())
    bench.loop.export_within_pass()
    assert (piece in bench.desk.replies) == from_disk
    assert bench.desk.inbox[0].number == step
    bench.loop.receive(bench.desk.take(0.0))
    assert not bench.desk.errors
    assert bench.loop.wait_s() == 0


def test_a_ceiling_that_arrives_during_a_slow_call_is_not_replaced_by_an_older_one():
    class MovingStage(CountingStage):
        between_reads = between_moves = should_abort = staticmethod(lambda: None)
        trim_weights = Mock()

        def resize_kv(self, _kv_bytes):
            bench.ask(messages.SetCeiling(newer).message())
            self.between_moves()

    older, newer = Ceiling(9000, 9000), Ceiling(5000, 5000)
    bench = Bench(stage=MovingStage())
    bench.ask(messages.ResizeKv(50_000).message())
    bench.ask(messages.SetCeiling(older).message())
    bench.turns()
    assert not bench.desk.errors
    assert bench.loop.memory.ceiling == newer


def test_a_pass_from_the_disk_frees_its_cached_weights_for_a_new_ceiling() -> None:
    class StreamingStage(CountingStage):
        between_reads = between_moves = should_abort = staticmethod(lambda: None)
        trim_weights = Mock()

        def step(self, *arguments, **options):
            call = bench.ask(messages.SetCeiling(Ceiling(5000, 1000)).message())
            self.between_reads()
            assert call in bench.desk.replies
            return super().step(*arguments, **options)

    bench = Bench(stage=StreamingStage(), from_disk=True)
    first = bench.run("a", 0, [1] * 20)
    bench.turns()
    assert bench.ran(first)
    (size_bytes,) = bench.stage.trim_weights.call_args.args
    assert 5000 - 100 * 20 <= size_bytes <= 5000
    second = bench.run("b", 0, [1] * 20)
    bench.turns()
    assert isinstance(bench.desk.errors[second], Busy)
