"""Who stores which layers of a download that no single disk holds (`models/spread`). Pure.

The devices get what the planner would give them, so they need not move weights afterwards. If their memory is too small for
that, the disks alone decide. Layers that a device has begun stay with it.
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
    """A device with its free disk. ``begun_bytes``: how much it has of each layer."""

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

    Empty if the disks do not hold them.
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
    """Each device's layers in one replica that fits memory and disks, else in one that fits the disks."""
    by_disk = []
    by_both = []
    for (
        device
    ) in devices:  # as a capacity, and not as a limit of it: then no disk is filled while another stays half empty
        as_capacity_mb = capacity_with(device.free_bytes + device.begun(spec.whole), settings)
        by_disk.append(replace(device.participant, capacity_mb=as_capacity_mb))
        by_both.append(replace(device.participant, capacity_mb=min(as_capacity_mb, device.participant.capacity_mb)))
    decisions = one_replica(spec, by_both, settings, generous=True)
    decisions = decisions or one_replica(spec, by_disk, settings, generous=True)
    return {node: decision.layers for node, decision in decisions.items() if decision.layers}
