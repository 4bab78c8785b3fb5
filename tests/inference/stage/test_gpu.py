"""The stage on a GPU: on the fake one always, and on a real one where there is one (``pytest -m gpu``)."""

import gc
import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import Busy, DoesNotFit, ModelRefused
from meshd.inference.engine import Export, Exported
from meshd.inference.prefix import prompt_prefix
from meshd.inference.torch_engine import devices, gpu_stage
from meshd.inference.torch_engine.arrays import ArrayStage
from meshd.inference.torch_engine.gpu_stage import GpuStage
from meshd.inference.torch_engine.stage import Item, TorchStage
from meshd.inference.worker.stage import in_passes
from meshd.system.device import Gpu
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import COPIED, IDS, PROMPT, Worker, there_and_back
from tests.inference import fake_gpu
from tests.inference.fake_gpu import CARD
from tests.inference.stage.batches import assert_same_state, together
from tests.inference.stage.chain import Chain, some_ids, whole
from tests.inference.stage.checkpoints import PACKED, SINGLE, VOCABULARY

pytestmark = pytest.mark.torch

ALL, FRONT, BACK = LayerRange(0, 4), LayerRange(0, 2), LayerRange(2, 4)
COMMON = ("qwen3", "gpt2", "mixtral", "lfm2")


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.fixture
def fake(monkeypatch):
    """The fake GPU. Its graphs are never slower, so they are always used."""
    fake_gpu.install()
    monkeypatch.setattr(gpu_stage, "time", SimpleNamespace(perf_counter=lambda: 0.0))
    return fake_gpu.NAME


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.gpu)])
def gpu(request):
    return request.getfixturevalue("fake") if request.param == "fake" else request.getfixturevalue("torch_gpu").name


@pytest.fixture
def llama(tiny):
    return tiny("llama", torch.bfloat16)[0]


def test_the_device_is_strict(gpu):
    host = torch.ones(2, 2)
    there = host.to(gpu)
    for mistake in (there.numpy, lambda: there + host, lambda: torch.cat([host, there]), lambda: host[there.long()]):
        with pytest.raises((RuntimeError, TypeError)):
            mistake()
    assert (there + there).cpu().numpy().sum() == 8


@pytest.mark.parametrize("name", [name if name in COMMON else soak(name) for name in (*PACKED, *SINGLE)])
def test_cut_and_cached_equals_transformers_on_the_processor(tiny, gpu, name):
    folder, model = tiny(name)
    first, last = (GpuStage(folder, layers, gpu) for layers in (FRONT, BACK))
    chain, ids = Chain([first, last]), some_ids(46, VOCABULARY)
    cached = chain.walk(chain.session(40), ids, [24, 16, 1, 5])
    stateless = last.lm_head(last.forward(BACK, first.forward(FRONT, first.embed(ids))))
    for got in (cached, stateless):
        torch.testing.assert_close(got, whole(model, ids), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("llama", "bf16"),
        ("qwen2", "int8"),
        soak("gpt_oss", "bf16"),
        soak("gemma2", "int8"),
        soak("mistral_window", "fp16"),
    ],
)
def test_alone_batched_and_replayed_are_bitwise_equal(tiny, gpu, name, dtype):
    folder, model = tiny(name)
    stage = GpuStage(folder, ALL, gpu, dtype=dtype)
    assert stage.deterministic, stage.warnings
    chain, prompts = Chain([stage] * 2, [FRONT, BACK]), (135, 5, 9)
    texts = [some_ids(n + 20, VOCABULARY, n) for n in prompts]
    mixed = [chain.session(n) for n in prompts]
    for session, ids, got in zip(mixed, texts, together(chain, mixed, texts, random.Random(5)), strict=True):
        for sizes in ([session.prompt_len, 1, 19], [len(ids)]):
            alone = chain.session(session.prompt_len)
            assert torch.equal(chain.walk(alone, ids, sizes), got)
            assert_same_state(alone, session)
        assert torch.cosine_similarity(got, whole(model, ids)).median() > 0.999
    assert {str(buffer.device) for buffer in mixed[0].states[0].buffers} == {gpu}


def test_the_trial_notices_shapes_that_vary(llama, fake, monkeypatch):
    monkeypatch.setattr(GpuStage, "_pass_rows", lambda _self, _first, rows: rows)
    stage = GpuStage(llama, FRONT, fake)
    assert not stage.deterministic
    assert "differ from those computed alone" in stage.warnings[0]


def test_a_fast_batch_is_right(tiny, gpu):
    folder, model = tiny("llama")
    stage = GpuStage(folder, ALL, gpu, deterministic=False)
    texts = [some_ids(n, VOCABULARY, n) for n in (5, 70, 9)]  # the first and the last share an attention call
    states = [stage.state() for _ in texts]
    pairs = [(state, len(ids) - 1, ids) for state, ids in zip(states, texts, strict=True)]
    stage.step(ALL, [Item(state, 0, n, 0, n, ids[:n]) for state, n, ids in pairs])
    got = stage.step(ALL, [Item(state, n, 1, 1, n, ids[n:]) for state, n, ids in pairs])
    torch.testing.assert_close(got, [whole(model, ids)[-1:] for ids in texts], atol=1e-4, rtol=0)


def test_each_kind_of_gpu_has_its_own_arithmetic(llama, fake, monkeypatch):
    one = GpuStage(llama, FRONT, fake).arith
    assert GpuStage(llama, BACK, fake).arith == one
    monkeypatch.setattr(CARD, "name", "Another")
    assert len({one, GpuStage(llama, FRONT, fake).arith, TorchStage(llama, FRONT).arith}) == 3


@pytest.mark.parametrize("graphs", ["good", "slow", "wrong"])
def test_graphs_are_used_only_if_right_and_faster(llama, fake, monkeypatch, graphs):
    if graphs == "slow":
        monkeypatch.setattr(gpu_stage.time, "perf_counter", lambda: CARD.replays)
    if graphs == "wrong":
        monkeypatch.setattr(fake_gpu.Graph, "replay", lambda _self: None)
    stage, before = GpuStage(llama, FRONT, fake), CARD.replays
    (row,) = stage.step(FRONT, [Item(stage.state(), 0, 1, 1, 0, torch.tensor([5]))])
    assert torch.cosine_similarity(row, stage.forward(FRONT, torch.tensor([5]))) > 0.99
    assert CARD.replays - before == (4 if graphs == "good" else 0)
    assert stage.warnings == (["CUDA graphs are off: they change the result"] if graphs == "wrong" else [])


@pytest.mark.parametrize("name", ["llama", soak("gemma2")])
def test_copies_go_on_bit_for_bit(tiny, gpu, name):
    there_and_back(lambda layers: ArrayStage(GpuStage(tiny(name, torch.bfloat16)[0], layers, gpu)), 4, 1)


def test_a_processors_copy_passes_through_unchanged(llama, gpu):
    here, there = Worker(ArrayStage(TorchStage(llama, FRONT))), Worker(ArrayStage(GpuStage(llama, FRONT, gpu)))
    here.step(FRONT, 0, IDS[:COPIED])
    here.copy_to(there, FRONT, FRONT, COPIED)
    there.restore(FRONT, COPIED)
    ask = Export("s", FRONT, FRONT, 0, COPIED, MB)
    assert there.ask(ask, Exported) == here.ask(ask, Exported)


def test_a_full_gpu_is_busy_and_damages_nothing(llama, fake, monkeypatch):
    worker = Worker(ArrayStage(GpuStage(llama, FRONT, fake)))
    sessions, keys = worker.sessions, prompt_prefix((), IDS[:PROMPT].astype("<i4").tobytes(), 32)

    def begin(session):
        return sessions.begin(session, FRONT, keys, most=PROMPT - 1, tokens=0, now=0.0).have

    for session in "abs":
        begin(session)
        truth = worker.step(FRONT, 0, IDS[:COPIED], session)
    worker.copy_to(worker, FRONT, FRONT, COPIED)
    with monkeypatch.context() as full:
        full.setattr(CARD, "total_bytes", 0)
        assert sessions.drop("a")
    sessions.drop("b")
    with monkeypatch.context() as full:
        full.setattr(CARD, "total_bytes", 0)
        assert begin("c") == 0
        for running in (True, False):
            with pytest.raises(Busy):
                worker.restore(FRONT, COPIED, "r", running=running)
            assert sessions.get("r", FRONT).state.have == 0
        with pytest.raises(Busy, match="fake:0 is out of memory; close other"):
            worker.step(FRONT, PROMPT, IDS[PROMPT:COPIED])
    assert begin("d") == PROMPT - 1
    for session in "sd":
        np.testing.assert_array_equal(worker.step(FRONT, PROMPT, IDS[PROMPT:COPIED], session), truth[PROMPT:])


@pytest.mark.parametrize(("name", "dtype", "size"), [("qwen2", "bf16", 2), ("qwen2", "int8", 1), ("gemma", "bf16", 2)])
def test_the_gpu_holds_each_weight_once(tiny, fake, monkeypatch, *, name, dtype, size):
    folder, model = tiny(name, torch.bfloat16)
    monkeypatch.delattr(fake_gpu.Card, "CUDAGraph")
    gc.collect()
    before = CARD.used_bytes
    stage = GpuStage(folder, ALL, fake, dtype=dtype, deterministic=False)
    assert (CARD.used_bytes - before) / model.num_parameters() == pytest.approx(size, abs=0.06)
    assert stage.private_bytes == 0


@pytest.mark.parametrize(
    ("fault", "error", "words"),
    [
        (("total_bytes", 0), DoesNotFit, "fake:0 has no memory for layers 0..2; close other programs"),
        (("gain", 1.1), ModelRefused, "differ from the CPU's; use --device cpu"),
        (("lost", True), ModelRefused, "fallen off the bus; use --device cpu"),
    ],
)
def test_a_gpu_that_cannot_serve_is_refused(llama, fake, monkeypatch, *, fault, error, words):
    monkeypatch.setattr(CARD, *fault)
    with pytest.raises(error, match=words):
        GpuStage(llama, FRONT, fake)


def test_int8_is_refused_where_modules_read_their_weights(tiny, fake):
    with pytest.raises(ModelRefused, match="use bf16"):
        GpuStage(tiny("mamba", torch.bfloat16)[0], FRONT, fake, dtype="int8")


def test_only_a_lost_gpu_ends_the_worker(llama, fake, monkeypatch):
    stage = ArrayStage(GpuStage(llama, BACK, fake))
    with pytest.raises(RuntimeError):
        stage.lm_head(np.zeros((16, 3), np.uint16))
    monkeypatch.setattr(CARD, "lost", True)
    with pytest.raises(SystemExit, match=r"fake:0 is lost: .* the bus$"):
        stage.lm_head(np.zeros((16, 64), np.uint16))


def test_only_gpus_that_compute_are_listed(fake, monkeypatch, capsys):
    assert list(devices.gpus()) == [Gpu(fake, "fake", "Fake GPU", pytest.approx(2 << 30, rel=0.1), integrated=False)]
    monkeypatch.setattr(CARD, "lost", True)
    assert list(devices.gpus()) == []
    assert "fake:0 does not compute" in capsys.readouterr().err


@given(st.lists(st.integers(1, 40)), st.integers(1, 16))
def test_passes_are_full_and_keep_every_row(sizes, most):
    passes = list(in_passes([Item(i, 0, n, 1, 0, range(n)) for i, n in enumerate(sizes)], most))
    parts, total = list(itertools.chain(*passes)), sum(sizes)
    assert [sum(part.n for part in each) for each in passes] == [min(most, total - at) for at in range(0, total, most)]
    assert [row for part in parts for row in part.rows] == [row for n in sizes for row in range(n)]
    assert [(part.state, part.start + part.n) for part in parts if part.emit] == list(enumerate(sizes))
