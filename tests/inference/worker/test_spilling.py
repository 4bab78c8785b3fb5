"""Replicated KV caches move to disk instead of competing with chats, and come back unchanged or shorter."""

from contextlib import closing, suppress
from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from meshd.errors import Busy
from meshd.inference.engine import FAILOVER_GRACE_S, BeginCopy, StorePiece
from meshd.inference.worker.copying_stage import StateRows
from meshd.inference.worker.kv.block_pool import Heads
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.ledger import COPIES, LIVE_CHAT_TTL_S, KvLedger
from meshd.inference.worker.kv.records import SpillFailed
from meshd.inference.worker.kv.replication_store import ReplicationStore
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.vocabulary import LayerRange
from tests.inference.worker.disks import corrupt, fill_disks, stalled
from tests.inference.worker.nodes import BUDGET, LAYER, Form, Node

SHAPES = {0: (Heads(2, 6), Heads(2, 4)), 1: (Heads(1, 10),), 2: (Heads(3, 2), Heads(3, 2))}
WIDTHS = {0: 20, 1: 10, 2: 12}
WHOLE = LayerRange(0, 3)
PARTS = (LayerRange(0, 1), LayerRange(1, 3))
LOG_BYTES = 4


@pytest.fixture
def node(tmp_path):
    made = Node()
    with closing(SpillFile([tmp_path], "caches")) as made.file:
        made.store = ReplicationStore("m", Form(), made.ledger, file=made.file)
        yield made


def length(node, name):
    copy = node.store.get(name)
    return sum(rows.n for rows in copy.rows(LAYER, 0, copy.reach(LAYER, 0, 10 * BUDGET))) if copy else 0


def test_nothing_is_written_while_free_memory_suffices(node):
    node.turn(0, BUDGET // 3)
    node.copy("c", BUDGET // 2)
    assert not node.file.size_bytes


@pytest.mark.parametrize("idle_s", [0, LIVE_CHAT_TTL_S])
def test_a_cache_larger_than_the_memory_costs_no_chat(node, idle_s):
    for chat in range(3):
        node.turn(chat, BUDGET // 3 - 100)
    node.now += idle_s
    for _ in range(8):
        node.copy("c", BUDGET // 4)
        assert node.ledger.held_bytes <= BUDGET
    assert [node.turn(chat, BUDGET // 3 - 70).have for chat in range(3)] == [BUDGET // 3 - 80] * 3
    assert length(node, "c") == 2 * BUDGET


def test_a_session_takes_the_memory_of_caches_without_ending_them(node):
    for name in "ab":
        node.copy(name, BUDGET // 2 - 100)
    node.store.end("a", keep=True)
    node.begin(0, BUDGET - 100)
    assert node.ledger.held_bytes <= BUDGET
    assert [length(node, name) for name in "ab"] == [BUDGET // 2 - 100] * 2


def test_without_disk_space_a_cache_takes_the_memory_of_old_chats_and_says_why_it_stays_short(node, monkeypatch):
    fill_disks(monkeypatch)
    node.turn(0, BUDGET // 2)
    node.now += LIVE_CHAT_TTL_S
    node.turn(1, BUDGET // 3)
    node.copy("c", BUDGET // 2)
    with pytest.raises(Busy, match="MB free"):
        node.copy("c", BUDGET // 2)
    assert length(node, "c") == BUDGET // 2
    assert "MB free" in node.file.warning


@pytest.mark.parametrize(("free_mb", "left"), [(512, 0), (5000, 0), (20_000, 64)], ids=["full", "tight", "ample"])
def test_a_running_cache_replaces_a_finished_one_before_the_disk_gets_tight(node, monkeypatch, free_mb, left):
    node.turn(0, BUDGET - 30)
    node.copy("old", 64)
    node.store.end("old", keep=True)
    node.file.flush(0, None)
    node.now += FAILOVER_GRACE_S
    fill_disks(monkeypatch, free_mb)
    node.copy("new", 64)
    assert (length(node, "old"), length(node, "new"), node.file.warning) == (left, 64, "")


@pytest.mark.parametrize(("free_mb", "left"), [(5000, 0), (20_000, 500)], ids=["tight", "ample"])
def test_a_finished_cache_moves_from_memory_only_to_a_disk_with_ample_space(node, monkeypatch, free_mb, left):
    node.copy("old", 500)
    node.store.end("old", keep=True)
    node.now += FAILOVER_GRACE_S
    node.file.check(0)
    fill_disks(monkeypatch, free_mb)
    node.turn(0, BUDGET - 30)
    assert length(node, "old") == left


def test_a_disk_that_is_behind_refuses_more(node, monkeypatch):
    monkeypatch.setattr("meshd.inference.worker.kv.replication_store.QUEUE_BYTES", 1000)
    node.turn(0, BUDGET - 100)
    with stalled(node.file):
        node.copy("c", 2000)
        with pytest.raises(Busy, match="too slow"):
            node.copy("c", 2000)
    node.file.flush(0, None)
    node.copy("c", 2000)
    assert length(node, "c") == 4000


def test_finished_caches_leave_the_disk_oldest_first_but_not_while_a_failover_may_come(node):
    node.turn(0, BUDGET - 30)
    for name in "abc":
        node.copy(name, 64)
        node.store.end(name, keep=True)
    assert list(node.store.copies) == ["a", "b", "c"]
    node.file.flush(0, None)
    node.now += FAILOVER_GRACE_S
    node.copy("d", 64)
    assert list(node.store.copies) == ["c", "d"]


class Layers:
    layers = WHOLE
    log_bytes = LOG_BYTES

    def sizes(self, layers):
        return [(WIDTHS[layer], 0) for layer in range(layers.start, layers.end)]

    def windows(self, _layers):
        return {}

    def is_finite(self, _rows):
        return True


def plane(tokens, layer):
    return b"".join(Random(f"{token} {layer}").randbytes(WIDTHS.get(layer, LOG_BYTES)) for token in tokens)


class Caches(RuleBasedStateMachine):
    """Two senders replicate the layers of chats that share prefixes, while memory comes and goes and the disk fails."""

    def __init__(self, folder):
        super().__init__()
        self.file = SpillFile([folder], "caches")
        self.ledger = KvLedger(1 << 30)
        self.store = ReplicationStore("m", Layers(), self.ledger, BlockStore.of(SHAPES), file=self.file)
        self.tokens = {}
        self.sent = {}
        self.is_damaged = False

    def teardown(self):
        self.file.flush(0, None)
        for name in list(self.store.copies):
            self.store.end(name, keep=False)
        assert self.is_damaged or not self.file.stored_bytes
        self.file.close()

    @rule(base=st.integers(0, 5), shared=st.integers(0, 200))
    def begin(self, base, shared):
        name, base = str(len(self.tokens)), str(base)
        self.tokens[name] = self.tokens.get(base, [])[:shared]
        self.tokens[name] += [f"{name} {position}" for position in range(1000)]
        for part in PARTS:
            with suppress(Busy):
                self.sent[name, part] = self.store.begin(BeginCopy(name, part, 0, base, shared))

    @precondition(lambda self: self.sent)
    @rule(data=st.data(), n=st.integers(1, 150))
    def send(self, data, n):
        name, part = data.draw(st.sampled_from(list(self.sent)))
        start = self.sent[name, part]
        tokens = self.tokens[name][start : start + n]
        planes = [memoryview(plane(tokens, layer)) for layer in range(part.start, part.end)]
        rows = StateRows(start, len(tokens), planes, memoryview(plane(tokens, -part.end)))
        with suppress(Busy):
            piece = self.store.pieces._sealed(name, part, rows)
            self.sent[name, part] = (
                self.store.store_untrusted(StorePiece(name, part, start, piece)) if tokens else start
            )

    @rule(name=st.integers(0, 5))
    def finish(self, name):
        self.store.end(str(name), keep=True)
        self.sent = {key: end for key, end in self.sent.items() if key[0] != str(name)}

    @rule(limit_bytes=st.sampled_from([0, 3000, 9000, None]))
    def limit(self, limit_bytes):
        self.ledger.limit_bytes = limit_bytes
        self.ledger.settle()

    @precondition(lambda self: self.file.size_bytes)
    @rule(page=st.integers(0, 30))
    def damage(self, page):
        self.is_damaged = True
        corrupt(self.file, (page << 16) % self.file.size_bytes)

    @invariant()
    def the_caches_fit_and_hold_what_was_sent(self):
        assert self.ledger.total(*COPIES) <= self.ledger.space_bytes
        for name, copy in self.store.copies.items():
            for part in (*PARTS, WHOLE):
                while True:
                    end = copy.reach(part, 0, 1000)
                    with suppress(SpillFailed):
                        chunks = list(copy.rows(part, 0, end)) if end else []
                        break
                    self.store.drop_lost()
                assert self.is_damaged or end >= self.sent.get((name, part), 0)
                for rows in chunks:
                    tokens = self.tokens[name][rows.start : rows.start + rows.n]
                    assert list(rows.planes) == [plane(tokens, layer) for layer in range(part.start, part.end)]
                    assert rows.log == plane(tokens, -part.end) or (self.is_damaged and not rows.log)


@pytest.mark.slow
def test_caches_hold_what_was_sent_wherever_they_are(tmp_path):
    run_state_machine_as_test(
        lambda: Caches(tmp_path), settings=settings(max_examples=60, stateful_step_count=20, deadline=None)
    )
