"""Whole chains of real services over fake links and hash engines, in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import trio
import trio.testing

from meshd.chain.drafts.lookup import LookupDrafts
from meshd.chain.prefix_cache.service import ReuseService
from meshd.chain.replication.service import CopyService
from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import Finished, GenerationRequest, Tokens
from meshd.chain.routing.planner import Planner
from meshd.chain.service import ChainService
from meshd.directory import Directory, Member
from meshd.errors import MeshdError
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.served import ServedModel
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import (
    CAPABILITY_VERSION,
    Advert,
    Capability,
    LayerRange,
    Loading,
    ModelSpec,
    NodeId,
    NodeStatus,
    Offer,
)
from tests.fakes.links import FakeLinks, FakeNet
from tests.fakes.planner import FakePlanner
from tests.fakes.services import FakeLog, FakeRoster

LAYERS = 12
DIGEST = "hash-model"


def spec(num_layers: int = LAYERS) -> ModelSpec:
    return ModelSpec(
        name=f"hash:{num_layers}",
        digest=DIGEST,
        dtype="hash",
        num_layers=num_layers,
        hidden_size=16,
        vocab_size=256,
        layer_bytes=(1 << 20,) * num_layers,
        embed_bytes=0,
        head_bytes=0,
        tied=False,
        kv_bytes_per_token_layer=64,
        context=8192,
    )


def node_id(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


@dataclass
class Node:
    id: NodeId
    layers: LayerRange | None
    step_ms: float
    engine: HashEngine | None
    service: ChainService
    links: FakeLinks
    scope: trio.CancelScope
    alive: bool = True
    epoch: int = 1
    draining: bool = False
    admitted: bool | None = True
    kv_bytes: int = 1 << 30
    loading: Loading | None = None
    capacity_mb: int = 0
    arith: str = "hash"
    capability_version: int = CAPABILITY_VERSION
    tells_tokens: bool = True
    served: ServedModel | None = None
    copies: CopyService | None = None
    reuse: ReuseService | None = None
    roster: FakeRoster | None = None


def _claim(engine: HashEngine | None) -> Capability:
    """What a node says of its speed: what its engine measured when it started."""
    if engine is None:
        return Capability()
    return Capability(layer_ms_1=engine.info.layer_ms_1, layer_ms_64=engine.info.layer_ms_64)


@dataclass
class Outcome:
    tokens: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    finished: Finished | None = None

    @property
    def worst_stall_s(self) -> float:
        return max((b - a for a, b in zip(self.times, self.times[1:], strict=False)), default=0.0)


class Room:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.drafts = None  # the rehearsal model never repeats itself: lookup finds nothing
        self.source = None  # in their place, one that computes its guesses
        self.prefix_bytes: int | None = None
        self.max_batch = 32
        self.copying: CopySettings | None = None
        self.disks = {}
        self.max_sessions = 256
        self.max_requests = 64
        self.defers_sessions = False
        self.planned_context = 0
        self.net = FakeNet()
        self.planner: Planner = FakePlanner()
        self.directory = Directory(node_id(0))
        self.recurrent = False
        self.state_bytes = 0
        self.nodes: dict[int, Node] = {}
        self.notices: list[tuple[str, dict[str, Any]]] = []
        self._nursery = nursery

    async def add(
        self, number: int, layers: LayerRange | None, *, step_ms: float = 2.0, kv_bytes: int = 1 << 30, epoch: int = 1
    ) -> Node:
        me = node_id(number)
        engine = None
        if layers:
            engine = HashEngine(
                spec(),
                layers,
                step_ms=step_ms,
                generation=epoch,
                kv_bytes=kv_bytes,
                prefix_bytes=self.prefix_bytes,
                max_batch=self.max_batch,
                recurrent=self.recurrent,
                state_bytes=self.state_bytes,
            )
        links = self.net.join(me)
        roster = FakeRoster(me, lambda: Directory(me, self.directory.members, self.directory.version))
        served = ServedModel(LocalModel(spec()), engine=engine, copies=self.copying is not None)
        service = ChainService(
            roster,
            FakeLog(self.notices),
            links,
            served=served,
            planner=self.planner,
            rng=random.Random(number * 1000 + epoch),
            max_requests=self.max_requests,
            max_relayed=self.max_sessions,
            defers_sessions=self.defers_sessions,
            drafts=[self.source or (lambda request, *_: self.drafts(request) if self.drafts else LookupDrafts())],
            planned_context=lambda: self.planned_context,
        )
        node = Node(me, layers, step_ms, engine, service, links, trio.CancelScope(), epoch=epoch, kv_bytes=kv_bytes)
        node.served, node.roster = served, roster
        node.copies = CopyService(
            roster,
            FakeLog(self.notices),
            links,
            served=served,
            chain=service,
            settings=self.copying or CopySettings(),
        )
        node.reuse = ReuseService(
            roster,
            FakeLog(self.notices),
            links,
            served=served,
            chain=service,
            copies=node.copies,
            disk=self.disks.get(number),
        )
        self.nodes[number] = node
        await self._nursery.start(self._live, node)
        self.publish()
        return node

    async def _live(self, node: Node, *, task_status: trio.TaskStatus[None]) -> None:
        with node.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(node.service.run)
                nursery.start_soon(node.copies.run)
                task_status.started()
                async for source, first, stream in node.links.inbound():
                    nursery.start_soon(self._serve, node, source, first, stream)

    async def _serve(self, node, source, first, stream) -> None:
        try:
            await (node.reuse.serve if first.kind.startswith("copy.") else node.service.handle)(source, first, stream)
        except MeshdError as error:
            stream.fail(error)

    def publish(self) -> None:
        self.directory = self.directory.replace(
            Member(
                Advert(
                    node_id=n.id,
                    name=f"n{number}",
                    epoch=n.epoch,
                    incarnation=0,
                    addresses=(),
                    draining=n.draining,
                    capability=replace(_claim(n.engine), capacity_mb=n.capacity_mb),
                    offers=(
                        Offer(
                            digest=DIGEST,
                            arith=n.arith,
                            capability_version=n.capability_version,
                            layout=n.served.layout,
                            num_layers=LAYERS,
                            layers=n.layers,
                            generation=n.epoch,
                            loading=n.loading,
                            kv_tokens=n.engine.info.kv_tokens if n.engine and n.tells_tokens else 0,
                        ),
                    ),
                ),
                state=NodeStatus.ALIVE,
                admitted=n.admitted,
                refuses=not n.alive,
            )
            for number, n in self.nodes.items()
        )
        for node in self.nodes.values():
            node.roster.changed.emit(self.directory)

    def kill(self, number: int) -> None:
        """The directory still lists it as alive, as it does for a while. Its device refuses connections."""
        node = self.nodes[number]
        node.alive = False
        self.net.kill(node.id)
        node.scope.cancel()
        self.publish()

    async def restart(self, number: int) -> Node:
        old = self.nodes[number]
        return await self.add(number, old.layers, step_ms=old.step_ms, kv_bytes=old.kv_bytes, epoch=old.epoch + 1)

    def forget(self, number: int) -> None:
        """The directory learns that the node is gone."""
        del self.nodes[number]
        self.publish()

    async def ask(
        self,
        number: int,
        request: GenerationRequest,
        *,
        on_token: Callable[[int], None] | None = None,
        outcome: Outcome | None = None,
    ) -> Outcome:
        out = outcome or Outcome()
        async with self.nodes[number].service.generate(request) as events:
            async for event in events:
                if isinstance(event, Tokens):
                    for choice in event.choices:
                        out.tokens.append(choice.token)
                        out.times.append(trio.current_time())
                        if on_token:
                            on_token(len(out.tokens))
                elif isinstance(event, Finished):
                    out.finished = event
        return out

    @staticmethod
    def at(count: int, act: Callable[[int], Any], number: int) -> Callable[[int], None]:
        """An ``on_token`` that acts on ``number`` once, after ``count`` tokens."""

        def on_token(seen: int) -> None:
            if seen == count:
                act(number)

        return on_token

    async def quiet(self) -> None:
        """Wait until nobody holds anything of any session."""
        for _ in range(200):
            busy = [n for n in self.nodes.values() if n.alive and (n.service.sessions or n.service.streams)]
            if not busy:
                return
            await trio.sleep(0.5)
        raise AssertionError(f"still busy: {[(n.id[-2:], n.service.sessions, n.service.streams) for n in busy]}")


async def three_stages(room: Room, *, step_ms: float = 2.0) -> None:
    """1, 2, 3 are preferred; 4, 5, 6 are their replicas; 9 is an entry without layers."""
    thirds = (LayerRange(0, 4), LayerRange(4, 8), LayerRange(8, 12))
    for number, layers in enumerate((*thirds, *thirds), 1):
        await room.add(number, layers, step_ms=step_ms)
    await room.add(9, None)


@asynccontextmanager
async def open_room() -> AsyncIterator[Room]:
    async with trio.open_nursery() as nursery:
        yield Room(nursery)
        nursery.cancel_scope.cancel()


def run(test: Callable[[], Any]) -> None:
    """Run a trio test on a clock that jumps over waits."""
    trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))


def in_room(test: Any) -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await test(room)

    run(main)
