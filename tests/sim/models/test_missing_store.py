"""A node whose store is away forgets nothing, and goes on when it is back. In the simulator of stores."""

import trio

from meshd.hosting.lifecycle import kept_models
from tests.models.storage.leftovers import unplugged
from tests.sim.models.rooms import serving
from tests.sim.stores.world import story


def served(device):
    return [host.name for host in device.hosting.hosts]


@story
async def test_a_fetch_and_a_deletion_wait_for_the_disk_also_over_a_restart(world):
    desk, pi = await serving(world, "poet")
    await world.pull(desk, "other", 5)
    world.truth[pi].held = {}
    with unplugged(pi.store.root):
        await world.run(desk, "other")
        await world.delete(desk, "poet")
        await trio.sleep(2)
        await world.restart(pi, pi.ring)
        await trio.sleep(8)
        assert "is missing" in pi.hosting.participation.why_unfetched("other").text
    await world.wait()
    assert pi.store.names() == served(pi) == ["other"]


@story
async def test_a_kept_model_waits_for_the_disk_unless_it_was_deleted(world):
    pi = await world.add("pi")
    await world.pull(pi, "poet")
    await world.wait(1.0)
    await pi.stop()
    kept_models.write(pi.home, {"poet": True, "deleted": True})
    with unplugged(pi.store.root):
        await pi.start()
        await trio.sleep(2)
        assert "is missing" in pi.hosting.hosts.named("poet").reason.text
    await world.wait()
    assert served(pi) == list(kept_models.read(pi.config)) == ["poet"]
