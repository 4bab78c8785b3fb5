"""States of a room, reached by whole daemons on the simulator's clock, and what one node then reports.

Each state lasts, or is waited for. So the documents depend on what the daemons decide, and not on when they do. A layer takes
10 MB, and a device gives four fifths of its memory to layers.
"""

import re
from unittest import mock
from urllib.parse import quote

import trio

from meshd.cli.shared.common import lines
from meshd.errors import MeshdError, ModelRefused
from meshd.vocabulary import MB
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import ModelsScript, flag
from tests.sim.whole.script import Plan, run

SETTLE_S = 15.0
ROOMS = {}

# What depends on the moment, the machine or the version, and what stands in its place.
STEADY = {
    "t": 0.0,
    "uptime_s": 60.0,
    "last_heard_s": 0.5,
    "rtt_ms": 1.0,
    "layer_ms": 1.0,
    "tokens_per_s": 0.0,
    "threads": 1,
    "generation": 1,
    "incarnation": 1,
    "version": "1.0",
    "wire": 1,
    "arith": "arith",
    "via": "gossip",
    "counters": {"recoveries": 0},
    "routing": {"models": {}},
}


def room(reach):
    """Register a coroutine that builds a room and returns the device to ask."""
    ROOMS[reach.__name__] = reach
    return reach


async def devices(script, *capacities):
    added = [add(script, capacity) for capacity in capacities]
    await trio.sleep(4.0)
    return added


def add(script, capacity_mb, *flags):
    device = script.add(capacity_mb, "--no-yield", *flags, models=())
    device.disk.slowest_s = 0.0
    return device


def pinned(script, layers):
    return add(script, 100, "--model", flag(12), "--layers", layers)


async def load(device, layers=12):
    await administer(device, "load", model=flag(layers), room=True)
    await trio.sleep(SETTLE_S)


async def until_state(device, state):
    with trio.fail_after(SETTLE_S):
        while not device.daemon or (await call(device, "/status"))["state"] != state:
            await trio.sleep(0.05)


async def half_read(progress):
    progress("loading", 0.5)
    await trio.sleep_forever()


async def fetch(name, config, log, *_args, **_options):
    """A source that never gets further than 40 %, and lacks one model."""
    if name == "org/unknown":
        raise ModelRefused("no source has it")
    lines(log)("download", 400 * MB, 1000 * MB)
    await trio.sleep_forever()


@room
async def no_model(script):
    n1, _ = await devices(script, 100, 100)
    await trio.sleep(SETTLE_S)
    return n1


@room
async def one_device(script):
    (n1,) = await devices(script, 300)
    await load(n1)
    return n1


@room
async def two_replicas(script):
    n1, _ = await devices(script, 300, 300)
    await load(n1)
    return n1


@room
async def too_small_for_a_layer(script):
    pinned(script, "0..6")
    pinned(script, "6..12")
    n3 = add(script, 5, "--model", flag(12))
    await trio.sleep(SETTLE_S)
    return n3


@room
async def before_the_election(script):
    n1 = add(script, 90, "--model", flag(12))
    await until_state(n1, "observer")
    await trio.sleep(0.2)
    return n1


@room
async def loading(script):
    n1 = pinned(script, "0..4")
    pinned(script, "4..8")
    n1.disk.read = half_read
    await trio.sleep(SETTLE_S)
    return n1


@room
async def loading_a_listed_model(script):
    (n1,) = await devices(script, 300)
    n1.disk.read = half_read
    await load(n1)
    return n1


@room
async def drained(script):
    n1 = pinned(script, "0..6")
    pinned(script, "6..12")
    await trio.sleep(SETTLE_S)
    await administer(n1, "drain")
    await trio.sleep(3.0)
    return n1


@room
async def a_holder_has_died(script):
    n1, n2 = await devices(script, 78, 78)
    await load(n1)
    await n2.kill(power=True)
    await trio.sleep(40.0)
    return n1


@room
async def too_large_for_the_room(script):
    add(script, 300, "--no-room-models")
    n2, _ = await devices(script, 60, 60)
    await administer(n2, "load", model=flag(30), room=True)
    await trio.sleep(40.0)
    return n2


@room
async def stopped(script):
    (n1,) = await devices(script, 300)
    await load(n1)
    await administer(n1, "unload", model="hash:12")
    await trio.sleep(SETTLE_S)
    return n1


@room
async def one_of_two_models_is_idle(script):
    (n1,) = await devices(script, 160)
    await load(n1, 12)
    await load(n1, 11)
    await script.answered(n1, 11)
    await trio.sleep(SETTLE_S)
    return n1


@room
async def a_disk_fails(script):
    n1 = pinned(script, "0..6")
    n1.disk.failing = 1.0
    await trio.sleep(20.0)  # between two retries
    await until_state(n1, "failed")
    return n1


@room
async def looking_among_neighbours(script):
    n1 = add(script, 100, "--model", "org/m", "--offline")
    await trio.sleep(SETTLE_S)
    return n1


@room
async def fetching(script):
    n1 = add(script, 100, "--model", "org/m")
    await trio.sleep(SETTLE_S)
    return n1


@room
async def fetching_for_the_list(script):
    (n1,) = await devices(script, 100)
    for name in ("org/unknown", "org/m"):
        await administer(n1, "load", model=name, room=True)
        await trio.sleep(SETTLE_S)
    return n1


def steady(value, names):
    """A document without what changes from run to run. ``names``: the devices' names by their ids."""
    if isinstance(value, dict):
        return {key: _field(key, item, names) for key, item in value.items()}
    if isinstance(value, list):
        return [steady(item, names) for item in value]
    if isinstance(value, str):
        return re.sub(r"gone for \d+ s", "gone for 40 s", names.get(value, value))
    return value


def _field(key, value, names):
    if key in STEADY and value is not None:
        return STEADY[key]
    return steady(value, names)


async def documents_of(device):
    """The answers by path. That of an error is its ``error`` object, with the HTTP status."""
    found = {}

    async def get(path):
        try:
            found[path] = await call(device, path)
        except MeshdError as error:
            found[path] = {"error": {"message": error.message, "code": error.code, "status": error.status}}

    for path in ("/status", "/mesh/peers", "/mesh/hive", "/mesh/models", "/mesh/room", "/readyz"):
        await get(path)
    names = {model["model"] for model in found["/status"]["models"]}
    names |= {row["name"] for row in found["/mesh/models"]["models"]}
    for name in sorted(names):
        await get(f"/mesh/hive?model={quote(name, safe='')}")
    return found


def reported(name):
    """Bring a room into that state, and return its documents."""
    found = {}

    class Story(ModelsScript):
        async def _play(self):
            device = await ROOMS[name](self)
            names = {each.node_id: f"id of {each.name}" for each in self.room.devices.values()}
            found.update(steady(await documents_of(device), names))

    with (
        mock.patch("meshd.hosting.model.fetch", fetch),
        mock.patch("meshd.node.disk_watch.DiskWatch._find_faults", return_value=[]),
    ):
        broken = run(1, Plan("models", spares=False), Story).broken
    assert not broken, broken
    return found
