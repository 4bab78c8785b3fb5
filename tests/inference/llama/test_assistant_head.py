"""Gemma 4's draft head: its logits are llama.cpp's, although it reads a copy of the stage's KV."""

import ctypes
import os
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.drafts.head_drafts import HeadDrafts
from meshd.chain.drafts.pass_costs import PassCosts
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.draft_plan import DraftPlan
from meshd.inference.engine import Choice, Run, Sampling
from meshd.inference.llama_engine import assistant_head, draft_head
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.head_context import as_embedding
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.value_types import KV_F16, KV_Q8
from meshd.inference.llama_engine.library import start
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.client import WorkerOptions
from meshd.inference.worker.stage import Item
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.chain.worker_room import worker_room
from tests.fakes import gpu
from tests.models.draft_heads import pulled
from tests.models.tiny_assistant import tiny_assistant
from tests.models.tiny_gguf import HIDDEN, TOKENS, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

IDS = np.random.default_rng(3).integers(3, 250, 2500).tolist()
PROMPT = 40  # longer than the sliding window
WHOLE = LayerRange(0, 6)
VOCABULARY = len(TOKENS)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gemma")
    tiny_gguf(folder / "tiny.gguf", "gemma4", kind="F32", endless=True)
    tiny_assistant(folder / "mtp-tiny.gguf")
    return folder


@pytest.fixture(scope="module")
def model(home):
    return pulled(home / "tiny.gguf", ModelStore.under(home / "state"))[0]


def library_logits(home, kv_type):
    """For positions of the answer, the logits of two guesses, got as in llama.cpp's `common/speculative.cpp`."""
    start()
    loading = lib.llama_model_default_params()
    loading.n_gpu_layers, loading.use_extra_bufts, loading.load_mtp = 0, False, True
    models = [
        lib.llama_model_load_from_file(os.fsencode(home / name), loading) for name in ("tiny.gguf", "mtp-tiny.gguf")
    ]
    options = lib.llama_context_default_params()
    options.n_ctx, options.n_threads, options.n_threads_batch = 256, 1, 1
    options.type_k = options.type_v = kv_type.ggml_type
    options.ctx_other = target = lib.llama_init_from_model(models[0], options)
    options.ctx_type = lib.LLAMA_CONTEXT_TYPE_MTP
    head = lib.llama_init_from_model(models[1], options)

    def run(context, position, token, hidden=None):
        lib.llama_set_embeddings_nextn(context, True, True)
        batch = lib.llama_batch_ext_init(context)
        row = lib.llama_batch_ext_add_token(batch, 0, token)
        lib.llama_batch_ext_set_pos(batch, row, ctypes.c_int32(position))
        lib.llama_batch_ext_set_output_logits(batch, row, True)
        assert hidden is None or lib.llama_batch_ext_set_embd_state(batch, row, as_embedding(hidden))
        assert lib.llama_process(context, lib.LLAMA_PROCESS_TYPE_DECODE, batch) == 0
        lib.llama_batch_ext_free(batch)
        logits, state = lib.llama_get_logits_ith(context, row), lib.llama_get_embeddings_nextn_ith(context, row)
        return np.ctypeslib.as_array(logits, (VOCABULARY,)).copy(), np.ctypeslib.as_array(state, (HIDDEN,)).copy()

    found = {}
    for position in range(1, PROMPT + 20):
        _, hidden = run(target, position - 1, IDS[position - 1])
        first, own = run(head, position, IDS[position], hidden)
        found[position] = first, run(head, position, 3 + int(first[3:].argmax()), own)[0]
    for context in (head, target):
        lib.llama_free(context)
    for each in models:
        lib.llama_model_free(each)
    return found


class Answer:
    """One session of a stage with all layers."""

    def __init__(self, stage, session="s"):
        self.stage = stage
        self.session = session
        self.state = stage.state(WHOLE)

    def step(self, start, tokens, drafts, emit=None):
        """Return the guesses after ``tokens``. Those that differ from `IDS` are wrong guesses."""
        n, emit = len(tokens), emit or len(tokens)
        item = Item(self.state, start, n, emit, PROMPT, np.array(tokens), final=start + n - emit + 1)
        (rows,) = self.stage.step(WHOLE, [item], logits=True)
        choices = [Choice(at, IDS[at], 0, 0.0) for at in range(start + n - emit + 1, start + n + 1)]
        window = tuple(tokens[n - emit + 1 :])
        run = Run(self.session, WHOLE, start, n, emit, PROMPT, b"", window=window, drafts=drafts)
        return self.stage.drafter.guesses(run, choices, rows[:, VOCABULARY:], self.state)


def logits_of_stage(folder, **how):
    """The same as `library_logits` for some positions, after windows, wrong guesses and steps without guesses."""
    seen, found, without = [], {}, draft_head.without
    stage = LlamaStage(folder, WHOLE, threads=1, kv_bytes=16 * MB, draft_head=True, **how)
    with closing(stage), pytest.MonkeyPatch.context() as patch:
        patch.setattr(draft_head, "without", lambda logits, ids: seen.append(logits[0].copy()) or without(logits, ids))
        assert stage.drafter.use(fits=True), stage.drafter.warning
        assert bool(stage.drafter.gpu) == ("gpus" in how)
        answer = Answer(stage)

        def check(position, guesses):
            assert len(guesses) == 2, stage.drafter.warning
            found[position] = seen[-2:]

        check(40, answer.step(0, IDS[:40], 2, emit=1))
        check(41, answer.step(40, IDS[40:41], 2))
        check(44, answer.step(41, IDS[41:44], 2))
        check(46, answer.step(44, [*IDS[44:46], 1, 1], 2))
        answer.step(46, [1], 2)  # a wrong guess in flight, whose KV the head reads
        check(47, answer.step(46, IDS[46:47], 2))
        assert answer.step(47, IDS[47:49], 0) == ()
        check(50, answer.step(49, IDS[49:50], 2))
    return found


def assert_alike(found, wanted, tolerance):
    for position, logits in found.items():
        np.testing.assert_allclose(logits, wanted[position], atol=tolerance, err_msg=str(position))


@pytest.mark.parametrize(
    ("kv_type", "own_kernels", "cuts", "tolerance"),
    [(KV_F16, False, [], 0.005), (KV_F16, True, [5], 0.02), (KV_Q8, True, [], 0.15)],
)
def test_the_logits_are_those_of_the_librarys_own_assistant(home, model, *, kv_type, own_kernels, cuts, tolerance):
    kernels = choose_kernels("auto", gpu="").kernels if own_kernels else None
    found = logits_of_stage(model.path, kv_type=kv_type, kernels=kernels, cuts=cuts)
    assert_alike(found, library_logits(home, kv_type), tolerance)


def _logits_on_gpu(folder):
    return logits_of_stage(folder, gpus=(GpuLimit("Vulkan0", 200),))


def test_the_logits_are_the_same_on_a_gpu(home, model, tmp_path):
    with gpu.process_beside(gpu.build(tmp_path), gpu.StandIn(200)) as call:
        assert_alike(call(_logits_on_gpu, model.path), library_logits(home, KV_F16), 0.02)


def test_it_follows_more_answers_and_longer_ones_than_its_cache_holds(model, monkeypatch):
    monkeypatch.setattr(assistant_head, "CELLS", 160)
    monkeypatch.setattr(assistant_head, "WINDOW", 120)
    monkeypatch.setattr(assistant_head, "PROMPT_TOKENS", 64)
    with closing(LlamaStage(model.path, WHOLE, threads=1, kv_bytes=64 * MB, draft_head=True)) as stage:
        stage.drafter.use(fits=True)
        for number in range(draft_head.SESSIONS + 2):
            answer = Answer(stage, str(number))
            assert answer.step(0, IDS[:PROMPT], 1, emit=1), stage.drafter.warning
            for at in range(PROMPT, 300, 20):
                drafts = int(not 100 < at < 200)
                assert len(answer.step(at, IDS[at : at + 20], drafts)) == drafts, stage.drafter.warning


def test_guesses_leave_every_choice_as_it_is(model, monkeypatch):
    halves, options = [LayerRange(0, 3), LayerRange(3, 6)], WorkerOptions(threads=1, draft_head_leaves=1)

    async def main():
        async with worker_room(model.path, model.spec, halves, options) as room:
            room.drafts = lambda _request: HeadDrafts()
            for plan in (DraftPlan(2.0, window=3), DraftPlan(2.0, 1, 2, depth=2)):
                monkeypatch.setattr(PassCosts, "best", lambda *_, plan=plan, **__: plan)
                request = GenerationRequest(tuple(IDS[:PROMPT]), 80, sampling=Sampling(3.0, seed=1))
                guessed, plain = [await room.ask(replace(request, drafts=drafts)) for drafts in (True, False)]
                assert guessed.choices == plain.choices
                assert 0 < guessed.finished.timings.accepted_tokens < guessed.finished.timings.drafted_tokens

    trio.run(main)


def test_a_node_with_only_the_last_layer_says_so(model):
    with closing(LlamaStage(model.path, LayerRange(5, 6), threads=1, kv_bytes=16 * MB, draft_head=True)) as stage:
        assert not stage.drafter.use(fits=True)
        assert "the last two layers" in stage.drafter.warning


def test_a_node_that_takes_it_for_a_block_as_released_ones_do_only_warns(model):
    with closing(draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False)) as head:
        assert not head.use(fits=True)
        assert "has failed" in head.warning
