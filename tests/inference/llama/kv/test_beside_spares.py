"""A real KV pool and its ledger share a budget with a spare, which keeps a copy of every request that fits."""

from contextlib import closing, nullcontext

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.prefix import prompt_prefix
from meshd.inference.worker.kv.ledger import LIVE_CHATS, Use
from meshd.inference.worker.state import most_tokens
from meshd.planning.node_memory import KvUse, divide_kv
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import Worker
from tests.inference.llama.kv.cells import in_cells
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

LAYERS = LayerRange(0, 2)
BUDGET = 8 * MB
BLOCK = 64


@pytest.fixture(params=["blocks", "cells"])
def stage(request, tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    with in_cells() if request.param == "cells" else nullcontext():
        made = LlamaStage(folder, LAYERS, threads=1, kv_bytes=BUDGET)
    with closing(made):
        yield made


class Node(Worker):
    def __init__(self, stage, working_share):
        super().__init__(stage, BUDGET)
        self.context = most_tokens(stage.state(LAYERS), BUDGET)
        self.working_bytes = int(working_share * BUDGET)
        self.copies_bytes = 0
        self.was_copied = []
        self.resizes = []
        stage.after_resize = self.resizes.append
        self.divide()

    def divide(self):
        ledger = self.ledger
        own = KvUse(1, ledger.total(Use.SESSION), ledger.held_bytes, False, 0, ledger.claimed_bytes)
        grant, (spare,) = divide_kv(BUDGET, own, [KvUse(1, 0, self.copies_bytes)], self.working_bytes, copies=True)
        self.copies_bytes = min(self.copies_bytes, spare.space_bytes)
        ledger.limit_bytes = grant.space_bytes
        ledger.reserve = grant.reserve
        ledger.settle()

    def ask(self, chat, blocks):
        """Return the number of blocks that came from the cache."""
        ids = np.random.default_rng(chat).integers(3, 90, self.context)[: BLOCK * blocks]
        prompt = prompt_prefix((), ids.astype("<i4").tobytes(), BLOCK)
        have, _ = self.sessions.begin("s", LAYERS, prompt, most=len(ids) - 1, tokens=len(ids), now=0.0)
        self.step(LAYERS, have, ids[have:], prompt=len(ids))
        self.copies_bytes += self.ledger.total(Use.SESSION)
        self.divide()
        self.was_copied.append(self.copies_bytes >= self.ledger.total(Use.SESSION))
        self.sessions.drop("s")
        self.divide()
        self.stage.rest()
        return have // BLOCK

    def assert_fits(self):
        if self.copies_bytes:
            assert self.stage.pool_bytes + self.copies_bytes + self.working_bytes <= 1.03 * BUDGET


@pytest.mark.parametrize("working_share", [0.1, 0.5])
@pytest.mark.parametrize(("chats", "share"), [(6, 0.7), (6, 0.85), (10, 0.7)])
def test_chats_that_fit_stay_cached_and_the_pool_is_rarely_resized(stage, working_share, chats, share):
    node = Node(stage, working_share)
    for warm_up in range(100, 104):
        node.ask(warm_up, 1)
    last = int(share * node.context / chats / BLOCK)
    lengths = (last // 2, last - 2, last - 1, last)
    reused = 0
    for blocks in lengths:
        reused += sum(node.ask(chat, blocks) for chat in range(chats))
        node.assert_fits()
    # Only the latest first turns are live, so a running copy may cut the older ones short.
    assert reused / (chats * sum(lengths[:-1])) >= (1 if chats <= LIVE_CHATS else 0.97)
    assert len(node.resizes) <= 4


def test_the_spare_keeps_its_copies_under_a_flood_of_one_off_requests(stage):
    node = Node(stage, 0.3)
    for request in range(20):
        node.ask(request, int((0.05, 0.2, 0.12)[request % 3] * node.context / BLOCK))
        node.assert_fits()
        if request == 12:
            node.resizes.clear()
    assert all(node.was_copied[-8:])
    assert not node.resizes


def test_short_requests_are_still_replicated_after_one_that_was_too_long(stage):
    node = Node(stage, 0.1)
    for request, share in enumerate((0.55, 0.03, 0.03)):
        node.ask(request, int(share * node.context / BLOCK))
    node.assert_fits()
    assert node.was_copied == [False, True, True]
