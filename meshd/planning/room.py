"""The devices of a room, as every plan sees them."""

from __future__ import annotations

from dataclasses import dataclass

from meshd.planning.capacity import lane_budget, sane_ms, weight_budget
from meshd.planning.footprint import Sizes
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, Advert, GpuMemory, LayerRange, NodeId


@dataclass(frozen=True, slots=True)
class RoomDevice:
    """A node as an election sees it. ``layers`` is what it holds or is taking; None: free. See `Capability`."""

    node_id: NodeId
    capacity_mb: float
    layer_ms: float
    layers: LayerRange | None = None
    site: str = ""
    gpus: tuple[GpuMemory, ...] = ()
    ram_mb_per_s: int = 0
    disk_mb: int | None = None
    shares: bool = False  # its memory among models, so it never loads beyond its `budget`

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

    def budget(self, settings: ElectionSettings, table_bytes: int = 0) -> int:
        """The bytes of weights that both its memory and its disk hold, the latter beside a table."""
        return self._on_disk(weight_budget(self.capacity_mb, settings), table_bytes)

    def is_lane(self, sizes: Sizes, settings: ElectionSettings) -> bool:
        """Whether it fits the whole model so easily that it takes it whole. A node's only model may use the KV reserve."""
        budget = self._on_disk(lane_budget(self.capacity_mb, settings), sizes.table_bytes(0))
        if self.shares:
            budget = min(budget, weight_budget(self.capacity_mb, settings))
        return sizes.bytes(0, sizes.num_layers) <= budget

    def _on_disk(self, size_bytes: int, table_bytes: int) -> int:
        return size_bytes if self.disk_mb is None else min(size_bytes, max(self.disk_mb * MB - table_bytes, 0))
