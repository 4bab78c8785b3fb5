"""The real agent behind the real transport, with a local shell in the place of ssh."""

import contextlib
import json
import sys

import pytest

from meshd.fleet import agent
from meshd.fleet.device import logs, service
from meshd.fleet.ssh import DeviceFailed, SshTransport
from meshd.install.shell import MAX_OUTPUT, CommandResult


@pytest.fixture
def phone(tmp_path):
    """A device with Termux's variables and no crontab, so that every change stays inside ``tmp_path``."""
    (tmp_path / "crontab").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "crontab").chmod(0o755)
    variables = [f"HOME={tmp_path}", f"PREFIX={tmp_path}/com.termux", f"PATH={tmp_path}:/usr/bin:/bin"]
    login = f"printf welcome; {agent.remote_command(sys.executable)}"
    with contextlib.closing(SshTransport(["env", "-i", *variables, "sh", "-c", login])) as asker:
        yield asker


def run(asker, script, wait_s=60, **more):
    return asker.ask("run", script=script, wait_s=wait_s, **more)


@pytest.mark.slow
def test_requests_share_an_agent_until_the_connection_is_lost(phone, tmp_path):
    (tmp_path / "unread").write_bytes(b"\n" * 300_000)
    first = run(phone, "echo $PPID", payload=tmp_path / "unread")
    assert run(phone, "cat; echo $PPID") == first
    with pytest.raises(DeviceFailed, match="no answer within"):
        run(phone, "kill -STOP $PPID", timeout_s=0.1)
    assert run(phone, "echo $PPID") != first


def test_a_command_is_bounded_in_time_and_output(phone):
    assert run(phone, "sleep 60", wait_s=0.1)["exit_status"] == 124
    output = run(phone, "seq 300000")["output"]
    assert (output[:5], output[-7:], len(output)) == ("[...]", "300000\n", MAX_OUTPUT + 5)


def test_a_phone_gets_a_boot_script_and_a_link_and_loses_them(phone, tmp_path):
    phone.ask("install_service")
    link = tmp_path / "com.termux/bin/meshd"
    assert phone.ask("link")["link"] == str(link)
    assert (tmp_path / ".termux/boot/meshd").exists()
    phone.ask("remove", purge=True)
    assert list(tmp_path.rglob("*meshd*")) == []
    link.write_text("another program")
    assert "another installation" in phone.ask("link")["warning"]
    phone.ask("remove", purge=True)
    assert link.read_text() == "another program"


def test_a_log_is_followed_through_half_lines_and_a_rotation(phone, tmp_path):
    (tmp_path / ".meshd").mkdir()
    answer = {"cursor": ""}
    for text, lines in (("a\nb\nc", ["b"]), ("a\nb\ncc\nd\n", ["cc", "d"]), ("e\n", ["e"]), ("e\n", [])):
        (tmp_path / ".meshd/log").write_text(text)
        answer = phone.ask("logs", count=1, cursor=answer["cursor"])
        assert answer["lines"] == lines


def test_the_journal_gives_time_and_level(monkeypatch):
    entry = {"__CURSOR": "c", "__REALTIME_TIMESTAMP": "1000000000000000", "PRIORITY": "4", "MESSAGE": list(b"alone n1")}
    monkeypatch.setattr(service, "kind", lambda: "systemd")
    monkeypatch.setattr(
        logs, "run", lambda *_, **__: CommandResult(0, f"Hint: you see only some\n{json.dumps(entry)}\n")
    )
    (line,), cursor = logs.tail(1)
    assert (line[:8], line.split()[1:], cursor) == ("2001-09-", ["WARNING", "alone", "n1"], "c")
