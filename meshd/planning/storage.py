"""Decides which device stores which layers of a download that is too large for any one disk (`models/spread`).

Each device gets the layers that the planner would assign to it, so no weights have to move afterwards. If memory is too
small for that, only disk space is considered. A device keeps the layers that it has started to download. The module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise

from meshd.planning.assign import one_replica
from meshd.planning.capacity import capacity_with
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange, ModelSpec, NodeId


@dataclass(frozen=True, slots=True)
class StoringDevice:
    """A device with its free disk space. ``begun_bytes`` lists the bytes already downloaded for each layer."""

    participant: RoomDevice
    free_bytes: int
    begun_bytes: Sequence[int]

    @property
    def node_id(self) -> NodeId:
        return self.participant.node_id

    def begun(self, layers: LayerRange) -> int:
        return sum(self.begun_bytes[layers.start : layers.end])


def shares_of(
    spec: ModelSpec, devices: Sequence[StoringDevice], settings: ElectionSettings
) -> list[tuple[NodeId, LayerRange]]:
    """Decide which device stores each layer range of a download, and return the pairs in layer order.

    The list is empty if the disks cannot hold all layers.
    """
    pieces = [LayerRange(*ends) for ends in pairwise(spec.boundaries(settings.stride))]
    left_bytes = {device.node_id: device.free_bytes for device in devices}
    homes: dict[LayerRange, NodeId] = {}

    def place(piece: LayerRange, candidates: Sequence[StoringDevice]) -> None:
        for device in candidates:
            cost_bytes = max(spec.weight_bytes(piece) - device.begun(piece), 0)
            if cost_bytes <= left_bytes[device.node_id]:
                left_bytes[device.node_id] -= cost_bytes
                homes[piece] = device.node_id
                return

    for piece in pieces:
        begun = [device for device in devices if device.begun(piece)]
        place(piece, sorted(begun, key=lambda device: -device.begun(piece)))
    planned = _planned(spec, devices, settings)
    for piece in pieces:
        if piece not in homes:
            place(piece, [device for device in devices if piece.start in planned.get(device.node_id, ())])
    before = None
    for piece in pieces:
        if piece not in homes:
            place(piece, sorted(devices, key=lambda device: (device.node_id != before, -left_bytes[device.node_id])))
        before = homes.get(piece)
    if len(homes) < len(pieces):
        return []
    runs = ((node, list(run)) for node, run in groupby(pieces, homes.__getitem__))
    return [(node, LayerRange(run[0].start, run[-1].end)) for node, run in runs]


def _planned(spec: ModelSpec, devices: Sequence[StoringDevice], settings: ElectionSettings) -> dict[NodeId, LayerRange]:
    """Return each device's layers for one replica of the model.

    The partition respects both memory and disk space if possible, and otherwise only disk space.
    """
    by_disk = []
    by_both = []
    # The planner balances layers by memory capacity. Passing each device's disk space as its capacity therefore fills
    # the disks evenly, which a disk limit alone would not do.
    for device in devices:
        as_capacity_mb = capacity_with(device.free_bytes + device.begun(spec.whole), settings)
        by_disk.append(replace(device.participant, capacity_mb=as_capacity_mb))
        by_both.append(replace(device.participant, capacity_mb=min(as_capacity_mb, device.participant.capacity_mb)))
    decisions = one_replica(spec, by_both, settings, generous=True)
    decisions = decisions or one_replica(spec, by_disk, settings, generous=True)
    return {node: decision.layers for node, decision in decisions.items() if decision.layers}
