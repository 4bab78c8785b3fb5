"""Neighbours of very different pace."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from meshd.errors import LinkLost
from meshd.links.interface import Message
from meshd.models.sharing import transfer as transfers
from meshd.models.sharing.messages import PIECE_BYTES, FilePiece, PartsRequest
from meshd.models.sharing.transfer import PeerSource, Transfer
from meshd.models.storage.shard import IncomingShard, WantedTensor
from meshd.vocabulary import NodeId

SIZE = 8 * PIECE_BYTES
FAST, SLOW = NodeId("f" * 32), NodeId("5" * 32)


class Neighbour:
    """Sends what is asked for, a piece every ``piece_s``."""

    def __init__(self, piece_s: float) -> None:
        self.piece_s = piece_s

    async def open(self, question: Message, *, bulk: bool) -> Neighbour:
        assert bulk
        self._pieces = [
            FilePiece(index, at, bytes(min(PIECE_BYTES, SIZE - at))).message()
            for index, (_, offset) in enumerate(PartsRequest.read_untrusted(question).parts)
            for at in range(offset, SIZE, PIECE_BYTES)
        ]
        return self

    async def end(self) -> None:
        pass

    async def receive(self) -> Message | None:
        await trio.sleep(self.piece_s)
        return self._pieces.pop(0) if self._pieces else None

    def cancel(self) -> None:
        pass


@pytest.mark.parametrize(("pace_s", "took_about_s"), [((0.01, 9.0), 10.0), ((2.0, 3.0), 24.0)])
@pytest.mark.usefixtures("inline_threads")
def test_a_neighbour_that_is_done_takes_over_from_a_slow_one(
    pace_s: tuple[float, float], took_about_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight pieces each. The slow one sends just often enough not to count as gone, and would take 72 s for its own."""
    monkeypatch.setattr(transfers, "BATCH_BYTES", SIZE)
    neighbours = {node: Neighbour(piece_s) for node, piece_s in zip((FAST, SLOW), pace_s, strict=True)}
    written: Counter[str] = Counter()

    def write(name: str, at: int, data: bytes) -> None:
        assert written[name] == at
        written[name] += len(data)

    async def get(node: NodeId) -> Any:
        return neighbours[node]

    async def main() -> float:
        shard = SimpleNamespace(
            write=write, close=lambda: None, manifest=SimpleNamespace(spec=SimpleNamespace(name="m"))
        )
        wanted = [WantedTensor(name, SIZE, 0) for name in ("b", "a")]
        transfer = Transfer(
            cast("IncomingShard", shard),
            wanted,
            "d",
            cast("Any", SimpleNamespace(get=get)),
            progress=lambda _share: None,
            on_liar=lambda *_: pytest.fail("nobody lies"),
        )
        names = frozenset({"a", "b"})
        await transfer.run([PeerSource(SLOW, frozenset({"a"})), PeerSource(FAST, names)])
        return trio.current_time()

    clock = trio.testing.MockClock(autojump_threshold=0)
    began = clock.current_time()
    took_s = trio.run(main, clock=clock) - began
    assert written == {"a": SIZE, "b": SIZE}
    assert took_about_s - 5 < took_s < took_about_s + 5


class Flaky(Neighbour):
    """Cannot be reached until ``back_at``. Notes whether each request allows large pieces."""

    def __init__(self, piece_s, back_at=0.0):
        super().__init__(piece_s)
        self.back_at = back_at
        self.large = []

    async def open(self, question, *, bulk):
        if trio.current_time() < self.back_at:
            raise LinkLost("no link")
        self.large.append(PartsRequest.read_untrusted(question).large)
        return await super().open(question, bulk=bulk)


def fetch_two_tensors(neighbour, *, has_outage=False):
    """Return the reports of progress."""
    shares = []

    async def get(_node):
        return neighbour

    async def main():
        manifest = SimpleNamespace(spec=SimpleNamespace(name="m"))
        transfer = Transfer(
            SimpleNamespace(write=lambda *_: None, close=lambda: None, manifest=manifest),
            [WantedTensor(name, SIZE, 0) for name in "ab"],
            "d",
            SimpleNamespace(get=get),
            progress=shares.append,
            on_liar=lambda *_: pytest.fail("nobody lies"),
            has_outage=lambda _node: has_outage,
        )
        await transfer.run([PeerSource(FAST, frozenset("ab"))])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return shares


@pytest.mark.parametrize(("piece_s", "large"), [(0.01, [True, True]), (2.0, [True, False])])
@pytest.mark.usefixtures("inline_threads")
def test_a_slow_neighbour_is_asked_for_small_pieces(piece_s, large, monkeypatch):
    monkeypatch.setattr(transfers, "BATCH_BYTES", SIZE)
    neighbour = Flaky(piece_s)
    fetch_two_tensors(neighbour)
    assert neighbour.large == large


@pytest.mark.usefixtures("inline_threads")
def test_progress_is_not_told_for_every_piece():
    assert fetch_two_tensors(Flaky(0.01)) == [1 / 16, 1.0]


@pytest.mark.usefixtures("inline_threads")
def test_a_neighbour_is_waited_for_only_while_it_may_have_a_hiccup():
    assert fetch_two_tensors(Flaky(0.01, back_at=10.0), has_outage=True)[-1] == 1.0
    for back_at, has_outage in ((10.0, False), (30.0, True)):
        with pytest.raises(LinkLost, match="did not arrive"):
            fetch_two_tensors(Flaky(0.01, back_at), has_outage=has_outage)
