"""A real KV pool and its ledger leave a sleeping spare its allowance."""

from contextlib import closing, nullcontext

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.prefix import prompt_prefix
from meshd.inference.worker.state import most_tokens
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import Worker
from tests.inference.llama.kv.cells import in_cells
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

LAYERS = LayerRange(0, 2)
BUDGET = 8 * MB
ALLOWANCE = BUDGET // 32
BLOCK = 64


@pytest.fixture(params=["blocks", "cells"])
def stage(request, tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    with in_cells() if request.param == "cells" else nullcontext():
        made = LlamaStage(folder, LAYERS, threads=1, kv_bytes=BUDGET)
    with closing(made):
        yield made


class Node(Worker):
    def __init__(self, stage):
        super().__init__(stage, BUDGET)
        self.context = most_tokens(stage.state(LAYERS), BUDGET)
        self.resizes = []
        stage.after_resize = self.resizes.append
        self.ledger.limit_bytes = BUDGET - ALLOWANCE

    def ask(self, chat, blocks):
        """Return the number of blocks that came from the cache."""
        ids = np.random.default_rng(chat).integers(3, 90, self.context)[: BLOCK * blocks]
        prompt = prompt_prefix((), ids.astype("<i4").tobytes(), BLOCK)
        have, _ = self.sessions.begin("s", LAYERS, prompt, most=len(ids) - 1, tokens=len(ids), now=0.0)
        self.step(LAYERS, have, ids[have:], prompt=len(ids))
        self.sessions.drop("s")
        self.stage.rest()
        assert self.stage.pool_bytes <= 1.03 * BUDGET
        return have // BLOCK


@pytest.mark.parametrize(("chats", "share"), [(6, 0.7), (6, 0.85), (10, 0.7)])
def test_chats_that_fit_stay_cached_and_the_pool_is_rarely_resized(stage, chats, share):
    node = Node(stage)
    for warm_up in range(100, 104):
        node.ask(warm_up, 1)
    last = int(share * node.context / chats / BLOCK)
    lengths = (last // 2, last - 2, last - 1, last)
    reused = sum(node.ask(chat, blocks) for blocks in lengths for chat in range(chats))
    assert reused == chats * sum(lengths[:-1])
    assert len(node.resizes) <= 4


def test_a_flood_of_one_off_requests_leaves_the_allowance_free(stage):
    node = Node(stage)
    for request in range(20):
        node.ask(request, int((0.05, 0.2, 0.12)[request % 3] * node.context / BLOCK))
        if request == 12:
            node.resizes.clear()
    assert not node.resizes
    assert node.ledger.held_bytes <= BUDGET - ALLOWANCE
