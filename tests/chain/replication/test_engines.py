"""A session that is restored from a copy goes on bit for bit, in both engines."""

import itertools
from contextlib import ExitStack, closing

import msgpack
import numpy as np
import pytest

from meshd.errors import BadTensor
from meshd.inference.engine import BeginCopy, Export, Exported, Opening, StorePiece
from meshd.inference.prefix import prompt_prefix
from meshd.inference.worker.kv.ledger import COPIES
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.models.sizes.offload import GpuLimit
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.faults import sealed
from tests.chain.replication.workers import COPIED, END, IDS, PROMPT, Worker, there_and_back
from tests.inference.worker.counting_stage import Bench
from tests.inference.worker.disks import corrupt


@pytest.fixture
def llama_stages(tmp_path_factory):
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    from meshd.inference.llama_engine.stage import LlamaStage
    from tests.inference.llama.kv.cells import in_cells
    from tests.models.tiny_gguf import stored, tiny_gguf

    def of(architecture, *, gpus=(), kv_bytes=32 * MB, paged=True, **more):
        if not paged:
            stack.enter_context(in_cells())
        home = tmp_path_factory.mktemp("llama")
        folder = stored(tiny_gguf(home / "tiny.gguf", architecture, **more), home / "m")
        return lambda layers: stack.enter_context(
            closing(LlamaStage(folder, layers, threads=1, kv_bytes=kv_bytes, cuts=(2,), gpus=gpus))
        )

    with ExitStack() as stack:
        yield of


def test_a_pool_that_is_full_of_conversations_shrinks_for_a_copy(llama_stages):
    budget, layers = MB, LayerRange(0, 2)
    make = llama_stages("llama", kv_bytes=budget)
    primary, standby = Worker(make(layers)), Worker(make(layers), budget)
    sessions, turns = standby.sessions, itertools.count()
    while len(sessions.prefixes) == (turn := next(turns)):
        name, ids = str(turn), IDS[turn : turn + 128]
        sessions.begin(name, layers, prompt_prefix((), ids.astype("<i4").tobytes(), 64), most=0, tokens=0, now=0.0)
        standby.step(layers, 0, ids, name, len(ids))
        sessions.drop(name)
    assert standby.stage.pool_bytes > 0.9 * budget
    primary.step(layers, 0, IDS[:COPIED])
    primary.copy_to(standby, layers, layers, COPIED)
    assert standby.restore(layers, COPIED) == COPIED
    assert len(sessions.prefixes)
    np.testing.assert_array_equal(*(each.step(layers, COPIED, IDS[COPIED:END]) for each in (primary, standby)))


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [None, 0.5, 1.0])
@pytest.mark.parametrize(
    ("architecture", "paged"), [("llama", True), ("llama", False), ("gemma3", True), ("qwen35", True)]
)
def test_a_spilled_cache_is_restored_as_far_as_the_disk_is_intact(llama_stages, tmp_path, architecture, paged, damaged):
    layers = LayerRange(0, 4)
    make = llama_stages(architecture, paged=paged)
    with closing(SpillFile([tmp_path], "caches")) as file:
        primary, standby = Worker(make(layers)), Worker(make(layers), file=file)
        standby.ledger.limit_bytes = 0
        primary.step(layers, 0, IDS[:COPIED])
        primary.copy_to(standby, layers, layers, COPIED)
        assert not standby.ledger.total(*COPIES)
        if damaged:
            corrupt(file, int(damaged * ((file.size_bytes >> 16) - 1)) << 16)
        have = standby.restore(layers, COPIED)
        assert have == COPIED or damaged
        assert bool(file.warning) == bool(damaged)
        if have < COPIED:
            standby.step(layers, 0, IDS[:COPIED])
        np.testing.assert_array_equal(*(each.step(layers, COPIED, IDS[COPIED:END]) for each in (primary, standby)))


COMMON = ["llama", "gpt-oss", "gemma3", "gemma4", "qwen35", "qwen3next"]
OTHERS = [
    "qwen2",
    "qwen3",
    "qwen3moe",
    "mistral3",
    "phi3",
    "granite",
    "exaone4",
    "olmo2",
    "gemma2",
    "smollm3",
    "glm4",
    "glm4moe",
    "cohere2",
    "qwen35moe",
]


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize("architecture", [*COMMON, *(pytest.param(name, marks=pytest.mark.soak) for name in OTHERS)])
def test_llama_cpp(llama_stages, architecture):
    there_and_back(llama_stages(architecture, tied=architecture not in ("gpt-oss", "olmo2")), 6, 3)


@pytest.mark.torch
@pytest.mark.parametrize(("architecture", "dtype"), [("llama", "bfloat16"), ("gemma2", "bfloat16")])
def test_torch(tmp_path, architecture, dtype):
    import torch

    from meshd.inference.torch_engine.arrays import ArrayStage
    from meshd.inference.torch_engine.stage import TorchStage
    from tests.inference.stage.checkpoints import LAYERS, reference

    reference(architecture, tmp_path, getattr(torch, dtype))
    there_and_back(lambda layers: ArrayStage(TorchStage(tmp_path, layers)), LAYERS, 1)


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize(("architecture", "paged"), [("llama", False), ("llama", True), ("gemma2", True)])
def test_copies_that_outgrow_the_pool_disturb_no_session(llama_stages, architecture, paged):
    layers, make, n = LayerRange(0, 2), llama_stages(architecture, paged=paged), 1280
    source, standby = Worker(make(layers)), Worker(make(layers))
    source.step(layers, 0, IDS[:n], prompt=n)
    source.copy_to(standby, layers, layers, n)
    truth = source.step(layers, n, IDS[:2], prompt=n)
    assert [standby.restore(layers, n, session, prompt=n) for session in "abcd"] == [n] * 4
    for session in "abcd":
        np.testing.assert_array_equal(standby.step(layers, n, IDS[:2], session, prompt=n), truth)


@pytest.mark.slow
@pytest.mark.gguf
def test_no_pool_is_rebuilt_during_an_answer_or_for_a_piece_that_comes_after_the_takeover(llama_stages, monkeypatch):
    from meshd.inference.llama_engine.kv.cell_pool import INITIAL_CELLS, CellPool

    layers, make, n = LayerRange(0, 2), llama_stages("llama", paged=False), INITIAL_CELLS - 4
    source, standby = (Worker(stage, stage.memory.kv_bytes) for stage in (make(layers), make(layers)))
    source.step(layers, 0, IDS[:n], prompt=n)
    source.copy_to(standby, layers, layers, n)
    assert standby.restore(layers, n, prompt=n) == n
    standby.step(layers, n, IDS[:1], prompt=n)
    monkeypatch.setattr(CellPool, "make_space", lambda *_: pytest.fail("the answer would stall"))
    truth = source.step(layers, n, IDS[:8], prompt=n)
    source.copy_to(standby, layers, layers, n + 8)
    np.testing.assert_array_equal(standby.step(layers, n, IDS[:8], prompt=n), truth)


@pytest.mark.gguf
def test_a_pool_grows_ahead_of_a_prefill_that_fits(llama_stages, monkeypatch):
    from meshd.inference.llama_engine.kv.cell_pool import CellPool

    layers = LayerRange(0, 2)
    stage = llama_stages("llama", paged=False)(layers)
    bench = Bench(stage=stage, kv_budget_bytes=32 * MB)
    first_bytes = stage.pool_bytes
    for session, ids, grows in (("too long", np.resize(IDS, 1_000_000), False), ("s", IDS, True)):
        bench.ask(Opening(session, layers, "", ids.astype("<i4").tobytes(), len(ids)).message())
        bench.turns()
        assert (stage.pool_bytes > first_bytes) == grows
    (resize,) = bench.vitals.snapshot().resizes
    assert (resize.to_bytes > resize.from_bytes, resize.moved_bytes) == (True, 0)
    monkeypatch.setattr(CellPool, "make_space", lambda *_: pytest.fail("the later stages would wait"))
    stream = bench.run("s", 0, IDS[:64].tolist(), prompt_len=len(IDS))
    bench.turns(2)
    assert bench.ran(stream).rows


@pytest.mark.slow
@pytest.mark.gguf
def test_a_standby_resizes_no_pool_for_a_copy(llama_stages):
    layers = LayerRange(0, 2)
    make = llama_stages("llama", paged=False)
    source, standby = Worker(make(layers)), Worker(make(layers), 32 * MB)
    standby.stage.after_resize = lambda _: pytest.fail("the running session would stall")
    source.step(layers, 0, IDS[:2500], prompt=2500)
    standby.step(layers, 0, IDS[:64], "own")
    source.copy_to(standby, layers, layers, 2500)


@pytest.mark.gguf
def test_a_snapshot_counts_when_it_is_whole_and_its_session_goes_on_meanwhile(llama_stages):
    layers, make = LayerRange(0, 6), llama_stages("qwen35")
    source, standby = Worker(make(layers)), Worker(make(layers))
    source.step(layers, 0, IDS[:PROMPT])
    source.copy_to(standby, layers, layers, PROMPT)
    for at in (PROMPT, 72, 74):  # the first two are given up
        source.step(layers, at, IDS[at : at + 2])
        standby.ask(StorePiece("s", layers, at, source.ask(Export("s", layers, layers, at, END, MB), Exported).piece))
        pieces = source.snapshot(layers, layers)
        standby.ask(StorePiece("s", layers, at + 2, next(pieces)))
        assert standby.restore(layers, END, "torn") == PROMPT
    truth = source.step(layers, COPIED, IDS[COPIED:END])
    for piece in pieces:
        with pytest.raises(BadTensor, match="position"):
            standby.ask(StorePiece("s", layers, COPIED - 1, piece))
        standby.ask(StorePiece("s", layers, COPIED, piece))
    assert not source.sessions.get("s", layers).snapshots
    assert standby.restore(layers, END) == COPIED
    np.testing.assert_array_equal(standby.step(layers, COPIED, IDS[COPIED:END]), truth)


@pytest.mark.gguf
def test_no_damaged_piece_reaches_the_library(llama_stages):
    layers = LayerRange(0, 2)
    worker = Worker(llama_stages("llama")(layers))
    worker.step(layers, 0, IDS[:1])
    piece = worker.ask(Export("s", layers, layers, 0, 1, MB), Exported).piece
    fields = msgpack.unpackb(piece[32:])
    fields[3][2][0] = b"\xff\x7f" + fields[3][2][0][2:]
    worker.ask(BeginCopy("s", layers))
    for damaged in (
        sealed(fields),
        *(piece[:at] + bytes([piece[at] ^ 4]) + piece[at + 1 :] for at in range(len(piece))),
    ):
        with pytest.raises(BadTensor):
            worker.ask(StorePiece("s", layers, 0, damaged))
    assert worker.ask(StorePiece("s", layers, 0, piece)).have == 1


@pytest.mark.gpu
def test_a_copy_passes_through_a_gpu_unchanged(llama_stages, gpu_build):
    layers = LayerRange(0, 2)
    cpu, gpu = (
        Worker(llama_stages("llama")(layers)),
        Worker(llama_stages("llama", gpus=[GpuLimit(gpu_build.name, 1000)])(layers)),
    )
    cpu.step(layers, 0, IDS[:COPIED])
    cpu.copy_to(gpu, layers, layers, COPIED)
    gpu.restore(layers, COPIED)
    ask = Export("s", layers, layers, 0, COPIED, MB)
    assert gpu.ask(ask, Exported) == cpu.ask(ask, Exported)
    got, truth = (worker.step(layers, COPIED, IDS[:2]) for worker in (gpu, cpu))
    assert np.linalg.norm(got - truth) < 0.05 * np.linalg.norm(truth)
