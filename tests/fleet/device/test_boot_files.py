"""What starts meshd at boot."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from meshd.install.services import keepalive
from meshd.install.services.boot_files import cron_table, unit, without_cron_line
from meshd.install.services.script import BareScript

HOME = Path("/home/pi/.meshd")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
@pytest.mark.parametrize("user", ["root", None])
def test_systemd_has_nothing_to_say_against_the_unit(tmp_path: Path, user: str | None) -> None:
    program = tmp_path / "with space and 100%/meshd"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    path = tmp_path / "meshd.service"
    path.write_text(unit(program, tmp_path, user=user))
    shown = subprocess.run(
        ["systemd-analyze", "verify", *(["--user"] if user is None else []), path],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
    )
    about_ours = [line for line in (shown.stdout + shown.stderr).splitlines() if "meshd" in line]
    assert about_ours == []


def test_the_unit_runs_as_who_logged_in() -> None:
    text = unit(Path("/x/meshd"), Path("/y"), user="pi")
    assert "\nUser=pi\n" in text
    assert "WantedBy=multi-user.target" in text
    assert "User=" not in unit(Path("/x/meshd"), Path("/y"), user=None)


@pytest.mark.parametrize("before", ["", "0 5 * * * backup\n", "0 5 * * * backup"])
def test_a_crontab_keeps_what_was_in_it(before: str) -> None:
    after = cron_table(before, HOME)
    assert after == cron_table(after, HOME)
    assert after.count("@reboot") == 1
    assert without_cron_line(after).splitlines() == before.splitlines()


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """`run` with a daemon that notes its pid and lives until it is told to stop."""
    BareScript(tmp_path, "pi", True, tmp_path / "meshd", "a test").register()
    (tmp_path / "meshd").write_text(
        f'#!/bin/sh\necho $$ >> {tmp_path}/pids\ntrap "exit 0" TERM\n[ ! -f {tmp_path}/usage ] || exit 2\n'
        "while :; do sleep 0.05; done\n"
    )
    (tmp_path / "meshd").chmod(0o755)
    (tmp_path / "python3").symlink_to(os.path.realpath(sys.executable))  # which has no meshd
    return tmp_path


def pids(home: Path) -> list[int]:
    path = home / "pids"
    return [int(line) for line in path.read_text().split()] if path.exists() else []


def until(condition: Callable[[], object]) -> None:
    give_up = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < give_up
        time.sleep(0.02)


def test_a_daemon_that_dies_is_started_again_and_one_that_is_told_to_stop_is_not(home: Path) -> None:
    supervisor = subprocess.Popen([home / "service/run"])
    until(lambda: len(pids(home)) == 1)
    second = subprocess.run([home / "service/run"], timeout=60, check=False)  # a second supervisor has nothing to do
    assert second.returncode == 0
    os.kill(pids(home)[0], signal.SIGKILL)
    until(lambda: len(pids(home)) == 2)
    supervisor.terminate()
    assert supervisor.wait(timeout=60) == 0
    assert not Path(f"/proc/{pids(home)[1]}").exists()
    assert keepalive.pid_of(home) is None
    assert len(pids(home)) == 2


def test_wrong_usage_is_not_tried_again(home: Path) -> None:
    (home / "usage").touch()
    assert subprocess.run([home / "service/run"], timeout=60, check=False).returncode == 0
    assert len(pids(home)) == 1


def test_the_log_of_a_daemon_that_never_ends_is_kept_short(home: Path) -> None:
    daemon = (home / "meshd").read_text()
    (home / "meshd").write_text(daemon.replace("while :", "head -c 10000001 /dev/zero; echo; echo on\nwhile :"))
    supervisor = subprocess.Popen([home / "service/run"])
    log = home / "service/log"
    until(lambda: log.with_suffix(".1").exists() and log.read_bytes() == b"on\n")
    assert len(pids(home)) == 1
    supervisor.terminate()
    assert supervisor.wait(timeout=60) == 0
    assert log.with_suffix(".1").stat().st_size == 10_000_002


def test_the_script_of_an_earlier_version_is_found_and_stopped(home: Path) -> None:
    (home / "service/run").write_text(f"#!/bin/sh\necho $$ > {home}/service/run.pid\nread line\n")
    service = BareScript(home, "pi", True, home / "meshd", "a test")
    with subprocess.Popen([home / "service/run"], stdin=subprocess.PIPE) as earlier:
        until(lambda: service.pid() == earlier.pid)
        service.register()
        service.stop()
        assert earlier.wait(timeout=60) == -signal.SIGTERM


@pytest.mark.slow
def test_a_daemon_that_hangs_is_replaced(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon feeds the watchdog for longer than its interval, then freezes."""
    monkeypatch.setattr(keepalive, "WATCHDOG_S", 1)
    (home / "meshd").write_text(f"""
import os, signal, time
from meshd.node.systemd import Notifier
print(os.getpid(), file=open("{home}/pids", "a"), flush=True)
while not os.path.exists(os.environ["NOTIFY_SOCKET"]):
    time.sleep(0.02)
with Notifier() as notifier:
    for _ in range(30):
        notifier.send(WATCHDOG=1)
        time.sleep(notifier.watchdog_s / 20)
print("freezing", flush=True)
os.kill(os.getpid(), signal.SIGSTOP)
""")
    keepalive.supervise([sys.executable, str(home / "meshd")], home / "log", lambda: len(pids(home)) == 2)
    freezing, killed, ended, *_ = (home / "log").read_text().splitlines()
    assert freezing == "freezing"
    assert killed.endswith(f" ERROR watchdog: meshd (pid {pids(home)[0]}) hangs; killing it")
    assert ended.endswith(" ERROR meshd ended with status -9")
