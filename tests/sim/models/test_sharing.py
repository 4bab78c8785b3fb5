"""A node shares its store, in a room of whole daemons on the simulator's clock."""

from unittest import mock

import pytest
import trio

from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.sharing.server import ShareServer
from tests.models.checkpoints import write_model
from tests.sim.whole.asking import administer
from tests.sim.whole.models import SIZES, story

A = SIZES[0]


def install(device, name):
    """Put a tiny model into a device's store, and return its digest."""
    store = device.daemon.store
    with store.new_folder() as folder:
        write_model(folder)
        write_manifest(folder, make_manifest(folder, name, "test"))
        return store.install(folder, name).spec.digest


@pytest.mark.slow
@story
async def test_a_neighbours_fetch_outlasts_the_end_of_another_model(script):
    holder = script.add(160, models=(A,))
    neighbour = script.add(160, "--no-room-models", models=(A,))
    await script.until(lambda: script.room.replicas(A) == 2)
    digest = install(holder, "poet")
    give = ShareServer._give

    async def give_after_the_unload(*arguments):
        if list(holder.daemon.hosts):
            nursery.start_soon(lambda: administer(holder, "unload", model="hash:12"))
            await script.until(lambda: not list(holder.daemon.hosts))
        await give(*arguments)

    with mock.patch.object(ShareServer, "_give", give_after_the_unload):
        async with trio.open_nursery() as nursery:
            fetched = await neighbour.daemon.hosting.fetcher.fetch_metadata(digest)
    assert fetched.spec.digest == digest
    assert not list(holder.daemon.hosts)
