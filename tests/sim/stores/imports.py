"""Imports and trial runs under faults. To the invariants of `world.py` this adds:

* A stored model equals one version of its source.
* A name that worked still works after a failed update.
* Every state recovers without a restart once its cause is gone. A node that cannot prove its model says why.
"""

from __future__ import annotations

import contextlib
from functools import partial
from random import Random
from unittest import mock

from meshd.cli.pulling.pull import fetch
from meshd.election.admission import expectations, self_check, trial_run
from meshd.errors import MeshdError
from meshd.vocabulary import LayerRange
from tests.sim.stores.exports import FORMATS, LAYERS, NAME, VERSIONS, by_digest, export, works
from tests.sim.stores.proving import ProvingDevice, ProvingHost, simulated_imports
from tests.sim.stores.world import Broken, World, play

ACTIONS = 7
RECOVERY_S = 60
_IMPORT_STEPS = 45  # a little more than the longest import has
_SPEED_UP = 10


class Interrupted(BaseException):
    """The user has pressed Ctrl-C."""


def write_export(device: ProvingDevice, form: str, version: int, *, in_place: bool = False) -> None:
    device.world.count(device, "export", form, version, "in place" if in_place else "by rename")
    export(form, version).write(device.home / "exports" / form, in_place=in_place)


async def import_model(device: ProvingDevice, form: str, *, run: bool = True, fault=None, steps: int = 0) -> bool:
    """Do what `meshd run PATH` or `meshd pull PATH` does with the last export, and return whether it has succeeded.

    ``fault`` is called after so many ``steps`` of the import.
    """
    world = device.world
    world.count(device, "import", form, "to run" if run else "")
    path = device.home / "exports" / form / export(form, VERSIONS[0]).entry
    before = _meanings(device)
    model = None

    def command():
        device.schedule(fault, steps)
        try:
            return fetch(str(path), device.store, reuse=run, state=device.home, for_answer=run)
        finally:
            device.schedule(None)

    try:
        model = await world.install(device, NAME, command)
    except (MeshdError, Interrupted) as error:
        world.count(device, f"import ended by {type(error).__name__}", error)
    if not set(device.store.digests().values()) <= by_digest().keys():
        raise Broken(f"{device.name} has stored a model that equals no version of its source")
    has_succeeded = model is not None and (not run or await world.run(device, NAME, model.spec.digest))
    for place, digest in _meanings(device).items():
        if works(before[place]) and not works(digest) and _is_ours(model, digest):
            raise Broken(f"{NAME} worked in {place} of {device.name}, and does not after a failed update")
    return has_succeeded


def _is_ours(model, digest: str | None) -> bool:
    """Return whether a change of name was made by this import. While a model is listed, news from peers arrives too."""
    return model is None or model.spec.digest == digest


def _meanings(device: ProvingDevice) -> dict[str, str | None]:
    record = device.service.table.files(NAME)
    return {"the store": device.store.digests().get(NAME), "the room": record and record.model.digest}


async def check_recovery(world: World) -> None:
    """End all faults, restart no node, and wait until every model is proven, refused, or says why it is neither."""
    for device in world.devices:
        device.schedule(None)
        device.lacks_memory = False
    await world.heal(1.0)
    for _ in range(RECOVERY_S):
        faults = [fault for each in world.devices for host in each.hosts if (fault := _fault(each, host))]
        faults += [f"{each.name} does not serve the room's model" for each in world.devices if _lacks_host(each)]
        if not faults:
            return
        await world.wait(1.0)
    raise Broken(f"no recovery: {faults}")


def _lacks_host(device: ProvingDevice) -> bool:
    listed = _meanings(device)["the room"]
    is_stored = any(listed in each.store.digests().values() for each in device.world.devices)
    return is_stored and [host.digest for host in device.hosts] != [listed]


def _fault(device: ProvingDevice, host: ProvingHost) -> str:
    """Return what a host has yet to recover from, or ""."""
    warnings = " ".join(host.admission.warnings)
    stored = {each: model for each in device.world.devices if (model := each.store.by_digest(host.digest))}
    whole = [each for each, model in stored.items() if model.open().held() == (model.spec.whole,)]
    is_proven = host.answers and host.engine.is_proven
    if works(host.digest) and whole and device in stored:
        has_recovered = is_proven and stored[device].qspec.is_file() and not warnings
        return "" if has_recovered else f"{device.name} has not proven a valid model: {warnings}"
    if device in whole:
        is_refused = "has failed its trial run" in warnings and not host.answers
        return "" if is_refused else f"{device.name} has not refused a broken model: {warnings}"
    return f"{device.name} is unproven, and does not say why" if host.answers and not (is_proven or warnings) else ""


async def sequence(seed: int, world: World) -> None:
    """Play random imports and faults in a room of two, then check that it recovers and takes a valid export."""
    rng = Random(seed)
    desk = await world.add("desk", kind=ProvingDevice)
    pi = await world.add("pi", room_of=desk, kind=ProvingDevice)
    pi.layers = LayerRange(rng.choice([0, 1]), LAYERS)
    form = rng.choice(["file", *FORMATS])
    for device in world.devices:
        write_export(device, form, rng.choice(VERSIONS))
    for action in range(ACTIONS):
        device = rng.choice([desk, desk, pi])
        if not device.up:
            await device.start()
        if action == 0 or rng.random() < 0.5:
            await _import_with_fault(device, form, rng)
        else:
            await _disturb(device, rng)
        await world.wait(rng.choice([0.0, 0.3, 1.1, 2.5]))
    await check_recovery(world)
    write_export(desk, form, VERSIONS[0])
    if not await import_model(desk, form):
        raise Broken("a valid export is refused after all faults have ended")
    await check_recovery(world)
    await world.check_leftovers()


async def _import_with_fault(device: ProvingDevice, form: str, rng: Random) -> None:
    def export_again() -> None:
        write_export(device, form, rng.choice(VERSIONS), in_place=rng.random() < 0.5)

    def interrupt() -> None:
        raise Interrupted

    if rng.random() < 0.6:
        export_again()
    fault = rng.choice([None, None, None, export_again, export_again, device.fill_disk, interrupt])
    await import_model(device, form, run=rng.random() < 0.8, fault=fault, steps=rng.randrange(_IMPORT_STEPS))


async def _disturb(device: ProvingDevice, rng: Random) -> None:
    world = device.world
    action = rng.choice(["delete here", "delete here", "delete", "disk", "disk", "memory", "power off", "restart"])
    if action == "delete here":
        await world.delete_here(device, NAME)
        return
    if action == "delete":
        await world.delete(device, NAME)
        return
    world.count(device, action)
    if action == "disk" and device.quota is None:
        device.schedule(device.fill_disk, rng.randrange(rng.choice([3, _IMPORT_STEPS])))
    elif action == "disk":
        device.quota = None
    elif action == "memory":
        device.lacks_memory = not device.lacks_memory
    elif action == "power off":
        await device.stop()
    else:
        await world.restart(device, device.ring)


def play_seed(seed: int) -> World:
    """Run one random sequence. Retries come sooner than in a real node, because each virtual second costs CPU time."""
    pauses = [(expectations, "FETCH_RETRY_S"), (expectations, "RECHECK_S"), (self_check, "RETRY_S")]
    with simulated_imports(), contextlib.ExitStack() as stack:
        for module, name in (*pauses, (trial_run, "DISK_FULL_PAUSE_S")):
            stack.enter_context(mock.patch.object(module, name, getattr(module, name) / _SPEED_UP))
        stack.enter_context(mock.patch.object(trial_run, "PAUSES_S", [each / _SPEED_UP for each in trial_run.PAUSES_S]))
        return play(seed, partial(sequence, seed))
