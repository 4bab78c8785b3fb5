"""When the wheel of a checkout is built."""

import zipfile
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshd.fleet import command
from meshd.fleet.packages import wheels
from meshd.fleet.ssh import DeviceFailed
from meshd.install.wheel import WHEEL_NAME
from tests.fleet.actions.equipping import Asker

pytestmark = pytest.mark.parametrize("verb", ["equip", "upgrade"])


@pytest.fixture
def admin(tmp_path, monkeypatch, verb):
    def build(_source, place):
        with zipfile.ZipFile(place / WHEEL_NAME, "w") as wheel:
            wheel.writestr("meshd-1.dist-info/RECORD", "")
        return place / WHEEL_NAME

    def run(device, *flags):
        monkeypatch.setattr(command, "SshSession", lambda: Mock(asker=lambda _: device))
        return command.main([verb, "pi@one", "--fleet", str(tmp_path / "fleet"), *flags])

    (tmp_path / "meshd").mkdir()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        (tmp_path / name).touch()
    monkeypatch.setattr("meshd.install.kernels.supply", Mock())
    monkeypatch.setattr(wheels, "ROOT", tmp_path)
    monkeypatch.setattr(wheels, "build", Mock(side_effect=build))
    return SimpleNamespace(run=run, package=tmp_path / "meshd")


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
def test_nothing_is_built_for_a_device_that_is_off(admin, flags, capsys):
    assert admin.run(Mock(ask=Mock(side_effect=DeviceFailed("no route"))), *flags) == 1
    assert "no route" in capsys.readouterr().out
    wheels.build.assert_not_called()


def test_a_dry_run_builds_nothing(admin, capsys):
    assert admin.run(Asker(), "--dry-run") == 0
    assert "this checkout, not built yet" in capsys.readouterr().out
    wheels.build.assert_not_called()


def test_a_wheel_is_kept_until_its_source_changes(admin, monkeypatch, capsys):
    monkeypatch.setattr(
        "meshd.fleet.packages.installer.Installer.prepare", Mock(side_effect=DeviceFailed("far enough"))
    )
    (admin.package / "built").mkdir()
    builds = []
    for changed in ("one.py", ".DS_Store", "built/neon.so", "two.py"):
        (admin.package / changed).touch()
        admin.run(Asker())
        builds.append(wheels.build.call_count)
    assert builds == [1, 1, 1, 2]
    assert admin.run(Asker(), "--dry-run") == 0
    assert "not built" not in capsys.readouterr().out
