"""Released nodes order builds by version alone, so every release needs a later version than the one before."""

import runpy
import sys
import sysconfig

import httpx
import pytest
from packaging.version import Version

from meshd import __version__
from meshd.cli.local_room import LocalRoom
from meshd.install import bootstrap
from meshd.install.upgrade import mailbox
from meshd.install.upgrade.messages import AskBuild, NodeBuild
from meshd.install.wheel import SERVED_NAMES, file_name
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from meshd.system.state_folder import StateFolder
from tests.released.checkout import RELEASES, SEVENTH_RELEASE
from tests.rooms import FLAGS, MODEL, PATIENCE_S, PROMPT, expected, meshd, streamed


@pytest.mark.parametrize("commit", RELEASES[1:])
def test_the_version_is_later_than_a_released_one_whose_wheel_url_stays(code_of, commit):
    released = runpy.run_path(str(code_of(commit) / "meshd/__init__.py"))["__version__"]
    assert Version(__version__) > Version(released), "raise __version__ in meshd/__init__.py"
    assert file_name("meshd", released) in SERVED_NAMES


def installation(code, folder):
    """Return the Python of a new environment with the meshd in ``code``. PYTHONPATH would shadow an upgrade."""
    bootstrap.make_environment(folder, shared=False)
    packages = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
    (bootstrap.sites(folder)[0] / "released.pth").write_text(f"{code}\n{packages}\n")
    return str(bootstrap.program_in(folder, "python"))


def build_of(room, name):
    with room.client(name) as client, StateFolder(room.nodes[name].home / mailbox.FOLDER) as box:
        runs = NodeBuild.read_untrusted(mailbox.ask(box, client.get("/status")["node_id"], AskBuild(), PATIENCE_S))
    return runs.version, runs.build, runs.dated


@pytest.mark.daemon
def test_a_released_node_leaves_ours_alone_and_fetches_its_build(code_of, tmp_path, monkeypatch):
    def upgrade(*words):
        done = meshd("upgrade", *words, "--state-dir", str(room.nodes["old"].home), timeout_s=600)
        assert done.returncode == 0, done.stderr
        return done.stdout

    save(tmp_path / "key", KeyRing((MeshKey.generate(),)))
    with LocalRoom(MODEL, common=[*FLAGS, "--mesh-key", str(tmp_path / "key"), "--allow-upgrades"]) as room:
        url = room.add("ours").url
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("PYTHONPATH", raising=False)
        monkeypatch.setattr(sys, "executable", installation(code_of(SEVENTH_RELEASE), tmp_path / "environment"))
        room.add("old")
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        ours = build_of(room, "ours")
        assert all(ours)

        assert "ours: skipped, because the device runs the newer version" in upgrade("--room")
        assert "old: upgraded from 0.2.0" in upgrade()
        assert build_of(room, "old") == build_of(room, "ours") == ours
        with room.client("old") as client:
            assert streamed(client).tokens == expected(PROMPT, 64)
        wheels = {httpx.get(f"{url}/{name}", timeout=PATIENCE_S).raise_for_status().content for name in SERVED_NAMES}
        assert len(wheels) == 1
