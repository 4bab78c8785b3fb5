"""The devices, what people do on them, and the laws.

The world knows the truth, which no node does: who is in which room, and which changes have reached whom. Its laws:

* No foreign file is touched.
* Files leave a device only by an order that was given in its room, while it was a member, and that knew of its last pull or run.
* A deletion that knew of every change frees the disks of all members that hear of it, and repeating it is refused.
* The devices of a room come to one list, and then stop exchanging it.
* Every byte in a store belongs to something that `meshd list` shows.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import shutil
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import trio

from meshd import system
from meshd.directory import Directory
from meshd.errors import LinkLost, MeshdError, ModelNotFound
from meshd.gossip.room_list.service import ListService, note_join
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.models.formats import manifest
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.storage.store import fallback_name
from meshd.node.leaving import forget_room
from tests.fakes.links import FakeNet
from tests.models.checkpoints import CONFIG, write_model
from tests.sim.stores.device import DEVICE, Device
from tests.sim.whole.world import Clock, sealed

SETTLE_S = 4.5  # a fetch that failed is tried again by then
_MEMORY = "/dev/shm"
_parse_manifest = functools.cache(manifest.parse_manifest_untrusted)  # the same few are read all the time
FOREIGN = ("notes.txt", "old-2024/a.txt", "new-2025-runs/b.txt", "m-a-p/c.gguf", "partial/mine/d.txt", "served-1-m-e")


class Broken(AssertionError):
    """A law does not hold."""


@dataclass(eq=False)
class Order:
    """Somebody's word that a name's files may go. ``knew``: the changes that had reached its device."""

    name: str
    stays: dict[Device, int]  # the members of its room, each with the number of its stay there
    knew: set[int]
    but: str  # the files that the name is to mean instead


@dataclass
class Truth:
    """Of one device. ``changed``: its last pull or run of each name."""

    room: object = None
    stay: int = 0
    knows: set[int] = field(default_factory=set)
    changed: dict[str, int] = field(default_factory=dict)
    held: dict[str, str] = field(default_factory=dict)


@functools.cache
def _export(version: int) -> dict[str, bytes]:
    """The files of a tiny model. Each version has another digest."""
    with tempfile.TemporaryDirectory() as place:
        folder = write_model(Path(place), config={**CONFIG, "rope_theta": 1000.0 + version})
        write_manifest(folder, make_manifest(folder, "export", "test"))
        return {path.name: path.read_bytes() for path in folder.iterdir()}


class Net(FakeNet):
    """A link that is cut ends, as a real one does once gossip calls its peer dead."""

    async def pass_between(self, a, b) -> None:
        await trio.sleep(self.latency_s)
        if not self.open_between(a, b):
            for link in filter(None, (self._links.pop((a, b), None), self._links.pop((b, a), None))):
                link.reset("the peer is gone")
            raise LinkLost("the peer is gone")


class World:
    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.net = Net()
        self.devices: list[Device] = []
        self.truth: dict[Device, Truth] = {}
        self.trace: list[str] = []
        self.tally: Counter[str] = Counter()
        self._folder = folder
        self._orders: list[Order] = []
        self._foreign: dict[Path, bytes] = {}
        self._changes = 0

    def note(self, who: str, what: str) -> None:
        self.trace.append(f"{trio.current_time():8.3f} {who:6} {what}")

    async def add(
        self, name: str, *, room_of: Device | None = None, store_of: Device | None = None, kind: type[Device] = Device
    ) -> Device:
        """Start a device in no room, or in that of another."""
        home = self._folder / name
        device = kind(self, name, home, store_of.store.root if store_of else self._folder / f"{name}-disk")
        for path in (folder / each for folder in (home, home / "kv-cache", device.store.root) for each in FOREIGN):
            path.parent.mkdir(parents=True, exist_ok=True)
            self._foreign[path] = os.fsencode(path.name)
            path.write_bytes(self._foreign[path])
        self.devices.append(device)
        self.truth[device] = Truth(room=object())
        if room_of is not None:
            await self.join(device, room_of)
        else:
            await device.start()
        return device

    def connect(self) -> None:
        """Show each device the peers that it can talk to, as gossip would."""
        for device in self.devices:
            peers = [other for other in self.devices if other is not device and device.sees(other)]
            device.directory = Directory(device.node_id).replace([each.member for each in (device, *peers)])
            for other in self.devices:
                (self.net.mend if other in peers else self.net.cut)(device.node_id, other.node_id)

    def fellows(self, device: Device) -> list[Device]:
        """The members of a device's room, with itself."""
        return [other for other in self.devices if self.truth[other].room is self.truth[device].room]

    async def wait(self, seconds: float = SETTLE_S) -> None:
        await trio.sleep(seconds)
        self.check_files()

    # --- what people do with models -------------------------------------------------------------------------------------

    async def pull(self, device: Device, name: str, version: int = 0) -> None:
        """`meshd pull FILE --name NAME`."""
        self._did(device, "pull", name, version)

        def command():
            with device.store.new_folder() as folder:
                for file, content in _export(version).items():
                    (folder / file).write_bytes(content)
                device.store.install(folder, name)

        with contextlib.suppress(MeshdError):  # the disk is full
            await self.install(device, name, command)

    async def install(self, device: Device, name: str, command):
        """Run a blocking ``command`` that may store a model as ``name``, and return its result."""
        before = device.store.digests().get(name)
        try:
            return await device.do(_awaitable(command))
        finally:
            if (files := device.store.digests().get(name, before)) != before:
                self._change(device, name, self._new_change(device))
                self._order(device, name, but=files)  # a name means what was last pulled under it
                self._take_stock(device)

    async def abandon_pull(self, device: Device, name: str) -> None:
        """`meshd pull NAME`, and Ctrl-C."""
        self._did(device, "abandon pull", name)
        with device.store.downloads.running(name, name) as folder:
            (folder / "model.gguf.part").write_bytes(bytes(1000))

    async def run(self, device: Device, name: str, digest: str = "") -> bool:
        """`meshd run NAME`. Returns whether it is on the list."""
        self._did(device, "run", name)
        change = self._new_change(device)  # the peers hear of it before the command ends
        addition = await device.do(_awaitable(device.editor.add), name, ask=True, digest=digest)
        await addition.done.wait()
        if addition.error is not None:
            device.editor.forget(addition)
            return False
        self._change(device, addition.model.name, change)
        self._order(device, addition.model.name, but=addition.model.files)
        return True

    async def stop(self, device: Device, name: str) -> None:
        """`meshd stop NAME --room`."""
        self._did(device, "stop", name)
        with contextlib.suppress(ModelNotFound):
            await device.do(device.editor.remove, name, delete=False)

    async def copy(self, device: Device, source: str, name: str) -> None:
        """``/api/copy``."""
        self._did(device, "copy", source, name)
        self._order(device, name)
        with contextlib.suppress(MeshdError):
            await device.do(device.editor.copy, source, name)
            self._take_stock(device)

    async def delete(self, device: Device, name: str) -> bool:
        """`meshd rm NAME --room`, or ``/api/delete``. Returns whether there was such a model."""
        self._did(device, "delete", name)
        order = self._order(device, name)
        try:
            await device.do(device.editor.remove, name, delete=True)
        except ModelNotFound:
            self._orders.remove(order)
            return False
        order.knew |= self.truth[device].knows  # it asks its peers first
        return True

    async def delete_here(self, device: Device, name: str) -> None:
        """`meshd rm NAME --here`."""
        self._did(device, "delete here", name)

        async def remove():
            device.store.remove(name)

        with contextlib.suppress(ModelNotFound):
            await device.do(remove)
            for each in self._sharing(device):
                self.truth[each].held.pop(name, None)

    # --- and with devices -----------------------------------------------------------------------------------------------

    async def join(self, device: Device, member: Device, *, how: str = "invite") -> None:
        """Go into a member's room: by an ``invite``, by replacing the key ``file``, or by the key ``commands``."""
        self._did(device, "join", member.name, how)
        if member.ring is None:
            await self.restart(member, KeyRing((MeshKey.generate(),)))
        if how == "invite" and member.up:
            await member.do(_awaitable(member.service.welcome))
        self._move(device, self.truth[member].room)
        key = member.ring.first
        if how == "invite":
            note_join(device.home)
        if how == "commands" and device.ring is not None and device.up:
            added = KeyRing((device.ring.first, key))
            for ring in (added, added.use(), KeyRing((key,))):
                device.rekey(ring)
        else:
            await self.restart(device, KeyRing((key,)))

    async def leave(self, device: Device) -> None:
        """`meshd leave`, and a start."""
        self._did(device, "leave")
        await device.stop()
        forget_room(device.home, device.config.mesh_key_path)
        self._move(device, object())
        await self.restart(device, None)

    async def rotate(self, device: Device) -> None:
        """Change the key of a room. Devices that are off find the new one at their start."""
        self._did(device, "rotate")
        if device.ring is not None:
            added = device.ring.add(MeshKey.generate())
            for ring in (added, added.use(), added.use().drop()):
                for member in self.fellows(device):
                    member.rekey(ring)
                await trio.sleep(0.6)

    async def restart(self, device: Device, ring: KeyRing | None) -> None:
        await device.stop()
        device.ring = ring
        await device.start()

    def _did(self, device: Device, action: str, *arguments: object) -> None:
        self.check_files()
        self.count(device, action, *arguments)

    def count(self, device: Device, action: str, *arguments: object) -> None:
        """Add an action or a fault to the totals and to the trace."""
        self.tally[action] += 1
        self.note(device.name, f"*** {action} {' '.join(map(str, arguments))}")

    def _move(self, device: Device, room: object) -> None:
        self.truth[device].room = room
        self.truth[device].stay += 1

    def _new_change(self, device: Device) -> int:
        self._changes += 1
        for each in self._sharing(device):
            self.truth[each].knows.add(self._changes)
        return self._changes

    def _change(self, device: Device, name: str, change: int) -> None:
        for each in self._sharing(device):
            self.truth[each].changed[name] = change

    def _order(self, device: Device, name: str, but: str = "") -> Order:
        stays = {each: self.truth[each].stay for each in self.fellows(device)}
        order = Order(name, stays, set(self.truth[device].knows), but)
        self._orders.append(order)
        return order

    def _sharing(self, device: Device) -> list[Device]:
        return [each for each in self.devices if each.store.root == device.store.root]

    def _take_stock(self, device: Device) -> None:
        for each in self._sharing(device):
            self.truth[each].held = device.store.digests()

    # --- laws -----------------------------------------------------------------------------------------------------------

    def check_files(self) -> None:
        for device in self.devices:
            truth = self.truth[device]
            held = device.store.digests()
            for files in set(truth.held.values()) - set(held.values()):
                names = [name for name, its in truth.held.items() if its == files]
                if not any(self._may_go(each, name, files) for each in self._sharing(device) for name in names):
                    raise Broken(f"{device.name} has lost {names} ({files[:8]}), which nobody deleted in its room")
                self.tally["copies deleted"] += 1
            truth.held = held

    def _may_go(self, device: Device, name: str, files: str) -> bool:
        truth = self.truth[device]
        for order in self._orders:
            knew = order.name not in truth.changed or truth.changed[order.name] in order.knew
            if (
                name in (order.name, fallback_name(order.name, files))
                and order.but != files
                and order.stays.get(device) == truth.stay
                and knew
            ):
                return True
        return False

    async def heal(self, settle_s: float = SETTLE_S) -> None:
        """End all faults, and wait until the rooms are at rest."""
        for device in self.devices:
            device.quota = None
            device.cut_off = False
            if not device.up:
                await device.start()
        self.connect()
        await self.wait(settle_s)

    async def check_rest(self) -> None:
        """The laws of a room at rest. A node that failed to reach a peer may try again some seconds later."""
        for _ in range(6):
            exchanges = self.exchanges()
            await self.wait(1.1)
            if self.exchanges() == exchanges:
                break
        else:
            raise Broken("the list is exchanged without end")
        for device in self.devices:
            if any(other.service.table.records() != device.service.table.records() for other in self.fellows(device)):
                raise Broken(f"the room of {device.name} has not come to one list")
            if device.service.saver.warnings:
                raise Broken(f"{device.name} has not saved its list")

    def exchanges(self) -> int:
        return sum(count for (_, _, kind), count in self.net.sent.items() if kind == "list.sync")

    async def check_deleting_all(self) -> None:
        """Delete the lists of all rooms."""
        for device in self.devices:
            for name in [record.model.name for record in device.service.table.listed()]:
                files = device.service.table.get(name).model.files
                await self.delete(device, name)
                await self.wait(1.0)
                for member in self.fellows(device):
                    if member.store.digests().get(name) == files:
                        raise Broken(f"{member.name} has kept {name}, which its room deleted")
                if name not in device.editor.known() and await self.delete(device, name):
                    raise Broken(f"{name} was deleted twice")

    async def check_leftovers(self) -> None:
        """Delete on each device what its `meshd list` shows. Only the foreign files may stay."""
        for device in self.devices:
            await device.stop()
        for device in self.devices:
            for name in (*device.store.names(), *(download.id for download in device.store.downloads.all())):
                await self.delete_here(device, name)
        for device in self.devices:
            files = (path for path in device.store.root.rglob("*") if path.is_file() and path not in self._foreign)
            if left := [path for path in files if path.stat().st_size and path.parent != device.store.root]:
                raise Broken(f"no command lists {left}")
        for path, content in self._foreign.items():
            if not path.is_file() or path.read_bytes() != content:
                raise Broken(f"the foreign file {path} was touched")


def _awaitable(function):
    async def call(*arguments, **options):
        return function(*arguments, **options)

    return call


def play(seed: int, story) -> World:
    """Run ``story(world)`` in virtual time. The trace is printed if it fails."""
    worlds = []
    merge = ListService.merge_untrusted

    async def merge_and_learn(service, peer, message):
        (world,) = worlds
        sender = next(device for device in world.devices if device.node_id == peer)
        world.truth[DEVICE.get()].knows |= world.truth[sender].knows
        return await merge(service, peer, message)

    def flush(path):
        """A disk that allocates late tells here that it is full. What is overwritten in place needs no room."""
        if not Path(path).is_dir() and Path(path).name != "registry.json" and (device := DEVICE.get(None)):
            device.require_space()

    def disk_usage(_path):
        return SimpleNamespace(free=1 << 40 if DEVICE.get().quota is None else 0)

    async def main(folder):
        async with trio.open_nursery() as nursery:
            worlds.append(World(Path(folder), nursery))
            with trio.fail_after(300.0):
                await story(worlds[0])
            nursery.cancel_scope.cancel()

    with (
        tempfile.TemporaryDirectory(prefix="meshd-sim-", dir=_MEMORY if Path(_MEMORY).is_dir() else None) as folder,
        sealed(seed, connect=None, readable=None, told_to_stop=None),
        mock.patch.object(ListService, "merge_untrusted", merge_and_learn),
        mock.patch("meshd.gossip.room_list.service.time", SimpleNamespace(time_ns=lambda: DEVICE.get().wall_ns())),
        mock.patch.object(manifest, "parse_manifest_untrusted", _parse_manifest),
        mock.patch.object(system, "flush", flush),
        mock.patch.object(shutil, "disk_usage", disk_usage),
    ):
        try:
            trio.run(main, folder, clock=Clock())
        except BaseException:
            print(*worlds[0].trace, sep="\n")
            raise
    return worlds[0]


def story(tell):
    """Make a test of a coroutine that takes the world, and then the test's parameters."""

    def test(**parameters):
        play(1, functools.partial(tell, **parameters))

    test.__signature__ = inspect.signature(functools.partial(tell, None))
    return test
