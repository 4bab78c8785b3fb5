"""Plans spares: layers that a node keeps on disk and runs from there if their only holder fails.

Every node computes the same plan from the same advertisements and carries out its own part. The plan depends on the
layers in memory and never the reverse, so a spare never displaces a replica.

1. A spare is kept while it is the first spare of some layer that needs one. Fetching it again would cost more than a
   better placement would gain.
2. Layers that no node holds any more become spares on the nodes that store their files, if the room's disks have all of
   them.
3. Other layers with only one holder go to a disk that has fetched them before, or else to the disk with the lowest
   resulting read time. Layers that do not fit there go to the next disk.
4. Layers that the room has never held get a spare only if the model is configured to run from disk.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from meshd.directory import Directory
from meshd.models.sizes.experts import read_bytes
from meshd.planning.footprint import Sizes
from meshd.status.coverage import absent, counts, missing, runs_at_most, segments
from meshd.vocabulary import MAX_SPARES, MB, LayerRange, ModelSpec, NodeId, Spare, SpareDisk

# A disk may serve layers only if it can read the weights that one token needs within this time.
MAX_TOKEN_LATENCY_S: Final = 10.0
# Layers stored for failover need this multiple of their weights' size in disk space. Files are slightly larger than
# their weights, and layers that barely fit would soon be evicted.
_DISK_MARGIN: Final = 1.05
# After computing checksums, a spare reads its weights up to this many more times, for benchmarking and verification.
_STARTUP_PASSES: Final = 7


@dataclass(frozen=True, slots=True)
class SpareNode:
    """A node's state, as needed to plan which layers it stores on disk for failover (spares).

    ``held`` is the layer range in memory. If ``disk`` is None, the node fetches no new spares.
    """

    node_id: NodeId
    held: LayerRange | None
    spares: tuple[Spare, ...] = ()
    disk: SpareDisk | None = None
    stored: tuple[LayerRange, ...] = ()  # These layers are on the node's disk (see `Offer`).
    loading: LayerRange | None = None

    def stores(self, layers: LayerRange) -> bool:
        return not missing(self.stored, layers)


def spare_nodes(directory: Directory, digest: str) -> list[SpareNode]:
    """Return the members that may store a model's layers on disk for failover (spares).

    A member in a brief outage keeps its layers (`Member.counts_in_plans`), but does not count here, because spares
    are what serves those layers in the meantime.
    """
    return [
        SpareNode(
            node,
            offer.layers,
            offer.spares,
            offer.spare_disk,
            offer.stored,
            offer.loading.layers if offer.loading else None,
        )
        for node, member in sorted(directory.members.items())
        if member.accepts_work and member.admitted is not False and (offer := member.advert.offer).digest == digest
    ]


def disks_have_all(nodes: Sequence[SpareNode], whole: LayerRange) -> bool:
    """Return whether the model has been loaded before, and every layer is still stored on some node's disk."""
    stored = [layers for node in nodes for layers in node.stored]
    running = [spare.layers for node in nodes for spare in node.spares if spare.proven]
    return bool(stored) and not missing([*stored, *running, *(node.held for node in nodes if node.held)], whole)


def lacking_a_replica(nodes: Sequence[SpareNode], num_layers: int, keeper: NodeId) -> list[LayerRange]:
    """Return the layers for which the node ``keeper`` could usefully keep a fallback on disk (a spare).

    These are the layers that no node holds, or that only one other node holds.
    """
    held = [node.held for node in nodes if node.held]
    own = [node.held for node in nodes if node.held and node.node_id == keeper]
    return runs_at_most(counts([*held, *own], num_layers), 1)


def slowest_bytes_per_s(spec: ModelSpec, layers: LayerRange) -> float:
    """Return the minimum read speed in bytes per second that a disk needs to serve ``layers`` after a failover."""
    return read_bytes(spec, layers) / MAX_TOKEN_LATENCY_S


def startup_read_bytes(spec: ModelSpec, layers: LayerRange) -> int:
    """Return how many bytes a spare may read while it starts. It reads a per-layer embedding table only once."""
    return spec.stored_bytes(layers) + _STARTUP_PASSES * spec.weight_bytes(layers)


def plan_spares(sizes: Sizes, nodes: Sequence[SpareNode], *, fill_gaps: bool = False) -> dict[NodeId, list[LayerRange]]:
    """Return the layer ranges that each node should store on disk for failover (spares), existing ones first.

    If ``fill_gaps`` is true, layers that no node holds in memory are assigned to disks too.
    """
    plan = _kept(sizes, nodes)
    whole = sizes.spec.whole
    if disks_have_all(nodes, whole):
        _cover_unheld_layers(sizes, nodes, plan)
    with_table = []
    for holder, layers in _unprotected(sizes, nodes, fill_gaps=fill_gaps):
        least_mb_per_s = slowest_bytes_per_s(sizes.spec, layers) / MB
        others = [node for node in nodes if node.node_id != holder]
        able = {node.node_id: node.disk for node in others if node.disk and node.disk.mb_per_s >= least_mb_per_s}
        for gap in missing((spare for node in others for spare in plan[node.node_id]), layers):
            fetched = {node.node_id for node in others if node.stores(gap) and not node.stores(whole)}
            if sizes.table_bytes(gap.start):
                with_table.append((gap, {node: disk for node, disk in able.items() if disk.maps_tables}, fetched))
            else:
                _place(sizes, gap, able, fetched, plan)
    # Earlier releases skip the range with the per-layer embedding table. It comes last, so that they agree on the rest.
    for gap, able, fetched in with_table:
        _place(sizes, gap, able, fetched, plan)
    return plan


def layers_without_spare(
    sizes: Sizes, nodes: Sequence[SpareNode], plan: Mapping[NodeId, Sequence[LayerRange]], keeper: NodeId
) -> list[LayerRange]:
    """Return the layers that have no on-disk fallback (spare) in ``plan``, although ``keeper`` could usefully keep one."""
    spared = [
        part for node in nodes for layers in plan[node.node_id] for part in missing(filter(None, [node.held]), layers)
    ]
    return absent(lacking_a_replica(nodes, sizes.num_layers, keeper), spared)


def lacks_space(sizes: Sizes, nodes: Sequence[SpareNode], keeper: NodeId, layers: Sequence[LayerRange]) -> bool:
    """Return whether ``keeper`` would get a spare of some of these ``layers`` if its disk had space for every spare."""
    ample_mb = 2 * MAX_SPARES * sizes.spec.stored_bytes(sizes.spec.whole) // MB + 1
    enlarged = [
        replace(node, disk=structs.replace(node.disk, room_mb=ample_mb))
        if node.disk and node.node_id == keeper
        else node
        for node in nodes
    ]
    return any(spare.within(each) for spare in plan_spares(sizes, enlarged).get(keeper, ()) for each in layers)


def _cover_unheld_layers(sizes: Sizes, nodes: Sequence[SpareNode], plan: dict[NodeId, list[LayerRange]]) -> None:
    """Update ``plan`` so that layers that no node holds run from the disks that store them, preferring the fastest."""
    there = [node.held for node in nodes if node.held]
    # Layers that a node is loading from local files count as covered, because running them from disk would not start
    # any sooner.
    there += [node.loading for node in nodes if node.loading and node.stores(node.loading)]
    there += [spare.layers for node in nodes for spare in node.spares if spare.proven or node.stores(spare.layers)]
    for node in sorted(nodes, key=lambda node: (-node.disk.mb_per_s if node.disk else 0, node.node_id)):
        its = plan[node.node_id]
        for gap in missing(there, sizes.spec.whole) if node.held else ():
            parts = [part for layers in node.stored if (part := layers.within(gap))][: MAX_SPARES - len(its)]
            its += parts
            there += parts


def _kept(sizes: Sizes, nodes: Sequence[SpareNode]) -> dict[NodeId, list[LayerRange]]:
    """Return, for each node, the layer ranges that it already stores for failover (spares) and should keep.

    Among duplicates, a verified spare is preferred, then a fully stored one, then the one with the lowest node id.
    """
    plan: dict[NodeId, list[LayerRange]] = {node.node_id: [] for node in nodes}
    protected: list[LayerRange] = []
    spares = [(_lateness(node, spare), node.node_id, spare.layers) for node in nodes for spare in node.spares]
    spares = [each for each in spares if sizes.spec.whole.covers(each[2])]
    for _, keeper, layers in sorted(spares):
        needy = lacking_a_replica(nodes, sizes.num_layers, keeper)
        useful = [part for each in needy if (part := each.within(layers))]
        if any(missing(protected, part) for part in useful):
            plan[keeper].append(layers)
            protected += useful
    return plan


def _lateness(node: SpareNode, spare: Spare) -> int:
    if spare.proven:
        return 0
    return 1 if node.stores(spare.layers) else 2


def _unprotected(
    sizes: Sizes, nodes: Iterable[SpareNode], *, fill_gaps: bool
) -> Iterator[tuple[NodeId | None, LayerRange]]:
    """Yield (holder, layers) for each range that has no second replica. Ranges without any holder come first."""
    whole = sizes.spec.whole
    holders = [(node.node_id, held) for node in nodes if node.held and (held := node.held.within(whole))]
    ranges = [held for _, held in holders]
    if fill_gaps:
        yield from ((None, gap) for gap in missing(ranges, whole))
    for segment in segments(ranges):
        if segment.replicas == 1:
            yield holders[segment.holders[0]][0], segment.layers


def _place(
    sizes: Sizes,
    gap: LayerRange,
    disks: dict[NodeId, SpareDisk],
    first: Collection[NodeId],
    plan: dict[NodeId, list[LayerRange]],
) -> None:
    """Assign the layers in ``gap`` to disks as fallbacks (spares), and add them to ``plan``.

    Nothing is added unless all of the layers fit, because partial coverage is useless.
    """
    added: dict[NodeId, LayerRange] = {}
    start = gap.start

    def seconds(node: NodeId) -> tuple[float, NodeId]:
        return sum(read_bytes(sizes.spec, layers) for layers in (*plan[node], gap)) / disks[node].mb_per_s, node

    for node in sorted(disks, key=lambda node: (node not in first, seconds(node))):
        used_bytes = sum(sizes.bytes(spare.start, spare.end) for spare in plan[node])
        if disks[node].maps_tables:
            used_bytes += sizes.table_bytes(min([start, *(spare.start for spare in plan[node])]))
        end = sizes.reach(start, int(disks[node].room_mb * MB / _DISK_MARGIN) - used_bytes, gap.end)
        if end > start and len(plan[node]) < MAX_SPARES:
            added[node] = LayerRange(start, end)
            start = end
        if start == gap.end:
            for keeper, layers in added.items():
                plan[keeper].append(layers)
            return
