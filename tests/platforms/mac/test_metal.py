"""The engine on a stand-in for Metal: its weights, its failures and its end."""

import os
import subprocess
import sys
from contextlib import closing

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import MeshdError  # after the check for the extra
from meshd.inference.engine import Run
from meshd.inference.gpu_trial import is_out_of_memory
from meshd.inference.llama_engine.gpu import device_trial
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.supervisor import compute
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.offload import GpuLimit
from meshd.system.python import module_command
from meshd.vocabulary import MB, LayerRange, SessionId
from tests.fakes import gpu
from tests.fakes.gpu import Counts, StandIn
from tests.models import tiny_gguf as tiny
from tests.quick_start import Newcomer
from tests.rooms import until

pytestmark = [pytest.mark.gguf, pytest.mark.skipif(sys.platform != "linux", reason="the stand-in is built for Linux")]

GPU_MB = 4000
GPUS = (GpuLimit("MTL0", 3000),)
WHOLE = LayerRange(0, 6)


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    return gpu.build(tmp_path_factory.mktemp("backend"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    home = tmp_path_factory.mktemp("model")
    return tiny.stored(tiny.tiny_gguf(home / "tiny.gguf", seed=4), home / "tiny")


@pytest.fixture
def counts(tmp_path):
    return Counts.create(tmp_path / "counts")


@pytest.fixture
def metal(tmp_path, backend, counts):
    """The variables of a process that finds it."""
    return gpu.variables(backend, StandIn(GPU_MB, metal=True, counts=tmp_path / "counts"))


def ending(folder, variables, scenario):
    """Return why an engine's process has ended, which got a token and then went through ``scenario``."""

    async def main():
        spec = read_manifest(folder).spec
        options = WorkerOptions(threads=1, gpus=GPUS)
        async with trio.open_nursery() as nursery:
            engine = await WorkerEngine.spawn(nursery, folder, spec, WHOLE, generation=1, log=print, options=options)
            await first_token(engine, "a")
            await scenario(engine)
            await engine.closed()
        return engine._child.reason

    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return trio.run(main)


async def first_token(engine, session):
    return await compute(engine, Run(SessionId(session), WHOLE, 0, 1, 1, 1, np.int32(7).tobytes()))


@pytest.mark.slow
@pytest.mark.parametrize("stops", [1, pytest.param(20, marks=pytest.mark.soak)])
def test_an_engine_stops_without_an_abort(folder, metal, stops):
    assert [ending(folder, metal, WorkerEngine.aclose) for _ in range(stops)] == ["ended with status 0"] * stops


@pytest.mark.slow
def test_a_pass_without_memory_gives_no_token_and_the_engine_ends_with_its_cause(folder, metal, counts):
    async def starve(engine):
        counts.taken_by_others = GPU_MB * MB
        with pytest.raises(MeshdError):
            await first_token(engine, "b")

    reason = ending(folder, metal, starve)
    assert reason.startswith("llama.cpp did not compute on the GPU: error: Insufficient Memory")
    assert is_out_of_memory(reason)


@pytest.mark.daemon
def test_a_node_whose_gpu_runs_out_of_memory_takes_less_and_gives_the_right_answer(tmp_path, folder, metal, counts):
    def answer():
        return user.types("ask", "Hello", "--max-tokens", "8", "--temperature", "0").stdout.strip()

    with Newcomer(tmp_path, metal, 'device = "mps"', "gpu_mb = 12") as user:
        user.gets_an_answer(folder.with_suffix(".gguf"))
        undisturbed = answer()
        used = counts.used
        counts.taken_by_others = GPU_MB * MB - used + 1
        assert until(answer, "an engine computes again") == undisturbed
        assert 0 < counts.used < used
        assert any("because the GPU ran out of memory" in warning for warning in user.get("/status")["warnings"])


def _load_and_compute(folder, counts_file):
    counts = Counts.at(counts_file)
    rows = np.random.default_rng(1).standard_normal((3, tiny.HIDDEN), dtype=np.float32)
    layers = LayerRange(2, 6)
    with closing(LlamaStage(folder, layers, threads=1, kv_bytes=16 * MB, gpus=GPUS)) as stage:
        assert stage.gpus.placement[0].holds == "layers 2..6, the head"
        assert counts.to_gpu < read_manifest(folder).spec.layer_bytes[0] / 10
        found = stage.forward(layers, rows)
    assert counts.used == 0
    with closing(LlamaStage(folder, layers, threads=1, kv_bytes=16 * MB)) as plain:
        truth = plain.forward(layers, rows)
    np.testing.assert_allclose(found, truth, atol=0.02 * np.abs(truth).max())


@pytest.mark.slow
@pytest.mark.usefixtures("counts")
def test_the_weights_are_not_copied(tmp_path, backend, folder):
    with gpu.process_beside(backend, StandIn(metal=True, counts=tmp_path / "counts")) as call:
        call(_load_and_compute, folder, tmp_path / "counts")


def timed_mb_per_s(variables, *more):
    command = module_command(device_trial.__name__, "MTL0", "1", *more)
    return float(subprocess.check_output(command, env=os.environ | variables, text=True).partition("=")[2])


@pytest.mark.slow
def test_the_timing_reads_more_than_a_cache_holds_with_many_products_at_once(metal, counts):
    assert timed_mb_per_s(metal) > 0
    assert counts.peak > 300 * MB
    assert counts.nodes > 10 * counts.splits


@pytest.mark.slow
def test_the_timing_keeps_to_its_limit_and_to_what_other_programs_leave(metal, counts):
    counts.taken_by_others = (GPU_MB - 30) * MB
    assert timed_mb_per_s(metal, "60") > 0
    assert 30 * MB < counts.peak <= 60 * MB
