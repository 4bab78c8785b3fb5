"""What a Mac offers, by psutil's figures and Metal's recommended working set."""

from types import SimpleNamespace

import psutil
import pytest

from meshd.config import Config
from meshd.hosting.replica.placement import cpu_placement, offloaded
from meshd.system import device, memory_offer
from meshd.system.head_start import PrelaunchPool

GB = 1 << 30


@pytest.mark.parametrize(
    ("total", "available", "wired", "metal", "least", "most"),
    [
        pytest.param(16, 5, 2, 10.667, 10, 10.667, id="idle"),
        pytest.param(16, 2, 10, 10.667, 3, 4, id="beside another program's model"),
        pytest.param(8, 2.05, 2.44, 5.333, 3, 3.6, id="small"),
        pytest.param(64, 25, 4, 48, 47, 48, id="Metal recommends three quarters"),
        pytest.param(64, 25, 4, 64, 57, 58, id="iogpu.wired_limit_mb is all there is"),
    ],
)
def test_the_capacity_follows_metals_working_set(monkeypatch, *, total, available, wired, metal, least, most):
    figures = SimpleNamespace(total=total * GB, available=int(available * GB), wired=int(wired * GB))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: figures)
    monkeypatch.setattr(device, "psutil", psutil, raising=False)
    monkeypatch.setattr(device, "_HAS_PROC", False)
    monkeypatch.setattr(memory_offer, "sys", SimpleNamespace(platform="darwin"))
    gpu = device.Gpu("MTL0", "mps", "Apple M2", int(metal * GB), integrated=True)
    placed = offloaded(Config(), cpu_placement(Config(), "llama"), [gpu])
    assert least * 1024 <= placed.gpus[0].size_mb <= placed.capacity_mb <= most * 1024

    at_first_start = cpu_placement(Config(), "llama")
    figures.available -= GB
    monkeypatch.setattr(PrelaunchPool, "held_bytes", GB)
    assert cpu_placement(Config(), "llama") == at_first_start
