"""Neighbours that serve their stores over fake links."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from meshd.directory import Directory, Member
from meshd.errors import Busy, MeshdError
from meshd.models.hash_model import HashModel
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sharing.server import ShareServer
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import Advert, Endpoint, LayerRange, NodeId, NodeStatus, Offer
from tests.fakes.links import FakeLinks, FakeNet
from tests.fakes.services import FakeLog, FakeRoster

WHOLE = LayerRange(0, 4)
ME = NodeId("f" * 32)


@dataclass
class Neighbour:
    """A device that shares its store. ``flip``: it changes a byte of every piece of a tensor that it sends."""

    node_id: NodeId
    store: ModelStore
    digest: str = ""
    synthetic_models: tuple[HashModel, ...] = ()
    flip: bool = False
    dies_after_pieces: int | None = None
    epoch: int = 1
    busy: bool = False
    pieces: int = 0
    tensors: set[str] = field(default_factory=set)


class Room:
    def __init__(self, *neighbours: Neighbour, state: Path) -> None:
        self.net = FakeNet(latency_s=0.0)
        self.neighbours = neighbours
        self.store = ModelStore.under(state)
        self.events: list[tuple[str, Mapping[str, Any]]] = []
        self.links: FakeLinks

    def directory(self) -> Directory:
        return Directory(ME).replace(
            [
                Member(
                    Advert(
                        node_id=n.node_id,
                        name=f"n{n.node_id[0]}",
                        epoch=n.epoch,
                        incarnation=1,
                        addresses=(Endpoint("127.0.0.1", 1),),
                        offers=(Offer(digest=n.digest),),
                    ),
                    NodeStatus.ALIVE,
                )
                for n in self.neighbours
            ]
        )

    @asynccontextmanager
    async def running(self) -> Any:
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                self.links = self.net.join(ME)
                for neighbour in self.neighbours:
                    nursery.start_soon(self.share, neighbour, self.net.join(neighbour.node_id))
                yield Fetcher(FakeRoster(ME, self.directory), FakeLog(self.events), self.links, self.store)
                nursery.cancel_scope.cancel()

    async def share(self, neighbour: Neighbour, links: FakeLinks) -> None:
        share = ShareServer(neighbour.store, lambda: neighbour.synthetic_models)

        async def answer(peer: NodeId, first: Any, stream: Any) -> None:
            send = stream.send

            async def tampered(message: Any) -> None:
                if message.kind == "piece" and first.kind == "models.part":
                    neighbour.pieces += 1
                    if neighbour.dies_after_pieces is not None and neighbour.pieces > neighbour.dies_after_pieces:
                        self.net.kill(neighbour.node_id)
                    if neighbour.flip:
                        body = bytes([message.body[0] ^ 1]) + message.body[1:]
                        message = type(message)(message.kind, message.head, body)
                await send(message)

            stream.send = tampered
            try:
                if neighbour.busy and first.kind == "models.file":
                    raise Busy("too many neighbours fetch from this node")
                await share.serve(peer, first, stream)
            except MeshdError as error:
                stream.fail(error)

        async with trio.open_nursery() as nursery:
            async for peer, first, stream in links.inbound():
                nursery.start_soon(answer, peer, first, stream)


def having(original: StoredModel, letter: str, tmp_path: Path, **more: Any) -> Neighbour:
    """A neighbour with a copy of its own."""
    import shutil

    root = tmp_path / f"n{letter}"
    if not root.exists():
        shutil.copytree(original.path.parent.parent, root)
    return Neighbour(NodeId(letter * 32), ModelStore.under(root), original.spec.digest, **more)
