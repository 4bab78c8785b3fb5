"""Random sequences for the simulator of stores. A line for each seed that breaks a law, and one with the totals."""

from __future__ import annotations

import argparse
import contextlib
import gc
import io
import json
import sys
import time
from collections import Counter
from functools import partial
from random import Random

from meshd.vocabulary import LayerRange
from tests.sim.stores import imports
from tests.sim.stores.world import World, play

NAMES = ("poet", "poet", "poet:Q8_0", "other")
STEPS = 16
YEAR_S = 365 * 86400.0


async def sequence(seed: int, world: World) -> None:
    """A room of two, which may share a store, and two devices on their own. Then anything."""
    rng = Random(seed)
    first = await world.add("desk")
    await world.add("pi", room_of=first, store_of=first if rng.random() < 0.2 else None)
    for name in ("laptop", "nas"):
        await world.add(name)
    for device in world.devices:
        device.layers = rng.choice([LayerRange(0, 4), LayerRange(0, 2), LayerRange(2, 4)])
        device.skew_s = rng.choice([0.0, 0.0, -6 * YEAR_S, YEAR_S])
        await world.pull(device, name := rng.choice(NAMES), len(name))
        await world.run(device, name)
    for _ in range(STEPS):
        await (use_a_model if rng.random() < 0.6 else change_a_device)(world, rng)
        await world.wait(rng.choice([0.0, 0.2, 0.7, 1.1]))
    await world.heal()
    await world.check_rest()
    await world.check_deleting_all()
    await world.check_leftovers()


async def use_a_model(world: World, rng: Random) -> None:
    device = rng.choice(world.devices)
    name = rng.choice([*NAMES, *device.store.names() * 2])
    action = rng.choice(
        ["pull", "run", "run", "run", "delete", "delete", "delete", "stop", "rename", "delete here", "abandon"]
    )
    if action == "pull" or (action == "run" and name not in device.store.names()):
        await world.pull(device, name, rng.choice([len(name), len(name), len(name), 0]))
    if action == "delete here":
        await world.delete_here(device, name)
    elif action == "abandon":
        await world.abandon_pull(device, name)
    elif not device.up and action != "pull":
        await device.start()
    if action == "run":
        await world.run(device, name)
    elif action == "stop":
        await world.stop(device, name)
    elif action == "delete":
        await world.delete(device, name)
    elif action == "rename":
        await world.copy(device, name, rng.choice([other for other in NAMES if other != name]))
        await world.delete(device, name)


async def change_a_device(world: World, rng: Random) -> None:
    device = rng.choice(world.devices)
    strangers = [other for other in world.devices if other not in world.fellows(device)]
    has_own_store = sum(other.store.root == device.store.root for other in world.devices) == 1
    action = rng.choice(["join", "join", "join", "leave", "rotate", "restart", "power", "network", "clock", "disk"])
    if action == "join" and strangers and has_own_store:
        await world.join(device, rng.choice(strangers), how=rng.choice(["invite", "invite", "file", "commands"]))
    elif action == "leave" and has_own_store:
        await world.leave(device)
    elif action == "rotate":
        await world.rotate(device)
    elif action not in ("join", "leave"):
        world.note(device.name, f"*** {action}")
        world.tally[action] += 1
    if action == "restart":
        await world.restart(device, device.ring)
    elif action == "power":
        await (device.stop() if device.up else device.start())
    elif action == "network":
        device.cut_off = not device.cut_off
        world.connect()
    elif action == "clock":
        device.skew_s = rng.uniform(-6, 1) * YEAR_S
    elif action == "disk":
        device.quota = device.used_bytes() if device.quota is None else None


MODES = {"rooms": lambda seed: play(seed, partial(sequence, seed)), "imports": imports.play_seed}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.stores", description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("--count", type=int, default=1, help="so many seeds from this one on, without their traces")
    parser.add_argument("--mode", choices=MODES, help="only this kind of sequence; by default each seed plays both")
    options = parser.parse_args()
    gc.freeze()  # each seed begins with a collection
    totals: Counter[str] = Counter()
    for seed in range(options.seed, options.seed + options.count):
        with contextlib.redirect_stdout(io.StringIO() if options.count > 1 else sys.stdout):
            try:
                for mode in [options.mode] if options.mode else MODES:
                    totals += MODES[mode](seed).tally
            except ExceptionGroup as group:
                if options.count == 1:
                    raise
                totals["broken"] += 1
                print(f"seed {seed}: {group.exceptions[0]!r}", file=sys.stderr, flush=True)
    print(json.dumps({"seeds": options.count, "broken": 0, **totals, "cpu_s": round(time.process_time())}))
    return totals["broken"] > 0


if __name__ == "__main__":
    sys.exit(main())
