"""Simulated rooms that serve a model, and what is asked of them."""

import pytest
import trio

from meshd.errors import MeshdError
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


async def sees(device, *stages):
    """Wait until ``device`` sees exactly these (start, end, replicas), all of them admitted."""
    with trio.fail_after(30.0):
        while True:
            await trio.sleep(0.25)
            hive = await call(device, "/mesh/hive")
            if hive and tuple(map(tuple, hive["stages"])) == stages and not hive["not_admitted"]:
                return


async def refusal(device, path, body):
    """The error with which a request ends."""
    with pytest.raises(MeshdError) as failure:
        await call(device, path, body)
    return failure.value


def names_on_route(answer):
    return [hop["name"] for hop in answer["route"]]
