"""The ledger's sums and its order of eviction, under the real session table, prefix cache and store of copies."""

from contextlib import suppress
from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from meshd.errors import Busy, NeedRows
from meshd.inference.engine import BeginCopy, StorePiece
from meshd.inference.prefix import Prefix, prompt_prefix
from meshd.inference.schedule import Schedule
from meshd.inference.worker.kv.ledger import CACHED, COPIES, IDLE_S, LIVE_CHAT_TTL_S, LIVE_CHATS, Account, KvLedger, Use
from meshd.planning.live_memory import Ceiling
from tests.chain.replication.faults import sealed
from tests.inference.worker.nodes import ANSWER, BUDGET, LAYER, TEXTS, Node, Plain, Pool, Recurrent, Sharing


def reused_share(node, chats, share, *, after_turn=lambda _tokens: None):
    """Of the tokens that are the same, in the rounds after the second."""
    last = int(share * BUDGET / chats) - ANSWER
    same = reused = 0
    for turn in range(14):
        tokens = last - (13 - turn) * (ANSWER + 1)
        for chat in range(chats):
            have = node.turn(chat, tokens).have
            after_turn(tokens)
            same += (tokens - 1) * (turn > 1)
            reused += have * (turn > 1)
    return reused / same


@pytest.mark.parametrize("state", [Plain, Sharing, Recurrent])
@pytest.mark.parametrize("chats", [2, 3, 4, 12])
def test_chats_that_fit_stay(state, chats):
    assert reused_share(Node(state), chats, 0.85) == 1.0


@pytest.mark.parametrize(("state", "part"), [(Plain, 0.97), (Sharing, 0.97), (Recurrent, 0.85)])
@pytest.mark.parametrize("chats", [2, 3, 4, 12])
def test_of_chats_that_do_not_fit_as_much_stays_as_the_memory_allows(state, part, chats):
    chat = 1.5 / chats
    assert reused_share(Node(state), chats, 1.5) >= part * (1 - chat) / (1.5 - chat)


def test_chats_that_have_ended_go_before_those_that_take_turns():
    node = Node()
    for chat in range(10, 20):
        node.turn(chat, BUDGET // 11)
    assert reused_share(node, 3, 0.85) == 1.0


def one_off(node, ids, answers=()):
    node.now += 1.0
    prompt = prompt_prefix((), ids, answers=answers)
    whole = Prefix((), ids + Random(ids).randbytes(4 * ANSWER), prompt.schedule)
    node.sessions.begin("once", LAYER, prompt, most=prompt.tokens - 1, tokens=prompt.tokens, now=node.now)
    found = node.sessions.open("once", LAYER, start=0, n=whole.tokens, reserve_tokens=0, now=node.now)
    found.state.have = whole.tokens
    node.sessions.drop("once", {LAYER: whole})


@pytest.mark.parametrize("quoted", [slice(120, None), slice(120, -4 * (ANSWER + 5)), slice(-4 * ANSWER, None)])
@pytest.mark.parametrize("chats", [1, 3])
@pytest.mark.parametrize("abandoned_share", [0.1, 0.9])
def test_side_requests_are_evicted_before_the_chats_that_they_quote(quoted, chats, abandoned_share):
    node = Node()
    reused_share(node, 3, abandoned_share)
    dice = Random("instructions")
    for tokens in range(4000, 4300, 100):
        for chat in range(10, 10 + chats):
            assert node.turn(chat, tokens).have == (0 if tokens == 4000 else tokens - 100 + ANSWER)
            quote = TEXTS[chat][: 4 * (tokens + ANSWER)][quoted]
            for _task in ("title", "tags", "follow-ups"):
                one_off(node, dice.randbytes(4 * 6000 - len(quote)) + quote + dice.randbytes(4 * 30))


def test_cache_warming_does_not_turn_a_side_request_into_a_chat():
    node = Node()
    question = TEXTS[0][: 4 * 6000]
    for ids in (question, *(TEXTS[task][:800] + question + TEXTS[task][-200:] for task in (1, 2, 3))):
        one_off(node, ids)
        end = len(ids) // 4 + ANSWER
        one_off(node, ids + TEXTS[4][: 4 * (ANSWER + 1)], answers=((end, end),))
    assert node.turn(0, 6100).have == 6000


def test_a_growing_chat_evicts_a_one_off_request_before_the_chat_that_it_takes_turns_with():
    node = Node()
    for chat, tokens in ((0, 6000), (1, 6000), (0, 6100), (9, 6000), (1, 6100), (0, 10_000)):
        node.turn(chat, tokens)
    assert node.turn(1, 6200).have == 6120


def test_unrelated_one_off_requests_are_evicted_before_chats_with_several_turns():
    node = Node()
    for tokens in (5900, 6000):
        node.turn(0, tokens)
        node.turn(1, tokens)
    for request in range(10, 20):
        node.turn(request, 5000)
    assert [node.turn(chat, 6100).have for chat in (0, 1)] == [6020, 6020]


@pytest.mark.parametrize(("before", "after"), [(30, 40), (90, 5), (5, 5)])
def test_another_chat_about_the_same_text_is_no_side_request(before, after):
    node = Node()
    document = TEXTS[0][: 4 * 1000]
    one_off(node, TEXTS[1][: 4 * 30] + document + TEXTS[2][: 4 * 5])
    one_off(node, TEXTS[3][: 4 * before] + document + TEXTS[4][: 4 * after])
    assert node.ledger.kept_bytes == node.ledger.total(Use.CACHED) > 2000


def test_a_chat_loses_its_end_and_learns_why():
    node = Node(pooled=False)
    node.turn(0, 12_000)
    node.turn(1, 10_000)
    have, lost = node.turn(0, 12_100)
    assert (BUDGET - 10_100 < have <= BUDGET - 10_000, lost) == (True, "session")
    node.ledger.budget_bytes = 13_000
    node.ledger.settle()
    node.ledger.budget_bytes = BUDGET
    assert node.turn(1, 10_100).lost == "limit"
    node.now += 4 * LIVE_CHAT_TTL_S
    node.sessions.expire(node.now)
    assert node.turn(1, 10_200) == (0, "age")
    assert node.turn(2, 100) == (0, "")


def test_a_state_that_cannot_go_back_says_so():
    node = Node(Recurrent)
    node.turn(0, 1400)
    assert node.turn(0, 1300) == (1000, "no_checkpoint")


def test_reading_a_cached_chat_evicts_none():
    node = Node()
    for chat in range(3):
        node.turn(chat, 6000)
    node.sessions.begin("reader", LAYER, prompt_prefix((), TEXTS[1][: 4 * 6000]), most=5999, tokens=0, now=node.now)
    node.sessions.drop("reader", {})
    assert [node.turn(chat, 6030).have for chat in range(3)] == [6020] * 3


def test_a_copy_takes_the_memory_of_old_prompts_and_of_no_live_chat():
    node = Node()
    for chat in range(2 * LIVE_CHATS):
        node.turn(chat, 1200)
    node.copy("first", 4000)
    with pytest.raises(Busy):
        node.copy("second", 7000)
    assert all(node.turn(chat, 1230).have == 1220 for chat in range(LIVE_CHATS, 2 * LIVE_CHATS))
    assert node.turn(0, 1230) == (0, "copy")


def test_single_requests_that_flood_the_cache_give_way_to_a_copy():
    node = Node()
    for chat in range(8):
        node.turn(chat, 3000)
    node.copy("c", 8000)
    assert node.turn(7, 3030).have == 3020


def test_a_pool_shrinks_for_a_copy_only_when_no_answer_runs():
    node = Node(cells=True)
    node.begin(0, 15_000)
    node.begin(1, 100)
    node.sessions.drop("0", {})
    with pytest.raises(Busy):
        node.copy("c", 3000)
    node.end(1)
    node.copy("c", 3000)
    assert node.turn(1, 130).have == 120


@pytest.mark.parametrize("share", [0.3, 0.5, 0.66, 0.85])
def test_copies_between_the_turns_cost_no_chat(share):
    node = Node()

    def stand_by(tokens):
        with suppress(Busy):
            node.copy(str(node.now), tokens)
        node.store.end(str(node.now), keep=True)

    assert reused_share(node, 3, share, after_turn=stand_by) == 1.0


def test_a_passing_copy_needs_no_space_until_it_is_large(monkeypatch):
    monkeypatch.setattr("meshd.inference.worker.kv.ledger.MIGRATION_BUFFER_BYTES", 1000)
    node = Node()
    node.turn(0, BUDGET - 100)
    node.store.begin(BeginCopy("p", LAYER, passing=True))

    def store(start):
        node.store.store_untrusted(
            StorePiece("p", LAYER, start, sealed(["m", "p", [0, 1], [start, 600, [bytes(600)]]]))
        )

    for start in range(0, 3000, 600):
        store(start)
        node.store.restored("p", start + 600, is_fully_restored=False)
    store(3000)
    with pytest.raises(Busy):
        store(3600)
    assert node.turn(0, BUDGET - 70).have == BUDGET - 80


def test_a_chat_that_has_moved_away_is_no_longer_live():
    node = Node()
    for chat in range(2):
        node.turn(chat, 5000)
    node.sessions.prefixes.note_move(Prefix((), TEXTS[1][: 4 * 100], Schedule(100), row_exact=True))
    assert node.ledger.kept_bytes == 2 * 5020
    node.sessions.prefixes.note_move(Prefix((), TEXTS[1][: 4 * 5100], Schedule(5100), row_exact=True))
    assert node.ledger.kept_bytes == 5020


def test_earlier_windows_go_after_old_chats_and_before_live_ones():
    node = Node()
    dropped = []

    def drop_checkpoints(*, marks):
        dropped.append(marks)
        node.pool.checkpoint_bytes -= 1000

    node.pool.drop_checkpoints = drop_checkpoints
    node.turn(0, 4000)
    node.now += LIVE_CHAT_TTL_S
    node.turn(1, 8000)
    node.pool.checkpoint_bytes = 3000
    node.turn(2, 8500)
    assert not dropped
    node.turn(2, 10_500)
    assert dropped == [False, True]
    assert node.turn(1, 8030).have == 8020


def test_old_prompts_leave_live_chats_the_places_of_recurrent_checkpoints(monkeypatch):
    node = Node(Recurrent)
    monkeypatch.setattr(Pool, "checkpoint_places", property(lambda _pool: 11 - len(node.sessions.prefixes)))
    for chat in range(8):
        node.now += LIVE_CHAT_TTL_S * (chat == 6)
        node.turn(chat, 1000)
    node.pool.before_pass()
    assert [node.turn(chat, 1030).have for chat in (1, 2, 6, 7)] == [0, 1020, 1020, 1020]


def test_a_pool_gives_memory_to_a_spare_only_between_answers():
    node = Node(cells=True)
    node.begin(0, 12_000)
    node.begin(1, 100)
    node.sessions.drop("0", {})
    node.ledger.limit_bytes = BUDGET // 2
    node.ledger.settle()
    assert node.ledger.held_bytes > BUDGET // 2
    node.end(1)
    assert node.ledger.held_bytes <= BUDGET // 2
    assert node.turn(1, 130).have == 120


def test_weights_are_shed_for_sessions_and_live_chats_but_not_for_old_prompts():
    node = Node()
    node.turn(9, 3000)
    node.now += LIVE_CHAT_TTL_S
    node.turn(0, 5000)
    node.begin(1, 8000)
    node.ledger.limit_bytes = -1000
    node.ledger.sheds = True
    node.ledger.settle()
    assert node.pool.shed_bytes == 1000 + 5020 + 8020
    assert [node.turn(chat, 3030).have for chat in (9, 0)] == [0, 3029]
    node.ledger.limit_bytes = None
    node.ledger.sheds = False
    node.ledger.settle()
    assert not node.pool.shed_bytes


def test_weights_are_shed_for_the_latest_chat_even_in_a_flood_of_single_requests():
    node = Node()
    for chat in range(8):
        node.turn(chat, 3000)
    node.turn(7, 3030)
    node.turn(6, 12_000)
    node.ledger.limit_bytes = -1000
    node.ledger.sheds = True
    node.turn(8, 10_000)
    assert node.turn(8, 10_100).have == 10_020


def test_without_a_spare_only_a_running_or_the_latest_chat_sheds_weights():
    node = Node()
    node.ledger.limit_bytes = 6000
    node.ledger.sheds = True
    node.ledger.keeps_chats = False
    node.turn(0, 10_000)
    assert node.turn(0, 10_100).have == 10_020
    assert node.pool.shed_bytes == 10_120 - 6000
    node.begin(1, 1000)
    assert not node.pool.shed_bytes


def test_a_takeover_gives_up_an_old_copy_before_a_live_chat():
    node = Node(pooled=False)
    node.copy("old", 5000)
    node.store.end("old", keep=True)
    node.now += 100
    node.turn(0, 9000)
    node.copy("a", 4000)
    node.sessions.open("a", LAYER, start=0, n=4000, reserve_tokens=0, now=node.now, failover=True)
    assert node.turn(0, 9030).have == 9020


@pytest.mark.parametrize("have_ended", [True, False])
def test_the_first_of_two_takeovers_leaves_the_other_its_copy(have_ended):
    node = Node(pooled=False)
    node.turn(0, 9000)
    for name in "ab":
        node.copy(name, 4800)
        if have_ended:
            node.store.end(name, keep=True)
    node.sessions.open("a", LAYER, start=0, n=5800, reserve_tokens=0, now=node.now, failover=True)
    assert list(node.store.copies) == ["a", "b"]


class Sums(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.nodes = [
            Node(),
            Node(cells=True),
            Node(Recurrent, cache_limit=9000),
            Node(Plain, pooled=False),
            Node(borrows=True),
        ]

    @rule(chat=st.integers(0, 4), tokens=st.integers(30, 12_000), ends=st.booleans())
    def ask(self, chat, tokens, ends):
        for node in self.nodes:
            with suppress(Busy, NeedRows):
                node.begin(chat, tokens)
            if ends:
                node.end(chat)

    @rule(name=st.sampled_from("xyz"), tokens=st.integers(1, 6000))
    def copy(self, name, tokens):
        for node in self.nodes:
            node.ledger.now = node.now
            kept = [(each, each.size_bytes) for each in (*node.ledger._live_chats(), *node.ledger._of(Use.SESSION))]
            with suppress(Busy):
                node.copy(name, tokens)
            assert all(each.size_bytes == size_bytes for each, size_bytes in kept)

    @rule(name=st.sampled_from("xyz"), keep=st.booleans())
    def end_copy(self, name, keep):
        for node in self.nodes:
            node.store.end(name, keep=keep)

    @rule(seconds=st.sampled_from([11.0, 700.0, LIVE_CHAT_TTL_S]))
    def wait(self, seconds):
        for node in self.nodes:
            node.now += seconds
            node.sessions.expire(node.now)

    @rule(limit_bytes=st.none() | st.integers(0, BUDGET))
    def limit(self, limit_bytes):
        for node in self.nodes:
            node.ledger.limit_bytes = limit_bytes
            node.ledger.settle()

    @invariant()
    def the_books_are_those_of_the_states(self):
        for node in self.nodes:
            ledger = node.ledger
            sessions = list(node.sessions._table.values())
            entries = node.sessions.prefixes._entries
            shared = sum(
                each.source[1]
                for each in sessions
                if each.source and isinstance(each.state, Sharing) and each.source[0] in entries
            )
            assert len(ledger._of(*Use)) == len(sessions) + len(entries) + len(node.store.copies)
            assert ledger.total(Use.SESSION) == sum(each.tokens for each in sessions)
            assert ledger.total(*CACHED) == sum(each.state.nbytes for each in entries) - shared
            assert ledger.total(*COPIES) == sum(copy.nbytes for copy in node.store.copies.values())

    @invariant()
    def they_fit(self):
        for node in self.nodes:
            ledger = node.ledger
            ledger.settle()
            assert ledger.total(Use.SESSION) <= BUDGET
            assert ledger.total(*Use) <= max(ledger.space_bytes, ledger.total(Use.SESSION))
            assert ledger.total(*CACHED) <= (ledger.cache_limit or BUDGET)
            assert not ledger.total(*COPIES) or ledger.borrows or ledger.held_bytes <= ledger.space_bytes


Sums.TestCase.settings = settings(max_examples=80, stateful_step_count=40, deadline=None)
TestSums = pytest.mark.slow(Sums.TestCase)


def test_a_pool_takes_no_headroom_from_a_replicated_cache():
    node = Node(cells=True)
    node.copy("chat", BUDGET // 2)
    node.begin(0, 2 * BUDGET // 5)
    assert node.ledger.total(Use.COPY) >= BUDGET // 2


def test_only_a_stage_that_copies_its_replicated_caches_needs_their_memory_twice():
    def replicate(node):
        for _ in range(9):
            node.copy("chat", BUDGET // 10)

    replicate(Node())
    replicate(Node(cells=True))
    with pytest.raises(Busy):
        replicate(Node(pooled=False))


def booked(node, use, size_bytes):
    node.ledger.book(Account(use, lambda *_: None), size_bytes)
    node.ledger.settle()


def test_a_restored_cache_gives_way_to_a_spare_that_starts_during_its_session():
    node = Node()
    node.begin(0, BUDGET // 3)
    booked(node, Use.RESTORED_COPY, BUDGET // 3)
    assert node.ledger.total(Use.RESTORED_COPY)
    node.ledger.limit_bytes = BUDGET // 2
    node.ledger.settle()
    assert not node.ledger.total(Use.RESTORED_COPY)


@pytest.mark.parametrize(
    ("borrows", "idle_s", "is_short", "is_kept"),
    [
        (True, IDLE_S, False, True),
        (True, 0, True, False),
        (False, 0, False, True),
        (False, 0, True, False),
        (False, IDLE_S, False, False),
    ],
)
def test_the_latest_chat_may_use_the_margin_of_the_caches_briefly_or_on_a_spare(borrows, idle_s, is_short, is_kept):
    node = Node(borrows=borrows)
    node.turn(0, BUDGET // 4)
    node.turn(1, BUDGET // 4)
    node.ledger.now += idle_s
    node.ledger.ceiling = Ceiling(0, 0 if is_short else node.ledger.budget_bytes)
    node.ledger.settle()
    assert len(node.sessions.prefixes) == is_kept
    node.ledger.ceiling = None
    assert (node.begin(1, BUDGET // 4).have == BUDGET // 4 - 1) == is_kept


@pytest.mark.parametrize(("borrows", "failover"), [(True, False), (True, True), (False, True)])
def test_only_the_first_failover_may_exceed_the_ceiling(borrows, failover):
    ledger = KvLedger(1000, borrows=borrows)
    ledger.ceiling = Ceiling(0, 50)
    first, second = (Account(Use.SESSION, lambda *_: None, session=name) for name in "ab")
    assert ledger.reserve_session(first, 100, 0.0, failover=failover)
    assert not ledger.reserve_session(second, 100, 0.0, failover=failover)
    assert ledger.reserve_session(first, 150, 0.0)
    ledger.ceiling = Ceiling(0, 250)
    assert ledger.reserve_session(second, 100, 0.0, failover=failover)
