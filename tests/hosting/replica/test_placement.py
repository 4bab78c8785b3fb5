"""Which device computes, and what a node says of a build that leaves its processor's features unused."""

import json
import sys
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest
import trio

from meshd.config import Config
from meshd.errors import UsageError
from meshd.hosting.model import footprint_of
from meshd.hosting.replica.placement import Placement, cpu_placement, offloaded, place, ranked, undivided
from meshd.hosting.replica.replica import NodeMemory
from meshd.inference.engines import ENGINES, EngineKind, torch_may_have_gpus
from meshd.inference.gpu_trial import cause_in
from meshd.inference.llama_engine.devices import unused_features
from meshd.models.dtypes import DTYPES
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import LocalModel
from meshd.planning.capacity import measured_capacity_mb
from meshd.system.device import Gpu, Memory, cpu_features
from meshd.vocabulary import MB
from tests.planning.specs import spec

PROCESSOR = Placement(3000)
SMALL, LARGE, FULL = (Gpu(f"CUDA{n}", "cuda", "", mb * MB, integrated=False) for n, mb in enumerate((4000, 8000, 100)))
SHARED = Gpu("Vulkan0", "vulkan", "", 16000 * MB, integrated=True)


def choose(config, processor, gpus, needed_mb=0):
    """As for an engine that takes one GPU or none."""
    return next((undivided(config, processor, gpu, needed_mb) for gpu in ranked(config, gpus)), None)


def on_one(size_mb, backend, name):
    return Placement(size_mb, backend, (GpuLimit(name, size_mb),))


@pytest.mark.parametrize(
    ("settings", "gpus", "wanted"),
    [
        ({}, [SHARED, SMALL, LARGE], on_one(measured_capacity_mb(8000), "cuda", "CUDA1")),
        ({"device": "vulkan"}, [SHARED, LARGE], on_one(3000, "vulkan", "Vulkan0")),
        ({"device": "gpu", "capacity_mb": 500}, [SMALL], on_one(500, "cuda", "CUDA0")),
        ({"device": "gpu", "capacity_mb": 900, "gpu_mb": 500}, [SMALL], on_one(500, "cuda", "CUDA0")),
        ({"device": "mps"}, [LARGE], None),
        ({}, [FULL], None),
    ],
)
def test_the_gpu_and_its_capacity(settings, gpus, wanted):
    assert choose(Config(**settings), PROCESSOR, gpus) == wanted


@pytest.mark.parametrize(
    ("settings", "gpus", "capacity_mb", "sizes_mb"),
    [
        ({}, [LARGE, SMALL], 13_828, [7414, 3414]),
        ({}, [FULL], 3075, [75]),
        ({}, [SHARED], 3000, [3000]),
        ({"capacity_mb": 3000}, [LARGE], 3000, [7414]),
        ({"gpu_mb": 5000}, [LARGE, SMALL], 11_414, [5000, 3414]),
    ],
)
def test_the_capacity_is_that_of_the_gpus_and_the_memory_beside_them(settings, gpus, capacity_mb, sizes_mb):
    placed = offloaded(Config(**settings), PROCESSOR, gpus)
    assert (placed.capacity_mb, [gpu.size_mb for gpu in placed.gpus]) == (capacity_mb, sizes_mb)


def test_every_dedicated_gpu_is_taken_once(tmp_path, monkeypatch):
    again = replace(LARGE, name="Vulkan1", backend="vulkan")
    gpus = [asdict(gpu) for gpu in (SHARED, SMALL, LARGE, again, replace(FULL, free_bytes=0))]
    (tmp_path / "many_gpus.py").write_text(f"print({json.dumps(gpus)!r})")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    kind = replace(ENGINES["torch"], packages=(), gpus="many_gpus", may_have_gpus=lambda: True, offloads=True)
    monkeypatch.setitem(ENGINES, "torch", kind)
    served = LocalModel(spec(), tmp_path)
    placed = trio.run(place, Config(), served, PROCESSOR)
    assert placed.warning.startswith("m runs on CUDA1 and CUDA0, because CUDA2 has room for 0 MB")


def test_an_automatic_capacity_leaves_room_for_a_large_vocabulary(tmp_path, monkeypatch):
    def capacity_mb(config, vocab_size):
        served = LocalModel(replace(spec(), vocab_size=vocab_size), tmp_path)
        once = trio.run(place, config, served, cpu_placement(config))
        assert trio.run(place, config, served, once) == once
        return once.capacity_mb

    monkeypatch.setattr("meshd.system.device.memory", lambda: Memory(2000 * MB, 2000 * MB))
    assert 200 < capacity_mb(Config(device="cpu"), 32_000) - capacity_mb(Config(device="cpu"), 262_144) < 300
    assert capacity_mb(Config(device="cpu", capacity_mb=1900), 262_144) == 1900


def test_a_further_model_pays_for_its_vocabulary(tmp_path):
    small, large = (footprint_of(LocalModel(replace(spec(), vocab_size=n), tmp_path)) for n in (32_000, 262_144))
    assert 200 * MB < large.worker_bytes - small.worker_bytes < 300 * MB


def test_an_engine_without_gpus_refuses_one():
    served = LocalModel(spec(), None)
    assert trio.run(place, Config(), served, PROCESSOR) == PROCESSOR
    with pytest.raises(UsageError, match="--device cuda: m is computed on the CPU only"):
        trio.run(place, Config(device="cuda"), served, PROCESSOR)


@pytest.mark.parametrize(
    ("device", "memory_mb", "needed_mb", "taken"),
    [("auto", 9000, 3000, True), ("auto", 9000, 5000, False), ("auto", 2000, 5000, True), ("gpu", 9000, 5000, True)],
)
def test_auto_gives_up_no_layers_for_a_small_gpu(device, memory_mb, needed_mb, taken):
    assert bool(choose(Config(device=device), Placement(memory_mb), [SMALL], needed_mb)) == taken


@pytest.mark.parametrize(
    ("system", "built", "driver", "may"),
    [
        ("Linux x86_64", "cuda: Optional[str] = None\ngit_version = 'c'", "nvidiactl", False),
        ("Linux x86_64", "cuda: Optional[str] = '13.0'", "kfd", False),
        ("Linux x86_64", "cuda: Optional[str] = '13.0'", "nvidiactl", True),
        ("Linux x86_64", "cuda = None\nhip = '7.0'", "kfd", True),
        ("Windows AMD64", "xpu: str | None = '20250101'", "null", True),
        ("Darwin arm64", "cuda = None", "null", True),
    ],
)
def test_torchs_build_and_the_drivers_are_read_without_an_import(tmp_path, monkeypatch, *, system, built, driver, may):
    (tmp_path / "torch").mkdir()
    for name, text in (("torch/__init__.py", "raise SystemExit"), ("torch/version.py", built), (driver, "")):
        (tmp_path / name).write_text(text)
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("platform.system", lambda: system.split()[0])
    monkeypatch.setattr("platform.machine", lambda: system.split()[1])
    assert torch_may_have_gpus(tmp_path) == may


def test_an_unlikely_gpu_is_looked_for_only_when_asked_for(tmp_path, monkeypatch, caplog):
    (tmp_path / "driver.py").write_text("import sys; print('too old', file=sys.stderr); print([], end='')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    kind = replace(ENGINES["torch"], packages=("json",), gpus="driver", may_have_gpus=lambda: False)
    monkeypatch.setitem(ENGINES, "torch", kind)
    served = LocalModel(spec(), tmp_path)
    assert trio.run(place, Config(), served, PROCESSOR) == PROCESSOR
    assert not caplog.text
    with pytest.raises(UsageError, match="--device xpu: no GPU is usable: too old; --device cpu"):
        trio.run(place, Config(device="xpu"), served, PROCESSOR)


def test_a_second_model_finds_the_capacity_that_the_first_found(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setitem(ENGINES, "torch", replace(ENGINES["torch"], packages=(), gpus="filling"))
    for gpu in (LARGE, FULL):
        (tmp_path / "filling.py").write_text(f"print({json.dumps([asdict(gpu)])!r}, end='')")
        placed = trio.run(place, Config(device="gpu"), LocalModel(spec(), tmp_path), PROCESSOR)
        assert placed.capacity_mb == measured_capacity_mb(8000)


def test_a_driver_that_ends_its_process_is_no_gpu(tmp_path, monkeypatch, caplog):
    (tmp_path / "driver.py").write_text("import os; os.kill(os.getpid(), 9)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setitem(
        ENGINES, "torch", replace(ENGINES["torch"], packages=(), gpus="driver", may_have_gpus=lambda: True)
    )
    assert not trio.run(place, Config(), LocalModel(spec(), tmp_path), PROCESSOR).gpu
    assert "m runs on the CPU, because GPUs cannot be listed" in caplog.text


@pytest.mark.parametrize(("backend", "taken"), [("xpu", False), ("mps", True)])
def test_of_built_in_gpus_that_are_not_timed_auto_takes_only_apples(tmp_path, monkeypatch, backend, taken):
    (tmp_path / f"{backend}_gpus.py").write_text(f"print({json.dumps([asdict(replace(SHARED, backend=backend))])!r})")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr("platform.machine", lambda: "arm64")
    kind = replace(ENGINES["torch"], packages=(), gpus=f"{backend}_gpus", may_have_gpus=lambda: True)
    monkeypatch.setitem(ENGINES, "torch", kind)
    placed = trio.run(place, Config(), LocalModel(spec(), tmp_path), PROCESSOR)
    assert (bool(placed.gpu), "is integrated" in placed.warning) == (taken, not taken)


@pytest.mark.parametrize(
    ("output", "status", "cause"),
    [
        (
            "terminate called after throwing an instance of 'std::runtime_error'\n  what():  Too small.\n",
            -6,
            "Too small",
        ),
        (
            "found 1 device\nCUDA error: no kernel image\n  current device: 0\n/a/b.cu:88: CUDA error",
            -6,
            "CUDA error: no kernel image",
        ),
        ("/a/b.cpp:12: GGML_ASSERT(x) failed", -6, "GGML_ASSERT(x) failed"),
        ("found 1 device", -11, "it crashes (Segmentation fault)"),
        ("", 3, "it ends with status 3"),
    ],
)
@pytest.mark.skipif(sys.platform != "linux", reason="the signals are those of Linux")
def test_the_cause_is_picked_out_of_what_a_driver_writes(output, status, cause):
    assert cause_in(output, status) == cause


@pytest.mark.parametrize(
    ("line", "built", "lacks"),
    [
        ("flags\t\t: sse2 avx2 avx512f", "CPU : SSE3 = 1 |", ["AVX2"]),
        ("flags\t\t: sse2 avx2", "CPU : AVX2 = 1 |", []),
        ("Features\t: fp asimd asimddp", "CPU : NEON = 1 |", ["DOTPROD"]),
        ("Features\t: fp asimd", "CPU : NEON = 1 |", []),
        ("Features\t: fp asimd asimddp i8mm", "CPU : NEON = 1 | DOTPROD = 1 |", []),
        ("Features\t: fp asimd asimddp i8mm sve", "CPU : NEON = 1 | DOTPROD = 1 |", ["MATMUL_INT8"]),
    ],
)
def test_a_build_for_a_lesser_processor_is_named(tmp_path, line, built, lacks):
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text(f"processor\t: 0\n{line}\n")
    warnings = unused_features(built, cpu_features(tmp_path))
    assert [warning.partition("without ")[2].partition(",")[0] for warning in warnings] == lacks


@pytest.mark.parametrize(
    ("files", "may"),
    [
        (["libggml-base.so.1", "libggml-cpu.so", "libggml-rpc.so", "libllama.so"], False),
        (["ggml-base.dll", "ggml-cpu-haswell.dll", "ggml-cuda.dll"], True),
        (["libggml-cpu.dylib", "libggml-blas.dylib", "libggml-metal.dylib"], True),
        (["libllama.so"], True),
    ],
)
def test_llama_is_asked_for_gpus_unless_it_has_only_the_processors_backend(tmp_path, monkeypatch, files, may):
    for name in files:
        (tmp_path / name).touch()
    monkeypatch.setenv("LLAMA_CPP_LIB_PATH", str(tmp_path))
    monkeypatch.delenv("GGML_BACKEND_PATH", raising=False)
    assert ENGINES["llama"].may_have_gpus() == may


@pytest.mark.parametrize(
    ("machine", "device", "taken"), [("arm64", "auto", True), ("x86_64", "auto", False), ("x86_64", "mps", True)]
)
def test_an_intel_mac_takes_its_gpu_only_when_told_to(monkeypatch, machine, device, taken):
    monkeypatch.setattr("platform.machine", lambda: machine)
    metal = Gpu("MTL0", "mps", "", 8000 * MB, integrated=True)
    assert (choose(Config(device=device), PROCESSOR, [metal]) is not None) == taken


@pytest.fixture
def container(tmp_path, monkeypatch):
    """A GGUF and a checkpoint, on a device whose free memory is too little for torch."""
    monkeypatch.setattr("meshd.system.device.memory", lambda: Memory(560 * MB, 560 * MB))
    quantised = next(name for name, dtype in DTYPES.items() if dtype.engine == "llama")
    return [LocalModel(replace(spec((1.0,)), dtype=dtype), tmp_path) for dtype in (quantised, "bf16")]


@pytest.mark.parametrize("installed", [(), ("gguf",), ("torch",), ("gguf", "torch")])
def test_only_the_models_own_engine_is_set_aside(container, installed, monkeypatch):
    monkeypatch.setattr(EngineKind, "installed", property(lambda kind: kind.choice in installed))
    config = Config(device="cpu")
    at_start = cpu_placement(config)
    assert at_start.capacity_mb == (0 if installed == ("torch",) else 204)
    assert [trio.run(place, config, model, at_start).capacity_mb for model in container] == [204, 0]
    assert [cpu_placement(config, engine).capacity_mb for engine in ("llama", "torch")] == [204, 0]


def test_a_model_whose_engine_does_not_fit_takes_no_memory_from_another(container):
    def replica(model):
        placed = trio.run(place, config, model, cpu_placement(config))
        empty = {"in_memory": (), "assigned_bytes": 0, "occupied_bytes": 0}
        return Mock(placement=placed, footprint=footprint_of(model), **empty)

    config = Config(device="cpu")
    memory = NodeMemory(config)
    light, heavy = map(replica, container)
    with memory.shared_with(light):
        alone = memory.free_bytes
        with memory.shared_with(heavy):
            assert memory.free_bytes == alone > 200 * MB
