"""``meshd service`` with systemctl and crontab that only write down what they were told; the script is run for real."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.cli.device import service
from meshd.cli.room import invite
from meshd.cli.shared import background, own_node
from meshd.fleet.device import service as device
from meshd.gossip.invites.link import ShortLink
from meshd.install import shell
from meshd.install.bootstrap import InstallFailed
from meshd.install.services import boot_files
from meshd.install.services import systemd as systemd_unit
from meshd.install.services.choice import AUTHOR, choose
from meshd.install.services.script import CronJob
from meshd.install.shell import CommandResult
from meshd.system.state_folder import StateFolder
from meshd.vocabulary import Endpoint
from tests import rooms

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], str]:
    """What the programs were told. The crontab is a file."""
    programs = tmp_path / "programs"
    programs.mkdir()
    table, diary = tmp_path / "crontab.txt", tmp_path / "diary"
    scripts = {
        "systemctl": f'echo "systemctl $*" >> {diary}; [ "$2" != show ] && [ "$1" != show ] || printf "MainPID=77\\n"',
        "loginctl": f'echo "loginctl $*" >> {diary}',
        "crontab": f'if [ "$1" = - ]; then cat > {table}; else cat {table} 2>/dev/null; fi',
    }
    for name, text in scripts.items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("SUDO_USER", raising=False)
    return lambda: "".join(path.read_text() for path in (table, diary) if path.exists())


@pytest.mark.slow
def test_a_user_unit_is_installed_shown_and_removed(
    told: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: True)
    state = tmp_path / "state of mine"
    assert run(["service", "install", "--user", "--state-dir", str(state)]) == 0
    unit = tmp_path / "home/.config/systemd/user/meshd.service"
    text = unit.read_text()
    assert f'"{state}"' in text
    assert "User=" not in text
    for line in ("Type=notify", "WatchdogSec=30", "Restart=always", "NoNewPrivileges=yes", "WantedBy=default.target"):
        assert line in text.splitlines()
    assert "systemctl --user restart meshd" in told()
    assert "loginctl enable-linger" in told()
    assert "its log: journalctl --user -u meshd" in capsys.readouterr().out
    assert run(["service", "status", "--user", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["pid"] == 77
    assert run(["service", "uninstall", "--user"]) == 0
    assert not unit.exists()
    assert "systemctl --user disable --now meshd" in told()
    assert run(["service", "status", "--user"]) == service.NOT_RUNNING


def test_a_system_unit_needs_root_and_runs_as_who_called_sudo(
    told: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: True)
    monkeypatch.setattr("meshd.install.services.systemd.SYSTEM_UNIT", tmp_path / "meshd.service")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert run(["service", "install", "--state-dir", str(tmp_path)]) == 1
    assert "--user" in capsys.readouterr().err
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(shutil, "chown", lambda *_: None)
    monkeypatch.setenv("SUDO_USER", "nobody")
    assert run(["service", "install", "--state-dir", str(tmp_path / "s")]) == 0
    text = (tmp_path / "meshd.service").read_text()
    for line in ("User=nobody", "ProtectSystem=strict", "CapabilityBoundingSet=", "WantedBy=multi-user.target"):
        assert line in text.splitlines()
    writable = [line for line in text.splitlines() if line.startswith("ReadWritePaths")]
    assert writable == [f'ReadWritePaths="{tmp_path / "s"}"']


@pytest.mark.parametrize("systemd", [True, False])
def test_nothing_is_installed_beside_a_daemon_that_was_started_by_hand(
    told: Callable[[], str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    systemd: bool,
) -> None:
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: systemd)
    with StateFolder(tmp_path / "state"):
        assert run(["service", "install", "--user", "--state-dir", str(tmp_path / "state")]) == 1
    assert f"meshd is already running (process {os.getpid()})" in capsys.readouterr().err
    assert told() == ""


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_has_nothing_to_say_about_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "meshd.service"
    unit.write_text(boot_files.unit(Path("/bin/true"), tmp_path / "a b%c$d", user="root"))
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


def test_the_example_unit_is_what_is_installed() -> None:
    example = (DEPLOY / "meshd.service").read_text()
    made = boot_files.unit(
        Path("/home/meshd/.venv/bin/meshd"),
        Path("/home/meshd/.local/share/meshd"),
        user="meshd",
        author=AUTHOR,
    )
    assert example == made


@pytest.mark.daemon
def test_without_systemd_a_script_keeps_the_node_running(
    told: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: False)
    state = tmp_path / "state"
    state.mkdir()
    http, mesh = rooms.ports()
    (state / "meshd.toml").write_text(f'model = "hash:4"\nhttp = "{http}"\nmesh = "{mesh}"\nmdns = false\n')
    (tmp_path / "crontab.txt").write_text("0 4 * * * mine\n")
    arguments = ["--state-dir", str(state)]
    assert run(["service", "install", *arguments]) == 0
    try:
        assert f"its log: tail -f {state / 'service' / 'log'}" in capsys.readouterr().out
        assert f"@reboot setsid {state}/service/run" in told()
        assert "0 4 * * * mine" in told()
        lock = state / "lock"
        rooms.until(lambda: lock.exists() and lock.read_text().strip(), "a daemon holds the state folder")
        assert run(["service", "status", *arguments]) == 0
        first = int(lock.read_text())
        os.kill(first, 9)
        rooms.until(lambda: lock.read_text().strip() not in ("", str(first)), "it is started anew")
        assert run(["stop", *arguments]) == 0
        assert run(["service", "status", *arguments]) == service.NOT_RUNNING
        assert (run(["restart", *arguments]), run(["service", "status", *arguments])) == (0, 0)
        assert run(["stop", *arguments]) == 0
        monkeypatch.setattr(invite, "_take_key", lambda *_: "")
        monkeypatch.setattr(invite, "_peer_names", lambda *_: ["another"])
        link = ShortLink.of(Endpoint.parse(http), bytes(12))
        assert (run(["join", str(link), *arguments]), run(["service", "status", *arguments])) == (0, 0)
    finally:
        assert run(["service", "uninstall", *arguments]) == 0
    assert told() == "0 4 * * * mine\n"
    assert run(["service", "status", *arguments]) == service.NOT_RUNNING
    assert not Path(f"/proc/{lock.read_text().strip()}").exists()


def test_a_cron_that_may_not_know_reboot_is_pointed_out(
    told: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Alpine and OpenWrt have BusyBox's, a link to the one program."""
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: False)
    monkeypatch.setattr(CronJob, "install", lambda _: None)
    monkeypatch.setattr(device, "run", lambda *_words, **_more: CommandResult(0, ""))  # a cron runs
    arguments = ["service", "install", "--state-dir", str(tmp_path)]
    assert (run(arguments), capsys.readouterr().err, device.boot_warning()) == (0, "", "")
    crontab = tmp_path / "programs" / "crontab"
    crontab.rename(crontab.with_name("busybox"))
    crontab.symlink_to("busybox")
    assert run(arguments) == 0
    for said, script in (
        (capsys.readouterr().err, tmp_path / "service/run"),
        (device.boot_warning(), tmp_path / "home/.local/share/meshd/service/run"),
    ):
        assert "BusyBox's cron ignore @reboot: install cronie" in said
        assert str(script) in said


def test_the_program_is_the_one_of_this_environment() -> None:
    assert choose(per_user=True, state=None).program == Path(sys.executable).with_name("meshd")


def test_a_user_without_a_name_has_no_service_to_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def nameless() -> str:
        raise KeyError("getpwuid(): uid not found: 1234")

    monkeypatch.setattr("getpass.getuser", nameless)
    assert run(["stop", "--state-dir", str(tmp_path)]) == 0
    assert "no node runs" in capsys.readouterr().out


@pytest.fixture
def system_unit(told: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The state folder of a system unit's node, which is not that of the caller."""
    monkeypatch.setattr(systemd_unit, "has_systemd", lambda: True)
    monkeypatch.setattr(systemd_unit, "SYSTEM_UNIT", tmp_path / "meshd.service")
    monkeypatch.setattr(own_node, "of_service", lambda folder: background.RunningNode(folder, "", "77"))
    monkeypatch.setattr(background, "start", lambda *_: pytest.fail("a second node is started"))
    for name in ("MESHD_STATE_DIR", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "meshd.service").write_text(boot_files.unit(Path("/bin/true"), tmp_path / "pi", user="pi"))
    return tmp_path / "pi"


@pytest.mark.parametrize("command", ["stop", "restart"])
def test_without_root_the_system_unit_is_left_alone_and_the_command_is_named(
    told, system_unit, monkeypatch, capsys, command
):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(shell, "privilege", lambda: "user")
    assert run([command, "--state-dir", str(system_unit)]) == 1
    assert f"`sudo systemctl {command} meshd`" in capsys.readouterr().err
    assert f"systemctl {command}" not in told()


@pytest.mark.parametrize("command", ["stop", "restart"])
def test_under_sudo_the_system_unit_is_meant(told, system_unit, monkeypatch, command):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(shell, "privilege", lambda: "root")
    assert run([command]) == 0
    assert f"systemctl {command} meshd" in told()


def test_a_system_unit_may_write_to_the_folder_of_its_models(system_unit, tmp_path, monkeypatch):
    monkeypatch.setattr(shell, "privilege", lambda: "root")
    system_unit.mkdir()
    (system_unit / "meshd.toml").write_text(f'models-dir = "{tmp_path}/disk/my models"\n')
    unit = choose(per_user=False, state=system_unit)
    assert "cannot make" in unit.warning()
    unit.register()
    assert f'ReadWritePaths="-{tmp_path}/disk/my models"' in unit.file.read_text().splitlines()
    assert f'RequiresMountsFor="{tmp_path}/disk/my models"' in unit.file.read_text().splitlines()
    assert unit.warning() == ""


def test_a_link_cannot_add_lines_to_a_system_unit(system_unit, tmp_path, monkeypatch):
    monkeypatch.setattr(shell, "privilege", lambda: "root")
    system_unit.mkdir()
    (tmp_path / "models").symlink_to(tmp_path / "disk\nUser=root")
    (system_unit / "meshd.toml").write_text(f'models-dir = "{tmp_path}/models"\n')
    unit = choose(per_user=False, state=system_unit)
    before = unit.file.read_text()
    with pytest.raises(InstallFailed, match="line break"):
        unit.register()
    assert unit.file.read_text() == before


def test_a_sudo_that_is_late_and_cannot_be_killed_has_timed_out(monkeypatch):
    kill = subprocess.Popen.kill

    def refused(process):
        kill(process)
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(subprocess.Popen, "kill", refused)
    assert shell.run(["sleep", "60"], timeout_s=0.01).code == 124
