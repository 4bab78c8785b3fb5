"""The memory and the threads of machines that are not here, by the figures that their systems and drivers give."""

import ctypes
import json
import time
from contextlib import ExitStack
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest
import trio

from meshd.cli.models.run_model import Launch
from meshd.config import Config
from meshd.hosting.replica import placement
from meshd.inference.engines import ENGINES, EngineKind
from meshd.inference.llama_engine import devices
from meshd.inference.worker.client import WorkerOptions, config_for
from meshd.models.storage.store import LocalModel
from meshd.system import nvml
from meshd.system.device import Gpu, Memory
from meshd.system.memory_offer import of_linux, of_windows
from meshd.vocabulary import MB
from tests.planning.specs import spec

GB = 1024 * MB
RAM = Memory(27 * GB, 32_406 * MB)  # of 128 GB, when 96 are set aside
RADEON = Gpu("Vulkan0", "vulkan", "AMD Radeon(TM) 8060S Graphics", 108_782 * MB, integrated=True)
CARD = Gpu("CUDA0", "cuda", "", 24 * GB, integrated=False)
MODEL = replace(spec((300.0,)), dtype="Q8_0")


@pytest.fixture
def machine(monkeypatch):
    """Its GPU is no faster than its processor, unless ``speeds`` has a figure for a number of threads."""
    found = SimpleNamespace(offer=of_windows(RAM, 128 * GB), gpus=[RADEON], speeds={})

    async def run(command, _limit_s):
        return f"{json.dumps([*map(asdict, found.gpus)])}\nmb_per_s={found.speeds.get(command[-1], 100)}", ""

    monkeypatch.setattr(placement, "_run", run)
    monkeypatch.setattr(placement, "_first_listed", {})
    monkeypatch.setattr(placement, "_passed", {})
    monkeypatch.setattr(placement, "memory_offer", lambda _own_bytes: found.offer)
    monkeypatch.setattr(EngineKind, "installed", True)
    monkeypatch.setitem(ENGINES, "llama", replace(ENGINES["llama"], may_have_gpus=lambda: True))
    return found


def placed(folder, **settings):
    config = Config(**settings)
    return trio.run(placement.place, config, LocalModel(MODEL, folder), placement.cpu_placement(config))


def amdgpu(root, card, size, sensor):
    folder = root / f"sys/class/drm/card{card}/device"
    (folder / "hwmon/hwmon3").mkdir(parents=True)
    (folder / "hwmon/hwmon3" / sensor).touch()
    (folder / "mem_info_vram_total").write_text(f"{size}\n")
    (folder / "mem_info_vram_used").write_text(f"{150 * MB}\n")


@pytest.mark.parametrize(("system", "least_gb"), [("Windows", 120), ("Linux", 120), ("one that does not tell", 100)])
def test_what_the_firmware_set_aside_counts(machine, tmp_path, system, least_gb):
    if system == "Linux":
        amdgpu(tmp_path, 1, 96 * GB, "in1_label")
    if system != "Windows":
        machine.offer = of_linux(RAM, RAM.total, tmp_path)
    found = placed(tmp_path)
    assert least_gb * GB <= found.capacity_mb * MB < 96 * GB + RAM.free
    assert 100 * GB <= found.gpus[0].size_mb * MB < RADEON.free_bytes


@pytest.mark.parametrize(
    ("set_aside_gb", "sensor", "shown_gb"),
    [
        pytest.param(0.5, "in1_label", 64, id="it may borrow more than there is"),
        pytest.param(96, "in1_label", 15.5, id="ROCm shows only what it borrows"),
        pytest.param(16, "in0_label", 16, id="the memory is a card's"),
    ],
)
def test_ram_is_not_counted_twice(machine, tmp_path, set_aside_gb, sensor, shown_gb):
    amdgpu(tmp_path, 0, int(set_aside_gb * GB), sensor)
    machine.offer = of_linux(RAM, RAM.total, tmp_path)
    machine.gpus = [replace(RADEON, free_bytes=int(shown_gb * GB))]
    assert placed(tmp_path, device="gpu").capacity_mb * MB <= RAM.free + GB // 2
    assert "is integrated" in placed(tmp_path).warning


@pytest.mark.parametrize(
    ("gpu", "flags", "capacity_gb"),
    [(RADEON, [], 122), (CARD, [], 50), (CARD, ["--device", "cpu"], 27), (CARD, ["--capacity-mb", "2048"], 2)],
)
def test_run_counts_the_gpus_before_the_first_download(machine, tmp_path, monkeypatch, *, gpu, flags, capacity_gb):
    machine.gpus = [gpu]
    monkeypatch.delenv("MESHD_DEVICE", raising=False)
    monkeypatch.setattr("meshd.cli.models.run_model.reach", lambda *_: None)
    with ExitStack() as stack:
        weights_mb = Launch(stack, tmp_path, [], flags).resources().room_for(None, "llama").weights_mb
    assert round(weights_mb / (1 - Config().kv_reserve) / 1024) == capacity_gb


@pytest.mark.parametrize(("bus_id", "free_gb"), [(b"0000:01:00.0", 6), (b"0000:02:00.0", 23), (None, 23)])
def test_what_other_programs_have_of_a_card_is_not_free(monkeypatch, bus_id, free_gb):
    """As on Windows, the backend calls nearly all of it free. NVML knows only the first card."""

    def backend_call(name, _result, *arguments):
        if name == "dev_get_props":
            arguments[1]._obj.__init__(free=23 * GB, kind=1, bus_id=bus_id)
        return b"CUDA0" if name in ("dev_name", "dev_description") else 1

    def memory_info(_card, memory):
        ctypes.memmove(memory, (ctypes.c_uint64 * 3)(24 * GB, 6 * GB, 18 * GB), 24)
        return 0

    library = SimpleNamespace(
        nvmlDeviceGetHandleByPciBusId_v2=lambda asked, _card: 0 if asked == b"0000:01:00.0" else 6,
        nvmlDeviceGetMemoryInfo=memory_info,
    )
    monkeypatch.setattr(nvml, "_library", lambda: library)
    monkeypatch.setattr(devices, "_load_gpu_backends", lambda: None)
    monkeypatch.setattr(devices, "backend_call", backend_call)
    assert devices.gpu_named("CUDA0")[0].free_bytes == free_gb * GB


@pytest.mark.parametrize(("with_all", "given", "threads"), [(200, None, 10), (110, None, 2), (200, 3, 3)])
def test_efficient_cores_compute_if_that_is_clearly_faster(machine, tmp_path, monkeypatch, *, with_all, given, threads):
    monkeypatch.setattr("meshd.system.device.cores", lambda efficient=False: 10 if efficient else 2)
    machine.speeds = {"10": with_all}
    found = placed(tmp_path, device="cpu", threads=given)
    worker = config_for(tmp_path, MODEL, MODEL.whole, WorkerOptions(threads=given or 0, cores=found.cores))
    assert (worker.threads, worker.adapts) == (threads, not given)
    assert found.capability.ram_mb_per_s == (with_all if threads == 10 else 100)


def test_a_second_start_times_the_processor_only_with_other_threads(machine, tmp_path):
    def speed_at_a_start(threads):
        placement._passed.clear()
        return placed(tmp_path, device="cpu", threads=threads).capability.ram_mb_per_s

    assert speed_at_a_start(2) == 100
    machine.speeds = {"2": 300, "3": 400}
    assert (speed_at_a_start(2), speed_at_a_start(3)) == (100, 400)


@pytest.mark.parametrize(("printed", "an_hour_later"), [("40", 40), ("40\nbusy", 100)])
def test_a_speed_beside_busy_programs_is_soon_measured_again(machine, tmp_path, monkeypatch, printed, an_hour_later):
    machine.speeds = {"2": printed}
    assert placed(tmp_path, device="cpu", threads=2).capability.ram_mb_per_s == 40
    placement._passed.clear()
    machine.speeds = {}
    monkeypatch.setattr("meshd.inference.passed_checks.time", SimpleNamespace(time=lambda: time.time() + 3600))
    assert placed(tmp_path, device="cpu", threads=2).capability.ram_mb_per_s == an_hour_later
