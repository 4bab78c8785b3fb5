"""What the demo's nodes hold: whichever of them is killed, the layers it had are still there; and how it ends."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshd.cli import local_room
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.cli.measuring import demo
from meshd.cli.measuring.demo import _answer, _ended_by_signals, _places, _replicas
from meshd.client import Piece
from meshd.errors import LocalError
from meshd.models.hash_model import parse_hash_model
from tests.rooms import one_line
from tests.status.doctor.documents import hive, own


@pytest.mark.parametrize("layers", [1, 2, 7, 30])
@pytest.mark.parametrize("count", [2, 3, 4, 5, 8])
def test_every_layer_has_its_replicas(count: int, layers: int) -> None:
    places = _places(parse_hash_model(f"hash:{layers}").spec, count)
    assert list(places) == [f"n{i + 1}" for i in range(count)]
    held = [[name for name, span in places.items() if span and span.start <= i < span.end] for i in range(layers)]
    assert min(map(len, held)) >= _replicas(count) >= 2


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


def test_one_line_replaces_the_second_half_under_torch(capsys: pytest.CaptureFixture[str]) -> None:
    spec = replace(parse_hash_model("hash:2").spec, dtype="bf16")
    demo._without_replicas("checkpoint", spec, None, "Hello", 8)
    assert "gguf" in one_line(capsys.readouterr().out).lower()


class Answering:
    """A room whose one answer has so many tokens. It notes after how many a node is killed."""

    def __init__(self, tokens: int) -> None:
        final = {"tokens": [7] * tokens, "route": [], "routing": {"mode": "cold"}, "timings": {"tokens_per_s": 1.0}}
        self.pieces = [Piece("x", (7,), ("n1", "n2"), final)] * tokens
        self.given = 0
        self.killed: list[tuple[str, int]] = []

    @contextmanager
    def client(self, *_: str) -> Iterator[Answering]:
        yield self

    def stream(self, **_: object) -> Iterator[Piece]:
        for self.given, piece in enumerate(self.pieces, 1):  # noqa: B020  the count is what `kill` reads
            yield piece

    def kill(self, name: str) -> None:
        self.killed.append((name, self.given))


@pytest.mark.parametrize(("tokens", "at"), [(1, 1), (2, 1), (8, 3), (64, 22)])
def test_a_short_answer_is_struck_too(tokens: int, at: int) -> None:
    room: Any = Answering(tokens)
    calm = _answer(room, "Yes or no?", 64, alone=False)
    assert room.killed == []
    _answer(room, "Yes or no?", 64, alone=False, calm=calm)
    assert room.killed == [("n2", at)]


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
