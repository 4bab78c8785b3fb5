"""One device: its folders, its clock and its keys, and the part of a daemon that decides about files."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import trio

from meshd.config import load
from meshd.directory import Directory, Member
from meshd.errors import MeshdError
from meshd.gossip.room_list.service import ListService
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.kv_change import Retirement
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.room_list.list_editor import ListEditor
from meshd.hosting.room_list.list_report import ListReporter
from meshd.inference.served import ServedModel
from meshd.models.eviction.service import Evictor
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sharing.promises import ask_for_promises
from meshd.models.sharing.server import ShareServer
from meshd.models.storage.store import ModelStore
from meshd.node.disk_watch import DiskWatch
from meshd.signals import Signal
from meshd.status.model import NO_REASON
from meshd.vocabulary import Advert, LayerRange, NodeId
from tests.fakes.services import FakeRoster

DEVICE: ContextVar[Device] = ContextVar("DEVICE")


class Host:
    """Stands in for `ModelHost`: it fetches its layers, but computes nothing."""

    def __init__(self, local, store, fetcher, layers):
        self.retirement = Retirement.NONE
        self.name = local.spec.name
        self.digest = local.spec.digest
        self.residence = None
        self.roster = SimpleNamespace(changed=Signal())
        self.served = ServedModel(local)
        self.chain = SimpleNamespace(running=0)
        self.gaps = SimpleNamespace(was_whole=True)
        self.serving = SimpleNamespace(unknown_architecture="", lacking="", obstacle=NO_REASON, replica=None)
        self._store = store
        self._fetcher = fetcher
        self._layers = layers

    def set_name_conflict(self, *, contested):
        """Adverts have no offers here."""

    async def run(self):
        with suppress(MeshdError):  # nobody has them, or the disk is full
            await self.fetch_layers()
        await trio.sleep_forever()

    async def fetch_layers(self):
        held = self._store.get(self.name).open().held()
        if not any(part.covers(self._layers) for part in held):
            await self._fetcher.fetch(self.digest, self._layers)

    async def drain(self):
        await trio.sleep(0.3)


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
        self.service = self.editor = self.hosting = None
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

    def _note_eviction(self, eviction) -> None:
        self.emit("store", text=eviction.text)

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

    def make_host(self, common, _slot, local) -> Host:
        return Host(local, self.store, Fetcher(*common, self.store), self.layers)

    async def run_services(self, common, nursery) -> None:
        roster = common[0]
        make_host = partial(self.make_host, common)
        self.service = ListService(*common, state=self.home, epoch=self.epoch, ring=self.ring)
        parts = {"config": self.config, "model_list": self.service}
        hosts = HostTable(roster, observer=None, processor=None)
        neighbours = partial(ask_for_promises, fetcher=Fetcher(*common, self.store), links=common[2])
        evictor = Evictor(self.store, self._note_eviction, neighbours=neighbours, in_use=lambda _: (), offline=True)
        hosting = HostingService(
            *common, nursery, hosts=hosts, evictor=evictor, make_host=make_host, too_large=lambda _: False, **parts
        )
        self.hosting = hosting
        self.editor = ListEditor(roster, nursery, hosting=hosting, **parts)
        ListReporter(roster, hosting=hosting, editor=self.editor, engines=None, **parts)
        await nursery.start(hosting.run)
        disk_watch = DiskWatch(self.store, self.home, hosts.folders)
        disk_watch.changed.subscribe(hosts.note_store_change)
        nursery.start_soon(disk_watch.run)
        nursery.start_soon(self.service.run)
        nursery.start_soon(self.service.saver.run)

    async def _serve_streams(self, links, nursery) -> None:
        share = ShareServer(self.store, synthetic_models=tuple)

        async def serve(peer, message, stream):
            try:
                await (self.service.serve if message.kind == "list.sync" else share.serve)(peer, message, stream)
            except MeshdError as error:
                stream.fail(error)

        async for inbound in links.inbound():
            nursery.start_soon(serve, *inbound)
