"""Tracks the nodes that one request has contacted: their liveness, and which still need an `End` message.

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from meshd.chain.effects import Send, Watch
from meshd.chain.messages import End
from meshd.chain.recovery import HopLiveness
from meshd.vocabulary import NodeId, Route, SessionId


class Contacts:
    """Starts and stops liveness monitoring of a session's nodes, and reports which are unresponsive."""

    def __init__(self, session: SessionId, self_id: NodeId, far_ms: Callable[[NodeId], float]) -> None:
        self.liveness = HopLiveness(self_id, far_ms)
        self._session = session
        # These nodes must be sent an `End` message when the session closes. The dict serves as an ordered set.
        self._touched: dict[NodeId, None] = {}
        self._ticket = 0  # Link monitors are numbered, so that a late report from a replaced monitor can be ignored.
        self._tickets: dict[NodeId, int] = {}  # This maps each node to the number of its current link monitor.

    def watch(self, route: Route, now: float) -> list[Watch]:
        """Start monitoring the nodes of ``route``, and return a `Watch` effect for each that was not yet monitored."""
        watches = []
        for hop in route:
            self._touched[hop.node_id] = None
            if self.liveness.watch(hop.node_id, now, direct=hop is route[0]):
                self._ticket += 1
                self._tickets[hop.node_id] = self._ticket
                watches.append(Watch(hop.node_id, self._ticket))
        return watches

    def is_current(self, node: NodeId, ticket: int) -> bool:
        """Return whether ``ticket`` identifies the current link monitor for ``node``, rather than an earlier one."""
        return self._tickets.get(node) == ticket

    def unwatched(self, route: Route) -> set[NodeId]:
        return {hop.node_id for hop in route} - self._tickets.keys()

    def reached(self, nodes: Iterable[NodeId]) -> set[NodeId]:
        """Return the ``nodes`` from which this node has received traffic directly."""
        return {node for node in nodes if self.liveness.reached(node)}

    def quiet(self, nodes: Iterable[NodeId], now: float) -> set[NodeId]:
        """Return those of ``nodes`` that have left a PING unanswered."""
        return {node for node in nodes if self.liveness.quiet(node, now)}

    def dead(self, nodes: Iterable[NodeId], now: float) -> set[NodeId]:
        """Return the ``nodes`` that have been unresponsive for long enough to count as failed."""
        return {node for node in nodes if now >= self.liveness.dead_at(node)}

    def first_dead_at(self, nodes: Iterable[NodeId]) -> float:
        """Return the earliest time at which one of ``nodes`` counts as failed if none responds."""
        return min(map(self.liveness.dead_at, nodes), default=math.inf)

    def unwatch(self, nodes: Iterable[NodeId]) -> None:
        """Stop monitoring ``nodes``. They still get an `End` message later."""
        for node in nodes:
            self.liveness.drop(node)
            self._tickets.pop(node, None)

    def end(self, nodes: list[NodeId], attempt: int) -> list[Send]:
        """Stop monitoring ``nodes``, and return the messages that end the session there for all attempts up to ``attempt``."""
        self.unwatch(nodes)
        for node in nodes:
            self._touched.pop(node, None)
        return [Send(node, End(self._session, attempt)) for node in nodes]

    def end_all(self, attempt: int) -> list[Send]:
        """Return the messages that end the session on every node that may still hold its state."""
        return self.end(list(self._touched), attempt)
