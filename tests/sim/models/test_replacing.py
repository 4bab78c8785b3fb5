"""A name that comes to mean other files, in the simulator of stores."""

from dataclasses import replace
from unittest import mock

import pytest
from msgspec import structs

from meshd.errors import ModelNotFound
from meshd.hosting.lifecycle.participation import GRACE_S
from meshd.hosting.lifecycle.situation import SlotPhase
from meshd.models.sharing import server
from meshd.models.sharing.fetch import Fetcher
from meshd.status.model import ReasonCode
from meshd.vocabulary import Offer
from tests.sim.models.rooms import serving
from tests.sim.stores.device import Device
from tests.sim.stores.world import story


@story
async def test_requests_wait_for_a_replacement_whose_first_fetch_fails_but_not_for_ever(world):
    desk, pi = await serving(world, "poet")
    with mock.patch.object(Fetcher, "fetch_metadata", side_effect=ModelNotFound("its holder is restarting it")):
        await world.pull(desk, "poet", 0)
        await world.wait(2.0)
        assert pi.hosting.is_changing("poet")
        await world.wait(GRACE_S)
        assert not pi.hosting.is_changing("poet")
    await world.wait()
    assert pi.store.digests() == {"poet": desk.store.digests()["poet"]}


@story
async def test_a_run_between_a_pull_and_its_discovery_keeps_the_files_that_were_run(world):
    desk, pi = await serving(world, "poet")
    former = pi.store.digests()["poet"]
    await world.wait(0.1)  # the store has just been read
    await world.pull(desk, "poet", 0)
    await world.run(pi, "poet")
    await world.wait()
    assert set(pi.store.digests().values()) == {former, desk.store.digests()["poet"]}


@story
async def test_a_copy_onto_a_listed_name_leaves_that_name_with_the_copied_files(world):
    desk, pi = await serving(world, "poet", "other")
    files = desk.store.digests()["other"]
    former = desk.store.digests()["poet"]
    await world.copy(desk, "other", "poet")
    await world.wait()
    assert pi.store.digests() == {"poet": files, "other": files}
    assert desk.store.digests() == {"poet": files, "other": files, f"poet-{former[:8]}": former}


@pytest.mark.slow
@story
async def test_replaced_layers_leave_all_devices_but_the_one_that_pulled_them(world):
    desk, pi = await serving(world, "poet")
    others = [pi, *[await world.add(name, room_of=desk) for name in ("mini", "laptop")]]
    await world.wait()
    former = desk.store.get("poet")
    assert all(each.store.get("poet").open().held() for each in others)
    await world.pull(pi, "poet", 0)
    await world.wait(30.0)
    assert desk.store.by_digest(former.spec.digest).open().held() == (former.spec.whole,)
    assert [each.store.names() for each in others[1:]] == [["poet"], ["poet"]]


@story
async def test_the_last_copy_of_replaced_layers_stays_on_a_device_that_only_fetched_them(world):
    desk, pi = await serving(world, "poet")
    former = pi.store.get("poet")
    await world.pull(desk, "poet", 0)
    await world.delete_here(desk, f"poet-{former.spec.digest[:8]}")
    await world.wait(30.0)
    assert pi.store.get("poet").spec.digest == desk.store.get("poet").spec.digest
    assert pi.store.get(f"poet-{former.spec.digest[:8]}").open().held() == (former.spec.whole,)
    assert any("the former poet stays as" in line for line in world.trace)


@story
async def test_replaced_layers_stay_if_only_a_node_that_deletes_replaced_models_has_them(world):
    offer_of = server._offer_of
    with mock.patch.object(server, "_offer_of", lambda shelf: structs.replace(offer_of(shelf), keeps_replaced=False)):
        desk, pi = await serving(world, "poet")
        former = pi.store.get("poet").spec
        await world.pull(desk, "poet", 0)
        await world.wait(30.0)
    assert pi.store.get(f"poet-{former.digest[:8]}").open().held() == (former.whole,)


@story
async def test_a_replacement_starts_while_the_former_files_are_being_deleted(world):
    desk, pi = await serving(world, "poet")
    async with pi.hosting.writer.deleting:
        await world.pull(desk, "poet", 0)
        await world.wait()
        slot = pi.hosting.hosts.named("poet")
        assert (slot.phase, slot.digest) == (SlotPhase.RUNNING, desk.store.get("poet").spec.digest)
        assert not pi.hosting.is_changing("poet")
        assert len(pi.store.names()) == 2
    await world.wait()
    assert pi.store.digests() == {"poet": desk.store.digests()["poet"]}


@story
async def test_replaced_files_stay_on_a_device_that_moves_before_it_deletes_them(world):
    desk, pi = await serving(world, "poet")
    former = pi.store.digests()["poet"]
    stranger = await world.add("stranger")
    async with pi.hosting.writer.deleting:
        await world.pull(desk, "poet", 0)
        await world.wait()
        await world.join(pi, stranger, how="commands")
    await world.wait()
    assert former in pi.store.digests().values()


class Loner(Device):
    """It offers what it has pulled, and ignores the room's list."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.config = replace(self.config, room_models=False)

    @property
    def member(self):
        member = super().member
        offers = tuple(Offer(model.name, model.spec.digest) for model in self.store.models())
        return replace(member, advert=replace(member.advert, offers=offers))


@pytest.mark.slow
@story
async def test_a_new_device_helps_with_a_namesake_until_the_lists_files_come(world):
    desk = await world.add("desk")
    await world.pull(desk, "poet", 1)
    await world.run(desk, "poet")
    loner = await world.add("loner", kind=Loner)
    await world.pull(loner, "poet", 2)
    await world.join(loner, desk)
    await world.wait()
    listed, namesake = (device.store.get("poet").spec.digest for device in (desk, loner))
    await desk.stop()

    pi = await world.add("pi", room_of=loner)
    await world.wait(2 * GRACE_S)
    assert [host.digest for host in pi.hosting.hosts] == [namesake]
    assert pi.service.table.get("poet").model.digest == listed
    (_, report), *_ = pi.service.reports()
    assert report.trouble("poet").code == ReasonCode.UNAVAILABLE

    await desk.start()
    await world.wait(2 * GRACE_S)
    assert [host.digest for host in pi.hosting.hosts] == [listed]
    assert {model.spec.digest for model in pi.store.models()} == {listed, namesake}
    assert loner.store.get("poet").spec.digest == namesake
