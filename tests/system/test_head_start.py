"""A child that was launched ahead is used only where a new one would be the same."""

import sys

import pytest
import trio

from meshd import system
from meshd.system import head_start
from meshd.system.head_start import FILE, ChildCommand, PrelaunchPool
from meshd.system.state_folder import StateFolder

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="no worker is launched ahead there")


@pytest.fixture
def command(tmp_path):
    """A command that an earlier run has noted."""
    (tmp_path / "waiter.py").write_text("import os, sys; os.read(int(sys.argv[1]), 1)")
    (tmp_path / "model").mkdir()
    (tmp_path / "model/tokenizer.json").write_text("damaged")
    noted = ChildCommand("waiter", (str(tmp_path / "model"),), {"PYTHONPATH": str(tmp_path)})
    used_process(begun(tmp_path), noted)
    return noted


def begun(state):
    run = PrelaunchPool()
    trio.run(run.begin, state, ["waiter"])
    return run


def waiting(run):
    return [child.process for child, _ in run._waiting.values()]


def used_process(run, command):
    child = trio.run(run.launch, command)
    trio.run(child.end)
    return child.process


def test_the_next_run_takes_the_waiting_child_once(tmp_path, command):
    run = begun(tmp_path)
    (early,) = waiting(run)
    assert used_process(run, command) is early
    assert used_process(run, command) is not early


@pytest.mark.parametrize("change", ["repair", "settings", "death"])
def test_after_a_change_the_waiting_child_is_replaced(tmp_path, command, change):
    run = begun(tmp_path)
    (early,) = waiting(run)
    if change == "repair":
        (tmp_path / "model/tokenizer.json").write_text("{}")
    elif change == "settings":
        command.environment["OMP_NUM_THREADS"] = "3"
    else:
        early.kill()
        trio.run(early.wait)
    assert used_process(run, command) is not early
    assert early.returncode is not None


@pytest.mark.usefixtures("command")
def test_a_child_that_nobody_wants_is_ended_and_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(head_start, "WAIT_S", 0.0)
    run = begun(tmp_path)
    (early,) = waiting(run)
    trio.run(run.expire)
    assert not system.is_running(early.pid)
    assert not waiting(begun(tmp_path))


@pytest.mark.usefixtures("command")
def test_no_child_begins_before_its_disk_is_mounted(tmp_path):
    (tmp_path / "model").rename(tmp_path / "away")
    assert not waiting(begun(tmp_path))


@pytest.mark.usefixtures("command")
def test_no_child_begins_beside_a_running_node(tmp_path):
    with StateFolder(tmp_path):
        assert not waiting(begun(tmp_path))


@pytest.mark.parametrize("note", [b"", b"\xff", b"[1]", b'[{"module": "this", "arguments": [], "environment": {}}]'])
def test_a_damaged_note_launches_nothing_and_is_replaced(tmp_path, command, note):
    sound = (tmp_path / FILE).read_bytes()
    (tmp_path / FILE).write_bytes(note)
    run = begun(tmp_path)
    assert not waiting(run)
    used_process(run, command)
    assert (tmp_path / FILE).read_bytes() == sound
