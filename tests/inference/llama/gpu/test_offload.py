"""A stage on stand-in GPUs that are too small for it, with the rest in RAM. `make test-gpu` runs the last test on Vulkan too."""

from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine import segment  # after the check for the extra
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.inference.worker.stage import Item
from meshd.models.sizes.offload import GpuLimit
from meshd.system import device
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import Worker, chat
from tests.fakes import gpu
from tests.fakes.gpu import Counts, StandIn
from tests.models import tiny_gguf as tiny

pytestmark = pytest.mark.gguf

WHOLE = LayerRange(0, 6)
IDS = np.random.default_rng(3).integers(3, 250, 4000)
GPU_MB = 40
FIRST, SECOND, BOASTER = (f"Vulkan{number}" for number in range(3))
counts = []  # of each stand-in, in their process


def _prepare(files):
    counts.extend(map(Counts.create, files))
    segment.GPU_RECHECK_INTERVAL_S = 0.0


@pytest.fixture(scope="module")
def beside_gpus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gpus")
    files = [folder / f"counts-{number}" for number in range(3)]
    first = StandIn(GPU_MB, counts=files[0], fault="cannot-pin", trigger=tmp_path_factory.getbasetemp() / "cannot-pin")
    others = StandIn(GPU_MB, counts=files[1]), StandIn(400, real_mb=26, counts=files[2])
    with gpu.process_beside(gpu.build(folder), first, *others) as call:
        call(_prepare, files)
        yield call


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Each has 38 MB. A layer's experts are three tensors of 2 MB."""
    home = tmp_path_factory.mktemp("models")

    def of(architecture):
        if not (home / architecture).exists():
            sizes = {"FEED": 4096} if architecture == "llama" else {"EXPERTS": 16}
            with patch.multiple(tiny, **sizes):
                source = tiny.tiny_gguf(home / f"{architecture}.gguf", architecture, kind="F32")
            tiny.stored(source, home / architecture)
        return home / architecture

    return of


def staged(folder, *names, size_mb=34, layers=WHOLE, **more):
    gpus = [GpuLimit(name, size_mb) for name in names]
    return closing(LlamaStage(folder, layers, threads=1, kv_bytes=64 * MB, gpus=gpus, **more))


def answer(stage, state, prompt, n=2):
    """The logits behind the prompt, and of ``n`` more tokens."""
    steps = [(state.have, prompt - state.have), *((at, 1) for at in range(prompt, prompt + n))]
    items = (Item(state, at, rows, 1, prompt, IDS[at : at + rows]) for at, rows in steps)
    return np.concatenate([stage.step(WHOLE, [item], logits=True)[0] for item in items])


def assert_the_librarys(logits, folder, prompt, in_ram=""):
    ids = IDS[: prompt + len(logits) - 1].tolist()
    truth = tiny.whole_logits(folder.with_suffix(".gguf"), ids, prompt=prompt, in_ram=in_ram)[prompt - 1 :]
    np.testing.assert_allclose(logits, truth, atol=0.01 * np.abs(truth).max())


def _placed(folder, names, size_mb, cuts):
    with staged(folder, *names, size_mb=size_mb, cuts=cuts) as stage:
        assert_the_librarys(answer(stage, stage.state(WHOLE), 200), folder, 200)
        for share, its in zip(stage.gpus.placement[:-1], counts, strict=False):
            assert (share.weights_mb - 1) * MB < its.used <= size_mb * MB
        assert not stage.gpus.warning
        return stage.gpus.placement


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "names", "size_mb", "cuts", "holds"),
    [
        ("qwen3moe", [FIRST], 34, (), ["layers 0..1, layers 1..2 with some experts", "experts of 2..6"]),
        ("qwen3moe", [FIRST, SECOND], 34, (), ["layers 0..3", "layers 3..6, the head", "the token table"]),
        ("qwen35moe", [FIRST, SECOND], 26, (), ["layers 0..", "without experts, the head", "experts of"]),
        ("qwen35moe", [FIRST], 34, (4,), ["without experts", "experts of"]),
        ("llama", [FIRST], 34, (), ["layers 5..6, the head", "layers 0..5"]),
    ],
)
def test_the_gpus_are_filled_and_the_logits_are_the_librarys(
    beside_gpus, models, *, architecture, names, size_mb, cuts, holds
):
    found = beside_gpus(_placed, models(architecture), names, size_mb, cuts)
    assert all(wanted in share.holds for wanted, share in zip(holds, found, strict=True)), found


def _parts(folder):
    rows = np.random.default_rng(1).standard_normal((40, tiny.HIDDEN), dtype=np.float32)
    with staged(folder, FIRST) as divided, staged(folder) as plain:
        for layers in (LayerRange(1, 2), LayerRange(2, 6)):
            np.testing.assert_allclose(divided.forward(layers, rows), plain.forward(layers, rows), atol=0.05)


def test_a_route_may_enter_and_leave_between_the_devices(beside_gpus, models):
    beside_gpus(_parts, models("qwen3moe"))


def _prompt(folder):
    with staged(folder, FIRST) as stage:
        state = stage.state(WHOLE)
        counts[0].to_gpu = counts[0].from_gpu = 0
        stage.step(WHOLE, [Item(state, 0, 1000, 0, 1001, IDS[:1000])], logits=False)
        lent_bytes = stage.gpus.placement[-1].weights_mb * MB
        assert lent_bytes / 2 < counts[0].to_gpu < lent_bytes + 4 * MB
        assert counts[0].from_gpu < MB
        counts[0].to_gpu = 0
        stage.step(WHOLE, [Item(state, 1000, 1, 1, 1001, IDS[1000:1001])], logits=True)
        assert counts[0].to_gpu < MB // 20
        with open("/proc/self/maps") as maps:  # noqa: PTH123  # weights in RAM that are not pinned are the store's pages
            assert str(folder) in maps.read()


def test_a_prompt_borrows_the_experts_once_and_a_token_not_at_all(beside_gpus, models):
    beside_gpus(_prompt, models("qwen3moe"))


def _pinned_share(folder, free_mb):
    """Of the bytes that a prompt sends to the GPU."""
    with patch.object(device, "memory", lambda: device.Memory(free_mb * MB, 8000 * MB)), staged(folder, FIRST) as stage:
        counts[0].to_gpu = counts[0].from_pinned = 0
        logits = answer(stage, stage.state(WHOLE), 40)
        share = counts[0].from_pinned / counts[0].to_gpu
        assert_the_librarys(logits, folder, 40)
        return round(share, 1)


def test_experts_in_ram_are_pinned_where_memory_and_the_driver_allow(beside_gpus, models, tmp_path_factory):
    folder = models("qwen3moe")
    assert [beside_gpus(_pinned_share, folder, free_mb) for free_mb in (4000, 40)] == [1, 0]
    refusal = tmp_path_factory.getbasetemp() / "cannot-pin"
    refusal.touch()
    assert beside_gpus(_pinned_share, folder, 4000) == 0
    refusal.unlink()


def _pinning_warnings(folder, free_mb):
    """Those that the worker reports to its daemon."""
    config = WorkerConfig(str(folder), WHOLE, kv_budget_bytes=64 * MB, gpus=(GpuLimit(FIRST, 34),))
    with patch.object(device, "memory", lambda: device.Memory(free_mb * MB, 8000 * MB)):
        stage, loaded = load(config, lambda _part: None)
    stage.close()
    return [warning.rpartition(": ")[2] for warning in loaded.warnings if "not in pinned memory" in warning]


def test_layers_that_stay_unpinned_get_a_warning_with_the_cause(beside_gpus, models, tmp_path_factory):
    folder = models("qwen3moe")
    assert beside_gpus(_pinning_warnings, folder, 4000) == []
    assert beside_gpus(_pinning_warnings, folder, 40) == ["too little memory is free"]
    refusal = tmp_path_factory.getbasetemp() / "cannot-pin"
    refusal.touch()
    assert beside_gpus(_pinning_warnings, folder, 4000) == ["the GPU's driver refuses it"]
    refusal.unlink()


def _token_bytes(folder, share):
    with closing(LlamaStage(folder, WHOLE, threads=1, kv_bytes=64 * MB, gpus=[GpuLimit(FIRST, 34, share)])) as stage:
        counts[0].to_gpu = 0
        logits = answer(stage, stage.state(WHOLE), 1)
        to_gpu = counts[0].to_gpu
        assert_the_librarys(logits, folder, 1)
        return to_gpu, stage.gpus.placement[0].holds


def test_some_narrow_experts_of_a_layer_on_the_gpu_save_bytes(beside_gpus, tmp_path):
    with patch.multiple(tiny, EXPERTS=128, FEED=32):
        folder = tiny.stored(tiny.tiny_gguf(tmp_path / "m.gguf", "qwen3moe", kind="F32"), tmp_path / "m")
    none_bytes, none = beside_gpus(_token_bytes, folder, 0.2)
    some_bytes, some = beside_gpus(_token_bytes, folder, 0.26)
    assert none.startswith("layers 0..6 without experts")
    assert some.startswith("layers 0..1 with some experts")
    assert some_bytes < none_bytes


def _long_text(folder):
    with staged(folder, FIRST, context=2048) as stage:
        before = stage.gpus.placement
        state = stage.state(WHOLE)
        first = answer(stage, state, 100)
        stage.memory.segments.first.kv.pool.make_space(3000)
        assert stage.gpus.placement[0].weights_mb < before[0].weights_mb
        state.truncate(99)
        np.testing.assert_allclose(answer(stage, state, 100), first, atol=0.01)
        assert not stage.rest()
        assert (stage.gpus.placement, stage.gpus.warning) == (before, "")
        state.truncate(99)
        np.testing.assert_allclose(answer(stage, state, 100), first, atol=0.01)


def test_a_long_text_moves_weights_to_ram_and_they_return(beside_gpus, models):
    beside_gpus(_long_text, models("qwen3moe"))


def _many_chats(folder):
    """Return the width of attention and the bytes that crossed the bus, for each of several new chats."""
    costs = []
    with staged(folder, FIRST, context=2048) as stage:
        worker = Worker(stage, 64 * MB)
        placement = stage.gpus.placement
        for seed in range(24):
            before = counts[0].to_gpu + counts[0].from_gpu
            chat(worker, seed, 128)
            costs.append((stage.memory.segments.pools()[0].used, counts[0].to_gpu + counts[0].from_gpu - before))
        assert stage.gpus.placement == placement
        assert [chat(worker, seed, 192) for seed in (0, 23)] == [128, 128]
    return costs


@pytest.mark.slow
def test_cached_chats_leave_the_gpu_so_that_a_request_costs_no_more_as_they_accumulate(beside_gpus, models):
    costs = np.array(beside_gpus(_many_chats, models("qwen3moe")))
    assert (costs[12:].max(axis=0) <= 1.01 * costs[:6].max(axis=0)).all(), costs


def _other_program(folder, taken_mb):
    counts[0].taken_by_others = taken_mb * MB
    with staged(folder, FIRST) as stage:
        counts[0].taken_by_others = 0
        crowded = stage.gpus.placement[0].weights_mb
        assert "because others use its memory" in stage.gpus.warning
        assert_the_librarys(answer(stage, stage.state(WHOLE), 70), folder, 70)
        stage.rest()
        assert stage.gpus.placement[0].weights_mb > crowded
        assert not stage.gpus.warning


@pytest.mark.parametrize("taken_mb", [8, GPU_MB])
def test_memory_that_another_program_frees_is_taken(beside_gpus, models, taken_mb):
    beside_gpus(_other_program, models("qwen3moe"), taken_mb)


def _out_of_memory(folder):
    with staged(folder, BOASTER, size_mb=300) as stage:
        assert_the_librarys(answer(stage, stage.state(WHOLE), 70), folder, 70)
        assert 0 < counts[2].used <= 26 * MB
        return stage.gpus.warning


def test_a_gpu_with_less_memory_than_it_says_gets_less(beside_gpus, models):
    assert "because it ran out of memory" in beside_gpus(_out_of_memory, models("qwen3moe"))


def _ggml_files(folder):
    with staged(folder, FIRST), open("/proc/self/maps") as maps:  # noqa: PTH123
        return {line.split()[-1] for line in maps if "libggml-base" in line}


@pytest.mark.slow
def test_ggml_is_loaded_once_so_that_its_abort_names_the_cause(beside_gpus, models):
    assert len(beside_gpus(_ggml_files, models("qwen3moe"))) == 1


@pytest.mark.slow
@pytest.mark.gpu
def test_the_logits_are_those_of_the_library_with_the_same_placement(models, gpu_build):
    folder = models("qwen3moe")
    with staged(folder, gpu_build.name, size_mb=34) as stage:
        logits = answer(stage, stage.state(WHOLE), 64)
        assert stage.gpus.uploads_weights
        (offload,) = stage.gpus.segments.values()
        in_ram = "|".join(pattern for pattern, _ in offload.split.overrides)
    truth = tiny.whole_logits(folder.with_suffix(".gguf"), IDS[:66].tolist(), prompt=64, in_ram=in_ram)
    np.testing.assert_allclose(logits, truth[63:], atol=0.002 * np.abs(truth).max())
