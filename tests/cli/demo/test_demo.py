"""The demo fails when the room misbehaves, and ends its daemons. `.ci/install` runs all of it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshd.cli import local_room, run
from meshd.cli.demo import command as demo
from meshd.cli.demo.command import _ended_by_signals
from meshd.cli.demo.steps import DemoRoom
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.client import Piece
from meshd.errors import LocalError, StageUnavailable
from meshd.vocabulary import LayerRange
from tests.status.doctor.documents import hive, own


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_whoever_ends_the_demo_ends_its_daemons(number: signal.Signals) -> None:
    def until_ended() -> None:
        with _ended_by_signals():
            os.kill(os.getpid(), number)
            time.sleep(5)

    before = signal.signal(number, signal.SIG_DFL)  # under nohup it would be ignored
    try:
        with pytest.raises(KeyboardInterrupt):
            until_ended()
        assert signal.getsignal(number) is signal.SIG_DFL
    finally:
        signal.signal(number, before)


def test_what_a_caller_ignores_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with _ended_by_signals():
            os.kill(os.getpid(), signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_the_settings_of_the_owners_node_do_not_reach_the_daemons(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = {"HOME": "here", "MESHD_ROUTE_SHARE": "true"}
    monkeypatch.setattr(os, "environ", {"MESHD_JOIN": "127.0.0.1:1", "MESHD_CAPACITY_MB": "0", **kept})
    demo._forget_settings()
    assert os.environ == kept


class Answering:
    """A room whose response has these ``tokens``. It notes after how many a node is killed.

    ``after_kill`` changes the pieces from then on.
    """

    def __init__(self, tokens, after_kill=lambda piece: piece):
        final = {"tokens": tokens, "route": [], "recoveries": [{"stall_ms": 5.0}]}
        self.pieces = [Piece("x", (token,), ("n1", "n2"), final, session="first") for token in tokens]
        self.after_kill = after_kill
        self.nodes = {"n2": SimpleNamespace(alive=True)}
        self.given = 0
        self.killed = []

    def add(self, *_):
        pass

    @contextmanager
    def client(self, *_):
        yield self

    def stream(self, **_):
        for self.given, piece in enumerate(self.pieces, 1):  # noqa: B020  the count is what `kill` reads
            yield self.after_kill(piece) if self.killed else piece

    def kill(self, name):
        self.nodes[name].alive = False
        self.killed.append((name, self.given))


def fail_over(room, tokens):
    return DemoRoom(room, {"n1": 1}, "Yes or no?", 64).fail_over((), "n2", {"tokens": tokens})


@pytest.mark.parametrize(("tokens", "at"), [(1, 1), (2, 1), (8, 3), (64, 22)])
def test_a_short_answer_is_struck_too(tokens, at):
    room = Answering([7] * tokens)
    assert fail_over(room, [7] * tokens).startswith(f"the same {tokens} tokens")
    assert room.killed == [("n2", at)]


def lose(_piece):
    raise StageUnavailable([LayerRange(0, 4)])


@pytest.mark.parametrize(
    ("after_kill", "words"),
    [
        (lose, "failover did not continue the response after n2 was killed: stage 0..4"),
        (lambda piece: replace(piece, session="second"), "failover did not continue .* had to ask again"),
        (lambda piece: replace(piece, final=piece.final | {"tokens": [8]}), "failover has changed the response"),
    ],
    ids=["error", "the client resumes", "other tokens"],
)
def test_a_broken_failover_fails_the_demo(after_kill, words):
    with pytest.raises(LocalError, match=words):
        fail_over(Answering([7] * 9, after_kill), [7] * 9)


@pytest.mark.daemon
def test_the_demo_fails_if_admission_accepts_the_faulty_node(monkeypatch, capsys):
    monkeypatch.setattr(demo, "_FLAGS", (*demo._FLAGS, "--no-admit"))
    monkeypatch.setattr(os, "environ", dict(os.environ))
    assert run(["demo", "--nodes", "2", "--model", "hash:4"]) == 1
    assert "admission has accepted a node that computes wrongly" in capsys.readouterr().err


class Loading:
    """The client of a node that says how far the room is with its layers, one word each ``every_s`` of a clock of its own."""

    def __init__(self, every_s: float, words: Iterable[str]) -> None:
        self.now, self.every_s, self.words = 0.0, every_s, list(words)

    def monotonic(self) -> float:
        return self.now

    def sleep(self, _s: float) -> None:
        self.now += 10

    def __enter__(self) -> Loading:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def get(self, path: str) -> dict[str, Any]:
        step = int(self.now / self.every_s)
        ready = step >= len(self.words)
        if path == "/mesh/peers":
            return {
                "self": None,
                "peers": [{"name": "n2", "layers": None, "loading": None if ready else self.words[step]}],
            }
        return own() if path == "/status" else hive(nodes=2, min_replicas=int(ready), status="loading")


def test_a_room_is_waited_for_while_its_layers_load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    room = LocalRoom("m", nodes={"n1": LocalNode("n1", tmp_path / "n1", "127.0.0.1:1", "127.0.0.1:2", [])})
    monkeypatch.setattr(LocalNode, "alive", True)
    (tmp_path / "n1.log").write_text("")

    def wait(node: Loading) -> None:
        monkeypatch.setattr(local_room, "time", node)
        monkeypatch.setattr(LocalRoom, "client", lambda *_args, **_more: node)
        room.wait(nodes=2, timeout_s=300)

    wait(Loading(200, map(str, range(20))))  # over an hour
    with pytest.raises(LocalError, match="0 of 1 replicas"):
        wait(Loading(400, "ab"))
    with pytest.raises(LocalError, match="0 of 1 replicas"):
        wait(Loading(20, "ab" * 100))  # it loads, dies and loads again
