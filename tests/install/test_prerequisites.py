"""What the archives need of the system: NVIDIA's driver is asked before a download, and Visual C++'s runtime is named."""

import shutil
import struct
import subprocess
import sys

import pytest

from meshd.errors import EngineFailed
from meshd.inference.llama_engine import devices, location
from meshd.install import archives, bootstrap, failed_trials, prerequisites
from meshd.install.shell import CommandResult

DRIVER = """
int cuInit(int flags) { return 0; }
int cuDriverGetVersion(int *found) { *found = VERSION; return 0; }
int cards[] = {CARDS};
int cuDeviceGetCount(int *found) { *found = sizeof cards / sizeof *cards; return 0; }
int cuDeviceGet(int *found, int index) { *found = index; return 0; }
int cuDeviceGetAttribute(int *found, int which, int i) { *found = which == 75 ? cards[i] / 10 : cards[i] % 10; return 0; }
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler (cc)")
@pytest.mark.parametrize(
    ("version", "cards", "obstacle"),
    [
        (12040, "75", "this card needs NVIDIA's driver 570 or newer, and the one here is for CUDA 12.4"),
        (12040, "75,86", ""),
        (12080, "61", ""),
        (12020, "89", "this card needs NVIDIA's driver 550 or newer, and the one here is for CUDA 12.2"),
        (11040, "86", "this card needs NVIDIA's driver 550 or newer, and the one here is for CUDA 11.4"),
        (11040, "35", "NVIDIA's driver finds no card that CUDA 12 supports"),
        ("*(int*)0", "89", "NVIDIA's driver does not answer, or its libcuda.so.1 is missing"),
    ],
)
def test_the_driver_is_asked_whether_it_runs_the_archive(tmp_path, monkeypatch, version, cards, obstacle):
    options = ["-shared", "-fPIC", f"-DVERSION={version}", f"-DCARDS={cards}", "-o", tmp_path / "libcuda.so.1"]
    subprocess.run([shutil.which("cc"), *options, "-xc", "-"], input=DRIVER, text=True, check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    (tmp_path / "nvidia0").touch()
    assert archives.this_platform(tmp_path).cuda_obstacle.partition(" (")[0] == obstacle


@pytest.mark.parametrize(
    ("answer", "for_13", "for_12"),
    [
        ("13000\n120", "", ""),
        ("12080\n120", "driver 580 or newer", ""),
        ("13000\n75", "driver for CUDA 13.5 or newer", ""),
        ("13000\n61", "no card that CUDA 13 supports", ""),
        ("12020\n75", "driver for CUDA 13.5", "driver 551 or newer"),
        (None, "does not answer", "does not answer"),
    ],
)
def test_on_windows_the_driver_decides_between_two_archives_for_cuda(tmp_path, monkeypatch, answer, for_13, for_12):
    monkeypatch.setattr("platform.system", lambda: "Windows")
    monkeypatch.setattr(archives, "architecture", lambda: "x86_64")
    monkeypatch.setattr(prerequisites, "output_of", lambda *words: answer if words[-1].endswith("nvcuda.dll") else "")
    monkeypatch.setenv("SYSTEMROOT", str(tmp_path))
    (tmp_path / "System32").mkdir()
    (tmp_path / "System32/nvcuda.dll").touch()
    machine = archives.this_platform()
    for archive, said in zip(archives.suitable(machine)[:2], (for_13, for_12), strict=True):
        assert said in archive.obstacle(machine)
        assert bool(said) == bool(archive.obstacle(machine))


def test_rocm_counts_where_it_is_installed_and_must_be_found_by_the_loader(tmp_path, monkeypatch):
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.39"))
    monkeypatch.setattr("ctypes.util.find_library", lambda _name: "libamdhip64.so.6")
    monkeypatch.setattr(prerequisites, "loads", lambda _library: False)
    assert archives.this_platform(tmp_path).drivers == ()
    (tmp_path / "kfd").touch()
    assert "needs ROCm 10" in archives.this_platform(tmp_path).rocm_obstacle
    monkeypatch.setattr(prerequisites, "loads", lambda library: "amdhip64" in library)
    machine = archives.this_platform(tmp_path)
    assert (machine.drivers, machine.rocm_obstacle) == (("rocm",), "")

    monkeypatch.setattr("platform.system", lambda: "Windows")
    monkeypatch.setenv("HIP_PATH", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "bin in PATH" in archives.this_platform().rocm_obstacle
    (tmp_path / "hipblas.dll").touch()
    machine = archives.this_platform()
    assert ("rocm" in machine.drivers, machine.rocm_obstacle) == (True, "")


@pytest.mark.parametrize(
    ("imports", "minor", "said"),
    [
        (b"MSVCP140.dll", None, "is missing"),
        (b"MSVCP140.dll", 29, "14.29 is too old"),
        (b"MSVCP140.dll", 44, ""),
        (b"", None, ""),
    ],
)
def test_a_library_that_fails_on_windows_names_the_runtime_that_it_lacks(tmp_path, monkeypatch, imports, minor, said):
    monkeypatch.setattr("platform.system", lambda: "Windows")
    monkeypatch.setenv("SYSTEMROOT", str(tmp_path))
    (tmp_path / "ggml-base.dll").write_bytes(b"MZ" + imports)
    (tmp_path / "System32").mkdir()
    if minor:
        (tmp_path / "System32/msvcp140.dll").write_bytes(b"MZ" + struct.pack("<2I2H", 0xFEEF04BD, 0x10000, minor, 14))
    with pytest.raises(archives.TrialFailed, match="Could not find module") as failed:
        archives.read_trial(CommandResult(1, "FileNotFoundError: Could not find module"), tmp_path)
    assert (f"Visual C++ runtime {said}: install https" in str(failed.value)) == bool(said)
    assert ("Visual" in str(failed.value)) == bool(said)


@pytest.mark.parametrize(("library", "drivers"), [("libcuda.so.1", ("cuda",)), ("libd3d12.so", ())])
def test_wsl_has_cuda_if_windows_lends_it_the_driver(tmp_path, monkeypatch, library, drivers):
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.39"))
    monkeypatch.setattr(prerequisites, "output_of", lambda *words: "13010\n89" if words[-1] == library else None)
    assert archives.this_platform(tmp_path).drivers == ()
    (tmp_path / "dxg").touch()
    machine = archives.this_platform(tmp_path)
    assert (machine.drivers, machine.cuda_obstacle) == (drivers, "")


class Blocked(OSError):
    winerror = 4551

    def __str__(self):
        return "[WinError 4551] Eine Anwendungssteuerungsrichtlinie hat diese Datei blockiert"


def block(*_):
    raise Blocked


def test_an_archive_that_smart_app_control_blocks_is_named_so_and_tried_again(tmp_path, monkeypatch):
    monkeypatch.setattr(location, "engines_folder", lambda: tmp_path)
    with pytest.raises(archives.TrialFailed, match="Smart App Control") as failed:
        archives.read_trial(CommandResult(1, f"OSError: {Blocked()}"), tmp_path)
    for_cuda = archives.ARCHIVES["Windows", "x86_64"][0]
    failed_trials.remember(for_cuda, str(failed.value))
    assert failed_trials.recall(for_cuda) == ""


def test_nobody_is_told_to_install_again_what_smart_app_control_blocks(tmp_path, monkeypatch, capsys):
    (tmp_path / "ggml-cpu-haswell.dll").touch()
    monkeypatch.setattr(devices, "loading_folder", lambda: tmp_path)
    monkeypatch.setattr("ctypes.CDLL", block)
    with pytest.raises(EngineFailed, match="Smart App Control") as failed:
        devices._best_cpu_backend()
    assert "meshd install" not in str(failed.value)
    monkeypatch.setattr(bootstrap, "install", block)
    assert bootstrap.main(["."]) == 1
    assert "Smart App Control" in capsys.readouterr().err
