"""The hiccups of one request: nodes that it has lost in a way that may be the network's fault. Pure.

Failover does not wait to learn whether a silent node is dead. So the session remembers that node, and its *home*: the route that
has its state. Once the node is heard again, the answer goes home, unless a replica has taken over by then. Without any route it
waits for that, as long as its `Hope` lasts. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from meshd.chain.recovery import Replicas, Rerouted, Stamp, Swap
from meshd.hope import RETURN_S, Hope
from meshd.vocabulary import LayerRange, NodeId, Route

_LISTEN_S: Final = 0.1
_LONGEST_S: Final = 60.0  # by then a hop has forgotten the session


@dataclass(slots=True)
class _Absence:
    since: float
    stamp: Stamp | None
    is_hearsay: bool  # another hop has lost the node, which this one may well hear
    is_over: bool = False


class Hiccups:
    """The absent nodes of one request, how long it waits for them, and the route to which it returns with them."""

    def __init__(self, replicas: Replicas, route: Route) -> None:
        self._replicas = replicas
        self._absences: dict[NodeId, _Absence] = {}
        self._home: Rerouted | None = Rerouted(route, ())  # with the swaps that the client has yet to learn of
        self._went_home = False  # since the last progress
        self._hope = Hope()
        self.listen_at = math.inf  # when `returned` is due

    @property
    def home(self) -> set[NodeId]:
        """The nodes of the route that has the request's state. They must keep it."""
        return _nodes(self._home.route) if self._home else set()

    @property
    def unheard(self) -> dict[NodeId, float]:
        """The nodes that this one has lost itself and listens for, each with the time of its loss."""
        return {
            node: absence.since
            for node, absence in self._absences.items()
            if not absence.is_hearsay and self._may_return(node)
        }

    # --- evidence -----------------------------------------------------------------------------------------------------

    def lost(self, node: NodeId, now: float, *, is_hearsay: bool, was_silent: bool) -> None:
        """Record that a node cannot be reached."""
        self._absences[node] = _Absence(now, self._replicas.stamp(node), is_hearsay)
        self.listen_at = min(self.listen_at, now + RETURN_S)
        self._hope.lost(node, now, anew=was_silent and not is_hearsay)

    def failed(self, node: NodeId) -> None:
        """Record that a node was lost by its own word, so that no route through it is worth going back to."""
        self._absences.pop(node, None)
        self._hope.give_up(node)
        if node in self.home:
            self._home = None

    def heard(self, node: NodeId, at: float) -> None:
        """Record traffic from a node."""
        absence = self._absences.get(node)
        if absence and not absence.is_hearsay and at >= absence.since + RETURN_S:
            absence.is_over = True

    def excuse(self, paused_s: float) -> None:
        """Extend the wait by a pause of this process."""
        self._hope.extend(paused_s)

    def came_through(self, route: Route, swaps: tuple[Swap, ...], *, with_token: bool) -> None:
        """Record that ``route`` has computed further. It becomes the home, unless only its spares stand in for that."""
        self._went_home = False
        self._hope.reset()
        if self._absences:
            self._absences = {node: each for node, each in self._absences.items() if node not in _nodes(route)}
        if not self._stands_in(route, swaps):
            self._home = Rerouted(route, () if with_token else swaps)
        elif self._home and with_token and swaps:
            back = tuple(Swap(swap.layers, swap.to, swap.source, "memory", exact=True) for swap in swaps)
            self._home = Rerouted(self._home.route, back)

    # --- decisions ----------------------------------------------------------------------------------------------------

    def returned(self, now: float, *, has_route: bool) -> set[NodeId]:
        """Return the nodes that are back, and forget their absence.

        Only a try tells whether another hop reaches its neighbour again. That is not worth a route which works.
        """
        self._absences = {node: each for node, each in self._absences.items() if now < each.since + _LONGEST_S}
        back = {
            node
            for node, absence in self._absences.items()
            if absence.is_over or (absence.is_hearsay and not has_route and now >= absence.since + RETURN_S)
            if self._may_return(node)
        }
        for node in back:
            del self._absences[node]
        self.listen_at = now + _LISTEN_S if self.unheard else math.inf
        return back

    def way_home(self, back: Collection[NodeId], *, has_route: bool) -> Rerouted | None:
        """Return the home if it is whole again now that these nodes are ``back``, else None.

        A route that runs is left only once without progress, or a node that comes and goes would let none finish.
        """
        is_whole_again = not self.home.isdisjoint(back) and self.home.isdisjoint(self._absences)
        if not is_whole_again or (has_route and self._went_home):
            return None
        self._went_home = True
        return self._home

    def hopes(self, missing: Iterable[LayerRange], now: float) -> bool:
        """Whether to go on waiting, because nodes with the ``missing`` layers may only have a hiccup. See `Hope.renew`."""
        return all(self._hope.renew(self._replicas.with_some(layers), now) for layers in missing)

    def _may_return(self, node: NodeId) -> bool:
        member = self._replicas.member(node)
        return member is not None and member.may_return and self._replicas.stamp(node) == self._absences[node].stamp

    def _stands_in(self, route: Route, swaps: tuple[Swap, ...]) -> bool:
        """Whether ``route`` differs from the home only by spares that compute the same bits for nodes that may return."""
        if not self._absences or not any(hop.from_disk for hop in route):
            return False
        left_behind = self.home - _nodes(route)
        is_alike = all(swap.from_disk and swap.exact for swap in swaps)
        return is_alike and bool(left_behind) and left_behind <= self.unheard.keys()


def _nodes(route: Route) -> set[NodeId]:
    return {hop.node_id for hop in route}
