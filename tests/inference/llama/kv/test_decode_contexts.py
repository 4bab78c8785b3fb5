"""Concurrent chats of a model like DeepSeek V4 decode in contexts of their own, and share the large matmuls."""

from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine import stage as stage_module
from meshd.inference.llama_engine.graph import lockstep
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.session_context import SessionContext
from meshd.inference.llama_engine.kv.swapped import SwappedKv
from meshd.inference.llama_engine.library import Context
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.vocabulary import MB
from tests.inference.llama.exactness import ANSWER, assert_stages_give, texts_of
from tests.inference.llama.kernels.long_chats import Chat, export, loaded, restore
from tests.inference.llama.kv.replicas import assert_replicates
from tests.models.chat_families import write_family
from tests.models.tiny_gguf import stored

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

PROMPT = 250
OTHER_FAMILIES = ("deepseek-v4.1-flash", "glm-5.3-flash", "qwen3.8-flash-next", "kimi-k3.1")
FAMILIES = ["deepseek-v4-flash", *(pytest.param(name, marks=pytest.mark.soak) for name in OTHER_FAMILIES)]


@pytest.fixture(scope="module", params=FAMILIES)
def folder(request, tmp_path_factory):
    place = tmp_path_factory.mktemp("model")
    return stored(write_family(request.param, place, short=True), place / "m")


@pytest.fixture(scope="module")
def stage(folder):
    choice = choose_kernels("auto", gpu="")
    if choice.kernels is None:
        pytest.skip(choice.reason)
    with loaded(folder, choice.kernels) as whole, patch.object(lockstep, "MIN_BATCHED_BYTES", 0):
        yield whole


@pytest.fixture(scope="module")
def truth(stage):
    return Chat(stage, PROMPT).step(600)


@pytest.fixture
def chats(stage):
    started = [Chat(stage, PROMPT), Chat(stage, 9, seed=1), Chat(stage, 20, seed=2)]
    for chat in started:
        chat.prefill(chat.prompt)
    return started


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def check(truth, chat, n, *others):
    start = chat.state.have
    np.testing.assert_array_equal(chat.step(n, *others), truth[start : start + n])


def test_a_batch_swaps_nothing_and_multiplies_all_rows_at_once(truth, chats):
    chat, *others = chats
    check(truth, chat, 1, *others)
    with spy(SessionContext, "load") as load, spy(lockstep.Lockstep, "_multiply") as multiply:
        check(truth, chat, 1, *others)
    assert not load.called
    assert {len(call.args[1]) for call in multiply.call_args_list} == {3}


def test_a_batch_may_have_a_chat_that_needs_no_logits(stage, truth, chats):
    items = [chat.item(1) for chat in reversed(chats)]
    items[0].emit = 0
    np.testing.assert_array_equal(stage.step(stage.layers, items, logits=True)[-1][0], truth[PROMPT])


def test_chats_that_take_turns_stop_swapping(truth, chats):
    for _ in range(6):
        with spy(SessionContext, "load") as load:
            check(truth, chats[0], 1)
            chats[1].step(1)
    assert not load.called


def test_a_chat_outgrows_its_context_and_returns_to_the_main_one(truth, chats):
    chat, *others = chats
    check(truth, chat, 1, *others)
    for n in (*[15] * 19, 40, 1):
        check(truth, chat, n)


def test_a_decoding_chat_is_forked_replicated_and_rolled_back(stage, truth, chats):
    chat, *others = chats
    for _ in range(8):
        check(truth, chat, 1, *others)
    stage.memory.segments.first.kv.pool.renew(1)
    fork = Chat(stage, PROMPT)
    fork.state.copy_from(chat.state, chat.state.have)
    replica = Chat(stage, PROMPT)
    restore(replica, export(chat))
    chat.state.truncate(192)
    for each in (fork, replica, chat):
        check(truth, each, 1, *others)


def test_an_idle_stage_frees_the_decode_contexts_and_keeps_their_chats(stage, truth, chats):
    chat, *others = chats
    check(truth, chat, 1, *others)
    with spy(Context, "close") as close:
        stage.rest()
    assert close.call_count >= len(chats)
    check(truth, chat, 1)
    check(truth, chat, 1, *others)


def test_without_memory_for_more_contexts_the_chats_take_turns(stage, truth, chats, caplog):
    chat, *others = chats
    with patch.object(SwappedKv, "_new_decode_context", side_effect=MemoryError("no memory")):
        for _ in range(6):
            check(truth, chat, 1, *others)
    assert caplog.text.count("take turns") == 1
    stage.memory.segments.first.kv.pool.renew(1)
    with spy(lockstep.Lockstep, "run") as run:
        check(truth, chat, 1, *others)
    assert run.called


def test_prefill_batches_shrink_with_depth_and_draft_tokens_share_a_pass(stage):
    chat = Chat(stage, 768)
    with spy(LlamaStage, "_run") as run, patch.object(stage_module, "MAX_INDEXER_PAIRS", 256 * 256):
        chat.prefill(chat.prompt)
        chat.verify(3)
    assert [call.args[2][0].n for call in run.call_args_list] == [256, 256, 128, 64, 64, 4]


def test_shards_have_the_arith_and_the_bits_of_the_whole_model(folder, stage):
    for layers in (stage.plan.pieces[0], stage.plan.pieces[-1]):
        with closing(LlamaStage(folder, layers, threads=1, kv_bytes=64 * MB, kernels=stage.kernels)) as shard:
            assert shard.arith == stage.arith
    chat = Chat(stage, 140)
    chat.ids, _ = texts_of(chat.prompt + ANSWER)
    assert_stages_give(chat.step(len(chat.ids)), folder, kernels=stage.kernels, edges=[0, 2, 4])
    assert_replicates(folder, kernels=stage.kernels)
