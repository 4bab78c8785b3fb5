from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from meshd.errors import Busy, NeedRows
from meshd.inference.prefix import Prefix, prompt_prefix
from meshd.inference.worker.kv.ledger import CACHED, IDLE_S, KvLedger, Use
from meshd.inference.worker.kv.prefix_cache import LastRow
from meshd.inference.worker.kv.sessions import GROW_TOKENS, SESSION_TIMEOUT_S, Sessions, WorkerSession
from meshd.vocabulary import LayerRange, SessionId

WHOLE = LayerRange(0, 4)
HALF = LayerRange(0, 2)


@dataclass
class FakeState:
    token_bytes: int
    have: int = 0
    nbytes: int = 0
    reserved: int = 0

    def truncate(self, n: int) -> None:
        self.have = min(self.have, n)
        self.nbytes = self.have * self.token_bytes

    def reserve(self, tokens: int) -> None:
        self.reserved = tokens

    def copy_from(self, source: FakeState, tokens: int) -> None:
        assert source.have >= tokens
        self.have, self.nbytes = tokens, tokens * self.token_bytes

    def bytes_for(self, tokens: int) -> int:
        return tokens * self.token_bytes


def table(budget: int) -> Sessions[FakeState]:
    """One byte per token and layer."""
    return kept_table(budget, 0)


def run(
    sessions: Sessions[FakeState],
    name: str,
    start: int,
    n: int,
    now: float,
    *,
    layers: LayerRange = WHOLE,
    reserve: int = 0,
) -> WorkerSession[FakeState]:
    opened = sessions.open(SessionId(name), layers, start=start, n=n, reserve_tokens=n + reserve, now=now)
    opened.state.have = start + n
    opened.state.nbytes = opened.state.have * len(layers)
    sessions.touch(SessionId(name), layers, now)
    return opened


def test_a_gap_asks_for_rows_and_an_overlap_truncates() -> None:
    sessions = table(4000)
    with pytest.raises(NeedRows) as need:
        run(sessions, "a", 5, 1, 0.0)
    assert need.value.have == 0
    run(sessions, "a", 0, 10, 0.0)
    with pytest.raises(NeedRows) as need:
        run(sessions, "a", 11, 1, 0.0)
    assert need.value.have == 10
    assert run(sessions, "a", 4, 1, 0.0).state.have == 5


def test_reservation_is_granted_with_the_first_run_or_refused() -> None:
    sessions = table(100 * len(WHOLE))
    run(sessions, "a", 0, 10, 0.0, reserve=50)
    assert sessions.ledger.total(Use.SESSION) == 60 * len(WHOLE)
    with pytest.raises(Busy, match="no room"):
        run(sessions, "b", 0, 10, 1.0, reserve=50)
    run(sessions, "b", 0, 10, 1.0, reserve=30)
    assert len(sessions) == 2


def test_growth_comes_in_steps_and_is_refused_as_full() -> None:
    sessions = table((10 + GROW_TOKENS) * len(WHOLE))
    run(sessions, "a", 0, 10, 0.0)
    assert run(sessions, "a", 10, 1, 0.0).tokens == 10 + GROW_TOKENS
    with pytest.raises(Busy, match="full"):
        run(sessions, "a", 11, GROW_TOKENS, 0.0)
    assert run(sessions, "a", 11, GROW_TOKENS - 1, 0.0).state.have == 10 + GROW_TOKENS


def test_a_session_that_starts_over_reserves_only_its_new_prompt() -> None:
    sessions = table(100 * len(WHOLE))
    run(sessions, "a", 0, 9, 0.0)
    run(sessions, "b", 0, 9, 0.0)
    assert sessions.open(SessionId("a"), WHOLE, start=0, n=9, reserve_tokens=12, now=0.0).tokens == 12


def test_only_idle_sessions_are_evicted_longest_idle_first() -> None:
    sessions = table(100 * len(WHOLE))
    run(sessions, "old", 0, 40, 0.0)
    run(sessions, "older", 0, 40, 1.0)
    run(sessions, "old", 39, 1, 2.0)
    with pytest.raises(Busy):
        run(sessions, "new", 0, 50, 1.0 + IDLE_S - 0.1)
    run(sessions, "new", 0, 50, 1.0 + IDLE_S)
    assert sessions.get(SessionId("older"), WHOLE) is None
    assert sessions.get(SessionId("old"), WHOLE) is not None
    assert sessions.evicted == 1


def test_nothing_is_evicted_in_vain() -> None:
    sessions = table(100 * len(WHOLE))
    run(sessions, "idle", 0, 40, 0.0)
    run(sessions, "busy", 0, 40, 20.0)
    with pytest.raises(Busy):
        run(sessions, "new", 0, 90, 20.0)
    assert len(sessions) == 2


def test_silence_ends_a_session() -> None:
    sessions = table(4000)
    run(sessions, "a", 0, 10, 0.0)
    run(sessions, "b", 0, 10, 1.0)
    assert sessions.expire(SESSION_TIMEOUT_S) == ["a"]
    assert sessions.drop(SessionId("b")) is True
    assert sessions.drop(SessionId("b")) is False
    assert sessions.ledger.total(Use.SESSION) == 0


def test_other_layers_replace_the_state() -> None:
    sessions = table(4000)
    run(sessions, "a", 0, 10, 0.0)
    with pytest.raises(NeedRows) as need:
        run(sessions, "a", 10, 1, 0.0, layers=HALF)
    assert need.value.have == 0
    run(sessions, "a", 0, 11, 0.0, layers=HALF)
    assert sessions.get(SessionId("a"), WHOLE) is None
    assert sessions.ledger.total(Use.SESSION) == 11 * len(HALF)


class Budget(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.sessions = table(2000)

    @rule(
        name=st.sampled_from("abcdef"),
        back=st.integers(-2, 5),
        n=st.integers(1, 200),
        reserve=st.integers(0, 200),
        layers=st.sampled_from([WHOLE, HALF]),
        wait=st.floats(0, 15),
    )
    def step(self, *, name: str, back: int, n: int, reserve: int, layers: LayerRange, wait: float) -> None:
        self.now += wait
        found = self.sessions.get(SessionId(name), layers)
        start = max(0, (found.state.have if found else 0) - back)
        recent = {
            other
            for other in "abcdef"
            for kept in (self.sessions.get(SessionId(other), WHOLE), self.sessions.get(SessionId(other), HALF))
            if kept and other != name and self.now < kept.account.used_at + IDLE_S
        }
        try:
            opened = run(self.sessions, name, start, n, self.now, layers=layers, reserve=reserve)
        except NeedRows as need:
            assert start > need.have  # noqa: PT017  # any outcome is allowed here, each with its own rule
        except Busy:
            pass
        else:
            assert opened.tokens >= start + n
        for other in recent:
            assert self.sessions.get(SessionId(other), WHOLE) or self.sessions.get(SessionId(other), HALF)

    @rule(name=st.sampled_from("abcdef"))
    def drop(self, name: str) -> None:
        self.sessions.drop(SessionId(name))

    @rule()
    def expire(self) -> None:
        self.sessions.expire(self.now)

    @invariant()
    def within_budget(self) -> None:
        assert 0 <= self.sessions.ledger.total(Use.SESSION) <= self.sessions.ledger.budget_bytes
        charged = sum(
            kept.account.size_bytes
            for name in "abcdef"
            for kept in (self.sessions.get(SessionId(name), WHOLE), self.sessions.get(SessionId(name), HALF))
            if kept
        )
        assert charged == self.sessions.ledger.total(Use.SESSION)


TestBudget = Budget.TestCase
TestBudget.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def kept_table(budget: int, prefix_budget: int) -> Sessions[FakeState]:
    return Sessions(KvLedger(budget, cache_limit=prefix_budget), new=lambda layers: FakeState(len(layers)), ttl_s=100.0)


def prompt_of(blocks: int) -> Prefix:
    return prompt_prefix(("d",), bytes(4 * 32 * blocks))


def begin(sessions: Sessions[FakeState], name: str, blocks: int, now: float) -> int:
    chain = prompt_of(blocks)
    return sessions.begin(SessionId(name), WHOLE, chain, most=32 * blocks - 1, tokens=32 * blocks, now=now).have


def test_an_ended_sessions_prompt_is_what_a_later_one_begins_with() -> None:
    sessions = kept_table(4000, 2000)
    assert begin(sessions, "a", 2, 0.0) == 0
    run(sessions, "a", 0, 70, 0.0)
    assert sessions.drop(SessionId("a"))
    assert sessions.ledger.total(Use.SESSION) == 0
    assert sessions.ledger.total(*CACHED) == 64 * 4
    assert begin(sessions, "same", 2, 1.0) == 63, "the last row is computed: it draws the first token"
    assert sessions.drop(SessionId("same"))
    assert begin(sessions, "b", 3, 1.0) == 64
    assert begin(sessions, "b", 3, 1.0) == 0, "a session that runs is left alone"
    found = sessions.get(SessionId("b"), WHOLE)
    assert found is not None
    assert found.state.have == 64
    run(sessions, "b", 64, 32, 1.0)
    sessions.drop(SessionId("b"))
    assert len(sessions.prefixes) == 1, "the longer prompt is kept in the shorter one's place"


def test_of_a_prompt_that_was_not_finished_the_whole_blocks_are_kept() -> None:
    sessions = kept_table(4000, 2000)
    begin(sessions, "a", 3, 0.0)
    run(sessions, "a", 0, 70, 0.0)
    sessions.remember(SessionId("a"), WHOLE, 69, last_row)
    sessions.drop(SessionId("a"))
    assert sessions.ledger.total(*CACHED) == 64 * 4
    assert begin(sessions, "again", 3, 1.0) == 64
    assert sessions.recall(SessionId("again"), WHOLE, 63) is None


def test_of_a_prompt_that_is_too_long_to_keep_the_beginning_is_kept() -> None:
    sessions = kept_table(4000, 300)
    begin(sessions, "a", 4, 0.0)
    run(sessions, "a", 0, 128, 0.0)
    sessions.drop(SessionId("a"))
    assert begin(sessions, "again", 4, 1.0) == 64


def test_what_was_never_computed_is_not_kept() -> None:
    sessions = kept_table(4000, 2000)
    begin(sessions, "a", 3, 0.0)
    run(sessions, "a", 0, 31, 0.0)
    sessions.drop(SessionId("a"))
    begin(sessions, "evicted", 2, 0.0)
    run(sessions, "evicted", 0, 70, 0.0)
    sessions.expire(SESSION_TIMEOUT_S)
    assert len(sessions) == len(sessions.prefixes) == 0


def test_what_is_kept_goes_before_any_session_and_before_a_refusal() -> None:
    sessions = kept_table(1000, 1000)
    begin(sessions, "a", 4, 0.0)
    run(sessions, "a", 0, 128, 0.0)
    sessions.drop(SessionId("a"))
    assert sessions.ledger.total(*CACHED) == 512
    run(sessions, "idle", 0, 100, 0.0)
    assert sessions.ledger.total(*CACHED) == 512
    run(sessions, "b", 0, 100, IDLE_S + 1.0)
    assert (sessions.ledger.total(*CACHED), len(sessions), sessions.evicted) == (32 * 4, 2, 0)


def test_no_room_for_a_copy_is_a_cold_start() -> None:
    sessions = kept_table(1000, 1000)
    begin(sessions, "a", 4, 0.0)
    run(sessions, "a", 0, 128, 0.0)
    sessions.drop(SessionId("a"))
    run(sessions, "big", 0, 120, 0.0)
    assert begin(sessions, "b", 5, 0.0) == 0
    assert sessions.ledger.total(*CACHED) == 512, "nothing is evicted in vain"
    assert sessions.get(SessionId("b"), WHOLE) is None


def last_row(size_bytes: int = 20) -> LastRow:
    return LastRow("in", "out", drawn=True, nbytes=size_bytes)


def test_what_came_out_of_a_prompts_last_position_is_kept_with_it_and_counted() -> None:
    sessions, a, again = kept_table(4000, 2000), SessionId("a"), SessionId("again")
    begin(sessions, "a", 2, 0.0)
    run(sessions, "a", 0, 70, 0.0)
    sessions.remember(a, WHOLE, 40, last_row)
    assert sessions.recall(a, WHOLE, 40) is None, "the prompt does not end there"
    sessions.remember(a, WHOLE, 63, last_row)
    assert sessions.recall(a, WHOLE, 63) == last_row()
    assert sessions.recall(a, HALF, 63) is None
    sessions.drop(a)
    assert sessions.ledger.total(*CACHED) == 64 * 4 + 20
    assert begin(sessions, "again", 2, 1.0) == 63
    assert sessions.recall(again, WHOLE, 63) == last_row()
    assert sessions.recall(again, WHOLE, 62) is None
    sessions.open(again, WHOLE, start=60, n=1, reserve_tokens=64, now=1.0)
    assert sessions.recall(again, WHOLE, 63) is None, "it is to be computed again"
    begin(sessions, "longer", 3, 1.0)
    run(sessions, "longer", 64, 32, 1.0)
    assert sessions.recall(SessionId("longer"), WHOLE, 95) is None


def test_nothing_is_remembered_where_nothing_is_kept() -> None:
    sessions = kept_table(4000, 0)
    begin(sessions, "a", 2, 0.0)
    run(sessions, "a", 0, 64, 0.0)
    sessions.remember(SessionId("a"), WHOLE, 63, lambda: pytest.fail("nobody needs it"))
    assert sessions.recall(SessionId("a"), WHOLE, 63) is None


def test_a_node_can_be_two_hops_of_one_session() -> None:
    sessions, a, back = kept_table(4000, 0), SessionId("a"), LayerRange(2, 4)
    opened = [sessions.open(a, layers, start=0, n=1, reserve_tokens=8, now=0.0) for layers in (HALF, back)]
    assert [sessions.get(a, layers) for layers in (HALF, back)] == opened
    assert sessions.drop(a)
    assert sessions.ledger.total(Use.SESSION) == 0


def cached_table(tokens: int) -> Sessions[FakeState]:
    budget = tokens * len(WHOLE)
    return kept_table(budget, budget)


def test_a_session_grows_into_the_last_tokens_of_the_budget() -> None:
    sessions = table(300 * len(WHOLE))
    run(sessions, "a", 0, 290, 0.0)
    assert run(sessions, "a", 290, 1, 0.0).tokens == 300


def test_a_conversation_that_fills_the_memory_is_cached_and_reused_without_a_second_copy() -> None:
    sessions, chain = cached_table(100), prompt_prefix(("m",), bytes(4 * 96))
    sessions.begin(SessionId("a"), WHOLE, chain, most=95, tokens=96, now=0.0)
    state = run(sessions, "a", 0, 96, 0.0).state
    sessions.drop(SessionId("a"))
    assert sessions.begin(SessionId("b"), WHOLE, chain, most=95, tokens=100, now=1.0).have == 95
    assert sessions.get(SessionId("b"), WHOLE).state is state
    assert sessions.ledger.free_bytes == 0


def test_a_smaller_budget_or_dearer_states_evict_the_cache_and_no_session() -> None:
    for shrink in (True, False):
        sessions = cached_table(100)
        sessions.begin(SessionId("a"), WHOLE, prompt_prefix(("m",), bytes(4 * 32)), most=31, tokens=32, now=0.0)
        run(sessions, "a", 0, 32, 0.0)
        sessions.drop(SessionId("a"))
        running = run(sessions, "b", 0, 40, 0.0)
        assert len(sessions.prefixes) == 1
        if shrink:
            sessions.ledger.budget_bytes = 50 * len(WHOLE)
        else:
            running.state.token_bytes *= 2
            sessions.measure()
        sessions.ledger.settle()
        assert (len(sessions.prefixes), len(sessions)) == (0, 1)
