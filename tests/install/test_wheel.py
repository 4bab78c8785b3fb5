"""The rebuilt wheel is complete, pip takes it, and its installation rebuilds the same bytes."""

import io
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from meshd.fleet.packages import wheels
from meshd.inference.llama_engine.kernels import build
from meshd.install import build_order, wheel
from meshd.install.wheel import SERVED_NAMES, own_wheel

ROOT = Path(__file__).resolve().parents[2]


def packaged():
    return {name for name in zipfile.ZipFile(io.BytesIO(own_wheel())).namelist() if name.startswith("meshd/")}


@pytest.mark.slow
def test_the_wheel_holds_what_a_build_from_the_checkout_holds():
    data = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    patterns = [f"{package.replace('.', '/')}/{pattern}" for package, listed in data.items() for pattern in listed]
    files = [path for pattern in ("meshd/**/*.py", *patterns) for path in ROOT.glob(pattern) if path.is_file()]
    assert packaged() == {path.relative_to(ROOT).as_posix() for path in files if path.parent != build.BUILT}
    libraries = {
        f"{build.IN_WHEEL}/{path.name}" for path in files if path.parent == build.BUILT and build.is_current(path)
    }
    assert libraries <= set(zipfile.ZipFile(io.BytesIO(own_wheel())).namelist())


def test_stray_files_stay_out(tmp_path, monkeypatch):
    (tmp_path / "meshd").mkdir()
    for name in ("a.py", "a.py~", ".#a.py", "mesh.key", "node.log"):
        (tmp_path / "meshd" / name).touch()
    monkeypatch.setattr(wheel, "_PACKAGE", tmp_path / "meshd")
    assert packaged() == {"meshd/a.py"}


@pytest.mark.slow
def test_an_installed_wheel_rebuilds_itself(tmp_path):
    """The file has the name in an earlier release's manual, which pip must accept too."""
    file, site = tmp_path / SERVED_NAMES[-1], tmp_path / "site"
    file.write_bytes(own_wheel())
    flags = ["-q", "--no-index", "--no-deps", "--no-compile", "--target", site]
    subprocess.run([sys.executable, "-m", "pip", "install", *flags, file], check=True)
    code = "import sys, meshd.install.wheel as w; sys.stdout.buffer.write(w.own_wheel())"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=site) == file.read_bytes()
    assert shutil.which("meshd", path=site / "bin")


def test_a_wheel_carries_its_checkouts_commit_time_outside_its_identity(tmp_path, monkeypatch):
    monkeypatch.setattr(wheel, "_PACKAGE", tmp_path / "meshd")
    monkeypatch.setattr(wheel, "own_commit_time", wheel.own_commit_time.__wrapped__)
    git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    file, stamps = tmp_path / wheel.WHEEL_NAME, set()
    subprocess.run([*git, "init", "-q"], check=True)
    assert build_order.commit_time(tmp_path) == 0
    for dated in (1_700_000_000, 1_700_000_001):
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"{dated} +0000")
        subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "a"], check=True)
        file.write_bytes(own_wheel())
        supplied = wheels.load([file], tmp_path, tmp_path)
        assert supplied.dated == dated
        stamps.add(supplied.stamp(extra="", system_site_packages=False))
    assert len(stamps) == 1
