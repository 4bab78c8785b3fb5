"""A systemd unit keeps the GPU that the node had in a terminal."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshd.install import shell
from meshd.install.services import systemd

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd is Linux's")

DEVICES = {"dri/renderD128": "660 render", "dri/renderD129": "660 root", "kfd": "660 video", "nvidiactl": "666 users"}


@pytest.fixture(autouse=True)
def desktop(tmp_path, monkeypatch):
    def run(command):
        if command[0] == "stat":
            return shell.CommandResult(0, "\n".join(DEVICES[str(path.relative_to(tmp_path))] for path in command[3:]))
        return shell.CommandResult(0, {"id": "ann video", "loginctl": "Linger=yes"}[command[0]])

    (tmp_path / "dri").mkdir()
    for name in (*DEVICES, "nvidia-modprobe"):
        (tmp_path / name).touch(0o755)
    monkeypatch.setitem(vars(systemd), "_DEVICES", tmp_path)
    monkeypatch.setitem(vars(systemd), "_PROGRAMS", tmp_path)
    monkeypatch.setattr(shell, "run", run)


def service(state, *, per_user):
    return systemd.SystemdUnit(state, "ann", per_user, Path("/bin/true"), "mass-equip")


def test_a_system_unit_may_open_the_gpus_and_keep_their_kernels(tmp_path):
    lines = service(tmp_path, per_user=False)._text().splitlines()
    assert "SupplementaryGroups=render video" in lines
    assert {"CacheDirectory=meshd", "Environment=CUDA_CACHE_PATH=/var/cache/meshd/cuda"} <= set(lines)
    assert not [line for line in lines if line.startswith(("ProtectClock", "PrivateDevices", "Device"))]


def test_a_user_unit_names_the_group_that_it_cannot_join(tmp_path):
    unit = service(tmp_path, per_user=True)
    assert "SupplementaryGroups" not in unit._text()
    assert "sudo usermod -aG render $USER" in unit.warning()


@pytest.mark.parametrize("per_user", [False, True])
def test_the_device_files_of_cuda_are_made_outside_the_sandbox(tmp_path, per_user):
    first = [line for line in service(tmp_path, per_user=per_user)._text().splitlines() if "ExecStartPre" in line]
    assert first == [f"ExecStartPre=-+{tmp_path}/nvidia-modprobe -u -c 0"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_accepts_the_unit(tmp_path):
    file = tmp_path / "meshd.service"
    file.write_text(service(tmp_path, per_user=False)._text())
    checked = subprocess.run(
        [shutil.which("systemd-analyze"), "verify", file], capture_output=True, text=True, check=True
    )
    assert file.name not in checked.stderr
