"""The conformance check and the comparison with the pin, on copies of the pinned library in which some bytes differ."""

import ctypes
import json
import os
import platform
import shutil
import struct
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import ModelRefused
from meshd.inference.llama_engine import devices, location
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.llama_engine.conformance import child, comparison, ggml_checks, identity, verdict
from meshd.inference.llama_engine.conformance.assumptions import Violated
from meshd.inference.llama_engine.conformance.identity import identity_of
from meshd.inference.llama_engine.conformance.signature import probe_signature
from meshd.inference.llama_engine.ggml import NO_OPERATOR, GgmlTensor, operator
from meshd.inference.llama_engine.survey.__main__ import confirm
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.install import llama, trial
from meshd.install.archives import TrialFailed
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import read_manifest, write_manifest
from meshd.models.gguf.architectures import ARCHITECTURES
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.inference.llama.failed_checks import fail_check
from tests.models.tiny_deepseek4 import tiny_deepseek4
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf
patches_bytes = pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"), reason="the patches are for unsigned x86 libraries"
)

VERSION = b"\0" + location.VERSION.encode()
MINOR_RELEASE = ("llama", VERSION, b"\x001.9" + VERSION[4:])
OTHER_STATE = ("llama", struct.pack("<I", 0xAF143CD8), b"next")  # Every saved state starts with this number.
# This library reads one parameter of RoPE from another key.
OTHER_GRAPH = ("llama", b"%s.rope.scaling.factor\0", b"%s.rope.freq_base".ljust(23, b"\0"))


def patched(folder, name, old, new):
    """Return a copy of the pinned library in which ``new`` replaces the bytes ``old`` in one file."""
    copy = shutil.copytree(location.pinned_folder(), folder / "library", symlinks=True)
    for path in {path.resolve() for path in copy.glob(f"lib{name}.so*")}:
        assert path.is_relative_to(copy)
        assert old in path.read_bytes()
        path.write_bytes(path.read_bytes().replace(old, new))
    return copy


def described(folder):
    """Return what a worker reports about the first two layers of a model."""
    digest = read_manifest(folder).spec.digest
    config = WorkerConfig(folder=str(folder), layers=LayerRange(0, 2), threads=1, digest=digest)
    stage, loaded = load(config, lambda _part: None)
    with closing(stage):
        return {name: getattr(loaded, name) for name in ("arith", "layout", "version", "warnings", "kernels")}


def described_with(library, folder):
    program = (
        f"import json, pathlib, sys, {__name__} as tests;"
        "pinned = tests.location.pinned_folder();"
        "tests.location.pinned_folder = lambda: pinned;"
        "tests.location.engines_folder = lambda: pathlib.Path(sys.argv[2]);"
        "print(json.dumps(tests.described(pathlib.Path(sys.argv[1]))))"
    )
    variables = os.environ | {"LLAMA_CPP_LIB_PATH": str(library)}
    return json.loads(subprocess.check_output([sys.executable, "-c", program, folder, library.parent], env=variables))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("conformance")
    return stored(tiny_gguf(folder / "tiny.gguf"), folder / "m")


@pytest.mark.slow
def test_the_pin_meets_every_assumption(caplog):
    caplog.set_level("DEBUG", verdict.__name__)  # A failure then shows its cause.
    found = verdict.check(location.pinned_folder())
    assert (found.refusal, found.warnings) == ("", [])
    assert found.version.startswith(location.VERSION)


def test_the_installer_knows_the_pins_signature():
    assert probe_signature() == location.SIGNATURE


def test_an_unofficial_build_of_the_pin_is_installed_without_a_conformance_check(monkeypatch):
    monkeypatch.setattr(verdict, "_assumed", [])
    monkeypatch.setattr(verdict, "_remembered_verdict", None)
    trial.check_signature()


@pytest.mark.parametrize("bindings", [location.BINDINGS, "9.9.9"])
def test_a_library_that_pip_compiled_is_the_pin_only_with_the_pinned_bindings(tmp_path, monkeypatch, bindings):
    compiled = tmp_path / "llama_cpp/lib"
    compiled.mkdir(parents=True)
    (tmp_path / f"llama_cpp_python-{bindings}.dist-info").mkdir()
    is_pin = bindings == location.BINDINGS
    monkeypatch.setattr(location, "compiled_folder", lambda: compiled)
    assert identity.reference_folder() == (compiled if is_pin else None)
    monkeypatch.setattr(location, "loading_folder", lambda: compiled)
    assert (identity.unpinned_identity.__wrapped__() == "") == is_pin


def test_a_process_keeps_its_backends_when_another_library_is_installed(tmp_path, monkeypatch):
    monkeypatch.setenv("LLAMA_CPP_LIB_PATH", str(tmp_path))
    assert devices._best_cpu_backend().parent == location.pinned_folder()


@pytest.fixture
def unpinned(model, tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "unpinned_identity", lambda: "another")
    return comparison.ModelComparison(model, "digest", PassedChecks(tmp_path), lambda _part: None)


@pytest.mark.slow
def test_an_own_build_of_the_pin_keeps_its_labels_without_an_installed_pin(unpinned, monkeypatch):
    monkeypatch.setattr(comparison, "reference_folder", lambda: None)
    monkeypatch.setattr(location, "COMMIT", devices.library_commit()[:7])  # A build without git has no commit.
    assert unpinned.deviation("f16") == comparison.NO_DEVIATION
    others = {"COMMIT": "other", "VERSION": "other", "SIGNATURE": "other", "chosen_folder": location.loading_folder}
    for name, value in others.items():
        with monkeypatch.context() as patch:
            patch.setattr(location, name, value)
            assert unpinned.deviation("f16").graph, name


def test_the_pin_is_asked_only_once_about_a_new_architecture(unpinned, tmp_path, monkeypatch):
    reports = [child.ChildReport({"signature": "a" * 24}, ""), child.ChildReport({}, "unknown model architecture: 'x'")]
    monkeypatch.setattr(comparison, "reference_folder", lambda: tmp_path)
    monkeypatch.setattr(comparison, "run_child", Mock(side_effect=reports))
    assert unpinned.deviation("f16") == unpinned.deviation("f16") == comparison.Deviation("a" * 12, "a" * 24)


def test_the_pin_starts_no_check_and_keeps_its_released_labels(model, monkeypatch):
    monkeypatch.setattr(child, "Popen", None)
    found = described(model)
    assert (found["layout"], found["version"]) == (f"llama.cpp {llama.VERSION} 1", llama.VERSION)


def test_a_missing_operator_matches_no_node():
    assert {operator("IMAGINARY", family) for family in ("op", "unary_op", "glu_op")} == {NO_OPERATOR}
    assert operator("GLU") > operator("MUL_MAT") > operator("NONE")


@pytest.mark.parametrize("at", range(len(GgmlTensor._fields_) - 2))
def test_a_tensor_struct_of_the_same_size_with_moved_fields_is_noticed(monkeypatch, at):
    *fields, padding = GgmlTensor._fields_
    fields.insert(at, padding)
    monkeypatch.setattr(ggml_checks, "GgmlTensor", type("Moved", (ctypes.Structure,), {"_fields_": fields}))
    with pytest.raises(Violated):
        ggml_checks.tensor_struct()


def test_identity_follows_the_contents_of_the_libraries(tmp_path):
    seen = set()
    for name in ("libllama.so.1.0.0", "libggml-base.0.dylib", "ggml-cpu-haswell.dll", "libmtmd.so"):
        (tmp_path / name).write_text(name)
        seen.add(identity_of(tmp_path))
    (tmp_path / "notes.txt").write_text("other")
    assert len(seen | {identity_of(tmp_path)}) == 4


@pytest.mark.slow
@patches_bytes
@pytest.mark.parametrize(
    ("patch", "reason"),
    [
        (("llama", VERSION, b"\x002" + VERSION[2:]), "it is llama.cpp 2."),
        (("ggml-base", b"\0q4_K\0", b"\0q4_X\0"), "type 12 is not Q4_K"),
    ],
)
def test_a_basic_failure_refuses_the_library_in_one_line(tmp_path, patch, reason):
    (line,) = verdict.check(patched(tmp_path, *patch)).refusal.splitlines()
    assert reason in line


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no signals")
def test_a_crash_or_a_hang_is_a_refusal(tmp_path, monkeypatch):
    monkeypatch.setattr(child, "module_command", lambda *_: ["sh", "-c", "echo checking=tensor_struct; kill -KILL $$"])
    assert "tensor struct: it crashes" in verdict.check(tmp_path).refusal
    monkeypatch.setattr(child, "module_command", lambda *_: ["sleep", "600"])
    monkeypatch.setattr(verdict, "_TIMEOUT_S", 0.01)
    assert "hangs" in verdict.check(tmp_path).refusal


@pytest.mark.slow
@patches_bytes
def test_the_check_goes_on_after_a_lost_feature_and_the_installer_names_each(tmp_path):
    library = patched(tmp_path, "ggml-base", b"CUSTOM\0", b"COSTUM\0")
    location.library_file(library, "mtmd").unlink()
    kernels, images = llama.try_library(library, bindings=True, kind="unpinned").lost
    assert kernels.endswith(": meshd's kernels are not used")
    assert images.endswith(": images cannot be read")


@pytest.mark.parametrize(
    ("name", "has_kernels", "replicates"),
    [
        ("buffer_struct", True, True),
        ("model_class", True, True),
        ("graph_recording", False, True),
        ("state_format", True, False),
    ],
)
def test_an_engine_loses_only_the_dependent_feature_and_warns(model, monkeypatch, name, has_kernels, replicates):
    pinned = described(model)
    fail_check(monkeypatch, name)
    found = described(model)
    assert found["kernels"] == (pinned["kernels"] if has_kernels else "library")
    assert found["layout"] == (pinned["layout"] if replicates else "")
    assert "fails the check" in found["warnings"][0]


@pytest.mark.slow
@patches_bytes
@pytest.mark.parametrize(
    ("patch", "differing"),
    [
        (MINOR_RELEASE, {"version"}),
        (OTHER_STATE, {"version", "layout", "warnings"}),
        (OTHER_GRAPH, {"version", "layout", "warnings", "arith"}),
    ],
    ids=["minor", "state", "graph"],
)
def test_labels_differ_exactly_where_the_library_does(model, tmp_path, patch, differing):
    pinned = json.loads(json.dumps(described(model)))
    if pinned["kernels"] == "library":
        pytest.skip("without meshd's kernels, no two libraries count as equal")
    found = described_with(patched(tmp_path, *patch), model)
    assert {name for name in pinned if found[name] != pinned[name]} == differing
    assert 0 < len(found["layout"] + " q8") <= 32  # Released nodes reject an advert with a longer one.


@pytest.mark.slow
@patches_bytes
def test_a_modified_build_is_not_installed_as_the_pin(tmp_path):
    with pytest.raises(TrialFailed, match=r"saved states differ.*--llama"):
        llama.try_library(patched(tmp_path, *OTHER_STATE), bindings=True, kind="unofficial")


def test_the_table_of_architectures_is_confirmed_against_the_graph(tmp_path, monkeypatch):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "smollm3"), tmp_path / "m")
    confirm(folder)
    monkeypatch.setitem(ARCHITECTURES, "smollm3", replace(ARCHITECTURES["smollm3"], stride=1))
    with pytest.raises(ModelRefused, match="cannot shard"):
        confirm(folder)


@pytest.mark.slow
def test_the_pin_confirms_a_survey_from_another_library(tmp_path):
    pulled = pull(str(tiny_deepseek4(tmp_path / "tiny.gguf", "F32")), ModelStore.under(tmp_path), quantised=True)
    confirm(pulled.path)
    survey = replace(pulled.manifest.survey, span=7, library="another")
    write_manifest(pulled.path, replace(pulled.manifest, survey=survey))
    with pytest.raises(ModelRefused, match="pull it again"):
        described(pulled.path)


def test_kernels_that_are_compiled_after_the_check_are_checked_too(tmp_path, monkeypatch, request):
    failed = tuple(each for each in verdict.ASSUMPTIONS if each.name == "kernel_results")
    monkeypatch.setattr(verdict, "check", Mock(side_effect=[verdict.Verdict(), verdict.Verdict(failed)]))
    monkeypatch.setattr(verdict, "unpinned_identity", lambda: "another")
    monkeypatch.setattr(verdict, "PassedChecks", lambda _root: PassedChecks(tmp_path))
    request.addfinalizer(verdict._remembered_verdict.cache_clear)
    with monkeypatch.context() as without_kernels:
        without_kernels.setattr(verdict.build, "find", lambda _target: None)
        assert verdict.supports_kernels()
    assert not verdict.supports_kernels()
