"""Which device computes, and what a node says of a build that leaves its processor's features unused."""

import pytest
import trio

from meshd.config import Config
from meshd.device import Gpu, processor_features
from meshd.election.capacity import measured_capacity_mb
from meshd.errors import UsageError
from meshd.inference.llama_engine.devices import unused_features
from meshd.models.store import LocalModel
from meshd.node.placement import Placement, _listed_by, choose, place
from meshd.vocabulary import MB
from tests.election.specs import spec

PROCESSOR = Placement(3000)
SMALL, LARGE, FULL = (Gpu(f"CUDA{n}", "cuda", "", mb * MB, integrated=False) for n, mb in enumerate((4000, 8000, 100)))
SHARED = Gpu("Vulkan0", "vulkan", "", 16000 * MB, integrated=True)


@pytest.mark.parametrize(
    ("settings", "gpus", "wanted"),
    [
        ({}, [SHARED, SMALL, LARGE], Placement(measured_capacity_mb(8000), "cuda", "CUDA1")),
        ({"device": "vulkan"}, [SHARED, LARGE], Placement(3000, "vulkan", "Vulkan0")),
        ({"device": "gpu", "capacity_mb": 500}, [SMALL], Placement(500, "cuda", "CUDA0")),
        ({"device": "mps"}, [LARGE], None),
        ({}, [FULL], None),
    ],
)
def test_the_gpu_and_its_capacity(settings, gpus, wanted):
    assert choose(Config(**settings), PROCESSOR, gpus) == wanted


def test_an_engine_without_gpus_refuses_one(tmp_path):
    served = LocalModel(spec(), tmp_path)
    assert trio.run(place, Config(), served, PROCESSOR) == PROCESSOR
    with pytest.raises(UsageError, match="--device cuda: m is computed on the CPU only"):
        trio.run(place, Config(device="cuda"), served, PROCESSOR)


def test_a_driver_that_ends_its_process_is_no_gpu(tmp_path, monkeypatch, caplog):
    (tmp_path / "driver.py").write_text("import os; os.kill(os.getpid(), 9)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert trio.run(_listed_by, "driver") == []
    assert "GPUs cannot be listed" in caplog.text


@pytest.mark.parametrize(
    ("line", "built", "lacks"),
    [
        ("flags\t\t: sse2 avx2 avx512f", "CPU : SSE3 = 1 |", ["AVX2"]),
        ("flags\t\t: sse2 avx2", "CPU : AVX2 = 1 |", []),
        ("Features\t: fp asimd asimddp", "CPU : NEON = 1 |", ["DOTPROD"]),
        ("Features\t: fp asimd", "CPU : NEON = 1 |", []),
    ],
)
def test_a_build_for_a_lesser_processor_is_named(tmp_path, line, built, lacks):
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text(f"processor\t: 0\n{line}\n")
    warnings = unused_features(built, processor_features(tmp_path))
    assert [warning.partition("without ")[2].partition(",")[0] for warning in warnings] == lacks
