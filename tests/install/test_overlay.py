"""A node that may not write to its installation runs from an overlay in its state folder."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import meshd
from meshd.install import bootstrap, overlay, wheel
from meshd.node.leaving import forget_room

pytestmark = pytest.mark.skipif(sys.prefix == sys.base_prefix, reason="the tests run in no virtual environment")


@pytest.mark.slow
def test_only_a_read_only_installation_needs_one(tmp_path, monkeypatch):
    assert overlay.for_node(tmp_path, adds_engines=True) is None
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert overlay.for_node(tmp_path, adds_engines=False) is None
    place = overlay.for_node(tmp_path, adds_engines=True)
    assert overlay.for_node(tmp_path, adds_engines=True) == place
    code = """
import meshd, pip
from meshd.install import engines, overlay
print(engines.location.engines_folder(), meshd.__file__, overlay.installed_python(), engines.why_not_by_itself(), sep="|")"""
    shown = subprocess.check_output([overlay.python_of(place), "-Ic", code], text=True).strip().split("|")
    assert Path(shown[0]).is_relative_to(tmp_path)
    assert shown[1:] == [meshd.__file__, str(overlay.installed_python()), ""]


@pytest.mark.slow
def test_a_node_with_a_read_only_installation_adds_the_upnp_library_to_its_overlay(tmp_path, monkeypatch):
    files = {"upnp.py": b"", "upnp-1.dist-info/METADATA": b"Metadata-Version: 2.1\nName: upnp\nVersion: 1\n"}
    library = tmp_path / wheel.file_name("upnp", "1")
    library.write_bytes(wheel.pack("upnp-1.dist-info", files))
    monkeypatch.setattr(os, "access", lambda *_: False)
    place = overlay.for_node(tmp_path / "state", adds_engines=True)
    code = """
import sys, trio
from meshd.install import engines
from meshd.node.remote import library
engines.requirements = {"remote": sys.argv[1:]}.get
library._WAIT_S = 600
assert not trio.run(lambda: library.LibraryInstaller(may_install=True).install(retry_now=True))
import upnp
print(upnp.__file__)"""
    shown = subprocess.check_output([overlay.python_of(place), "-Ic", code, library], text=True)
    assert Path(shown.strip()).is_relative_to(place)


def test_the_next_one_keeps_the_engines_and_a_new_installation_ends_all(tmp_path, monkeypatch):
    bootstrap.switch(overlay.link_of(tmp_path), first := overlay.make(tmp_path))
    (bootstrap.sites(first)[0] / "torch.py").touch()
    assert (bootstrap.sites(overlay.make(tmp_path))[0] / "torch.py").exists()
    monkeypatch.setattr(meshd, "__version__", "99")
    assert overlay.current(tmp_path) is None


def test_a_device_that_leaves_its_room_runs_the_installed_build_again(tmp_path):
    bootstrap.switch(overlay.link_of(tmp_path), place := overlay.make(tmp_path))
    forget_room(tmp_path, tmp_path / "mesh.key")
    assert overlay.current(tmp_path) == place  # it has only engines
    (bootstrap.sites(place)[0] / "meshd").mkdir()
    forget_room(tmp_path, tmp_path / "mesh.key")
    assert (overlay.for_commands(tmp_path), overlay.for_node(tmp_path, adds_engines=False)) == (None, None)
    assert not place.exists()
