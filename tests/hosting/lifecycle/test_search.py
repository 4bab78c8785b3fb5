"""How a node looks for its model where something is in the way for a while."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.errors import LocalError, ModelNotFound, ModelRefused, StoreFull
from meshd.hosting.lifecycle.search import NameSearch
from meshd.hosting.wakeup import Wakeup
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import Endpoint
from tests.fakes import threads
from tests.fakes.adverts import advert_with
from tests.fakes.services import FakeLog, FakeRoster
from tests.planning.specs import advert, node


@pytest.fixture(autouse=True)
def _threads_in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", threads.inline)


async def search(config: Config, peers: list[Member], fetcher=None) -> None:
    """Search in a room that has news four times a second."""
    roster = FakeRoster(node(1), lambda: Directory(node(1)).replace(peers))
    news = Wakeup()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(NameSearch(roster, FakeLog([]), config=config, fetcher=fetcher, writer=None, news=news).run)
        while True:
            await trio.sleep(0.25)
            news.set()


@pytest.mark.parametrize(("error", "most"), [(StoreFull("full"), 3), (ModelNotFound("nobody can be reached"), 100)])
def test_a_full_disk_does_not_fetch_again_and_again(tmp_path: Path, error: Exception, most: int) -> None:
    asked: list[float] = []

    async def fetch_metadata(_digest: str) -> LocalModel:
        asked.append(trio.current_time())
        raise error

    async def main() -> None:
        with trio.move_on_after(20):
            await search(
                Config(state_dir=tmp_path),
                [Member(advert(2, 200, (0, 15)))],
                SimpleNamespace(fetch_metadata=fetch_metadata),
            )

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert most // 2 < len(asked) <= most


REFUSED = ModelRefused("no source has it")


@pytest.mark.slow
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

    async def fetch(*_: object, **_options: object) -> None:
        tries.append(trio.current_time())
        raise error

    async def main() -> bool:
        ended = False
        config = Config(state_dir=Path("/nowhere"), model="org/none", join=join)
        try:
            with trio.move_on_after(100):
                await search(config, peers)
        except* ModelRefused:
            ended = True
        return ended

    monkeypatch.setattr("meshd.hosting.model.fetch", fetch)
    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) is (most is not None)
    assert len(tries) == most if most else len(tries) > 5
