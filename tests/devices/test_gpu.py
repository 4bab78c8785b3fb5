"""GPUs without a GPU: stand-ins that work, are slow or are broken in every way, and Vulkan on Mesa's software device."""

import json
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
import trio

from meshd.cli.local_room import LocalRoom
from meshd.config import Config
from meshd.hosting.replica import placement
from meshd.inference.llama_engine import location
from meshd.install import archives
from meshd.install.archives import Archive, Download, Platform
from meshd.install.engines import LlamaSources, install_engine
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.vocabulary import MB
from tests.conftest import ROOT
from tests.devices.supplies.cache import run
from tests.devices.supplies.vulkan import vulkan_environment
from tests.fakes import gpu
from tests.fakes.gpu import FAST, Counts, StandIn
from tests.install.mirror import keep_engines_in, write_archive
from tests.models import tiny_gguf as tiny
from tests.quick_start import Newcomer
from tests.rooms import meshd, until


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    return gpu.build(tmp_path_factory.mktemp("backend"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny.tiny_gguf(tmp_path_factory.mktemp("model") / "tiny.gguf", seed=4)


@pytest.fixture(scope="module")
def store(model):
    pulled = meshd("pull", str(model), "--state-dir", str(model.parent))
    assert pulled.returncode == 0, pulled.stderr
    return ModelStore.under(model.parent)


# --- the Quick start --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("stand_in", "why"),
    [
        (StandIn(fault="refuses"), "does not compute: Shared memory size too small"),
        (StandIn(fault="aborts"), "does not compute: GPU error: the kernel was compiled for another driver"),
        (StandIn(built_in=True, delay_ms=50), "is integrated, and has only 0."),
        (StandIn(fault="crashes"), "GPUs cannot be listed: it crashes"),
        (StandIn(fault="miscomputes"), "does not compute: its results are wrong"),
        (StandIn(fault="miscomputes", only_models=True), "computes layers 0..6 wrongly"),
        (StandIn(fault="fails", only_models=True), "llama.cpp did not compute on the GPU"),
        (StandIn(mb=1), "has room for 0 MB"),
    ],
    ids=str,
)
def test_the_processor_answers_and_one_line_says_why(tmp_path, backend, model, stand_in, why):
    with Newcomer(tmp_path, gpu.variables(backend, stand_in)) as user:
        assert why in user.gets_an_answer_from_the_processor(model)


@pytest.mark.parametrize("stand_in", [StandIn(), StandIn(built_in=True, delay_ms=FAST)], ids=str)
def test_a_good_gpu_is_taken_without_a_word(tmp_path, backend, model, stand_in):
    with Newcomer(tmp_path, gpu.variables(backend, stand_in)) as user:
        assert user.gets_an_answer(model) == []
        assert user.get("/status")["device"] == "vulkan"


def test_a_second_gpu_comes_before_the_processor(tmp_path, backend, model):
    with Newcomer(tmp_path, gpu.variables(backend, StandIn(8000, fault="aborts"), StandIn(2000))) as user:
        (line,) = user.gets_an_answer(model)
        assert line.startswith("tiny runs on Vulkan1, because Vulkan0")
        assert [share["device"] for share in user.get("/status")["models"][0]["placement"]] == ["Vulkan1", "cpu"]


def test_a_gpu_that_hangs_is_given_up(backend, store, monkeypatch):
    for name, value in gpu.variables(backend, StandIn(fault="hangs")).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(placement, "TRIAL_S", 3.0)
    placed = trio.run(placement.place, Config(), LocalModel.stored(store.get("tiny")), placement.Placement(3000))
    assert (placed.gpu, "the driver does not answer within 3 s" in placed.warning) == ("", True)


def test_a_gpu_that_loads_but_dies_in_every_answer_is_left(tmp_path, backend, model):
    def is_ready():
        return user.get("/status")["state"] == "ready"

    trigger = tmp_path / "broken"
    with Newcomer(tmp_path, gpu.variables(backend, StandIn(fault="aborts", trigger=trigger))) as user:
        user.gets_an_answer(model)
        for _ in range(2):
            assert user.get("/status")["device"] == "vulkan"
            trigger.touch()
            with ThreadPoolExecutor() as pool:
                pool.submit(user.types, "ask", "Hello", "--max-tokens", "4")
                until(lambda: not is_ready(), "the engine dies")
                trigger.unlink()
            until(is_ready, "the engine is back")
        assert "failed twice while it computed" in user.gets_an_answer_from_the_processor(model)


def test_a_prompt_that_trips_the_drivers_watchdog_finishes_on_the_gpu(tmp_path, backend, model):
    counts = Counts.create(tmp_path / "counts")
    with Newcomer(tmp_path, gpu.variables(backend, StandIn(counts=tmp_path / "counts"))) as user:
        user.gets_an_answer(model)
        assert user.types("ask", "word " * 700, "--max-tokens", "4").returncode == 0
        counts.watchdog_pairs = counts.most_pairs - 1
        done = user.types("ask", "work " * 700, "--max-tokens", "4")
        assert done.returncode == 0, done.stderr
        status = user.get("/status")
        assert (status["device"], "smaller batches" in str(status["warnings"])) == ("vulkan", True)


# --- an explicit device -----------------------------------------------------------------------------------------------


def test_an_explicit_device_that_fails_its_trial_ends_the_node(tmp_path, backend, store):
    user = Newcomer(tmp_path, gpu.variables(backend, StandIn(fault="aborts")))
    done = user.types("start", "--model", "tiny", "--models-dir", store.root, "--device", "vulkan")
    assert done.returncode == 2
    assert "--device vulkan: Vulkan0 (Stand-in GPU) does not compute" in done.stderr
    assert "--device cpu" in done.stderr


def test_an_explicit_device_that_fails_with_the_model_is_not_replaced(tmp_path, backend, model):
    variables = gpu.variables(backend, StandIn(fault="aborts", only_models=True))
    with Newcomer(tmp_path, variables, 'device = "gpu"') as user:
        done = user.types("run", model, "Hello there")
        assert (done.returncode, done.stdout, "--device cpu" in done.stderr) == (1, "", True), done.stderr


def test_an_explicit_device_is_taken_though_it_is_slow(tmp_path, backend, model):
    with Newcomer(tmp_path, gpu.variables(backend, StandIn(built_in=True, delay_ms=5)), 'device = "gpu"') as user:
        assert user.gets_an_answer(model) == []
        assert user.get("/status")["device"] == "vulkan"


# --- the installer ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fault", "taken"), [("none", "gpu"), ("aborts", "cpu"), ("refuses", "cpu"), ("crashes", "cpu")]
)
def test_the_installer_keeps_an_archive_only_if_its_gpu_computes(
    tmp_path, backend, monkeypatch, capsys, *, fault, taken
):
    def archive(name, driver, *more):
        members = {path.name: path.read_bytes() for path in (*location.library_folder().glob("lib*"), *more)}
        return Archive((Download(name, write_archive(tmp_path / name, members)),), driver)

    pinned = archive("gpu", "vulkan", backend), archive("cpu", "")
    monkeypatch.setenv("MESHD_TEST_GPUS", str(StandIn(fault=fault)))
    monkeypatch.setattr(archives, "ARCHIVES", {("Linux", "x86_64"): pinned})
    monkeypatch.setattr(archives, "this_platform", lambda: Platform("Linux", "x86_64", ("vulkan",)))
    keep_engines_in(tmp_path / "engines", monkeypatch)
    assert [install_engine("gguf", LlamaSources(str(tmp_path))).how for _ in range(2)] == [f"from {taken}", ""]
    said = capsys.readouterr().err
    assert (said.count("fetching gpu"), said.count("not taken: gpu: ")) == (1, 0 if taken == "gpu" else 2)


def test_a_build_whose_backend_lacks_its_runtime_is_reported(tmp_path, backend, model, monkeypatch, capsys):
    build = shutil.copytree(location.library_folder(), tmp_path / "llama-b1", symlinks=True)
    runtime = tmp_path / "cudart-llama-b1-bin-ubuntu-cuda-12.8-x64" / "libcudart.so.12"
    runtime.parent.mkdir()
    run(gpu.COMPILER, "-shared", "-o", runtime, f"-Wl,-soname,{runtime.name}", "-xc", os.devnull)
    gpu.build(build, "-Wl,--no-as-needed,-rpath,$ORIGIN", runtime)
    with Newcomer(tmp_path, {"MESHD_DEVICE": "", "LLAMA_CPP_LIB_PATH": str(build)}) as user:
        assert runtime.name in user.gets_an_answer_from_the_processor(model)

    monkeypatch.setenv("MESHD_TEST_GPUS", str(StandIn()))
    monkeypatch.setattr("meshd.install.engines._add_reference", lambda _sources: None)
    keep_engines_in(tmp_path / "engines", monkeypatch)
    install_engine("gguf", LlamaSources(), str(build))
    assert "does not load" not in capsys.readouterr().err
    runtime.unlink()
    install_engine("gguf", LlamaSources(), str(build))
    assert f"loses its GPU: {backend.name} does not load: {runtime.name}" in capsys.readouterr().err


# --- backends that work -----------------------------------------------------------------------------------------------


@pytest.fixture(params=["stand-in", "vulkan"])
def working(request, backend):
    """The variables of a GPU that works."""
    return vulkan_environment() if request.param == "vulkan" else gpu.variables(backend, StandIn())


def test_the_tests_marked_gpu_pass(working):
    files = [
        path
        for path in ROOT.glob("tests/**/test_*.py")
        if "gpu_build" in path.read_text() and "devices" not in path.parts
    ]
    command = [sys.executable, "-m", "pytest", "-q", "-m", "gpu", *files]
    summary = run(*command, cwd=ROOT, env=os.environ | working).strip().splitlines()[-1]
    print(summary)
    assert " passed" in summary
    assert "skipped" not in summary


def test_the_selftest_passes(tmp_path, store, working):
    done = Newcomer(tmp_path, working).types("selftest", "tiny", "--models-dir", store.root)
    print(done.stdout)
    assert (done.returncode, done.stdout.count("proof    passed")) == (0, 2)
    assert "tiny" not in done.stdout


# --- a model with experts that is three times as large as the GPU -----------------------------------------------------

GPU_MB = 96


@pytest.fixture(scope="module")
def large_store(tmp_path_factory):
    """Each model has the name of its architecture, and 290 MB."""
    home = tmp_path_factory.mktemp("models")
    for name in ("qwen3moe", "qwen35moe"):
        with patch.multiple(tiny, EXPERTS=128):
            file = tiny.tiny_gguf(home / f"{name}.gguf", name, kind="F32", endless=True)
        pulled = meshd("pull", str(file), "--state-dir", str(home))
        assert pulled.returncode == 0, pulled.stderr
    return ModelStore.under(home).root


def newcomer(folder, large_store, variables, *settings):
    return Newcomer(folder, variables, f'models_dir = "{large_store}"', *settings)


def placement_at(user):
    return user.get("/status")["models"][0]["placement"]


def beside(backend, *stand_ins):
    return ["env", *(f"{name}={value}" for name, value in gpu.variables(backend, *stand_ins).items())]


@pytest.mark.parametrize("count", [1, 2])
def test_every_gpu_is_filled_and_the_commands_show_it(tmp_path, backend, large_store, count):
    with newcomer(tmp_path, large_store, gpu.variables(backend, *[StandIn(GPU_MB)] * count)) as user:
        before = user.types("plan", "qwen3moe", "--json")
        assert user.gets_an_answer("qwen3moe") == []
        *on_gpus, in_ram = shares = placement_at(user)
        assert [GPU_MB / 3 < share["weights_mb"] < GPU_MB for share in on_gpus] == [True] * count
        assert "experts of" in in_ram["holds"]
        assert "layers" not in in_ram["holds"]
        listed = user.types("ps").stdout
        assert all(f"{share['device']}: {share['weights_mb']} MB" in listed for share in shares)
        for done in (before, user.types("plan", "qwen3moe", "--json")):
            assert done.returncode == 0, done.stderr
            plan = json.loads(done.stdout)
            planned_mb = [share["weights_mb"] for share in plan["nodes"][0]["placement"]]
            assert planned_mb == pytest.approx([share["weights_mb"] for share in shares], abs=17)  # one tensor
            assert len(plan["speed"]["reads"]) == count + 1


@pytest.mark.parametrize("stand_in", [StandIn(4000, real_mb=GPU_MB), StandIn(GPU_MB, fault="overflows")], ids=str)
def test_a_gpu_that_runs_out_of_memory_gets_less(tmp_path, backend, large_store, stand_in):
    with newcomer(tmp_path, large_store, gpu.variables(backend, stand_in)) as user:
        user.gets_an_answer("qwen3moe")
        assert 0 < placement_at(user)[0]["weights_mb"] < GPU_MB
        assert any("ran out of memory" in warning for warning in user.get("/status")["warnings"])


def test_gpu_mb_holds_for_a_long_prompt_and_for_a_second_model(tmp_path, backend, large_store):
    counts = Counts.create(tmp_path / "counts")
    variables = gpu.variables(backend, StandIn(counts=tmp_path / "counts"))
    with newcomer(tmp_path, large_store, variables, f"gpu_mb = {GPU_MB}") as user:
        user.gets_an_answer("qwen3moe")
        assert user.types("ask", "word " * 780, "--max-tokens", "4").returncode == 0
        assert GPU_MB / 2 < counts.peak / MB <= GPU_MB
        assert user.gets_an_answer("qwen35moe") == ["qwen35moe runs on the CPU, because other models fill --gpu-mb"]


@pytest.mark.parametrize("model", ["qwen3moe", "qwen35moe"])
def test_a_takeover_to_from_and_between_gpus_uses_the_copy_and_is_not_called_exact(backend, large_store, model):
    def killed(name):
        with room.client("entry") as client:
            tokens = []
            for piece in client.stream("word " * 100, max_tokens=1000, route=[name]):
                tokens += piece.tokens
                if len(tokens) >= 600 and room.nodes[name].alive:
                    room.kill(name)
        recovery = piece.final["recoveries"][-1]
        print(piece.final["recoveries"])
        assert (len(tokens), recovery["from"], recovery["exact"]) == (1000, name, False)
        assert recovery["copied_tokens"] > recovery["replayed_tokens"]

    with LocalRoom(model, store=large_store) as room:
        room.add("entry", "--capacity-mb", "0")
        room.add("first", through=beside(backend, StandIn(GPU_MB)))
        for dying, heir in (("first", "plain"), ("plain", "second"), ("second", "third")):
            room.add(heir, through=() if heir == "plain" else beside(backend, StandIn(GPU_MB)))
            room.wait(replicas=2)
            killed(dying)


def test_a_prompt_comes_to_a_gpu_behind_another_stage_in_large_chunks_and_a_second_turn_goes_on(
    tmp_path, backend, large_store
):
    counts = Counts.create(tmp_path / "counts")
    with LocalRoom("qwen35moe", store=large_store) as room:
        room.add("laptop", "--layers", "0..1")
        room.add("pc", "--layers", "1..6", through=beside(backend, StandIn(GPU_MB, counts=tmp_path / "counts")))
        room.wait()
        with room.client("pc") as client:
            prompt = " ".join(map(str, range(1000, 1400)))
            counts.splits = 0
            client.ask(prompt[-48:], max_tokens=1)
            of_a_pass = counts.splits
            client.ask(prompt, max_tokens=1)
            assert counts.splits <= 6 * of_a_pass  # in blocks it would be 33
            assert (
                client.ask(prompt[:-4] + "And then?", max_tokens=1)["usage"]["prompt_tokens_details"]["cached_tokens"]
                > 1900
            )


def test_on_vulkan_with_experts_in_ram(tmp_path, large_store):
    with newcomer(tmp_path, large_store, vulkan_environment(), 'device = "vulkan"', f"gpu_mb = {GPU_MB}") as user:
        assert user.gets_an_answer("qwen3moe") == []
        on_gpu, in_ram = placement_at(user)
        assert ("without experts" in on_gpu["holds"], "experts of" in in_ram["holds"]) == (True, True)
