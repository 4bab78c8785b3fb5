"""Describes a room's devices for planning, from advertisements, from ``/mesh/peers`` or from a list of sizes.

A node advertises a disk limit only for the models that it serves. For other models, its free disk space is used as the
limit.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace

from meshd.directory import Member
from meshd.planning.capacity import lane_budget, sane_ms, weight_budget
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.settings import ElectionSettings
from meshd.status.documents import PeerEntry
from meshd.vocabulary import MB, Advert, Capability, GpuMemory, LayerRange, NodeId


@dataclass(frozen=True, slots=True)
class RoomDevice:
    """A node's memory, disk, speed and site, for one model (see `Capability`).

    ``layers`` is the range that the node holds or is loading, or None if the node is free.
    """

    node_id: NodeId
    capacity_mb: float
    layer_ms: float
    layers: LayerRange | None = None
    site: str = ""
    gpus: tuple[GpuMemory, ...] = ()
    ram_mb_per_s: int = 0
    disk_mb: int | None = None
    # This is true if the device divides its memory among several models. Its weights then never use the memory reserved
    # for the KV cache.
    shares: bool = False
    # The node advertises this context for ``layers``, or 0 if unknown. A range that was narrowed has freed no memory.
    kv_tokens: int = 0

    @classmethod
    def of(cls, advert: Advert) -> RoomDevice:
        can = advert.capability
        return cls(
            advert.node_id,
            can.capacity_mb,
            sane_ms(can.layer_ms_1),
            advert.offer.layers,
            advert.site,
            can.gpus,
            can.ram_mb_per_s,
            can.disk_mb,
        )

    @classmethod
    def unloaded(cls, node_id: NodeId, can: Capability, site: str = "") -> RoomDevice:
        """Return a device that holds no layers and has no measured layer time yet."""
        return cls(node_id, can.capacity_mb, sane_ms(0), None, site, can.gpus, can.ram_mb_per_s, can.disk_mb)

    def budget(self, settings: ElectionSettings, table_bytes: int = 0) -> int:
        """Return the bytes of weights that fit both in memory and on disk. ``table_bytes`` of the disk are set aside first."""
        return self._on_disk(weight_budget(self.capacity_mb, settings), table_bytes)

    def is_lane(self, sizes: Sizes, settings: ElectionSettings) -> bool:
        """Return whether the device has enough memory to be assigned the whole model instead of a shard.

        If this is the node's only model, its weights may also use the memory reserved for the KV cache.
        """
        budget = self._on_disk(lane_budget(self.capacity_mb, settings), sizes.table_bytes(0))
        if self.shares:
            budget = min(budget, weight_budget(self.capacity_mb, settings))
        return sizes.bytes(0, sizes.num_layers) <= budget

    def _on_disk(self, size_bytes: int, table_bytes: int) -> int:
        return size_bytes if self.disk_mb is None else min(size_bytes, max(self.disk_mb * MB - table_bytes, 0))


def takes_part(node: Member | PeerEntry) -> bool:
    """Return whether a node is eligible for layers, which requires that it accepts work and is not blocked."""
    return node.counts_in_plans and not node.blocked


@dataclass(frozen=True, slots=True)
class Room:
    """The devices that could serve one model, in their state before loading it, and the planning settings."""

    devices: tuple[RoomDevice, ...]
    settings: ElectionSettings

    @classmethod
    def of_members(cls, members: Iterable[Member], settings: ElectionSettings, digest: str = "") -> Room:
        """Build a room from the members' advertisements, for the model ``digest`` or for a model that no node has."""
        devices = []
        for member in filter(takes_part, members):
            advert = member.advert.focused(digest)
            can = advert.capability
            if not digest or advert.offer.digest != digest:
                can = replace(can, disk_mb=member.health.disk_free_mb)
            devices.append(RoomDevice.unloaded(member.node_id, can, advert.site))
        return cls(tuple(devices), settings)

    @classmethod
    def of_peers(cls, peers: Sequence[PeerEntry], settings: ElectionSettings, digest: str = "") -> Room:
        """Build a room from ``/mesh/peers``. If an older node reports no disk space, its disk counts as unlimited."""
        # ``/mesh/peers`` identifies a site (a group of nearby nodes) by the name of one of its nodes, so names must be
        # mapped back to node ids.
        ids = {peer.name: peer.node_id for peer in peers}
        devices = []
        for peer in filter(takes_part, peers):
            disks_mb = (model.disk_mb for model in peer.models if model.digest == digest)
            can = replace(peer.capability, disk_mb=next(disks_mb, peer.status.disk_free_mb))
            site = peer.site or ""
            devices.append(RoomDevice.unloaded(peer.node_id, can, ids.get(site, site)))
        return cls(tuple(devices), settings)

    @classmethod
    def of_sizes(cls, capacities_mb: Iterable[float], settings: ElectionSettings) -> Room:
        """Build a room of CPU-only devices with these capacities and unlimited disks."""
        devices = (RoomDevice(_numbered(index), mb, sane_ms(0)) for index, mb in enumerate(capacities_mb))
        return cls(tuple(devices), settings)

    @property
    def budgets(self) -> list[int]:
        """The bytes of weights that each device can hold, limited by both memory and disk."""
        return [device.budget(self.settings) for device in self.devices]

    @property
    def weights_mb(self) -> int:
        """The total memory for weights on all devices. Use this for display only, and `judge` to decide what fits."""
        return sum(self.with_ample_disks().budgets) // MB

    def device(self, node_id: NodeId | None) -> RoomDevice | None:
        return next((device for device in self.devices if device.node_id == node_id), None)

    def only(self, node_id: NodeId | None) -> Room:
        """Return a copy of the room with only the device ``node_id``, or with no devices if it is not in the room."""
        return replace(self, devices=tuple(device for device in self.devices if device.node_id == node_id))

    def with_device(self, new: RoomDevice) -> Room:
        """Return a copy of the room in which ``new`` replaces the device with the same id."""
        return replace(self, devices=tuple(new if each.node_id == new.node_id else each for each in self.devices))

    def with_ample_disks(self, nodes: Container[NodeId] | None = None) -> Room:
        """Return a copy of the room without disk limits on ``nodes``, by default on all devices."""
        devices = (replace(d, disk_mb=None) if nodes is None or d.node_id in nodes else d for d in self.devices)
        return replace(self, devices=tuple(devices))

    def with_binding_disk_limits(self, model: Footprint) -> Room:
        """Return a copy of the room without the disk limits that are large enough for all of ``model``.

        Such limits change constantly but never affect the plan.
        """
        stored_mb = model.spec.stored_bytes(model.spec.whole) / MB
        return self.with_ample_disks({device.node_id for device in self.devices if (device.disk_mb or 0) >= stored_mb})

    def with_speeds(self, speeds: Sequence[float]) -> Room:
        """Return a copy of the room with these relative speeds, in device order. Further devices keep their speeds."""
        timed = [replace(d, layer_ms=sane_ms(1 / speed)) for d, speed in zip(self.devices, speeds, strict=False)]
        return replace(self, devices=(*timed, *self.devices[len(timed) :]))

    def with_one_more(self) -> Room:
        """Return a copy of the room with one more device, which matches the largest but has an unlimited disk."""
        largest = max(self.devices, key=lambda device: device.capacity_mb)
        new = replace(largest, node_id=_numbered(len(self.devices)), disk_mb=None)
        return replace(self, devices=(*self.devices, new))


def _numbered(index: int) -> NodeId:
    return NodeId(f"{index:032x}")
