"""The last copy of a layer stays, and is used: whole daemons with real stores, on the simulator's clock."""

from unittest import mock

import pytest
import trio

from meshd.hosting.replica.last_range import RANGE_FILE
from meshd.hosting.spares.pooled_models import POOLED_FILE
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import flip
from tests.sim.whole import models
from tests.sim.whole.asking import Wish, administer, call
from tests.sim.whole.disks import AMPLE_MB, FILES, FORMER_S, HALF_MB, LAYERS, NAME, THIRD_MB, files_on, story
from tests.sim.whole.room import ask

pytestmark = pytest.mark.slow

LARGE = "hash:4,layer_mb=120,step_ms=100"


async def halves(script, *flags, **disk):
    importer = script.device(HALF_MB)
    other = script.device(HALF_MB, *flags, **disk)
    await script.run_model(importer)
    return importer, other


async def spared_halves(script):
    importer, other = await halves(script)
    await script.until(lambda: importer.spares and other.spares)
    return importer, other


async def survivor_of(script):
    importer, other = await spared_halves(script)
    await script.bury(importer)
    await trio.sleep(10)
    return other


async def answers_without_a_deadline(script, device):
    body = {"model": NAME, "prompt": "Hi", "max_tokens": 2}
    assert (await call(device, "/v1/completions", body))["choices"]


@story
async def test_a_restart_on_a_full_disk_keeps_the_last_copy_and_answers_from_it(script):
    survivor = await survivor_of(script)
    script.disk_mb[survivor.name] = 5
    (survivor.home / POOLED_FILE).unlink()  # as after an upgrade
    await script.restart(survivor)
    await answers_without_a_deadline(script, survivor)
    await trio.sleep(3 * FORMER_S)
    await script.answers(survivor)
    assert files_on(survivor) == FILES


@story
async def test_a_model_that_is_stopped_and_run_again_answers_from_the_disk(script):
    survivor = await survivor_of(script)
    await administer(survivor, "unload", model=NAME, room=True)
    await trio.sleep(2 * FORMER_S)
    await administer(survivor, "load", model=NAME, room=True)
    with trio.fail_after(30):
        while (state := (await call(survivor, "/mesh/models"))["models"][0]["state"]) != "ready":
            assert state != "failed"
            await trio.sleep(0.05)
    await script.answers(survivor)


@story
async def test_the_importer_answers_alone_after_a_power_cut_beside_another_model(script):
    importer, other = await spared_halves(script)
    await administer(importer, "load", model="hash:2,layer_mb=1", room=True)
    await script.answered(importer, 2)
    await script.bury(other)
    await script.restart(importer)
    await script.answers(importer)
    await script.answered(importer, 2)
    await script.answers(importer)


@story
async def test_full_disks_with_last_copies_answer_whatever_the_plan_gives_them(script):
    importer = script.device(0)
    devices = [script.device(HALF_MB, disk_mb=4.5) for _ in range(2)]
    await script.run_model(importer)
    await trio.sleep(2)
    await script.bury(importer)
    for device in devices:
        await device.kill(power=True)
    ranges = [(device.home / RANGE_FILE).read_bytes() for device in devices]
    for device, the_others in zip(devices, reversed(ranges), strict=True):
        (device.home / RANGE_FILE).write_bytes(the_others)
        script._start(device)
    await script.until(lambda: all(device.layers for device in devices), 40)
    await script.answers(devices[0])


@story
async def test_an_answer_outlasts_two_deaths_if_the_survivor_stores_the_model(script):
    importer, *others = (script.device(THIRD_MB) for _ in range(3))
    importer.disk.bytes_per_s = 100e6  # so the others are each other's spares
    await script.run_model(importer)
    await trio.sleep(15)
    assert not importer.spares
    wish = Wish(1, "The lighthouse keeper", 100, LAYERS, deadline_s=60.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, script.room, wish, importer)
        for due, device in zip((5, 30), others, strict=True):
            await script.until(lambda due=due: len(wish.got) >= due)
            await script.bury(device)
    assert wish.got == wish.want


@models.story
async def test_requests_wait_for_a_spare_that_takes_minutes_to_start(script):
    survivor, other = (script.add(360, "--model", LARGE, "--spare-disk-mb", "1", models=()) for _ in range(2))
    await script.until(lambda: script.room.replicas(4))
    await trio.sleep(5)
    texts = []

    async def read_slowly(_progress):
        await trio.sleep(170)

    async def complete():
        body = {"prompt": "Hi", "max_tokens": 20, "temperature": 0}
        texts.append((await call(survivor, "/v1/completions", body))["choices"][0]["text"])

    await complete()
    with mock.patch.object(survivor.disk, "read", read_slowly):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(complete)
            await trio.sleep(0.5)
            await other.kill()
            await trio.sleep(10)
            assert len(texts) == 1
            await complete()
    assert texts == [texts[0]] * 3


@story
async def test_a_pull_is_refused_the_place_of_the_last_copy_with_and_without_a_node(script):
    survivor = await survivor_of(script)
    size_mb = script.free_mb(survivor) + 1.5
    refusals = [await script.pull(survivor, size_mb)]
    await administer(survivor, "unload", model=NAME, room=True)
    await trio.sleep(2)
    refusals.append(await script.pull(survivor, size_mb))
    await survivor.kill()
    refusals.append(await script.pull(survivor, size_mb))
    assert all("last copy" in refusal and f"`meshd rm {NAME}`" in refusal for refusal in refusals)
    assert files_on(survivor) == FILES


@story
async def test_a_pull_takes_the_place_of_what_a_neighbour_promises(script):
    _, other = await spared_halves(script)
    assert await script.pull(other, script.free_mb(other) + 1.5) == ""
    assert sum(name.startswith("layer") for name in FILES - files_on(other)) == 2
    assert any("for a download: n1 has promised to keep them" in line for line in script.room.trace)
    assert not list(other.home.glob("models/*/*.notice"))


@story
async def test_a_spare_does_not_come_back_into_the_place_of_a_running_pull(script):
    _, other = await spared_halves(script)
    with ModelStore.under(other.home).pull_lock("large").held(0):
        assert await script.pull(other, script.free_mb(other) + 1.5) == ""
        script.disk_mb[other.name] = AMPLE_MB  # it has written nothing yet
        await trio.sleep(10)
        assert files_on(other) != FILES
    await script.until(lambda: other.spares)


@story
async def test_a_frozen_neighbour_and_a_damaged_copy_prove_nothing(script):
    importer, other = await spared_halves(script)
    await administer(importer, "unload", model=NAME, room=True)
    await trio.sleep(2)
    importer.freeze()
    assert "last copy" in await script.pull(other, script.free_mb(other) + 0.5)
    importer.thaw()
    await trio.sleep(10)
    for path in importer.home.glob("models/m-*/layer-*.safetensors"):
        flip(path, -1)
    assert "last copy" in await script.pull(other, script.free_mb(other) + 0.5)


def mark_all(device):
    for name in FILES:
        (ModelStore.under(device.home).folder_of(NAME) / f"{name}.spare").touch()


@story
async def test_two_nodes_cannot_both_rely_on_the_other(script):
    devices = await spared_halves(script)
    await administer(devices[0], "unload", model=NAME, room=True)
    await trio.sleep(2)
    async with trio.open_nursery() as nursery:
        for device in devices:
            mark_all(device)
            nursery.start_soon(script.pull, device, script.free_mb(device) + 5.5)
    assert set().union(*map(files_on, devices)) == FILES


@story
async def test_a_neighbour_with_the_same_store_is_no_second_copy(script):
    first = script.device(HALF_MB)
    script.device(HALF_MB, "--models-dir", str(first.home / "models"))
    await trio.sleep(4)
    mark_all(first)
    assert "last copy" in await script.pull(first, script.free_mb(first) + 0.5)


@story
async def test_the_files_of_a_former_spare_go_once_they_are_promised(script):
    _, other = await spared_halves(script)
    script.device(3 * HALF_MB)
    await script.until(lambda: files_on(other) != FILES, 120)
    await script.answers(other)


@story
async def test_the_hive_tells_a_coming_spare_from_none_and_says_why(script):
    importer, other = await halves(script, disk_mb=5)
    await trio.sleep(0.5)
    assert (await call(importer, "/mesh/hive"))["spare_pending"][0] == {
        "name": "n2",
        "reason": "answers from a disk, after a pause",
    }
    await script.until(lambda: importer.spares)
    hive = await call(importer, "/mesh/hive")
    assert "spare_pending" not in hive
    assert [(each["name"], each["reason"][:20]) for each in hive["no_spare"]] == [("n2", "its disk is too full")]
    assert "n2 keeps no backup layers on disk: its disk is too full" in str(
        (await call(importer, "/mesh/room"))["findings"]
    )
    assert str(other.home / "models") in str((await call(other, "/status"))["warnings"])
    script.disk_mb[other.name] = 12
    await script.until(lambda: other.spares)
    assert "no_spare" not in await call(other, "/mesh/hive")


@story
async def test_an_ample_disk_is_not_blamed_while_a_node_drains(script):
    devices = await halves(script)
    for device in devices:
        await administer(device, "drain")
        for _ in range(20):
            await trio.sleep(0.5)
            assert "MB for spares" not in str([(await call(each, "/status"))["warnings"] for each in devices])
        await administer(device, "resume")
