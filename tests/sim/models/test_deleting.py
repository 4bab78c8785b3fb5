"""Which devices delete a model's files, in the simulator of stores. Its laws hold in every story too."""

from functools import partial

import pytest

from meshd.errors import Conflict, ModelNotFound
from tests.sim.models.rooms import serving
from tests.sim.stores.__main__ import YEAR_S, sequence
from tests.sim.stores.world import play, story

WAYS = pytest.mark.parametrize("how", ["invite", "file", "commands"])


def listed(device):
    return [record.model.name for record in device.service.table.listed()]


@pytest.mark.slow
@WAYS
@story
async def test_what_a_device_deleted_before_it_joined_stays_in_the_room(world, how):
    desk, pi = await serving(world, "poet")
    laptop = await world.add("laptop", room_of=await world.add("nas"))
    await world.pull(laptop, "poet", 4)
    await world.run(laptop, "poet")
    await world.delete(laptop, "poet")
    await world.join(laptop, desk, how=how)
    await world.wait()
    assert [(listed(each), each.store.names()) for each in (desk, pi, laptop)] == [(["poet"], ["poet"])] * 3


@pytest.mark.parametrize("runs_it", [True, False])
@story
async def test_a_device_that_joins_keeps_its_copy_of_what_the_room_had_deleted(world, runs_it):
    laptop = await world.add("laptop")
    await world.pull(laptop, "other", 5)
    if runs_it:
        await world.run(laptop, "other")
    desk, pi = await serving(world, "other")
    await world.delete(desk, "other")
    await world.wait(1.5)
    assert pi.store.names() == []
    await world.join(laptop, desk)
    await world.wait()
    assert laptop.store.names() == ["other"]
    assert await world.delete(desk, "other")  # now it is a member
    await world.wait(1.5)
    assert laptop.store.names() == []


@story
async def test_what_a_device_stopped_or_replaced_before_it_joined_stays_as_the_room_has_it(world):
    desk = await world.add("desk")  # in no room yet, as after the quick start
    laptop = await world.add("laptop")
    for device in (desk, laptop):
        for name in ("poet", "other"):
            await world.pull(device, name, len(name))
            await world.run(device, name)
        await world.wait(1.0)
    rooms = desk.store.digests()
    await world.stop(laptop, "other")
    await world.pull(laptop, "poet", 0)
    await world.run(laptop, "poet")
    await world.join(laptop, desk)
    await world.wait()
    assert (sorted(listed(desk)), desk.store.digests()) == (["other", "poet"], rooms)
    assert len(laptop.store.names()) == 3  # its own poet has a second name


@pytest.mark.slow
@WAYS
@story
async def test_a_former_room_deletes_nothing_on_a_device_that_has_left(world, how):
    desk, pi = await serving(world, "poet")
    nas = await world.add("nas")
    await world.join(pi, nas, how=how)
    await world.wait(1.5)
    await world.delete(desk, "poet")
    await world.join(desk, nas, how=how)
    await world.wait()
    assert pi.store.names() == nas.store.names() == ["poet"]


@pytest.mark.slow
@WAYS
@pytest.mark.parametrize("returns", [False, True])
@story
async def test_a_former_room_deletes_nothing_on_a_device_that_has_met_nobody_since_it_left(world, how, returns):
    desk, pi = await serving(world, "poet")
    nas = await world.add("nas")
    nas.cut_off = True
    await world.join(pi, nas, how=how)
    await world.delete(desk, "poet")
    await (world.join(pi, desk, how=how) if returns else world.join(desk, nas, how=how))
    await world.wait()
    assert pi.store.names() == ["poet"]


@pytest.mark.slow
@pytest.mark.parametrize("rotated", ["never", "before", "after"])
@story
async def test_a_member_that_was_off_deletes_when_it_returns_also_under_a_new_key(world, rotated):
    desk, pi = await serving(world, "poet")
    await pi.stop()
    await world.add("nas", room_of=desk)
    await world.wait(1.5)
    if rotated == "before":
        await world.rotate(desk)
    await world.delete(world.devices[-1], "poet")  # which has never met the Pi
    await world.wait(1.0)
    if rotated == "after":
        await world.rotate(desk)
    await world.restart(desk, desk.ring)
    await pi.start()
    await world.wait()
    assert [(listed(each), each.store.names()) for each in world.devices] == [([], [])] * 3


@pytest.mark.slow
@pytest.mark.parametrize("skew_s", [-6 * YEAR_S, 0.0, YEAR_S])
@pytest.mark.parametrize("deleted_first", [True, False])
@story
async def test_a_run_that_did_not_know_of_a_deletion_beats_it_whatever_the_clocks(world, skew_s, deleted_first):
    desk, pi = await serving(world, "poet")
    pi.skew_s = skew_s
    pi.cut_off = True
    world.connect()
    await world.run(desk, "poet")
    steps = [partial(world.delete, desk, "poet"), partial(world.run, pi, "poet")]
    for step in steps if deleted_first else reversed(steps):
        assert await step()
        await world.wait(1.0)
    await world.heal()
    assert [(listed(each), each.store.names()) for each in (desk, pi)] == [(["poet"], ["poet"])] * 2


@story
async def test_a_pull_that_a_deletion_did_not_know_of_stays(world):
    desk, pi = await serving(world)
    await pi.stop()
    await world.pull(desk, "poet")
    await world.run(desk, "poet")
    await world.delete(desk, "poet")
    await world.pull(pi, "poet")
    await pi.start()
    await world.wait()
    assert pi.store.names() == ["poet"]


@story
async def test_a_deletion_that_a_stop_cut_short_spares_what_is_pulled_again(world):
    desk, pi = await serving(world, "poet")
    world.nursery.start_soon(world.delete, desk, "poet")
    await world.wait(0.1)
    await pi.stop()
    await world.delete_here(pi, "poet")
    await world.pull(pi, "poet", 4)
    await pi.start()
    await world.wait(1.5)
    assert pi.store.names() == ["poet"]


@story
async def test_a_deletion_takes_one_exact_name_or_digest_once_also_in_a_shared_store(world):
    desk = await world.add("desk")
    await world.add("twin", room_of=desk, store_of=desk)
    for name in ("poet", "poet:Q8_0", "other"):
        await world.pull(desk, name, len(name))
    await world.wait(1.5)
    assert [await world.delete(desk, name) for name in ("poet", "poet", "poet:latest", "acme/other")] == [True] + [
        False
    ] * 3
    await world.wait(1.5)
    assert desk.store.names() == ["other", "poet:Q8_0"]
    digest = desk.store.digests()["other"][:12]
    assert await desk.do(desk.editor.remove, digest, delete=True) == ("other", [])
    with pytest.raises(ModelNotFound):
        await desk.do(desk.editor.remove, digest, delete=True)
    assert desk.store.names() == ["poet:Q8_0"]


@story
async def test_an_unfinished_download_is_deleted_once_unless_it_runs(world):
    desk, _ = await serving(world, "Poet")
    with desk.store.downloads.running("key", "poet") as folder:
        (folder / "model.safetensors.part").write_bytes(b"half")
        with pytest.raises(Conflict):
            await desk.do(desk.editor.remove, "poet", delete=True)
    assert await desk.do(desk.editor.remove, "poet", delete=True) == ("poet", [])
    with pytest.raises(ModelNotFound):
        await desk.do(desk.editor.remove, "poet", delete=True)
    assert (desk.store.names(), folder.exists()) == (["Poet"], False)


@story
async def test_a_list_that_a_full_disk_refused_is_written_when_there_is_room(world):
    desk, _ = await serving(world, "poet")
    desk.quota = 0
    await world.stop(desk, "poet")
    assert "No space left" in desk.service.saver.warnings[0]
    desk.quota = None
    await world.wait(1.5)
    assert desk.service.saver.warnings == ()
    desk.cut_off = True
    await world.restart(desk, desk.ring)
    assert listed(desk) == []


# 202: a pull on a full disk. 376, 885: a move while a deletion waits. 499: a run in the instant of one. 526: a pull on a device
# that has missed one. 912: a join just after a pull. 7163: a run just after one. 7298: two moves to one key.
# 7470, 7654: a move while a replaced model ends. 8050: the same files are pulled just after their deletion.
SEEDS = (0, 1, 120, 202, 376, 499, 526, 885, 912, 7163, 7298, 7470, 7654, 8050)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*SEEDS, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 120))])
def test_a_random_sequence_breaks_no_law(seed):
    play(seed, partial(sequence, seed))


@pytest.mark.parametrize("is_running", [True, False])
@story
async def test_files_that_are_removed_and_pulled_again_unseen_beat_a_deletion(world, is_running):
    desk, pi = await serving(world, "poet")
    pi.cut_off = True
    world.connect()
    if not is_running:
        await pi.stop()
    await world.delete(desk, "poet")
    await world.delete_here(pi, "poet")
    await world.pull(pi, "poet", 4)
    await world.heal()
    assert (desk.store.names(), pi.store.names()) == ([], ["poet"])


@story
async def test_each_device_tells_its_cache_that_a_model_is_deleted(world):
    devices = desk, _ = await serving(world, "poet", "other")
    poet, other = desk.store.get("poet@int8").spec.digest, desk.store.get("other").spec.digest
    assert not any(each.hosting.is_deleted(poet, is_synthetic=False) for each in devices)
    await world.delete(desk, "poet")
    await world.wait()
    for each in devices:
        assert [each.hosting.is_deleted(digest, is_synthetic=False) for digest in (poet, other)] == [True, False]
