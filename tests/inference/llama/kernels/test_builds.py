"""Every build of the kernels gives the bits of the scalar one, and a node uses none that does not."""

import platform
import shutil
import struct
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.kernels import build, choice, native
from meshd.inference.llama_engine.library import used_features
from meshd.inference.worker.decoding import noise
from meshd.install import compiler
from tests.devices.supplies.cache import cached, run

pytestmark = pytest.mark.gguf

PROGRAM = [Path(__file__).with_name("print_fingerprints.c"), *(build.SOURCES / name for name in build.TUNED)]
TRIALS = [(suite, rows) for suite in native.Suite for rows in range(1, 71)]


@pytest.fixture(scope="module")
def defined(scalar):
    """The fingerprints of `TRIALS`."""
    return [scalar.fingerprint(suite, rows, 1) for suite, rows in TRIALS]


def built(compile_to, *recipe):
    """Return the file that ``compile_to(path)`` writes. It is cached until ``recipe``, a source or a command line changes."""

    @cached
    def kernel_build(folder, *_):
        compile_to(folder / "kernels")

    files = Path(__file__), Path(build.__file__), *sorted(Path(__file__).parent.glob("*.[ch]"))
    return kernel_build(*recipe, build.source_mark(), *map(Path.read_bytes, files)) / "kernels"


def printed(*command):
    return list(struct.unpack(f"{len(TRIALS)}Q", subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout))


@pytest.mark.slow
def test_the_known_results_are_those_of_the_definition(defined):
    for suite in native.Suite:
        known = native.KNOWN_FINGERPRINTS[suite]
        assert {rows: defined[TRIALS.index((suite, rows))] for rows in known} == known
    assert len(set(defined)) == len(TRIALS)


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 2, 3, 4])
def test_this_processor_gives_the_defined_bits(builds, defined, threads):
    for kernels in builds:
        assert [kernels.fingerprint(suite, rows, threads) for suite, rows in TRIALS] == defined, kernels.name


@pytest.mark.parametrize("size", [1, 33, 40_001])
def test_the_compiled_scan_of_the_noise_finds_the_defined_ids(builds, size):
    for kernels in builds:
        for least in (1 << 62, 1023 << 54):
            scanned = noise.key_of(size, least), size, least
            assert (kernels.noise_reaching(*scanned) == noise.reaching(*scanned)).all(), kernels.name


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("qemu-aarch64"), reason="needs qemu-aarch64 (Debian: qemu-user)")
@pytest.mark.parametrize(("kernels", "processor"), [("neon", "cortex-a72"), ("neon-dot", "cortex-a76")])
def test_a_raspberry_pi_gives_the_defined_bits(defined, kernels, processor):
    program = built(partial(build.compile_c, build.Target(kernels, "linux"), PROGRAM, program=True), kernels)
    assert printed("qemu-aarch64", "-cpu", processor, program) == defined


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "processor", "feature"), [("avx2-vnni", "x86_64_v3", "AVX2"), ("avx512-vnni", "x86_64_v4", "AVX512")]
)
def test_vnni_gives_the_defined_bits(builds, defined, monkeypatch, *, name, processor, feature):
    """No emulator has these instructions, so a processor without them gets stand-ins."""
    kernels = next((each for each in builds if each.name == name), None)
    if feature not in used_features():
        pytest.skip(f"needs {feature}")
    if kernels is None:
        monkeypatch.setitem(build.PROCESSORS, name, ("x86_64", processor))
        monkeypatch.setattr(build, "EXACT", (*build.EXACT, "-include", Path(__file__).with_name("vnni_stand_ins.h")))
        monkeypatch.setattr(build, "WARNINGS", ())
        target = build.Target(name, sys.platform)
        kernels = native.Kernels(name, built(partial(build.compile_c, target, PROGRAM[1:]), target))
    assert [kernels.fingerprint(suite, rows, 1 + rows % 4) for suite, rows in TRIALS] == defined


@pytest.mark.parametrize(
    ("features", "name"),
    [("", "avx2"), ("AVX512", "avx2-wide"), ("AVX_VNNI", "avx2-vnni"), ("AVX_VNNI AVX512 AVX512_VNNI", "avx512-vnni")],
)
def test_a_processor_gets_the_best_build_that_it_can_run(monkeypatch, features, name):
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(native, "_checked", lambda target: target.kernels)
    assert native.kernels_for({"AVX2", "FMA", "F16C", *features.split()}) == name


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("gcc") or platform.machine() != "x86_64", reason="needs gcc on x86")
def test_the_sanitisers_find_nothing_and_another_compiler_gives_the_same_bits(defined):
    checks = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-Wall", "-Wextra", "-Wno-psabi"]
    command = ["gcc", "-Og", "-march=native", *build.EXACT, *checks, *PROGRAM, "-lm", "-o"]
    version_and_cpu = run("gcc", "--version"), run("gcc", "-march=native", "-Q", "--help=target")
    program = built(partial(run, *command), *version_and_cpu)
    assert printed("env", "ASAN_OPTIONS=detect_leaks=0", program) == defined


@pytest.mark.slow
@pytest.mark.parametrize("system", ["linux", "win32", "darwin"])
def test_the_same_source_gives_the_same_library(tmp_path, monkeypatch, system):
    """Also in another folder, and with only those files of the compiler that an installation unpacks."""
    target = build.Target("neon-dot", system)
    known = build.cached(target).read_bytes()
    package = Path(pytest.importorskip("ziglang").__file__).parent
    for file in package.rglob("*"):
        if file.is_file() and compiler.is_needed(name := file.relative_to(package.parent).as_posix()):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, tmp_path / name)
    monkeypatch.setattr(build, "compiler_folder", lambda: tmp_path / "ziglang")
    sources = shutil.copytree(build.SOURCES, tmp_path / "elsewhere")
    build.compile_c(target, [sources / name for name in build.TUNED], tmp_path / target.path.name)
    assert (tmp_path / target.path.name).read_bytes() == known
    shutil.rmtree(tmp_path / "ziglang")


@pytest.mark.slow
def test_every_target_is_built():
    assert [target for target in build.TARGETS if not build.is_current(build.cached(target))] == []


@pytest.mark.parametrize(
    ("content", "reason"),
    [(None, "is missing"), (b"of another source", "of another version"), (build.source_mark().encode(), "not load")],
)
def test_a_library_that_is_not_the_right_one_is_named(builds, tmp_path, monkeypatch, content, reason):
    monkeypatch.setattr(build, "BUILT", tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    target = build.Target(builds[0].name, "linux")
    if content is not None:
        target.path.write_bytes(content)
    with pytest.raises(EngineFailed, match=reason):
        native._checked.__wrapped__(target)


def test_kernels_that_compute_wrongly_are_not_used(builds, monkeypatch):
    monkeypatch.setattr(native, "KNOWN_FINGERPRINTS", {native.Suite.COMMON: {1: 0}})
    with pytest.raises(EngineFailed, match="does not give the known results"):
        native._checked.__wrapped__(build.Target(builds[0].name, "linux"))


@pytest.mark.parametrize(("features", "name"), [("AVX_VNNI", "avx2"), ("AVX_VNNI AVX512 AVX512_VNNI", "avx2-wide")])
def test_kernels_that_fail_their_check_give_way_to_the_next_best_with_a_warning(monkeypatch, features, name):
    def checked(target):
        if "vnni" in target.kernels:
            raise EngineFailed(f"{target.kernels} does not give the known results")
        return SimpleNamespace(name=target.kernels)

    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(native, "_checked", checked)
    monkeypatch.setattr(choice, "supports_kernels", lambda: True)
    monkeypatch.setattr(choice, "used_features", lambda: {"AVX2", "FMA", "F16C", *features.split()})
    chosen = choice.choose_kernels("auto", gpu="")
    (warning,) = chosen.warnings(())
    assert chosen.name == name
    assert f"kernels for {name} are used" in warning
    assert "vnni does not give the known results" in warning


def test_what_is_missing_is_compiled_until_a_set_passes_its_check(monkeypatch):
    def checked(target):
        if "vnni" in target.kernels:
            raise EngineFailed("wrong results")
        return target.kernels

    supplied = []
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(native, "_checked", checked)
    monkeypatch.setattr(build, "find", lambda target: target.path if "vnni" in target.kernels else None)
    features = {"AVX2", "FMA", "F16C", "AVX512", "AVX512_VNNI"}
    assert native.working_kernels(features, supplied.append) == ("avx2-wide", ["wrong results"])
    assert supplied == [build.Target("avx2-wide", "linux")]


def test_an_old_processor_gets_none():
    with pytest.raises(EngineFailed, match="AVX2"):
        native.kernels_for({"SSE3", "AVX"})
