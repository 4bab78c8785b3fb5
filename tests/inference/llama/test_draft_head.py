"""The model's own draft head: its logits are llama.cpp's, it takes only spare memory, and its failure costs only guesses."""

import ctypes
import os
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import trio
from msgspec import structs

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.drafts.head_drafts import HeadDrafts
from meshd.chain.drafts.pass_costs import PassCosts
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.draft_plan import DraftPlan
from meshd.chain.steps import pack_ids
from meshd.inference.engine import Choice, Run, Sampling
from meshd.inference.llama_engine import draft_head
from meshd.inference.llama_engine import stage as stage_module
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.head_context import HeadContext, PackedHeadContext
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.library import Model
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.slices import draft_head_slice
from meshd.inference.supervisor import compute
from meshd.inference.worker.client import WorkerOptions
from meshd.inference.worker.drafting import MAX_ACCEPTED_PER_CHAIN, HeadDrafting
from meshd.inference.worker.stage import Item
from meshd.models.download.pull import pull
from meshd.models.formats.sidecars import DRAFT_HEAD
from meshd.models.gguf.draft_head import LISTED_HEADS
from meshd.models.storage.store import ModelStore
from meshd.planning.live_memory import FALL_AFTER_S, UNLIMITED, Ceiling
from meshd.vocabulary import MB, LayerRange
from tests.chain.worker_room import worker_room
from tests.models.real_shapes import write_narrow
from tests.models.real_shapes.families import WITH_HEADS
from tests.models.tiny_gguf import HIDDEN, TOKENS, tiny_gguf

pytestmark = pytest.mark.gguf

IDS = np.random.default_rng(3).integers(3, 250, 40).tolist()
PROMPT, WHOLE, VOCABULARY = 20, LayerRange(0, 5), len(TOKENS)
SURVEYED = ("glm-4.7-flash", "glm-5.2", "glm-5.3-flash", "mimo-v2.5", "qwen3.8-flash-next", *WITH_HEADS)


def stored(tmp_path, architecture="qwen35", **how):
    """``architecture`` may also be a family of real shapes, which is never tied."""
    if architecture in SURVEYED:
        source = write_narrow(architecture, tmp_path / "tiny.gguf", 7, kind="F32", head=True)
    else:
        source = tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=WHOLE.end, draft_head="within", **how)
    return source, pull(str(source), ModelStore.under(tmp_path / "state"), quantised=True)


class LibraryContext:
    """A context of the original file, used as llama.cpp's `common/speculative.cpp` does."""

    def __init__(self, model, kind):
        options = lib.llama_context_default_params()
        options.ctx_type, options.n_ctx, options.n_threads, options.n_threads_batch = kind, 256, 1, 1
        self.width = lib.llama_model_n_embd_out(model)
        self.handle = lib.llama_init_from_model(model, options)
        lib.llama_set_embeddings_nextn(self.handle, True, kind == lib.LLAMA_CONTEXT_TYPE_MTP)

    def run(self, start, tokens, hidden=None):
        """The last token's logits and hidden state."""
        batch = lib.llama_batch_ext_init(self.handle)
        for position, token in enumerate(tokens, start):
            row = lib.llama_batch_ext_add_token(batch, 0, token)
            lib.llama_batch_ext_set_pos(batch, row, ctypes.c_int32(position))
            lib.llama_batch_ext_set_output_logits(batch, row, True)
        if hidden is not None:
            state = lib.llama_embd(hidden.ctypes.data_as(ctypes.POINTER(ctypes.c_float)), 1, self.width)
            assert lib.llama_batch_ext_set_embd_state(batch, row, state)
        assert lib.llama_process(self.handle, lib.LLAMA_PROCESS_TYPE_DECODE, batch) == 0
        lib.llama_batch_ext_free(batch)
        logits, state = lib.llama_get_logits_ith(self.handle, row), lib.llama_get_embeddings_nextn_ith(self.handle, row)
        return np.ctypeslib.as_array(logits, (VOCABULARY,)).copy(), np.ctypeslib.as_array(state, (self.width,)).copy()


def library_logits(source):
    """For each position of the answer, the logits of the two guesses that follow its token."""
    options = lib.llama_model_default_params()
    options.n_gpu_layers, options.use_extra_bufts, options.load_mtp = 0, False, True
    model = lib.llama_model_load_from_file(os.fsencode(source), options)
    target, head = (LibraryContext(model, k) for k in (lib.LLAMA_CONTEXT_TYPE_DEFAULT, lib.LLAMA_CONTEXT_TYPE_MTP))
    found, (_, hidden) = {}, target.run(0, IDS[:PROMPT])
    for position in range(PROMPT, len(IDS)):
        first, own = head.run(position, [IDS[position]], hidden)
        found[position] = first, head.run(position + 1, [int(first.argmax())], own)[0]
        lib.llama_memory_seq_rm(lib.llama_get_memory(head.handle), 0, position + 1, -1)
        _, hidden = target.run(position, [IDS[position]])
    for context in (target, head):
        lib.llama_free(context.handle)
    lib.llama_model_free(model)
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "tied", "own_graphs"),
    [
        *((name, False, True) for name in (*LISTED_HEADS, *SURVEYED)),
        ("qwen35", True, False),
        ("mimo-v2.5", False, False),
        ("qwen3.8-flash-next", False, False),
    ],
)
def test_the_heads_logits_are_those_of_the_librarys_own_head(tmp_path, monkeypatch, architecture, tied, own_graphs):
    source, model = stored(tmp_path, architecture, tied=tied)
    seen, draw = [], draft_head.draw
    monkeypatch.setattr(draft_head, "draw", lambda logits, *rest: seen.append(logits[0]) or draw(logits, *rest))
    monkeypatch.setattr(stage_module, "supports", lambda _feature: own_graphs)  # else it computes as on a GPU
    first = LlamaStage(model.path, LayerRange(0, 2), threads=1, kv_bytes=16 * MB)
    last = LlamaStage(
        model.path, LayerRange(2, model.spec.num_layers), threads=1, kv_bytes=16 * MB, cuts=[3], draft_head=True
    )
    states, wanted = [each.state(each.layers) for each in (first, last)], library_logits(source)

    def step(start, tokens, drafts, emit=None):
        """Tokens that differ from `IDS` are wrong guesses."""
        n, emit, rows = len(tokens), emit or len(tokens), np.array(tokens)
        for stage, state, out in zip((first, last), states, (n, emit), strict=True):
            item = Item(state, start, n, out, PROMPT, rows, final=start + n - emit + 1)
            (rows,) = stage.step(stage.layers, [item], logits=stage is last)
        choices = [Choice(at, IDS[at], 0, 0.0) for at in range(start + n - emit + 1, start + n + 1)]
        run = Run("s", last.layers, start, n, emit, PROMPT, b"", window=tuple(tokens[n - emit + 1 :]), drafts=drafts)
        return last.drafter.guesses(run, choices, rows[:, VOCABULARY:])

    def check(position, guesses):
        np.testing.assert_allclose(seen[-2:], wanted[position], atol=1e-4)
        assert list(guesses) == np.argmax(wanted[position], -1).tolist()

    with closing(first), closing(last):
        assert last.drafter.use(fits=True), last.drafter.warning
        check(20, step(0, IDS[:PROMPT], 2, emit=1))
        check(21, step(20, IDS[20:21], 2))
        check(24, step(21, IDS[21:24], 2))
        check(26, step(24, [*IDS[24:26], 1, 1], 2))
        assert step(26, IDS[26:27], 0) == step(27, IDS[27:29], 0) == ()
        check(30, step(29, [IDS[29], 1], 2))
        if not last.plan.single_rows:  # There, a confirmed token has a pass of its own, which cannot be rolled back.
            check(30, step(29, IDS[29:30], 2))  # a failover sends a step again


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "tied"), [*((name, False) for name in (*LISTED_HEADS, *SURVEYED)), ("qwen35", True)]
)
def test_with_meshds_kernels_the_head_gives_the_librarys_results_but_for_rounding(
    tmp_path, monkeypatch, architecture, tied
):
    _, model = stored(tmp_path, architecture, tied=tied)
    monkeypatch.setattr("meshd.models.gguf.reader._PIECE_BYTES", 1000)  # they end within rows, as a large head's do
    if (kernels := choose_kernels("auto", "").kernels) is None:
        pytest.skip("meshd has no kernels for this processor")
    piece = draft_head_slice(model.path)
    with (
        closing(HeadContext(Model(piece, draft_head=True))) as library,
        closing(PackedHeadContext(piece, kernels, threads=1)) as ours,
    ):
        rows = list(zip(IDS, np.random.default_rng(1).standard_normal((9, ours.width), np.float32), strict=False))
        for sequence, start, end in ((0, 0, 1), (0, 1, 5), (3, 0, 4), (0, 5, 6), (3, 4, 8), (0, 6, 9)):
            wanted, got = (each.run(sequence, start, rows[start:end], 1) for each in (library, ours))
            for theirs, own in zip(wanted, got, strict=True):
                np.testing.assert_allclose(own, theirs, atol=0.1 * theirs.std())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "width"),
    [("qwen35", HIDDEN), ("mimo-v2.5", 64), ("glm-5.3-flash", 64), ("qwen3.8-flash-next", 256)],
)
def test_the_head_follows_more_answers_and_longer_ones_than_its_cache_holds(tmp_path, architecture, width):
    _, model = stored(tmp_path, architecture)
    head, hidden = draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False), np.ones((1, width), "f")
    with closing(head):
        head.use(fits=True)
        steps = [(str(n), 7, 1) for n in range(2 * draft_head.SESSIONS)]
        steps += [("long", at, 8 * (at % 32 == 0)) for at in range(2 * draft_head.CELLS)]
        steps += [("long", at, at % 100 == 0) for at in range(3000, 3300)]
        for session, position, drafts in steps:
            run = Run(session, WHOLE, position, 1, 1, 0, b"", drafts=int(drafts))
            unguessed = Choice(position + 1, 9 + position % 2, 0, 0.0)
            assert len(head.guesses(run, [unguessed], hidden)) == drafts, head.warning


@pytest.mark.slow
def test_the_head_extends_its_guesses_while_they_hold_and_then_begins_from_the_models_state(tmp_path, monkeypatch):
    _, model = stored(tmp_path, tied=False)
    head, hidden = draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False), np.ones((1, HIDDEN), "f")
    seen, draw = [], draft_head.draw
    monkeypatch.setattr(draft_head, "draw", lambda logits, *rest: seen.append(logits[0]) or draw(logits, *rest))

    def after(session, position, token, drafts):
        run = Run(session, WHOLE, position - 1, 1, 1, 0, b"", drafts=drafts)
        return head.guesses(run, [Choice(position, token, 0, 0.0)], hidden)

    with closing(head):
        head.use(fits=True)
        at_once = after("at once", 7, 9, 5)
        assert after("s", 7, 9, 0) == ()
        assert head.extend_draft(Run("s", WHOLE, 7, 0, 0, 0, b"", drafts=2)) == at_once[:2]
        assert after("s", 8, at_once[0], 3) == at_once[1:4]
        guesses = after("s", 9, at_once[1], 3)
        np.testing.assert_allclose(seen[5:], seen[:5], atol=1e-4)
        made = []
        for position in range(10, 10 + MAX_ACCEPTED_PER_CHAIN):
            seen.clear()
            guesses = after("s", position, guesses[0], 3)
            made.append(len(seen))
        assert made == [*[1] * (MAX_ACCEPTED_PER_CHAIN - 2), 3, 1]
        assert after("s", 10 + MAX_ACCEPTED_PER_CHAIN, guesses[0] ^ 1, 0) == ()


@pytest.mark.slow
def test_right_and_wrong_guesses_in_windows_and_in_flight_leave_every_choice_as_it_is(tmp_path, monkeypatch):
    _, model = stored(tmp_path, tied=False, calm=0.5)
    halves, options = [LayerRange(0, 2), LayerRange(2, 5)], WorkerOptions(threads=1, draft_head_leaves=1)
    plans = DraftPlan(2.0, window=3), DraftPlan(2.0, 0, 1, depth=3), DraftPlan(2.0, 1, 2, depth=2)
    samplings = Sampling(), Sampling(0.1, seed=1, logprobs=2), Sampling(0.1, seed=2, presence_penalty=0.5)

    async def main():
        async with worker_room(model.path, model.spec, halves, options) as room:
            room.drafts = lambda _request: HeadDrafts()
            for plan, sampling in zip(plans, samplings, strict=True):
                monkeypatch.setattr(PassCosts, "best", lambda *_, plan=plan, **__: plan)
                request = GenerationRequest(tuple(IDS), 40, sampling=sampling)
                guessed, plain = [await room.ask(replace(request, drafts=drafts)) for drafts in (True, False)]
                assert guessed.choices == plain.choices
                assert 5 < guessed.finished.timings.accepted_tokens < guessed.finished.timings.drafted_tokens

    trio.run(main)


async def warned(engine, words):
    with trio.fail_after(30):
        while words not in engine.health().draft_warning:
            await trio.sleep(0.02)


@pytest.mark.slow
def test_the_head_draws_with_the_requests_noise_and_leaves_when_the_context_needs_its_memory(tmp_path):
    _, model = stored(tmp_path, tied=False, calm=0.3)
    options, hot = WorkerOptions(threads=1, kv_bytes=32 * MB, draft_head_leaves=512), Sampling(1.0, seed=5)

    async def main():
        async with worker_room(model.path, model.spec, [WHOLE], options) as room:
            (engine,), ids, right, guess = room.engines, IDS[:1], 0, ()
            for at in range(20):
                run = Run("s", WHOLE, at, 1, 1, 1, pack_ids(ids[-1:]), sampling=hot, drafts=1)
                ran = await compute(engine, run)
                ids.append(ran.choices[0].token)
                right, guess = right + (guess == (ids[-1],)), ran.drafts
            assert min(right, len(set(ids))) >= 12
            engine.resize_kv(2 * MB)
            await warned(engine, "--capacity-mb")
            run = Run("t", WHOLE, 0, 1, 1, 1, pack_ids(ids[:1]), sampling=hot, drafts=1)
            without = await compute(engine, run)
            assert (without.choices[0].token, without.drafts, without.draft_ms) == (ids[1], (), 0.0)
            engine.resize_kv(32 * MB)
            assert (await compute(engine, run)).drafts

    trio.run(main)


@pytest.mark.slow
def test_the_head_is_counted_in_the_workers_memory_and_gives_way_when_the_machine_is_short(tmp_path):
    _, model = stored(tmp_path)
    options = WorkerOptions(threads=1, kv_bytes=32 * MB, draft_head_leaves=512)
    head_bytes = draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False).size_bytes

    async def main():
        async with worker_room(model.path, model.spec, [WHOLE], options) as room:
            (engine,) = room.engines
            run = Run("s", WHOLE, 0, 1, 1, 1, pack_ids(IDS[:1]), sampling=Sampling(), drafts=1)
            before = await compute(engine, run)
            with trio.fail_after(30):
                while not engine.health().sessions:
                    await trio.sleep(0.02)
            resident_bytes = engine.health().resident_bytes
            engine.set_ceiling(Ceiling(head_bytes // 2, head_bytes // 2))
            await warned(engine, "other programs need the memory")
            assert engine.health().resident_bytes <= resident_bytes - head_bytes
            engine.set_ceiling(Ceiling(UNLIMITED, UNLIMITED))
            after = await compute(engine, structs.replace(run, session="t"))
            assert before.drafts
            assert (after.choices, after.drafts) == (before.choices, ())

    trio.run(main)


@pytest.mark.slow
def test_a_withheld_head_keeps_its_budget_and_returns_to_an_idle_worker_after_a_lasting_surplus(tmp_path):
    _, model = stored(tmp_path)
    with closing(draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False)) as head:
        drafting, size, freed = HeadDrafting(head, VOCABULARY, 1), head.size_bytes, []

        def resident_after(now, cache_bytes, session_bytes=size, *, is_idle=True):
            drafting.follow(Ceiling(cache_bytes, session_bytes), now, is_idle=is_idle, make_space=freed.append)
            return drafting.resident_bytes

        assert drafting.fit(size + 9000, lambda left: left) == 9000
        assert resident_after(0, 0) == size
        assert resident_after(1, 0, size - 1) == 0
        assert drafting.fit(size + 9000, lambda left: left) == 9000
        assert resident_after(100, size - 1) == resident_after(99 + FALL_AFTER_S, size) == 0
        assert resident_after(100 + FALL_AFTER_S, size, is_idle=False) == 0
        assert resident_after(100 + FALL_AFTER_S, size) == size
        assert (freed, drafting.warning, head.draft_token_ms > 0) == ([size], "", True)


@pytest.mark.slow
@pytest.mark.parametrize(("architecture", "gain"), [("qwen35", "twice as fast"), ("qwen35moe", "a quarter faster")])
def test_a_head_without_memory_says_what_it_would_gain_and_which_context_makes_room(tmp_path, architecture, gain):
    _, model = stored(tmp_path, architecture)
    with closing(draft_head.DraftHead(model.path, WHOLE, threads=1, copied=False)) as head:
        drafting, budget = HeadDrafting(head, VOCABULARY, 32_768), head.size_bytes + 9000
        assert drafting.fit(budget, lambda size: size) == budget
        assert f"{gain}; `--context 8192`" in drafting.warning
        drafting.fit(head.size_bytes, lambda size: size)
        assert drafting.warning.endswith(gain)
        shorter = HeadDrafting(head, VOCABULARY, 8192)
        assert (shorter.fit(budget, lambda size: size), shorter.warning) == (9000, "")


@pytest.mark.slow
@pytest.mark.parametrize("damage", [lambda data: data[:-9000], lambda data: data[:2000] + b"\xff" * len(data)])
def test_a_damaged_head_is_a_warning_and_the_answer_goes_on(tmp_path, damage):
    _, model = stored(tmp_path)
    file, request = model.path / DRAFT_HEAD.file, GenerationRequest(tuple(IDS), 30)
    file.write_bytes(damage(file.read_bytes()))

    async def main():
        async with worker_room(model.path, model.spec, [WHOLE], WorkerOptions(threads=1, draft_head_leaves=1)) as room:
            room.drafts = lambda _request: HeadDrafts()
            answers = [await room.ask(replace(request, drafts=drafts)) for drafts in (True, False)]
            assert answers[0].choices == answers[1].choices
            await warned(room.engines[0], "has failed")

    trio.run(main)
