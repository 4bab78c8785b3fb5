"""The room's list beside nodes of a9e1000, whose own list service runs in the simulator of stores."""

import importlib
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from meshd.errors import ModelNotFound
from meshd.gossip.room_list.service import JOINED_FILE
from meshd.hosting.stored.store_snapshot import describe
from meshd.models.storage.store import LocalModel
from tests.released.checkout import ROOT
from tests.sim.stores.device import DEVICE, Device
from tests.sim.stores.world import story

COMMIT = "a9e1000"
YEAR_S = 365 * 86400.0
MODULES = {
    "meshd.room_list": "older_list",
    "meshd.anti_entropy": "older_list.anti_entropy",
    "meshd.identity.state_folder": "meshd.system.state_folder",
}


@pytest.fixture(scope="module", autouse=True)
def released(tmp_path_factory):
    """Make the package ``older_list`` of that commit's modules."""
    folder = tmp_path_factory.mktemp("released") / "older_list"
    folder.mkdir()
    for path in ("anti_entropy.py", "room_list/messages.py", "room_list/table.py", "room_list/service.py"):
        try:
            text = subprocess.check_output(["git", "-C", ROOT, "show", f"{COMMIT}:meshd/{path}"], text=True)
        except (OSError, subprocess.CalledProcessError):
            pytest.skip(f"needs git and the commit {COMMIT}")
        for then, now in MODULES.items():
            text = text.replace(then, now)
        (folder / path.rpartition("/")[2]).write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder.parent)
        service = importlib.import_module("older_list.service")
        service.time = SimpleNamespace(time_ns=lambda: DEVICE.get().wall_ns())
        yield


class Older(Device):
    """Until ``upgraded``, it deletes whatever that version's list tells it to."""

    upgraded = False

    async def run_services(self, common, nursery):
        if self.upgraded:
            await super().run_services(common, nursery)
            return
        (self.home / JOINED_FILE).unlink(missing_ok=True)  # its `meshd join` writes none
        self.service = sys.modules["older_list.service"].ListService(*common, state=self.home, epoch=self.epoch)
        self.service.deleted.subscribe(self._delete)
        self.service.welcome = lambda: None
        nursery.start_soon(self.service.run)

    def _delete(self, known):
        with suppress(ModelNotFound):
            self.store.remove(known.name)

    async def put(self, name, listing):
        """What `meshd run` and `meshd rm --room` do there."""
        messages = sys.modules["older_list.messages"]
        known = describe(LocalModel.stored(self.store.get(name)))
        known = messages.KnownModel(**{field: getattr(known, field) for field in messages.KnownModel.__struct_fields__})
        self.service.own.digests = self.store.digests()  # as that version's follower notes them
        self.service.put(known, messages.Listing[listing])
        if listing == "DELETED":
            self._delete(known)
        await self.service.publish()


async def change(world, device, name, *, delete=False):
    """Run a model or delete it, on a device of either version."""
    if not delete and name not in device.store.names():
        await world.pull(device, name)
    if isinstance(device, Older) and not device.upgraded:
        await device.do(device.put, name, "DELETED" if delete else "LISTED")
    else:
        await (world.delete if delete else world.run)(device, name)
    await world.wait(1.5)


async def room_of(world, *kinds):
    """Devices that all have the model poet, which the first has run. The stories judge who may delete."""
    world.check_files = lambda: None
    first = await world.add("n0", kind=kinds[0])
    devices = [first, *[await world.add(f"n{at}", kind=kind, room_of=first) for at, kind in enumerate(kinds[1:], 1)]]
    for device in devices:
        await world.pull(device, "poet")
    await world.wait(1.0)
    await change(world, first, "poet")
    return devices


async def at_rest(world):
    """Require that nothing is exchanged any more, and return the list and the store of each device."""
    await world.heal()
    exchanges = world.exchanges()
    await world.wait(3.0)
    assert world.exchanges() == exchanges
    return [([each.model.name for each in d.service.table.listed()], d.store.names()) for d in world.devices]


SERVED = (["poet"], ["poet"])
GONE = ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("deleting", [0, 1])
@pytest.mark.parametrize("off", [2, 3])
@story
async def test_a_deletion_of_either_version_reaches_all_members(world, deleting, off):
    devices = await room_of(world, Device, Older, Device, Older)
    await devices[off].stop()
    await change(world, devices[deleting], "poet", delete=True)
    assert await at_rest(world) == [GONE] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("room", "joining", "upgraded"),
    [((Older, Older), Device, False), ((Device, Device), Older, False), ((Older, Device), Older, True)],
)
@story
async def test_a_deletion_from_before_a_join_acts_on_neither_version(world, room, joining, upgraded):
    first, _ = await room_of(world, *room)
    laptop = await world.add("laptop", kind=joining)
    await change(world, laptop, "poet")
    await change(world, laptop, "poet", delete=True)
    if upgraded:
        await laptop.stop()
        laptop.upgraded = True
    await world.join(laptop, first)
    *members, (lists, _) = await at_rest(world)
    assert (members, lists) == ([SERVED] * 2, ["poet"])


@pytest.mark.slow
@pytest.mark.parametrize(("member", "joining"), [(Device, Older), (Older, Device)])
@story
async def test_a_device_of_either_version_that_joins_keeps_what_the_room_had_deleted(world, member, joining):
    laptop = await world.add("laptop", kind=joining)
    await change(world, laptop, "poet")
    first, _ = await room_of(world, member, member)
    await change(world, first, "poet", delete=True)
    await world.join(laptop, first)
    assert (await at_rest(world))[0] == SERVED


@story
async def test_an_older_device_that_left_and_returns_brings_no_deletion(world):
    first, laptop = await room_of(world, Device, Older)
    await world.leave(laptop)
    await change(world, laptop, "poet")
    await change(world, laptop, "poet", delete=True)
    await world.join(laptop, first)
    assert (await at_rest(world))[0] == SERVED


@pytest.mark.parametrize("kinds", [(Device, Older), (Older, Device)])
@story
async def test_a_run_beats_a_deletion_that_did_not_know_of_it_across_versions(world, kinds):
    desk, pi = await room_of(world, *kinds)
    pi.skew_s = -6 * YEAR_S
    pi.cut_off = True
    world.connect()
    await change(world, desk, "poet", delete=True)
    await change(world, pi, "poet")
    (desks_list, _), on_pi = await at_rest(world)
    assert (desks_list, on_pi) == (["poet"], SERVED)


@pytest.mark.slow
@pytest.mark.parametrize("upgraded", [[0], [1], [0, 1]])
@story
async def test_a_stored_list_opens_and_its_deletions_still_reach_a_member_that_was_off(world, upgraded):
    devices = desk, pi = await room_of(world, Older, Older)
    await change(world, pi, "other")
    await pi.stop()
    await change(world, desk, "poet", delete=True)
    await desk.stop()
    for at in upgraded:
        devices[at].upgraded = True
    (desks_list, _), on_pi = await at_rest(world)
    assert (desks_list, on_pi) == (["other"], (["other"], ["other"]))
