"""Withdrawing consent stops an upgrade that has already begun."""

import os
import sys
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.config import load
from meshd.install import bootstrap, overlay, wheel
from meshd.install.upgrade import builds, consent, trial
from meshd.install.upgrade.messages import BuildWheel, TryBuild
from meshd.install.upgrade.service import UpgradeService

ADA = "a" * 32
FILES = {"meshd/__init__.py": b""}
BUILD = wheel.build_hash(FILES.items())
SEND = BuildWheel(
    "1", BUILD, wheel.pack("meshd-1.dist-info", {**FILES, "meshd-1.dist-info/METADATA": b"Name: meshd\n"})
)


def follow(state, *orders):
    """Return the service of a device that has consented, after it has carried out these orders from a peer."""
    consent.record(state, allowed=True)
    argv = ["--state-dir", str(state)]

    async def play():
        async with trio.open_nursery() as nursery:
            service = UpgradeService(
                Mock(),
                Mock(),
                Mock(),
                nursery,
                config=load(argv),
                argv=argv,
                keyed=True,
                failure="",
                trouble=str,
                fetch_llama=AsyncMock(),
            )
            for order in orders:
                await service.serve(ADA, order.message(), AsyncMock())
                while nursery.child_tasks:
                    await trio.sleep(0.01)
        return service

    return trio.run(play)


@pytest.fixture
def place(tmp_path, monkeypatch):
    """An empty overlay for the build."""
    folder = bootstrap.new_place(overlay.link_of(tmp_path))
    overlay.python_of(folder).parent.mkdir(parents=True)
    monkeypatch.setattr(overlay, "make", lambda _state: folder)
    monkeypatch.setattr(bootstrap, "sites", lambda _place: [folder / "site"])
    return folder


def test_a_build_that_is_being_installed_never_runs(tmp_path, monkeypatch, place):
    monkeypatch.setattr(builds, "_add_packages", lambda *_: consent.record(tmp_path, allowed=False))
    monkeypatch.setattr(builds.shell, "must_watched", Mock())
    follow(tmp_path, SEND)
    builds.shell.must_watched.assert_not_called()
    assert not place.exists()


def withdraw_when_run(state, place, setting="allow_upgrades = false"):
    """Replace the build's Python with a script that withdraws consent, ignores SIGTERM, and later creates `survived`."""
    python = overlay.python_of(place)
    python.write_text(
        f"#!/bin/sh\ntrap '' TERM\ncd '{state}'\necho '{setting}' > meshd.toml\nsleep 15\ntouch survived\n"
    )
    python.chmod(0o755)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the build is a shell script")
@pytest.mark.parametrize("new_requirements", [[], ["example"]], ids=["import check", "pip"])
def test_a_running_installation_step_is_killed(tmp_path, monkeypatch, place, new_requirements):
    metadata = Mock(PackageNotFoundError=ImportError)
    metadata.requires.return_value = []
    metadata.distributions.return_value = [Mock(requires=new_requirements)]
    monkeypatch.setattr(builds, "metadata", metadata)
    monkeypatch.setattr(bootstrap, "ensure_pip", Mock())
    withdraw_when_run(tmp_path, place)
    assert "allow_upgrades" in follow(tmp_path, SEND)._failure
    assert not (tmp_path / "survived").exists()
    assert not place.exists()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the build is a shell script")
@pytest.mark.parametrize("setting", ["allow_upgrades = false", f'upgrades_from = ["{"b" * 32}"]'])
def test_a_build_on_trial_is_stopped_and_removed(tmp_path, monkeypatch, place, setting):
    monkeypatch.setattr(builds.shell, "must_watched", Mock())
    withdraw_when_run(tmp_path, place, setting)
    service = follow(tmp_path, SEND, TryBuild(BUILD, 60.0))
    assert setting.split()[0] in trial.run(service.trial, tmp_path, [], sockets=(), alive=lambda: None)
    assert not place.exists()
    assert not os.path.lexists(overlay.link_of(tmp_path))
    assert not (tmp_path / "survived").exists()
