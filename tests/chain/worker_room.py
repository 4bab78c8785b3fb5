"""Real workers in a chain of real services over links in memory, on the real clock."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import trio

from meshd import system
from meshd.chain.drafts.guesses import Drafts
from meshd.chain.prefix_cache import prefix_lookup
from meshd.chain.prefix_cache.service import ReuseService
from meshd.chain.replication.service import CopyService
from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import Finished, GenerationRequest, Tokens
from meshd.chain.service import ChainService
from meshd.directory import Directory, Member
from meshd.errors import MeshdError
from meshd.inference.engine import Choice
from meshd.inference.served import ServedModel
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.storage.store import LocalModel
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
    """One node for each range, of which the first is the entry. ``copies``, or a disk for each node, turn replication on."""

    def __init__(
        self, spec: ModelSpec, engines: Sequence[WorkerEngine], nursery: trio.Nursery, disks=(), *, copies=False
    ) -> None:
        self._disks = dict(enumerate(disks))
        self._served = [
            ServedModel(LocalModel(spec), engine=engine, copies=copies or bool(disks)) for engine in engines
        ]
        self.copies: list[CopyService] = []
        self.net = FakeNet()
        self.drafts = None
        self.engines = engines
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
                        layout=served.layout,
                        capability_version=CAPABILITY_VERSION,
                    ),
                ),
            )
            for node, engine, served in zip(self.nodes, engines, self._served, strict=True)
        ]
        members = [Member(advert, state=NodeStatus.ALIVE, admitted=True) for advert in adverts]
        self._directory = Directory(self.nodes[0]).replace(members)
        self._services: list[ChainService] = []

    async def start(self) -> None:
        for number, (node, served) in enumerate(zip(self.nodes, self._served, strict=True)):
            links, roster = self.net.join(node), FakeRoster(node, partial(Directory, node, self._directory.members))
            service = ChainService(
                roster,
                FakeLog([]),
                links,
                served=served,
                planner=self._planner,
                rng=random.Random(node),
                drafts=[self._new_drafts],
            )
            self._services.append(service)
            copies = CopyService(roster, FakeLog([]), links, served=served, chain=service, settings=CopySettings())
            self.copies.append(copies)
            disk = self._disks.get(number)
            reuse = ReuseService(roster, FakeLog([]), links, served=served, chain=service, copies=copies, disk=disk)
            await self._nursery.start(self._live, node, service, (copies, reuse), links)

    def _new_drafts(self, request: GenerationRequest, *_) -> Drafts | None:
        return self.drafts(request) if self.drafts else None

    async def _live(self, node: NodeId, service: ChainService, kv, links: FakeLinks, *, task_status) -> None:
        copies, reuse = kv

        async def serve_copy(source, first, stream):
            try:
                await reuse.serve(source, first, stream)
            except MeshdError as error:
                stream.fail(error)

        async with trio.open_nursery() as nursery:
            self._scopes[node] = nursery.cancel_scope
            await nursery.start(service.run)
            nursery.start_soon(copies.run)
            task_status.started()
            async for source, first, stream in links.inbound():
                nursery.start_soon(
                    serve_copy if first.kind.startswith("copy.") else service.handle, source, first, stream
                )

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
    folder: Path,
    spec: ModelSpec,
    ranges: Sequence[LayerRange],
    options: WorkerOptions = OPTIONS,
    disks=(),
    *,
    copies=False,
) -> AsyncIterator[WorkerRoom]:
    async with trio.open_nursery() as nursery:
        engines = [
            await WorkerEngine.spawn(nursery, folder, spec, layers, generation=1, log=print, options=options)
            for layers in ranges
        ]
        room = WorkerRoom(spec, engines, nursery, disks, copies=copies)
        for disk in disks:
            nursery.start_soon(disk.run)
        await room.start()
        try:
            # A tiny model's prompt is worth no wait, so a worker on a busy machine would lose its cache to the entry's haste.
            with mock.patch.object(prefix_lookup, "MIN_LOOKUP_TIMEOUT_S", prefix_lookup.MAX_LOOKUP_TIMEOUT_S):
                yield room
        finally:
            for engine in engines:
                await engine.aclose()
            nursery.cancel_scope.cancel()
