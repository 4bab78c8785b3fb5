"""Finds the devices across which `meshd plan` shards a model, with their memory and speed."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import trio
import typer

from meshd import config
from meshd.cli.shared import background
from meshd.cli.shared.common import state_dir
from meshd.cli.shared.reach import foreign_urls, reach
from meshd.cli.shared.seen_room import SeenRoom
from meshd.errors import LocalError
from meshd.hosting.replica import placement
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.models.storage.store import LocalModel
from meshd.planning.room import Room, RoomDevice
from meshd.status.documents import PeerEntry
from meshd.vocabulary import MB, Capability, ModelSpec


class ThisDevice:
    """This device's settings, memory and speed, measured lazily in the same way as a node would for `model`."""

    def __init__(self, state: Path | None, model: LocalModel) -> None:
        self._state = state
        self._model = model

    @cached_property
    def settings(self) -> config.Config:
        return config.as_given(["--state-dir", str(state_dir(self._state))])

    @cached_property
    def capability(self) -> Capability:
        # Without a handler, the logging module would print the warning a second time.
        logging.getLogger("meshd").addHandler(logging.NullHandler())
        found = trio.run(placement.place, self.settings, self._model, placement.cpu_placement(self.settings))
        if found.warning:
            typer.echo(found.warning, err=True)
        return found.capability

    @cached_property
    def ram_mb_per_s(self) -> int:
        """The rate at which this CPU reads weights, or 0 if the engine cannot be timed without loading the model."""
        return trio.run(placement.cpu_read_speed, self.settings, self._model)


def seen_room(url: Sequence[str] | None, state: Path | None) -> SeenRoom:
    """Fetch the node's view of its room. If no node runs, the room consists of this device alone."""
    foreign = foreign_urls(url, state)
    client = reach(foreign, state_dir(state))
    if client is None:
        typer.echo(
            "no node runs on this device, so the plan is for this device "
            "alone; to plan for others, add --nodes 8GB,16GB",
            err=True,
        )
    with client or nullcontext():
        settings = config.as_given(["--state-dir", str(state_dir(state))])
        return SeenRoom.ask(client, settings, background.store(state_dir(state)).root, is_here=not foreign)


def rooms_for(models: Sequence[LocalModel], seen: SeenRoom, here: ThisDevice) -> list[Room]:
    """Return the planner's description of the room for each model, and print which nodes are excluded.

    All the descriptions list the same devices: those that can take part in serving the first model.
    """
    left_out = seen.left_out(models[0].spec.digest, kv_type_of(models[0].spec))
    for name, reason in left_out.items():
        typer.echo(f"{name} is not used: {reason}", err=True)
    me = seen.peers.me
    knows_better = seen.lacks_own_memories and (me is None or not me.capacity_mb or here.capability.gpus)
    rooms = [seen.room(local, here.capability if knows_better else None) for local in models]
    devices = rooms[0].devices
    if all(seen.name(device.node_id) in left_out for device in devices):
        raise LocalError(
            "no device of the room can be used; to plan for other devices, give their memory, as in --nodes 8GB,16GB"
        )
    others = seen.peers.peers if seen.is_here else seen.peers.everybody
    silent = [peer.name for peer in others if rooms[0].device(peer.node_id) and peer.status.disk_free_mb is None]
    if silent and any(local.folder for local in models):
        typer.echo(f"free disk space is not reported, so it is assumed to be enough: {', '.join(silent)}", err=True)
    return [replace(room, devices=tuple(room.device(each.node_id) or each for each in devices)) for room in rooms]


def as_served(device: RoomDevice, peer: PeerEntry | None, spec: ModelSpec) -> RoomDevice:
    """Return the device with the memory bandwidth that follows from its node's time per layer for this model.

    The generic benchmark uses other kernels and another quantisation, and can be off by a factor of two. It is kept for
    a device with GPUs, whose time per layer mixes several memories.
    """
    has_timed_gpus = device.gpus and device.ram_mb_per_s
    if has_timed_gpus or peer is None or peer.digest != spec.digest or not peer.layer_ms > 0:
        return device
    layer_mb = (read_bytes(spec, spec.whole) - spec.head_bytes) / spec.num_layers / MB
    return replace(device, ram_mb_per_s=max(1, round(layer_mb / peer.layer_ms * 1000)))
