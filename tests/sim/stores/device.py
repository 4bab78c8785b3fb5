"""One device: its folders, its clock and its keys, and the part of a daemon that decides about files."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace

import trio

from meshd.config import load
from meshd.directory import Directory, Member
from meshd.election.demand import ModelUsage
from meshd.errors import MeshdError
from meshd.gossip.room_list.service import ListService
from meshd.hosting import model
from meshd.hosting.hosts import ModelHosts
from meshd.hosting.list_editor import ListEditor
from meshd.hosting.list_follower import ListFollower
from meshd.hosting.stock import Stock
from meshd.inference.served import ServedModel
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sharing.server import ShareServer
from meshd.models.store import ModelStore
from meshd.vocabulary import Advert, LayerRange, NodeId
from tests.fakes.services import FakeRoster

DEVICE: ContextVar[Device] = ContextVar("DEVICE")


class Host:
    """Stands in for `ModelHost`: it finds its model and fetches its layers, but computes nothing."""

    def __init__(self, config, fetcher, layers):
        self.config = config
        self.closing = False
        self.residence = self.age_s = None
        self.usage = ModelUsage(0.0)
        self.served = ServedModel()
        self.chain = SimpleNamespace(running=0)
        self.gaps = SimpleNamespace(was_whole=True)
        self.serving = SimpleNamespace(
            run=self._serve, found=self._find, refusal="", lacking="", replica=None, warnings=(), spare=False
        )
        self._fetcher = fetcher
        self._layers = layers
        self._found = trio.Event()
        self._closed = trio.Event()
        self._scope = trio.CancelScope()

    @property
    def name(self):
        return self.config.model or ""

    @property
    def digest(self):
        return self.served.local.spec.digest if self.served.local else ""

    async def run(self, serve):
        try:
            with self._scope:
                await serve()
        finally:
            self._closed.set()

    async def close(self):
        self.closing = True
        await trio.sleep(0.3)
        self._scope.cancel()
        await self._closed.wait()

    async def _find(self):
        await self._found.wait()
        return self.served.local

    async def _serve(self):
        store = ModelStore(self.config.store)
        while self.name and (local := model.named(self.config, store)) is None:
            await trio.sleep(1.0)
        if self.name:
            self.served.local = local
            self._found.set()
            with suppress(MeshdError):  # nobody has them, or the disk is full
                held = store.get(self.name).open().held()
                if not any(part.start <= self._layers.start and self._layers.end <= part.end for part in held):
                    await self._fetcher.fetch(self.digest, self._layers)
        await trio.sleep_forever()


class Device:
    """``ring`` holds its mesh keys. ``quota``: while its disk is full, the bytes that fit. ``skew_s``: how wrong its clock is."""

    def __init__(self, world, name: str, home: Path, store: Path) -> None:
        self.world = world
        self.name = name
        self.home = home
        self.node_id = NodeId(name.encode().hex().ljust(32, "0"))
        self.store = ModelStore(store)
        self.config = load(
            ["--state-dir", str(home), "--models-dir", str(store), "--offline", "--capacity-mb", "900"], {}
        )
        self.ring = None
        self.quota = None
        self.skew_s = 0.0
        self.cut_off = False
        self.layers = LayerRange(0, 4)
        self.service = self.editor = self.hosts = None
        self.epoch = 0
        self.directory = Directory(self.node_id)
        self._scope = trio.CancelScope()
        self._over = trio.Event()
        self._nursery = None

    @property
    def up(self) -> bool:
        return self.service is not None

    @property
    def member(self) -> Member:
        return Member(Advert(self.node_id, self.name, self.epoch, 0, ()))

    def wall_ns(self) -> int:
        return int((1.8e9 + trio.current_time() + self.skew_s) * 1e9)

    def used_bytes(self) -> int:
        folders = {self.home, self.store.root}
        return sum(
            Path(top, name).lstat().st_size for each in folders for top, _, names in os.walk(each) for name in names
        )

    def require_space(self) -> None:
        if self.quota is not None and self.used_bytes() > self.quota:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def sees(self, other: Device) -> bool:
        """Whether the two can talk: each has the key that the other uses."""
        if not (self.up and other.up and self.ring and other.ring) or self.cut_off or other.cut_off:
            return False
        return self.ring.first in other.ring.keys and other.ring.first in self.ring.keys

    async def start(self) -> None:
        self.epoch += 1
        self._scope = trio.CancelScope()
        self._over = trio.Event()
        await self.world.nursery.start(self._live)

    async def stop(self) -> None:
        if self.up:
            self._scope.cancel()
            await self._over.wait()

    def rekey(self, ring) -> None:
        self.ring = ring
        if self.up:
            self.service.rekey(ring)
        self.world.connect()

    async def do(self, work, *arguments, **options):
        """Run a coroutine as this device, as a command or a request would."""
        token = DEVICE.set(self)
        try:
            return await work(*arguments, **options)
        finally:
            DEVICE.reset(token)

    def emit(self, event, **fields) -> None:
        self.world.note(self.name, f"{event} {fields.get('text', '')}")

    async def _live(self, task_status) -> None:
        DEVICE.set(self)
        roster = FakeRoster(self.node_id, lambda: self.directory)
        self.directory = Directory(self.node_id).replace([self.member])
        common = roster, self, self.world.net.join(self.node_id)
        with suppress(MeshdError):
            self.store.sweep()
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._serve_streams, common[2], nursery)
                    await self.run_services(common, nursery)
                    self.world.connect()
                    task_status.started()
        finally:
            self.service = None
            self.world.net.kill(self.node_id)
            self.world.connect()
            self._over.set()

    async def run_services(self, common, nursery) -> None:
        roster, log, _ = common
        fetcher = Fetcher(*common, self.store)

        def host_of(config):
            return Host(config, Fetcher(*common, self.store), self.layers)

        self.service = ListService(*common, state=self.home, epoch=self.epoch, ring=self.ring)
        self.hosts = ModelHosts(roster, log, nursery, config=self.config, make=host_of)
        parts = {"config": self.config, "hosts": self.hosts, "room": self.service, "fetcher": fetcher}
        parts["stock"] = Stock(self.store)
        follower = ListFollower(roster, log, nursery, engines=None, **parts)
        self.editor = ListEditor(roster, nursery, follower=follower, **parts)
        self.hosts.start()
        await nursery.start(follower.run)
        nursery.start_soon(self.service.run)
        nursery.start_soon(self.service.saver.run)

    async def _serve_streams(self, links, nursery) -> None:
        share = ShareServer(self.store, lambda: None)

        async def serve(peer, message, stream):
            try:
                await (self.service.serve if message.kind == "list.sync" else share.serve)(peer, message, stream)
            except MeshdError as error:
                stream.fail(error)

        async for inbound in links.inbound():
            nursery.start_soon(serve, *inbound)
