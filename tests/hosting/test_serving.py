"""How a node comes to its model and its tokenizer where something is in the way for a while."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.election.layout import Layout, RoomModel
from meshd.errors import EngineFailed, LocalError, ModelNotFound, ModelRefused, StoreFull
from meshd.hosting.replica import NodeMemory
from meshd.hosting.serving import ServingService, rooms_digest
from meshd.inference.served import ServedModel
from meshd.inference.text.client import TextEngine
from meshd.models.store import LocalModel
from meshd.vocabulary import MB, Demand, Endpoint, NodeStatus
from tests.election.specs import advert, node, spec
from tests.fakes.adverts import advert_with
from tests.fakes.services import FakeLog, FakeRoster


def test_a_model_that_only_the_dead_served_is_not_the_rooms() -> None:
    new = advert_with(advert(5, 200, digest="new"), model="new")
    old = [Member(advert(n, 200, (0, 15)), state=state) for n, state in ((2, NodeStatus.DEAD), (3, NodeStatus.LEFT))]
    foreign = [Member(advert(n, 200, (0, 15)), incompatible="speaks wire 9") for n in (4, 6)]
    assert rooms_digest(Directory(node(1)).replace([*old, *foreign, Member(new)])) == "new"
    assert rooms_digest(Directory(node(1)).replace(old)) == ""


def a_serving(config: Config, fetcher=None, directory=None) -> ServingService:
    room = Directory(node(1)).replace([Member(advert(2, 200, (0, 15)))])
    roster = FakeRoster(node(1), directory or (lambda: room))
    return ServingService(
        roster,
        FakeLog([]),
        None,
        config=config,
        epoch=1,
        served=ServedModel(),
        fetcher=fetcher,
        admission=SimpleNamespace(proving=lambda loader: loader, forget_qspec=None),
        hand_over=None,
        memory=NodeMemory(config),
        busy=lambda: False,
    )


@pytest.mark.parametrize(("error", "most"), [(StoreFull("full"), 3), (ModelNotFound("nobody can be reached"), 100)])
def test_a_full_disk_does_not_fetch_again_and_again(tmp_path: Path, error: Exception, most: int) -> None:
    asked: list[float] = []

    async def meet(_digest: str) -> LocalModel:
        asked.append(trio.current_time())
        raise error

    async def main() -> None:
        with trio.move_on_after(20):
            await a_serving(Config(state_dir=tmp_path), fetcher=SimpleNamespace(meet=meet)).run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert most // 2 < len(asked) <= most


REFUSED = ModelRefused("no source has it")


@pytest.mark.parametrize(
    ("error", "join", "peers", "most"),
    [
        (REFUSED, (), [], 1),
        (REFUSED, (), [Member(advert_with(advert(2, 200), digest=""))], 2),
        (REFUSED, (Endpoint("127.0.0.1", 9),), [], None),
        (LocalError("no network"), (), [], None),
    ],
)
def test_a_model_that_cannot_come_ends_the_node(
    monkeypatch: pytest.MonkeyPatch, error: Exception, join: tuple[Endpoint, ...], peers: list[Member], most: int | None
) -> None:
    """A network, or a neighbour that was named, may come later: it goes on trying (None)."""
    tries: list[float] = []

    async def fetch(*_: object) -> None:
        tries.append(trio.current_time())
        raise error

    async def main() -> bool:
        ended = False
        config = Config(state_dir=Path("/nowhere"), model="org/none", join=join)
        try:
            with trio.move_on_after(100):
                await a_serving(config, directory=lambda: Directory(node(1)).replace(peers)).run()
        except* ModelRefused:
            ended = True
        return ended

    monkeypatch.setattr("meshd.hosting.model.fetch", fetch)
    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) is (most is not None)
    assert len(tries) == most if most else len(tries) > 5


@pytest.mark.parametrize(("error", "starts"), [(EngineFailed("no memory"), 3), (ModelRefused("no tokenizer"), 1)])
def test_a_tokenizer_that_did_not_start_is_started_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, starts: int
) -> None:
    begun: list[float] = []

    async def start(*_words: object, **_more: object) -> str:
        begun.append(trio.current_time())
        if len(begun) < 3:
            raise error
        return "text"

    async def found() -> LocalModel:
        return LocalModel(spec(), tmp_path)

    async def main() -> ServingService:
        serving = a_serving(Config(state_dir=tmp_path))
        serving.integrity = AsyncMock()
        serving._find = found  # type: ignore[method-assign]
        serving._elect = lambda *_: trio.sleep_forever()  # type: ignore[assignment,method-assign]
        with trio.move_on_after(60):
            await serving.run()
        return serving

    monkeypatch.setattr(TextEngine, "start", start)
    serving = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(begun) == starts
    assert (serving.served.text, serving.reason.text) == (("text", "") if starts > 1 else (None, str(error)))


@pytest.mark.parametrize("allowed", [True, False])
@pytest.mark.usefixtures("inline_threads")
def test_a_load_for_a_request_never_pulls_from_the_source(tmp_path, monkeypatch, allowed):
    pulls, local = [], LocalModel(spec(), tmp_path)

    async def pull(*args):
        pulls.append(args)

    async def fetch(*_args):
        raise ModelNotFound("no neighbour has it")

    async def found():
        return local

    async def started(*_args):
        return True

    async def main():
        room = Directory(node(1)).replace([Member(replace(advert(1, 1000), free_bytes=800 * MB))])
        serving = a_serving(
            Config(state_dir=tmp_path, capacity_mb=1000, device="cpu"), SimpleNamespace(fetch=fetch), lambda: room
        )
        serving.integrity = AsyncMock()
        serving._find, serving._start_text = found, started
        waiting = RoomModel("d", 30, frozenset({node(1)}), None, Demand.WAITING)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serving.run)
            await trio.sleep(1)
            serving.replica.see(Layout((waiting,), frozenset(), {node(1): 800 * MB}), asked=allowed)
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
        assert "weights are missing" in serving.served.stage.reason

    monkeypatch.setattr("meshd.hosting.model.fetch", pull)
    monkeypatch.setattr("meshd.hosting.load_stage._lacking", lambda *_: ModelRefused("weights are missing"))
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert bool(pulls) is allowed
