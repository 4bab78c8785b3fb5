"""Searches for routes through the whole model or through a failed stage's layers.

Randomness is passed in and only breaks ties, so that entry nodes do not all pick the same replica.

A stage runs from the end of the previous stage to the last layer that its node holds. For example, a node that holds
0..40 computes 22..40 after a stage for 0..22, and no node appears twice. If there are at most `MAX_ENUMERATED_ROUTES`
routes, all are listed. In a larger room, `MIN_SAMPLED_ROUTES` to `MAX_ENUMERATED_ROUTES` routes are sampled to cover as
many different nodes as possible.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# The search lists all possible routes if there are at most this many, and otherwise returns a sample.
MAX_ENUMERATED_ROUTES: Final = 64
MIN_SAMPLED_ROUTES: Final = 16
# An overloaded node adds this much to the cost of a route.
SLOW_PENALTY: Final = 1.0
# A node that may have failed adds this much to the cost of a route, which outweighs any number of overloaded nodes.
UNREACHABLE_PENALTY: Final = 1000.0
_SEARCH_EDGE_BUDGET: Final = 50_000  # One search visits about this many edges, which takes about 20 ms.


@dataclass(frozen=True, slots=True)
class Holder:
    """A node that holds layers and can be used in a route.

    ``doubt`` is its health penalty. It is 0 for a healthy node, `SLOW_PENALTY` for an overloaded one, and
    `UNREACHABLE_PENALTY` for one that may have failed. Nodes with a penalty are used only as a last resort.
    """

    node_id: NodeId
    layers: LayerRange
    generation: int = 0
    arith: str = ""
    layer_ms: float = 1.0
    doubt: float = 0.0
    far_ms: float = 0.0  # This is the latency to a node at another site (see `Member`).

    @property
    def doubtful(self) -> bool:
        return self.doubt > 0.0

    def hop(self, start: int, limit: int) -> Hop:
        """Return a stage on this node from layer ``start`` to the end of its layers or to ``limit``, whichever is lower."""
        return Hop(self.node_id, LayerRange(start, min(self.layers.end, limit)), self.generation)


def routes(holders: Sequence[Holder], num_layers: int, rng: Random) -> list[Route]:
    """Return routes through the whole model, starting with the best.

    Later routes favour the least used nodes, to spread the load. If there are more than `MAX_ENUMERATED_ROUTES` routes,
    the result is a sample that covers as many different nodes as possible.
    """
    graph = _Graph(_shuffled(holders, rng), LayerRange(0, num_layers))
    if graph.count() == 0:
        return []
    if graph.count() > MAX_ENUMERATED_ROUTES:
        return _spread(graph)
    return _ordered(graph.all(), graph.layer_ms)


def cover(
    holders: Sequence[Holder], layers: LayerRange, rng: Random, cost: Callable[[Holder, Hop], tuple[float, ...]]
) -> Route | None:
    """Return the hops over exactly ``layers`` with the lexicographically least total ``cost``, or None."""
    graph = _Graph(_shuffled(holders, rng), layers)
    best: dict[int, tuple[tuple[float, ...], Route]] = {layers.end: ((), ())}
    for start in graph.backwards():
        for holder in graph.at[start]:
            hop = holder.hop(start, layers.end)
            rest = best.get(hop.layers.end)
            if rest is None:
                continue
            price = cost(holder, hop)
            total = tuple(a + b for a, b in zip(price, rest[0], strict=True)) if rest[0] else price
            if start not in best or total < best[start][0]:
                best[start] = total, (hop, *rest[1])
    found = best.get(layers.start)
    return found[1] if found else None


def _shuffled(holders: Sequence[Holder], rng: Random) -> list[Holder]:
    order = list(holders)
    rng.shuffle(order)
    return order


class _Graph:
    """The route search graph: the reachable layer boundaries, and the nodes that can continue from each."""

    def __init__(self, holders: Sequence[Holder], layers: LayerRange) -> None:
        self.layers = layers
        self.layer_ms = {h.node_id: h.layer_ms for h in holders}
        self.at: dict[int, list[Holder]] = {}
        pending = [layers.start]
        while pending:
            start = pending.pop()
            if start in self.at or start >= layers.end:
                continue
            self.at[start] = [h for h in holders if start in h.layers]
            pending += {h.layers.end for h in self.at[start]}
        self._speeds: list[tuple[int, list[tuple[Holder, int, float]]]] = []
        self._ways: dict[int, int] = {layers.end: 1}
        for start in self.backwards():
            self._ways[start] = sum(self._ways[self.end_of(h)] for h in self.at[start])

    def backwards(self) -> list[int]:
        return sorted(self.at, reverse=True)

    def end_of(self, holder: Holder) -> int:
        return min(holder.layers.end, self.layers.end)

    def count(self) -> int:
        """Return the number of complete routes."""
        return self._ways[self.layers.start]

    def all(self) -> list[Route]:
        """Return every complete route. The number of routes can be very large, so check `count` first."""
        found: list[Route] = []
        partial: list[tuple[int, Route]] = [(self.layers.start, ())]
        while partial:
            start, hops = partial.pop()
            if start == self.layers.end:
                found.append(hops)
                continue
            partial += [
                (self.end_of(h), (*hops, h.hop(start, self.layers.end)))
                for h in self.at[start]
                if self._ways[self.end_of(h)]
            ]
        return found

    def widest(self, uses: dict[NodeId, int]) -> Route:
        """Return the route with the fastest bottleneck hop, dividing each node's speed by one plus its ``uses``."""
        best: dict[int, tuple[float, int, Holder | None]] = {self.layers.end: (float("inf"), 0, None)}
        for start, steps in self._steps():
            top = (0.0, 0)
            for h, end, speed in steps:
                rest_speed, rest_hops, _ = best[end]
                value = (min(speed / (1 + uses.get(h.node_id, 0)), rest_speed), rest_hops - 1)
                if value > top:
                    top = value
                    best[start] = (*value, h)
        hops: list[Hop] = []
        holder = best[self.layers.start][2]
        while holder is not None:
            hops.append(holder.hop(hops[-1].layers.end if hops else self.layers.start, self.layers.end))
            holder = best[hops[-1].layers.end][2]
        return tuple(hops)

    def steps(self) -> int:
        """Return the number of edges that one pass over the graph visits."""
        return sum(len(steps) for _, steps in self._steps())

    def _steps(self) -> list[tuple[int, list[tuple[Holder, int, float]]]]:
        """Return the layer boundaries, last first, each with the (node, end, speed) edges that can complete a route."""
        if not self._speeds:
            self._speeds = [
                (
                    start,
                    [
                        (h, end, 1 / (h.layer_ms * (end - start)))
                        for h in self.at[start]
                        if self._ways[end := self.end_of(h)]
                    ],
                )
                for start in self.backwards()
            ]
        return self._speeds


def _spread(graph: _Graph) -> list[Route]:
    uses: dict[NodeId, int] = {}
    found: dict[Route, None] = {}
    for _ in range(max(MIN_SAMPLED_ROUTES, min(MAX_ENUMERATED_ROUTES, _SEARCH_EDGE_BUDGET // graph.steps()))):
        route = graph.widest(uses)
        found[route] = None
        for hop in route:
            uses[hop.node_id] = uses.get(hop.node_id, 0) + 1
    return list(found)


def _ordered(found: list[Route], layer_ms: dict[NodeId, float]) -> list[Route]:
    uses: dict[NodeId, int] = {}
    ordered: list[Route] = []

    def value(route: Route) -> tuple[float, int]:
        speeds = (1 / (layer_ms[hop.node_id] * len(hop.layers) * (1 + uses.get(hop.node_id, 0))) for hop in route)
        return min(speeds), -len(route)

    while found:
        best = max(found, key=value)
        found.remove(best)
        ordered.append(best)
        for hop in best:
            uses[hop.node_id] = uses.get(hop.node_id, 0) + 1
    return ordered
