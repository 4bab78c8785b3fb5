"""Simulated rooms that serve a model, and the rows of their lists."""

import trio

from tests.sim.whole.asking import call


async def serving(world, *names):
    """A desk and a Pi that have run these models."""
    desk = await world.add("desk")
    pi = await world.add("pi", room_of=desk)
    for name in names:
        await world.pull(desk, name, len(name))
        await world.run(desk, name)
    await world.wait(1.5)
    assert pi.store.names() == sorted(names)
    return desk, pi


async def rows(device):
    return {row["name"]: row for row in (await call(device, "/mesh/models"))["models"]}


async def room_of(script, *capacities):
    devices = [script.add(capacity, models=()) for capacity in capacities]
    await trio.sleep(4.0)
    return devices
