"""Decides whether a node should move to another layer range. Like `elect`, this is a pure function of advertisements.

A move must do one of the following:

1. Reduce the number of uncovered layers, or take layers from adjacent nodes so that they can do so. If the devices
   cannot hold the model together, a smaller gap is useless, so they keep their ranges for when the missing node
   returns.
2. Reduce the replica deficit by moving to different layers.
3. Speed up the slowest affected layer by the margin, without raising the deficit.

No move uncovers a layer, so the range of a last replica can only grow. Only a move into a gap may shorten the context.
A move for speed never breaks up a site's complete replica. If memory bandwidths differ, even stages are not the fastest
partition, so a move may raise single-request latency only if it adds a replica of the least replicated layers.

``others`` includes ranges that are still loading, and ``answers`` says whether the room can serve requests now. A
moving node serves its old range until the new one is ready, so a future gap is no reason to stop serving.

A shard boundary shifts in two moves. The less loaded node grows into the adjacent node's range if the pair would be
faster by the margin. The adjacent node then shrinks, which is a speedup in itself. Other growth is not worthwhile,
because a partial replica gives no fault tolerance and makes routes uneven.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.planning.assign import context_of, deficit, share, throughput
from meshd.planning.capacity import sane_mb
from meshd.planning.footprint import Sizes
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import speeds_matter, token_us
from meshd.status.coverage import boundaries, counts
from meshd.vocabulary import MB, LayerRange

# The check whether the devices can hold the whole model tries every order of up to this many devices. Each extra device
# doubles its running time.
_MAX_PERMUTED_DEVICES: Final = 8


@dataclass(frozen=True, slots=True)
class Move:
    """A node's planned change from its current range to ``layers``.

    ``why`` is "gap", "thin" (too few replicas) or "slow". ``leaves`` lists the layers that the node gives up, which
    peers must first promise to hold. ``beside`` is true if the old and new ranges fit in memory together.
    """

    layers: LayerRange
    why: str
    leaves: tuple[LayerRange, ...]
    beside: bool


@dataclass(frozen=True, slots=True)
class _Coverage:
    """The room's coverage if this node held a given range: uncovered layers and missing replicas.

    ``thinnest`` is the lowest replica count of any layer, capped at the target.
    """

    uncovered: int
    deficit: int
    thinnest: int


def best_move(
    sizes: Sizes,
    mine: RoomDevice,
    others: Sequence[RoomDevice],
    settings: ElectionSettings,
    *,
    cooled: bool,
    stands_in: bool = False,
    answers: bool = False,
    loaded: LayerRange | None = None,
) -> Move | None:
    """Return the best change of layer range for the device ``mine``, which must hold layers, or None.

    ``cooled`` means that enough time has passed since the device's last change. Until then it may only take layers that
    no node holds, or add a missing replica if it earlier left its own layers to cover missing ones (``stands_in``).
    ``answers`` says whether the cluster can serve requests now. ``loaded`` is the range in the engine's memory, if the
    node advertises less than that.
    """
    room = _View(sizes, mine, others, settings, answers=answers, loaded=loaded)
    judged = (room.judge(new, cooled=cooled or stands_in) for new in room.reachable())
    moves = [move for move in judged if move is not None and (cooled or move.why != "slow")]
    return max(moves, key=room.rank, default=None)


def still_worth(
    sizes: Sizes,
    mine: RoomDevice,
    others: Sequence[RoomDevice],
    settings: ElectionSettings,
    layers: LayerRange,
    *,
    answers: bool = False,
    loaded: LayerRange | None = None,
) -> Move | None:
    """Return the move to ``layers`` if it is still an improvement, or None."""
    return _View(sizes, mine, others, settings, answers=answers, loaded=loaded).judge(layers, cooled=True)


class _View:
    """Evaluates the layer ranges that one node could move to, given the layers that the other nodes hold."""

    def __init__(
        self,
        sizes: Sizes,
        mine: RoomDevice,
        others: Sequence[RoomDevice],
        settings: ElectionSettings,
        *,
        answers: bool,
        loaded: LayerRange | None,
    ) -> None:
        assert mine.layers is not None, "only holders move"  # noqa: S101 - The callers guarantee this.
        self.sizes, self.settings, self.mine, self.old = sizes, settings, mine, mine.layers
        self.loaded = loaded or self.old
        self.devices = [mine, *others]
        self.others = [d for d in others if d.layers is not None]
        self.replicas = counts((d.layers for d in self.others if d.layers), sizes.num_layers)
        self.passes = throughput(self.others, sizes.num_layers)
        self.now = self.worth(self.old)
        self.answers = answers or self.now.uncovered == 0
        advertised = boundaries(d.layers for d in self.others if d.layers)
        # Shard boundaries beyond the model's last layer are ignored, because a peer may advertise an invalid range.
        self.edges = {0, sizes.num_layers, *(edge for edge in advertised if edge < sizes.num_layers)}
        held = [d for d in (mine, *self.others) if d.layers and d.layers.end <= sizes.num_layers]
        self.context = context_of(
            ((d.layers, sizes.tokens(d.layers, d.capacity_mb)) for d in held if d.layers), sizes.num_layers
        )
        self.lane = mine.is_lane(sizes, settings)

    @cached_property
    def coverable(self) -> bool:
        """Whether any arrangement of the devices could hold the whole model."""
        sizes, budgets = self.sizes, []
        for device in self.devices:
            held = device.layers  # A peer with different settings may hold more than the budget computed here.
            held_bytes = sizes.bytes(held.start, held.end) if held and held.end <= sizes.num_layers else 0
            budgets.append(max(device.budget(self.settings), held_bytes))
        return _could_cover(sizes, budgets)

    def worth(self, layers: LayerRange) -> _Coverage:
        held = [count + (i in layers) for i, count in enumerate(self.replicas)]
        target = self.settings.target_replicas
        return _Coverage(held.count(0), deficit(held, target), min(target, *held))

    def reachable(self) -> Iterable[LayerRange]:
        """Return the candidate layer ranges that this node could move to within its memory budget.

        A candidate starts or ends at an existing shard boundary, or extends the node's current range.
        """
        budget = self.mine.budget(self.settings)
        whole = LayerRange(0, self.sizes.num_layers)
        if self.lane:
            return [] if self.old == whole else [whole]
        edges = self.edges | {self.old.start, self.old.end}
        found: set[LayerRange] = set()
        for start in sorted(edges - {whole.end}):
            end = self.sizes.reach(start, budget, whole.end)
            found |= {LayerRange(start, cut) for cut in (end, *edges) if start < cut <= end}
        for end in edges - {0}:
            start = self.sizes.reach_back(end, budget, 0)
            if start < end:
                found.add(LayerRange(start, end))
        found |= self._grown(budget)
        return filter(self.sizes.allows, found - {self.old})

    def _grown(self, budget: int) -> set[LayerRange]:
        """Return every layer range that extends the current range at one end and fits in ``budget`` bytes."""
        furthest = self.sizes.reach(self.old.start, budget, self.sizes.num_layers)
        earliest = self.sizes.reach_back(self.old.end, budget, 0)
        later = {LayerRange(self.old.start, end) for end in range(self.old.end + 1, furthest + 1)}
        return later | {LayerRange(start, self.old.end) for start in range(earliest, self.old.start)}

    def judge(self, new: LayerRange, *, cooled: bool) -> Move | None:
        """Return the move to ``new`` if it is allowed and is an improvement, or None."""
        if not self.fits(new):
            return None
        why = self._why(new, cooled=cooled)
        if not why or (why != "gap" and (self._increases_latency(new) or self._leaves_to_smaller_cache(new))):
            return None
        return Move(new, why, _difference(self.old, new), self._beside(new))

    @cached_property
    def _token_us(self) -> int:
        """The current microseconds per token, or 0 if bandwidth is ignored or layers are missing."""
        return token_us(self.sizes.spec, self.devices) if speeds_matter(self.devices) else 0

    def _increases_latency(self, new: LayerRange) -> bool:
        """Return whether moving to ``new`` would slow down the fastest route without raising the lowest replica count.

        If the range grows, the adjacent nodes are assumed to have dropped the overlapping layers already.
        """
        if not self._token_us or self.lane or self.worth(new).thinnest > self.now.thinnest:
            return False
        others = [self._shrunk(other, new) or other for other in self.others] if new.covers(self.old) else self.others
        return token_us(self.sizes.spec, [replace(self.mine, layers=new), *others]) > self._token_us

    def _leaves_to_smaller_cache(self, new: LayerRange) -> bool:
        """Return whether the context would shrink, because the layers' other holders have less KV memory."""

        def tokens(device: RoomDevice, layers: LayerRange) -> int:
            return device.kv_tokens or self.sizes.tokens(layers, device.capacity_mb)

        last = self.sizes.num_layers
        theirs = [(d.layers, tokens(d, d.layers)) for d in self.others if d.layers and d.layers.end <= last]
        own = tokens(self.mine, self.old)
        before, after = (context_of([*theirs, (layers, own)], last) for layers in (self.old, new))
        return after < before

    def fits(self, new: LayerRange) -> bool:
        """Return whether the range ``new`` fits on this device, and moving to it leaves no layer without a replica."""
        budget = self.mine.budget(self.settings, self.sizes.table_bytes(new.start))
        within = self.sizes.bytes(new.start, new.end) <= budget
        return within and not self._leaves_gap(_difference(self.old, new), beside=self._beside(new))

    def _beside(self, new: LayerRange) -> bool:
        """Return whether the old and new ranges fit in memory together.

        No second worker is needed to shrink the range, or to extend it over layers that are already loaded.
        """
        has_bytes, new_bytes = (self.sizes.bytes(r.start, r.end) for r in (self.loaded, new))
        kv_bytes = kv_bytes_for(self.sizes.spec, self.old, self.context, bounded_log=False)
        both = has_bytes + new_bytes + kv_bytes + self.sizes.worker_bytes <= sane_mb(self.mine.capacity_mb) * MB
        return both or self.old.covers(new) or (self.loaded.covers(new) and new.covers(self.old))

    def _leaves_gap(self, leaves: tuple[LayerRange, ...], *, beside: bool) -> bool:
        """True when layers would have no replica after the move, or during it."""
        if any(self.replicas[i] == 0 for part in leaves for i in range(part.start, part.end)):
            return True
        sole = 0 in self.replicas[self.old.start : self.old.end]
        # While the only replica reloads, its layers are unavailable. That is harmless if the room cannot serve anyway.
        return sole and not beside and self.answers

    def _relieves(self, new: LayerRange) -> bool:
        """Return whether moving to ``new`` would indirectly help to cover layers that no node holds.

        Taking layers from an adjacent stage frees its memory, so that it and the stages beyond it can shift towards the
        missing layers.
        """
        old = self.old
        shifts_up = new.start <= old.end < new.end and self._shifts_up(old.end, new.end)
        return shifts_up or (new.start < old.start <= new.end and self._shifts_down(old.start, new.start))

    @cached_property
    def _budgets(self) -> list[tuple[LayerRange, int]]:
        """The other nodes' ranges, each with that node's weight budget in bytes."""
        last = self.sizes.num_layers
        return [(d.layers, d.budget(self.settings)) for d in self.others if d.layers and d.layers.end <= last]

    def _shifts_up(self, end: int, new_end: int) -> bool:
        """Return whether extending this range from ``end`` to ``new_end`` lets later stages shift to cover missing layers."""
        last = self.sizes.num_layers
        moved = {end: new_end}
        for theirs, budget in sorted(self._budgets, key=lambda held: held[0].end):
            for edge in [edge for edge in moved if edge in theirs]:
                before = self.sizes.reach(edge, budget, last)
                after = self.sizes.reach(min(moved[edge], theirs.end), budget, last)
                if before <= theirs.end < after:
                    moved[theirs.end] = max(after, moved.get(theirs.end, after))
        return any(edge != end and not self.replicas[edge] for edge in moved)

    def _shifts_down(self, start: int, new_start: int) -> bool:
        """Return whether extending this range from ``start`` back to ``new_start`` lets earlier stages cover missing layers."""
        moved = {start: new_start}
        for theirs, budget in sorted(self._budgets, key=lambda held: -held[0].start):
            for edge in [edge for edge in moved if edge - 1 in theirs]:
                before = self.sizes.reach_back(edge, budget, 0)
                after = self.sizes.reach_back(max(moved[edge], theirs.start), budget, 0)
                if after < theirs.start <= before:
                    moved[theirs.start] = min(after, moved.get(theirs.start, after))
        return any(edge != start and not self.replicas[edge - 1] for edge in moved)

    def _why(self, new: LayerRange, *, cooled: bool) -> str:
        after = self.worth(new)
        if after.uncovered < self.now.uncovered or (self.now.uncovered and self._relieves(new)):
            return "gap" if not after.uncovered or self.coverable else ""
        if after.uncovered > self.now.uncovered or not cooled:
            return ""
        had, has = (self.sizes.tokens(layers, self.mine.capacity_mb) for layers in (self.old, new))
        if has < min(had, self.context) and not self.lane:
            return ""
        if new.covers(self.old) and not self.lane:
            return "slow" if self._speedup(new) >= 1.0 + self.settings.margin else ""
        if self._adds_replicas(new, after):
            return "thin"
        shrinks = self.old.covers(new) and {new.start, new.end} <= self.edges and after.thinnest >= self.now.thinnest
        faster = self._speedup(new) >= 1.0 + self.settings.margin
        pays = faster and (after.deficit <= self.now.deficit or (shrinks and not self._would_oscillate(new)))
        return "slow" if pays and not self._breaks_site(new) else ""

    def _breaks_site(self, new: LayerRange) -> bool:
        """Return whether the nodes at this location (site) hold every layer now, but would not after the move."""
        local = [d.layers for d in self.others if d.layers and d.site == self.mine.site]
        before, after = (0 in counts([*local, mine], self.sizes.num_layers) for mine in (self.old, new))
        return after and not before

    def _adds_replicas(self, new: LayerRange, after: _Coverage) -> bool:
        """Return whether moving to a different layer range adds enough missing replicas to be worthwhile.

        A move that only grows or shrinks the range is evaluated by speed instead.
        """
        elsewhere = not self.old.covers(new) and (self.lane or not new.covers(self.old))
        return elsewhere and self.now.deficit - after.deficit >= max(1, len(new) // 5)

    def _would_oscillate(self, new: LayerRange) -> bool:
        """True if the node would oscillate: leave ``new`` to add missing replicas, then return for speed."""
        mine = replace(self.mine, layers=new)
        there = _View(self.sizes, mine, self.others, self.settings, answers=self.answers, loaded=self.loaded)
        return any(there.fits(other) and there._adds_replicas(other, there.worth(other)) for other in there.reachable())

    def _speedup(self, new: LayerRange) -> float:
        """Return the factor by which moving to ``new`` speeds up the slowest affected layer.

        If the range grows, the adjacent node is assumed to drop the overlapping layers.
        """
        if new.covers(self.old):
            return max((self._pair_gain(new, other) for other in self.others), default=0.0)
        return self._gain(new, self.passes, self.old)

    def _gain(self, new: LayerRange, after: Sequence[int], touched: LayerRange) -> float:
        """Return the factor by which the slowest of the affected layers speeds up."""
        layers = {*range(touched.start, touched.end), *range(self.old.start, self.old.end), *range(new.start, new.end)}
        layers = {i for i in layers if i < self.sizes.num_layers}
        old_share, new_share = share(self.mine, self.old), share(self.mine, new)
        slowest_before = min(self.passes[i] + (old_share if i in self.old else 0) for i in layers)
        slowest_after = min(after[i] + (new_share if i in new else 0) for i in layers)
        return slowest_after / slowest_before if slowest_before else 0.0

    def _pair_gain(self, new: LayerRange, other: RoomDevice) -> float:
        """Return the speedup if this node grows into the range of ``other``, which then drops the overlap."""
        shrunk = self._shrunk(other, new)
        if shrunk is None or other.layers is None:
            return 0.0
        others = [shrunk if d.node_id == other.node_id else d for d in self.others]
        return self._gain(new, throughput(others, self.sizes.num_layers), other.layers)

    def _shrunk(self, other: RoomDevice, new: LayerRange) -> RoomDevice | None:
        """Return a copy of the device ``other`` without the layers that this node would take over.

        Return None unless the two ranges are adjacent and ``new`` takes part of the other range.
        """
        if other.layers is None or (other.layers.end != self.old.start and other.layers.start != self.old.end):
            return None
        rest = _difference(other.layers, new)
        if len(rest) != 1 or rest[0] == other.layers:
            return None
        return replace(other, layers=rest[0])

    def rank(self, move: Move) -> tuple[float, ...]:
        """Return a move's sort key: coverage first, then replicas, then speed, then the fewest new layers.

        Among moves that cover missing layers, those that keep serving the old range during the load are preferred.
        """
        after = self.worth(move.layers)
        fresh = sum(len(part) for part in _difference(move.layers, self.old))
        aligned = sum(edge in self.edges for edge in (move.layers.start, move.layers.end))
        missing = 0 if move.why == "slow" else after.deficit
        serves_on = move.why == "gap" and move.beside
        return -after.uncovered, serves_on, -missing, self._speedup(move.layers), aligned, -fresh, -move.layers.start


def _could_cover(sizes: Sizes, budgets: Sequence[int]) -> bool:
    """Return whether devices with these budgets can hold every layer in some order.

    With many devices, only the sum of the budgets is checked, which is optimistic.
    """
    if len(budgets) > _MAX_PERMUTED_DEVICES:
        return sum(budgets) >= sizes.bytes(0, sizes.num_layers)
    furthest = [0]  # The list is indexed by a bit mask that selects a subset of the devices.
    for subset in range(1, 1 << len(budgets)):
        lasts = (i for i in range(len(budgets)) if subset >> i & 1)
        furthest.append(max(sizes.reach(furthest[subset ^ 1 << i], budgets[i], sizes.num_layers) for i in lasts))
        if furthest[-1] == sizes.num_layers:
            return True
    return False


def _difference(a: LayerRange, b: LayerRange) -> tuple[LayerRange, ...]:
    """The parts of ``a`` outside ``b``."""
    parts = ((a.start, min(a.end, b.start)), (max(a.start, b.end), a.end))
    return tuple(LayerRange(start, end) for start, end in parts if start < end)
