"""Decides whether a model fits a room. All commands and API routes share this check."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto
from functools import lru_cache
from itertools import accumulate
from typing import Final

from meshd.models.sizes.experts import read_bytes
from meshd.planning import forecast
from meshd.planning.capacity import MAX_CAPACITY_MB
from meshd.planning.footprint import Estimate, Footprint, Sizes
from meshd.planning.forecast import RoomPlan
from meshd.planning.room import Room
from meshd.planning.spare_plan import SpareNode, plan_spares
from meshd.status.coverage import absent
from meshd.vocabulary import MB, SpareDisk

# A model larger than this multiple of the room's memory is not suggested for download.
_MAX_SIZE_TO_MEMORY_RATIO: Final = 2


class Shortage(StrEnum):
    """The reason why a model does not fit."""

    MEMORY = auto()
    DISK = auto()  # There is enough memory, but not enough disk space.
    UNCUT = auto()  # No device can hold the largest indivisible group of layers.


_SHORTAGE_LABELS: Final = {
    Shortage.MEMORY: "short",
    Shortage.DISK: "short of disk space",
    Shortage.UNCUT: "short on one device (cannot be cut)",
}


@dataclass(frozen=True, slots=True)
class Fits:
    """The result for a model that fits the room's memory. ``devices`` is the number of devices on a request's route.

    ``plan`` gives the layers and the context length. It is None for an `Estimate`.
    """

    devices: int
    plan: RoomPlan | None = None


@dataclass(frozen=True, slots=True)
class TooLarge:
    """The result for a model that does not fit: the room lacks at least ``short_mb`` MB for its weights.

    ``more_devices`` is the number of additional devices needed, each as large as the room's largest. If the cause is
    `Shortage.UNCUT`, a single larger device is needed instead.
    """

    cause: Shortage
    short_mb: int
    more_devices: int

    def words(self, size: str = "") -> str:
        """Describe the shortage, such as ``200 MB short of disk space``. If given, ``size`` replaces the amount in MB."""
        return f"{size or f'{self.short_mb} MB'} {_SHORTAGE_LABELS[self.cause]}"


@dataclass(frozen=True, slots=True)
class FitsFromDisk(TooLarge):
    """The result for a model that exceeds the room's memory, but can run slowly with some weights on disk.

    ``disk_bytes`` is the size of those weights, and ``read_bytes`` is how much of them is read for each token.
    """

    disk_bytes: int
    read_bytes: int


def judge(room: Room, model: Footprint | Estimate) -> Fits | TooLarge:
    """Return whether a model fits the room once all other models are evicted. `FitsFromDisk` is a kind of `TooLarge`."""
    if isinstance(model, Estimate):
        return _by_size(room, model)
    return _by_plan(room.with_binding_disk_limits(model), model)


# The result is cached, because this runs on every poll of the model list and for every word typed into a search.
@lru_cache(maxsize=64)
def _by_plan(room: Room, model: Footprint) -> Fits | TooLarge:
    plan = forecast.plan(room, model)
    if plan.covered:
        return Fits(_fewest_stages(plan, model.spec.num_layers), plan)
    missing_bytes = sum(map(model.spec.weight_bytes, plan.missing))
    short = _too_large(room, model, missing_bytes)
    if not _spares_fill_gaps(room, model, plan):
        return short
    return _from_disk(short, missing_bytes, sum(read_bytes(model.spec, gap) for gap in plan.missing))


def _by_size(room: Room, model: Estimate) -> Fits | TooLarge:
    """Judge whether a model fits from its total size alone, filling the largest devices first."""
    budgets = sorted(room.budgets, reverse=True)[: 1 if model.only_whole else None]
    for devices, held_bytes in enumerate(accumulate(budgets), 1):
        if held_bytes >= model.weight_bytes:
            return Fits(devices)
    missing_bytes = model.weight_bytes - sum(budgets)
    short = _too_large(room, model, missing_bytes)
    if model.only_whole or model.weight_bytes > _MAX_SIZE_TO_MEMORY_RATIO * sum(budgets):
        return short
    disks_mb = sum(MAX_CAPACITY_MB if device.disk_mb is None else device.disk_mb for device in room.devices)
    return _from_disk(short, missing_bytes, missing_bytes) if disks_mb * MB >= model.weight_bytes else short


def _too_large(room: Room, model: Footprint | Estimate, missing_bytes: int) -> TooLarge:
    """Return the verdict for a model that does not fit, with the cause and the size of the shortage.

    If the total capacity suffices but whole layers do not fit, the shortage is ``missing_bytes``.
    """
    in_memory = room.with_ample_disks()
    largest_bytes = max(in_memory.budgets, default=0)
    if model.uncut_bytes > largest_bytes:
        return TooLarge(Shortage.UNCUT, -((largest_bytes - model.uncut_bytes) // MB), 1)
    lacks_disk = in_memory != room and isinstance(judge(in_memory, model), Fits)
    beyond_sum_bytes = model.weight_bytes - sum((room if lacks_disk else in_memory).budgets)
    short_bytes = beyond_sum_bytes if beyond_sum_bytes > 0 else missing_bytes
    more_devices = -(-short_bytes // largest_bytes) if largest_bytes else 1
    return TooLarge(Shortage.DISK if lacks_disk else Shortage.MEMORY, -(-short_bytes // MB), more_devices)


def _from_disk(short: TooLarge, disk_bytes: int, token_bytes: int) -> FitsFromDisk:
    return FitsFromDisk(short.cause, short.short_mb, short.more_devices, disk_bytes, token_bytes)


def _spares_fill_gaps(room: Room, model: Footprint, plan: RoomPlan) -> bool:
    """Return whether the layers that do not fit in memory would fit on the disks of the devices that hold the rest.

    Disk speed is checked later, on each device.
    """
    nodes = []
    for device, seat in zip(room.devices, plan.seats, strict=True):
        if seat.layers is not None:
            disk_mb = MAX_CAPACITY_MB if device.disk_mb is None else device.disk_mb
            free_mb = disk_mb - model.spec.stored_bytes(seat.layers) // MB
            disk = SpareDisk(free_mb, mb_per_s=MAX_CAPACITY_MB, maps_tables=True)
            nodes.append(SpareNode(device.node_id, seat.layers, disk=disk))
    spares = plan_spares(Sizes(model.spec, model.stride), nodes, fill_gaps=True)
    return not absent(plan.missing, [layers for ranges in spares.values() for layers in ranges])


def _fewest_stages(plan: RoomPlan, num_layers: int) -> int:
    """Return the number of devices on the shortest route through a plan without gaps."""
    stages = 0
    at = 0
    while at < num_layers:
        at = max(seat.layers.end for seat in plan.seats if seat.layers and at in seat.layers)
        stages += 1
    return stages
