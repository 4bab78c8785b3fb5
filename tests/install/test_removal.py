"""`meshd uninstall` deletes only what the installer made. `.ci/install` runs it on a real installation."""

import sys
from types import SimpleNamespace

import pytest

from meshd.cli import install
from meshd.errors import LocalError
from meshd.install.bootstrap import environment
from meshd.models.storage.store import ModelStore

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete a running program")


@pytest.fixture
def home(tmp_path, monkeypatch):
    for variable, value in {"XDG_DATA_HOME": tmp_path, "XDG_BIN_HOME": tmp_path / "bin", "PATH": ""}.items():
        monkeypatch.setenv(variable, str(value))
    for folder in (environment() / "bin", tmp_path / "bin", tmp_path / "state"):
        folder.mkdir(parents=True)
    (environment() / "bin/meshd").touch()
    (tmp_path / "bin/meshd").symlink_to(environment() / "bin/meshd")
    (tmp_path / "bin/mass-equip").symlink_to(sys.executable)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "prefix", str(environment()))
    monkeypatch.setattr(install, "choose", lambda **_: SimpleNamespace(file=tmp_path / "service"))
    return tmp_path


def test_removal_leaves_the_state_and_the_commands_of_others(home, capsys):
    install.uninstall(home / "state")
    assert {str(path.relative_to(home)) for path in home.rglob("*")} == {"bin", "bin/mass-equip", "state"}
    assert f"rm -r {home / 'state'}" in capsys.readouterr().out


def test_removal_reports_everything_that_stays_with_its_size(home, monkeypatch, capsys):
    python = home / "uv/python/cpython-3.12"
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "cache"))
    monkeypatch.setenv("MESHD_MODELS_DIR", str(home / "disk"))
    monkeypatch.setattr(sys, "base_prefix", str(python))
    sizes_mb = {home / "cache/meshd/kernels": 2, home / "disk": 3, python: 4}
    for folder, size_mb in sizes_mb.items():
        folder.mkdir(parents=True)
        (folder / "file").write_bytes(bytes(size_mb << 20))
    install.uninstall(home / "state")
    lines = capsys.readouterr().out.splitlines()
    for folder, size_mb in sizes_mb.items():
        assert any(str(folder) in line and f"({size_mb} MB)" in line for line in lines)
        assert (folder / "file").exists()


def test_removal_takes_the_unfinished_downloads(home):
    folder = ModelStore.under(home / "state").partial("org/name")
    (folder / "model.safetensors.part").write_bytes(b"half")
    install.uninstall(home / "state")
    assert not folder.exists()


def test_an_interrupted_removal_leaves_no_half_of_an_installation(home, monkeypatch):
    def interrupted(_path, ignore_errors=False):
        if not ignore_errors:
            raise KeyboardInterrupt

    monkeypatch.setattr("shutil.rmtree", interrupted)
    with pytest.raises(KeyboardInterrupt):
        install.uninstall(home / "state")
    assert not environment().exists()


def test_an_environment_of_another_tool_stays(home, monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(home / "bin"))
    with pytest.raises(LocalError, match="pipx uninstall meshd"):
        install.uninstall(home / "state")
    assert (home / "bin/meshd").exists()


def test_a_boot_service_must_go_first(home):
    (home / "service").touch()
    with pytest.raises(LocalError, match="meshd service uninstall"):
        install.uninstall(home / "state")
    assert (home / "bin/meshd").exists()
