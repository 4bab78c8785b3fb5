"""``meshd service`` on macOS, Windows and Android, with fakes of their managers. The supervisor runs for real."""

import json
import platform
import plistlib
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree

import pytest

from meshd import system
from meshd.cli import run
from meshd.cli.shared import background, own_node
from meshd.cli.shared.background import logout_warning
from meshd.install import shell
from meshd.install.services import keepalive, launchd, script
from meshd.system.state_folder import StateFolder
from tests.rooms import until


class Manager:
    """launchctl and schtasks. A started service holds the supervisor's lock."""

    def __init__(self, state):
        self.state, self.process = state, ExitStack()
        self.definition = self.domain = self.refused = None
        self.draining = self.starts = 0

    def service(self, *words):
        return run(["service", *words, "--state-dir", str(self.state)])

    def run(self, words, **_):
        if self.refused in words:
            return shell.CommandResult(5, "Access is denied.\r\n")
        match list(words):
            case ["launchctl", "enable", _]:
                pass
            case ["launchctl", "bootstrap", domain, file] if self.definition is None and not self.draining:
                self.domain, self.definition = domain, plistlib.loads(file.read_bytes())
                self._start()
            case ["launchctl", "bootout", target] if target == f"{self.domain}/meshd":
                self.definition, self.draining = None, 1
            case ["launchctl", "kickstart", "-k", target] if target == f"{self.domain}/meshd":
                self._start()
            case ["launchctl", "print", _] if self.draining:
                self.draining -= 1
                self.process.close()
            case ["schtasks", "/Create", "/TN", "meshd", "/XML", file, "/F"]:
                self.definition = ElementTree.parse(file)
            case ["schtasks", "/Run", "/TN", "meshd"] if self.definition:
                self._start()
            case ["schtasks", "/Query", "/TN", "meshd"] if self.definition:
                pass
            case ["schtasks", "/Delete", "/TN", "meshd", "/F"] if self.definition:
                self.definition = None
            case _:
                return shell.CommandResult(1, "failed")
        return shell.CommandResult(0, "")

    def _start(self):
        self.process.enter_context(StateFolder(self.state / "service"))
        self.starts += 1


@pytest.fixture
def manager(request, tmp_path, monkeypatch):
    fake = Manager(tmp_path / "Zoë & O'Neil")
    monkeypatch.setattr(platform, "system", lambda: request.param)
    monkeypatch.setattr(shell, "run", fake.run)
    monkeypatch.setattr(system, "ask_to_stop", lambda _: fake.process.close())
    monkeypatch.setattr(system, "is_admin", lambda: True)
    monkeypatch.setattr(shutil, "chown", lambda *_: None)
    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    monkeypatch.setattr(launchd, "_DAEMONS", tmp_path / "LaunchDaemons")
    monkeypatch.setenv("LOGNAME", "zoë")
    monkeypatch.delenv("SUDO_USER", raising=False)
    with fake.process:
        yield fake


def on(*systems):
    return pytest.mark.parametrize("manager", systems, indirect=True)


@pytest.mark.slow
@on("Darwin", "Windows")
@pytest.mark.parametrize("scope", [(), ("--user",)])
def test_a_service_is_installed_restarted_and_removed(manager, scope):
    words = ("status", "install", "install", "status", "uninstall", "status", "uninstall")
    assert [manager.service(word, *scope) for word in words] == [3, 0, 0, 0, 0, 3, 0]
    assert (manager.starts, manager.definition) == (2, None)


@pytest.mark.slow
@on("Darwin", "Windows")
@pytest.mark.parametrize("scope", [(), ("--user",)])
def test_a_stop_ends_the_supervisor_too_and_a_start_brings_it_back(manager, monkeypatch, scope):
    monkeypatch.setattr(own_node, "of_service", lambda _: "the service's node")
    assert manager.service("install", *scope) == 0
    assert run(["stop", "--state-dir", str(manager.state)]) == 0
    assert manager.service("status", *scope) == 3
    assert own_node.start(manager.state) == "the service's node"
    assert manager.service("status", *scope) == 0


@pytest.mark.parametrize(("manager", "verb"), [("Darwin", "kickstart"), ("Windows", "/Run")], indirect=["manager"])
def test_an_owner_who_may_not_start_the_service_gets_a_node_and_a_warning(manager, monkeypatch, capsys, verb):
    monkeypatch.setattr(background, "start", lambda _: "a plain node")
    assert manager.service("install") == 0
    manager.refused = verb
    assert own_node.start(manager.state) == "a plain node"
    assert "without its service" in capsys.readouterr().err


@on("Darwin", "Windows")
def test_only_a_service_at_boot_needs_an_administrator(manager, monkeypatch, capsys):
    monkeypatch.setattr(system, "is_admin", lambda: False)
    assert manager.service("install") == 1
    assert "--user" in capsys.readouterr().err
    assert manager.service("install", "--user") == 0


@pytest.mark.parametrize(
    ("manager", "verb", "cure"),
    [("Darwin", "bootstrap", "sudo"), ("Windows", "/Create", "administrator")],
    indirect=["manager"],
)
def test_a_refusal_is_one_line_and_installs_nothing(manager, verb, cure, capsys):
    manager.refused = verb
    assert manager.service("install", "--user") == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "Access is denied" in line
    assert cure in line
    manager.service("status", "--user", "--json")
    assert not json.loads(capsys.readouterr().out)["installed"]


@on("Darwin")
def test_a_launch_daemon_runs_as_the_caller_of_sudo(manager, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ada")
    assert manager.service("install") == 0
    assert (manager.domain, manager.definition["UserName"]) == ("system", "ada")
    assert manager.definition["ProgramArguments"] == [sys.executable, *keepalive.arguments(manager.state)]


@on("Windows")
@pytest.mark.parametrize(("domain", "user"), [("LAPTOP", "LAPTOP\\zoë"), ("WORKGROUP", "zoë")])
def test_a_task_names_its_user_and_folder_and_has_no_time_limit(manager, monkeypatch, domain, user):
    monkeypatch.setenv("USERDOMAIN", domain)
    assert manager.service("install", "--user") == 0
    assert [found.text for found in manager.definition.findall(".//{*}UserId")] == [user, user]
    assert manager.definition.findtext(".//{*}Arguments").endswith(f' "{manager.state}"')
    assert manager.definition.findtext(".//{*}ExecutionTimeLimit") == "PT0S"


@on("Windows")
def test_a_task_that_was_deleted_by_hand_is_still_stopped(manager):
    assert manager.service("install") == 0
    manager.definition = None
    assert (manager.service("uninstall"), manager.service("status")) == (0, 3)


@pytest.mark.skipif(shutil.which("setsid") is None, reason="the boot script needs setsid")
@on("Android")
def test_termux_boot_starts_the_script(manager, tmp_path, monkeypatch, capsys):
    starts = tmp_path / "starts"
    starts.touch()
    monkeypatch.setenv("PREFIX", "/data/data/com.termux/files/usr")
    monkeypatch.setattr(script.boot_files, "run_script", lambda *_, **__: f"#!/bin/sh\necho >> '{starts}'\n")
    assert manager.service("install") == 0
    assert "Termux:Boot" in capsys.readouterr().err
    hook = tmp_path / ".termux/boot/meshd"
    subprocess.run(["sh", hook], check=True)
    until(lambda: starts.read_text() == "\n\n", "it is started by the installation and by the boot")
    assert manager.service("uninstall") == 0
    assert not hook.exists()


@pytest.mark.parametrize(("module", "lack"), [("autostart.keepalive", "'state'"), ("fleet.device.watchdog", "argv[1]")])
def test_services_of_earlier_versions_find_their_programs(module, lack):
    ended = subprocess.run([sys.executable, "-m", f"meshd.{module}"], capture_output=True, text=True, check=False)
    assert lack in ended.stderr


def test_a_node_that_is_started_over_ssh_points_to_the_service_where_a_logout_harms_it():
    over_ssh = {"SSH_CONNECTION": "192.0.2.1 5000 192.0.2.2 22"}
    warned = ["service install" in logout_warning(name, over_ssh) for name in ("Darwin", "Windows", "Linux")]
    assert (warned, logout_warning("Darwin", {})) == ([True, True, False], "")


def test_the_supervisor_rotates_the_log_and_gives_up_on_a_wrong_setting(tmp_path, monkeypatch):
    monkeypatch.setattr(keepalive, "_PAUSE_S", 0)
    monkeypatch.setattr(keepalive, "_LOG_BYTES", 100)
    monkeypatch.setattr(keepalive, "_watch", lambda *_: None)
    code = """
import os, sys
if not os.path.exists(sys.argv[1]): sys.exit("crash" * 20)
print("wrong setting")
sys.exit(2)"""
    log = tmp_path / "log"
    keepalive.supervise([sys.executable, "-c", code, str(log)], log, lambda: False)
    assert log.with_name("log.1").read_text() == "crash" * 20 + "\n"
    assert [line.split()[-1] for line in log.read_text().splitlines()] == ["1", "setting", "2"]


def test_the_supervisor_kills_a_daemon_that_does_not_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(keepalive, "STOP_S", 0.1)
    monkeypatch.setattr(system, "ask_to_stop", lambda _: None)
    monkeypatch.setattr(keepalive, "_watch", lambda *_: None)
    log = tmp_path / "log"
    code = "import os, time; print(os.getpid(), flush=True); time.sleep(60); print('survived')"
    keepalive.supervise([sys.executable, "-c", code], log, log.exists)
    until(lambda: not system.is_running(int(log.read_text().split()[0])), "it is gone")


def test_a_supervisor_that_cannot_lock_its_folder_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(keepalive.signal, "signal", lambda *_: None)
    monkeypatch.setattr(keepalive.system, "prepare_daemon", lambda: None)
    folder = keepalive.folder_of(tmp_path)
    with keepalive.StateFolder(folder):
        keepalive.main(str(tmp_path))  # another supervisor is no trouble
    (lock,) = folder.iterdir()
    lock.unlink()
    lock.mkdir()
    with pytest.raises(SystemExit, match="cannot be kept running"):
        keepalive.main(str(tmp_path))
    assert "cannot be kept running" in (folder / "log").read_text()
