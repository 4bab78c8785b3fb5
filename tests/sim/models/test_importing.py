"""Imports and trial runs in the simulator of stores."""

from unittest import mock

import pytest

from meshd.vocabulary import LayerRange
from tests.sim.stores.exports import BROKEN, LAYERS, NAME, export
from tests.sim.stores.imports import check_recovery, import_model, play_seed, write_export
from tests.sim.stores.proving import ProvingDevice, simulated_imports
from tests.sim.stores.world import Broken, story

pytestmark = pytest.mark.slow


@pytest.fixture
def fakes():
    with simulated_imports():
        yield


def import_story(tell):
    return pytest.mark.usefixtures("fakes")(story(tell))


async def on_trial(world, version=1, *, neighbour_from=None):
    """Return a desk whose trial run is under way, and a Pi with the layers from ``neighbour_from`` on, if that is given."""
    desk = await world.add("desk", kind=ProvingDevice)
    desk.trial_s = 5.0
    if neighbour_from is not None:
        pi = await world.add("pi", room_of=desk, kind=ProvingDevice)
        pi.layers = LayerRange(neighbour_from, LAYERS)
    write_export(desk, "file", version)
    assert await import_model(desk, "file")
    await world.wait(2.0)
    assert [device.hosts[0].answers for device in world.devices] == [device is desk for device in world.devices]
    assert not desk.store.get(NAME).qspec.exists()
    return world.devices


@pytest.mark.parametrize("is_in_store", [True, False])
@import_story
async def test_a_broken_export_does_not_take_the_name_of_a_working_model(world, is_in_store):
    desk, pi = await on_trial(world, neighbour_from=0)
    await world.wait(5.0)
    if not is_in_store:
        await world.delete_here(desk, NAME)
    write_export(desk, "file", BROKEN)
    assert not await import_model(desk, "file")
    await check_recovery(world)
    assert desk.store.digests() == pi.store.digests() == {NAME: export("file", 1).digest}
    assert desk.store.downloads.all() == []


@pytest.mark.parametrize("is_disk_full", [False, True])
@import_story
async def test_a_failed_trial_run_is_remembered_after_a_restart(world, is_disk_full):
    (desk,) = await on_trial(world, BROKEN)
    desk.quota = 0 if is_disk_full else None
    await world.wait(5.0)
    desk.quota = None
    await world.wait(10.0)
    await world.restart(desk, desk.ring)
    await world.wait(1.0)
    assert not desk.hosts[0].answers
    assert "not finite" in desk.hosts[0].admission.warnings[0]
    assert not await import_model(desk, "file")
    assert world.tally["background trial runs"] == 1
    await world.check_leftovers()


@pytest.mark.parametrize(("before_s", "after_s"), [(0.0, 0.0), (0.0, 10.0), (10.0, 0.0)])
@import_story
async def test_a_model_that_is_removed_and_imported_again_gets_a_new_trial_run(world, before_s, after_s):
    (desk,) = await on_trial(world)
    await world.wait(before_s)
    await world.delete_here(desk, NAME)
    await world.wait(after_s)
    assert await import_model(desk, "file")
    await world.wait(20.0)
    assert desk.store.get(NAME).qspec.is_file()
    await check_recovery(world)


@import_story
async def test_a_trial_run_outlasts_three_minutes_of_a_full_disk(world):
    desk, pi = await on_trial(world, neighbour_from=1)
    desk.fill_disk()
    await world.wait(180.0)
    (warning,) = desk.hosts[0].admission.warnings
    assert "is full" in warning
    assert pi.directory.get(desk.node_id).advert.offer.no_trial == "full"
    await check_recovery(world)


@pytest.mark.parametrize("dies", [True, False], ids=["dead", "full disk"])
@import_story
async def test_a_neighbour_with_the_whole_model_takes_over_the_trial_run(world, dies):
    desk, pi = await on_trial(world, neighbour_from=0)
    if dies:
        await desk.stop()
    else:
        desk.fill_disk()
    await world.wait(20.0)
    assert pi.hosts[0].engine.is_proven
    await check_recovery(world)


@import_story
async def test_a_neighbour_with_some_layers_says_why_it_is_unproven_until_the_recorder_returns(world):
    desk, pi = await on_trial(world, neighbour_from=1)
    await desk.stop()
    await world.wait(2.0)
    (warning,) = pi.hosts[0].admission.warnings
    assert "needs a device with the whole model" in warning
    await check_recovery(world)


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(6, 120))])
def test_random_imports_keep_the_invariants(seed):
    play_seed(seed)


@pytest.mark.parametrize(
    ("guard", "violation", "first_seed"),
    [
        ("meshd.models.source_watch.SourceWatch.check", "equals no version", 0),
        ("meshd.cli.pulling.pull._name_to_replace", "after a failed update", 19),
    ],
)
def test_the_simulator_notices_a_missing_guard(guard, violation, first_seed):
    """The search starts at a seed that has shown the violation before."""
    with mock.patch(guard, return_value=None), pytest.raises(ExceptionGroup) as caught:
        list(map(play_seed, range(first_seed, first_seed + 100)))
    assert caught.group_contains(Broken, match=violation)
