"""How a node comes to its weights and its tokenizer where something is in the way for a while."""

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
from meshd.errors import EngineFailed, ModelNotFound, ModelRefused
from meshd.hosting.replica.placement import cpu_placement
from meshd.hosting.replica.replica import NodeMemory
from meshd.hosting.replica.serving import ServingService
from meshd.hosting.wakeup import Wakeup
from meshd.inference.served import ServedModel
from meshd.inference.text.client import TextEngine
from meshd.models.storage.store import LocalModel
from meshd.planning.layout import Layout, PlannedModel
from meshd.vocabulary import MB, Demand
from tests.fakes.services import FakeLog, FakeRoster
from tests.planning.specs import advert, node, spec

pytestmark = pytest.mark.usefixtures("inline_threads")


def a_serving(config: Config, fetcher=None, directory=None) -> ServingService:
    room = Directory(node(1)).replace([Member(advert(2, 200, (0, 15)))])
    roster = FakeRoster(node(1), directory or (lambda: room))
    return ServingService(
        roster,
        FakeLog([]),
        None,
        config=config,
        local=LocalModel(spec(), config.state),
        epoch=1,
        served=ServedModel(),
        fetcher=fetcher,
        evictor=None,
        admission=SimpleNamespace(proving=lambda loader: loader, forget_qspec=None),
        hand_over=None,
        memory=NodeMemory(config),
        processor=cpu_placement(config),
        busy=lambda: False,
        longer_than=lambda _tokens: set(),
        long_sessions=lambda _tokens: frozenset(),
    )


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

    async def main() -> ServingService:
        serving = a_serving(Config(state_dir=tmp_path))
        serving.integrity = AsyncMock(polled=Wakeup())
        serving._elect = lambda *_: trio.sleep_forever()  # type: ignore[assignment,method-assign]
        with trio.move_on_after(60):
            await serving.run()
        return serving

    monkeypatch.setattr(TextEngine, "start", start)
    serving = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(begun) == starts
    assert (serving.served.text, serving.reason.text) == (("text", "") if starts > 1 else (None, str(error)))


def test_a_node_that_lacks_the_architecture_offers_nothing_and_names_the_command(tmp_path, monkeypatch):
    async def main():
        serving = a_serving(Config(state_dir=tmp_path, capacity_mb=1000, device="cpu"))
        serving._local = replace(serving._local, architecture="novel", needs_llama="b99000")
        serving.integrity = AsyncMock(polled=Wakeup())
        serving._start_text = AsyncMock(return_value=True)
        with trio.move_on_after(60):
            await serving.run()
        return serving

    monkeypatch.setattr("meshd.inference.llama_engine.architecture_probe.is_unknown", lambda name: name == "novel")
    serving = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert (serving.capability.capacity_mb, serving.replica.election, serving._spares) == (0, None, None)
    assert "'novel': run `meshd install gguf --llama b99000` there" in serving.reason.text


@pytest.mark.parametrize("allowed", [True, False])
@pytest.mark.usefixtures("inline_threads")
def test_a_load_for_a_request_never_pulls_from_the_source(tmp_path, monkeypatch, allowed):
    pulls = []

    async def pull(*args, **_options):
        pulls.append(args)

    async def fetch(*_args):
        raise ModelNotFound("no neighbour has it")

    async def started(*_args):
        return True

    async def main():
        room = Directory(node(1)).replace([Member(replace(advert(1, 1000), free_bytes=800 * MB))])
        serving = a_serving(
            Config(state_dir=tmp_path, capacity_mb=1000, device="cpu"), SimpleNamespace(fetch=fetch), lambda: room
        )
        serving.integrity = AsyncMock(polled=Wakeup())
        serving._start_text = started
        waiting = PlannedModel("d", 30, frozenset({node(1)}), None, Demand.WAITING)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serving.run)
            await trio.sleep(1)
            serving.replica.see(Layout((waiting,), frozenset(), {node(1): 800 * MB}), asked=allowed)
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
        assert "weights are missing" in serving.served.stage.reason

    monkeypatch.setattr("meshd.hosting.model.fetch", pull)
    monkeypatch.setattr("meshd.hosting.replica.load_stage._lacking", lambda *_: ModelRefused("weights are missing"))
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert bool(pulls) is allowed
