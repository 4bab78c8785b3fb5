"""Real workers in a chain of real services over links in memory, on the real clock."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from meshd import system
from meshd.chain.drafts import Drafts
from meshd.chain.request import Finished, GenerationRequest, Tokens
from meshd.chain.service import ChainService
from meshd.directory import Directory, Member
from meshd.inference.engine import Choice
from meshd.inference.served import ServedModel
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.store import LocalModel
from meshd.vocabulary import CAPABILITY_VERSION, Advert, LayerRange, ModelSpec, NodeId, NodeStatus, Offer
from tests.fakes.links import FakeLinks, FakeNet
from tests.fakes.planner import FakePlanner
from tests.fakes.services import FakeLog, FakeRoster

OPTIONS = WorkerOptions(threads=1)


@dataclass
class Answered:
    choices: list[Choice]
    finished: Finished


class WorkerRoom:
    """One node a range; the first is the entry."""

    def __init__(self, spec: ModelSpec, engines: Sequence[WorkerEngine], nursery: trio.Nursery) -> None:
        self.net = FakeNet()
        self.drafts = None
        self.engines = engines
        self._spec = spec
        self._nursery = nursery
        self._planner = FakePlanner()
        self._scopes: dict[NodeId, trio.CancelScope] = {}
        self.nodes = [NodeId(f"{number:032x}") for number in range(1, len(engines) + 1)]
        adverts = [
            Advert(
                node_id=node,
                name=node[-2:],
                epoch=1,
                incarnation=0,
                addresses=(),
                offers=(
                    Offer(
                        digest=spec.digest,
                        arith=engine.info.arith,
                        num_layers=spec.num_layers,
                        layers=engine.info.layers,
                        generation=1,
                        capability_version=CAPABILITY_VERSION,
                    ),
                ),
            )
            for node, engine in zip(self.nodes, engines, strict=True)
        ]
        members = [Member(advert, state=NodeStatus.ALIVE, admitted=True) for advert in adverts]
        self._directory = Directory(self.nodes[0]).replace(members)
        self._services: list[ChainService] = []

    async def start(self) -> None:
        for node, engine in zip(self.nodes, self.engines, strict=True):
            links = self.net.join(node)
            service = ChainService(
                FakeRoster(node, lambda: self._directory),
                FakeLog([]),
                links,
                served=ServedModel(LocalModel(self._spec), engine=engine),
                planner=self._planner,
                rng=random.Random(node),
                drafts=[self._new_drafts],
            )
            self._services.append(service)
            await self._nursery.start(self._live, node, service, links)

    def _new_drafts(self, request: GenerationRequest, _wake) -> Drafts | None:
        return self.drafts(request) if self.drafts else None

    async def _live(self, node: NodeId, service: ChainService, links: FakeLinks, *, task_status) -> None:
        async with trio.open_nursery() as nursery:
            self._scopes[node] = nursery.cancel_scope
            await nursery.start(service.run)
            task_status.started()
            async for source, first, stream in links.inbound():
                nursery.start_soon(service.handle, source, first, stream)

    def kill(self, node: NodeId) -> None:
        """End a node and its worker. The directory still lists it, as it does for a while."""
        system.kill(self.engines[self.nodes.index(node)].pid)
        self.net.kill(node)
        self._scopes[node].cancel()

    async def ask(self, request: GenerationRequest, on_tokens=lambda _count: None) -> Answered:
        choices: list[Choice] = []
        async with self._services[0].generate(request) as events:
            async for event in events:
                if isinstance(event, Tokens):
                    choices += event.choices
                    on_tokens(len(choices))
                elif isinstance(event, Finished):
                    return Answered(choices, event)
        raise AssertionError("no report")


@asynccontextmanager
async def worker_room(
    folder: Path, spec: ModelSpec, ranges: Sequence[LayerRange], options: WorkerOptions = OPTIONS
) -> AsyncIterator[WorkerRoom]:
    async with trio.open_nursery() as nursery:
        engines = [
            await WorkerEngine.spawn(nursery, folder, spec, layers, generation=1, log=print, options=options)
            for layers in ranges
        ]
        room = WorkerRoom(spec, engines, nursery)
        await room.start()
        try:
            yield room
        finally:
            for engine in engines:
                await engine.aclose()
            nursery.cancel_scope.cancel()
