"""The watchdog: a daemon whose loop is stuck comes back by itself, and a slow or stopped one is left alone."""

from __future__ import annotations

import bdb
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from meshd.cli.local_room import LocalRoom
from meshd.node import watchdog
from meshd.node.watchdog import Watchdog
from tests import rooms
from tests.rooms import FLAGS, PATIENCE_S, noise, until

# Runs in the daemon before anything of ours: its first start stops the loop as soon as the node is ready.
STUCK_ONCE = """
import os, pathlib, time
from meshd.node import systemd, watchdog
watchdog.PING_S, watchdog.LIMIT = 0.05, 40
send = systemd.Notifier.send
def stuck_once(self, **fields):
    send(self, **fields)
    been = pathlib.Path(os.environ["BEEN_STUCK"])
    if "READY" in fields and not been.exists():
        been.touch()
        time.sleep(10**6)
systemd.Notifier.send = stuck_once
"""


@pytest.fixture(autouse=True)
def no_debugger(monkeypatch: pytest.MonkeyPatch) -> None:
    """pytest loads one."""
    monkeypatch.delitem(sys.modules, "bdb", raising=False)


@pytest.mark.daemon
def test_a_stuck_daemon_comes_back_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(STUCK_ONCE)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))
    monkeypatch.setenv("BEEN_STUCK", str(tmp_path / "been"))
    with LocalRoom(rooms.MODEL) as room:
        room.add("n1", *FLAGS)
        until((tmp_path / "been").exists, "the first start is stuck")
        room.wait(timeout_s=PATIENCE_S)
        assert room.nodes["n1"].alive  # the same process: whatever keeps it running sees no end
        assert "stuck_once" in noise(room, "n1")  # where it was stuck


def watched(stopping: bool = False) -> tuple[Watchdog, list[Callable[[], None]], list[bool]]:
    restarts: list[bool] = []
    return Watchdog(stopping=lambda: stopping, restart=restarts.append), [], restarts


@pytest.mark.parametrize("stopping", [False, True])
def test_only_questions_without_any_answer_count(stopping: bool) -> None:
    dog, asked, restarts = watched(stopping)
    for _ in range(3):
        for _ in range(watchdog.LIMIT):
            dog.ping(asked.append)
        asked[-1]()
    assert restarts == []
    for _ in range(watchdog.LIMIT + 1):
        dog.ping(asked.append)
    assert restarts == [not stopping]


def test_a_debugger_may_stop_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    dog, asked, restarts = watched()
    monkeypatch.setitem(sys.modules, "bdb", bdb)
    for _ in range(3 * watchdog.LIMIT):
        dog.ping(asked.append)
    assert restarts == []
    monkeypatch.delitem(sys.modules, "bdb")
    dog.ping(asked.append)
    assert restarts == [True]


@pytest.mark.slow
def test_a_loop_that_turns_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    turned, ping = threading.Event(), Watchdog.ping

    def ping_after_a_turn(dog: Watchdog, ask: Callable[[Callable[[], None]], None]) -> None:
        """At this pace, a loop that waits for the processor for a moment would be stuck."""
        if turned.is_set():
            turned.clear()
            ping(dog, ask)

    monkeypatch.setattr(watchdog, "PING_S", 0.001)
    monkeypatch.setattr(Watchdog, "ping", ping_after_a_turn)

    async def main() -> None:
        asked = 0
        with trio.fail_after(PATIENCE_S), Watchdog(stopping=lambda: False, restart=restarts.append) as dog:
            while asked < 2 * watchdog.LIMIT:
                before = dog._unanswered
                turned.set()
                await trio.sleep(0.001)
                asked += before > dog._unanswered

    restarts: list[bool] = []
    trio.run(main)
    assert restarts == []
