"""Tracks the nodes that one request may have lost only to a brief network outage.

Failover does not wait to learn whether a silent node has failed. So the session remembers that node and the *home
route*, which holds the request's KV state. When the node responds again, the request returns to that route, unless a
replica has taken over. If a spare has got far ahead meanwhile, the request migrates with its KV cache instead. With no
other route, the request waits for the node until its reconnect deadline. This module is pure, and times are monotonic
seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from meshd.chain.prefix_cache.thresholds import WAIT_TOKENS
from meshd.chain.recovery import Replicas, Rerouted, Stamp, Swap
from meshd.reconnect import RECONNECT_DELAY_S, ReconnectDeadline
from meshd.vocabulary import LayerRange, NodeId, Route

# A request checks at this interval whether its unreachable nodes have returned.
_POLL_INTERVAL_S: Final = 0.1
# An outage is tracked for at most this long, because by then the unreachable node has discarded the session.
_MAX_OUTAGE_S: Final = 60.0


@dataclass(slots=True)
class _Outage:
    since: float
    stamp: Stamp | None
    is_peer_reported: bool  # This is True if another hop reported the loss, so the entry node may still reach the node.
    is_over: bool = False


class OutageTracker:
    """Tracks a request's unreachable nodes, how long to wait for them, and the route to resume when they return."""

    def __init__(self, replicas: Replicas, route: Route) -> None:
        self._replicas = replicas
        self._outages: dict[NodeId, _Outage] = {}
        # This is the route that holds the request's KV cache, with the node replacements that have not been reported to
        # the client yet.
        self._home: Rerouted | None = Rerouted(route, ())
        self._home_position = 0  # That route has computed this many tokens, and the request as a whole `_position`.
        self._position = 0
        # This is True if, since it last made progress, the request has switched back to the route that holds its KV
        # cache.
        self._went_home = False
        self._reconnect = ReconnectDeadline()
        self.listen_at = math.inf  # The next check for nodes that have reconnected (`returned`) is due at this time.

    @property
    def home(self) -> set[NodeId]:
        """The nodes of the route that holds the request's KV cache. The session must not be ended on these nodes."""
        return _nodes(self._home.route) if self._home else set()

    @property
    def unheard(self) -> dict[NodeId, float]:
        """The nodes that this node cannot reach but expects back, each with the time at which it was lost."""
        return {
            node: absence.since
            for node, absence in self._outages.items()
            if not absence.is_peer_reported and self._may_return(node)
        }

    # --- evidence -----------------------------------------------------------------------------------------------------

    def lost(self, node: NodeId, now: float, *, is_peer_reported: bool, was_silent: bool) -> None:
        """Record that a node cannot be reached."""
        self._outages[node] = _Outage(now, self._replicas.stamp(node), is_peer_reported)
        self.listen_at = min(self.listen_at, now + RECONNECT_DELAY_S)
        self._reconnect.lost(node, now, anew=was_silent and not is_peer_reported)

    def failed(self, node: NodeId) -> None:
        """Record a definite failure of a node, so that the request never returns to a route through it."""
        self._outages.pop(node, None)
        self._reconnect.give_up(node)
        if node in self.home:
            self._home = None

    def heard(self, node: NodeId, at: float) -> None:
        """Record that traffic arrived from ``node`` at time ``at``, which may end that node's outage."""
        absence = self._outages.get(node)
        if absence and not absence.is_peer_reported and at >= absence.since + RECONNECT_DELAY_S:
            absence.is_over = True

    def discount_suspension(self, paused_s: float) -> None:
        """Extend the wait by the time for which this process was suspended."""
        self._reconnect.extend(paused_s)

    def record_success(self, route: Route, swaps: tuple[Swap, ...], position: int, *, with_token: bool) -> None:
        """Record that ``route`` has reached ``position``, and remember it as the route that holds the KV cache.

        A route that only runs layers from disk until an unreachable node returns is not remembered.
        """
        self._went_home = False
        self._position = position
        self._reconnect.reset()
        if self._outages:
            self._outages = {node: each for node, each in self._outages.items() if node not in _nodes(route)}
        if not self._stands_in(route, swaps):
            self._home = Rerouted(route, () if with_token else swaps)
            self._home_position = position
        elif self._home and with_token and swaps:
            back = tuple(Swap(swap.layers, swap.to, swap.source, "memory", exact=True) for swap in swaps)
            self._home = Rerouted(self._home.route, back)

    # --- decisions ----------------------------------------------------------------------------------------------------

    def returned(self, now: float, *, has_route: bool) -> set[NodeId]:
        """Return the nodes that are reachable again, and clear their outage records.

        A link between two other hops can be tested only by retrying it, which is done only if no route is working.
        """
        self._outages = {node: each for node, each in self._outages.items() if now < each.since + _MAX_OUTAGE_S}
        back = {
            node
            for node, absence in self._outages.items()
            if absence.is_over
            or (absence.is_peer_reported and not has_route and now >= absence.since + RECONNECT_DELAY_S)
            if self._may_return(node)
        }
        for node in back:
            del self._outages[node]
        self.listen_at = now + _POLL_INTERVAL_S if self.unheard else math.inf
        return back

    def restored_home_route(self, back: Collection[NodeId], *, has_route: bool) -> Rerouted | None:
        """Return the route that holds the KV cache if the nodes in ``back`` make it usable again, or None.

        A working route is abandoned at most once without progress, so that a flapping node cannot stall the request.
        """
        is_whole_again = not self.home.isdisjoint(back) and self.home.isdisjoint(self._outages)
        is_far_behind = self._position - self._home_position > WAIT_TOKENS
        if not is_whole_again or (has_route and (self._went_home or is_far_behind)):
            return None
        self._went_home = True
        return self._home

    def expects_reconnect(self, missing: Iterable[LayerRange], now: float) -> bool:
        """Return whether to keep waiting, because nodes with the ``missing`` layers may be in a brief outage."""
        return all(self._reconnect.renew(self._replicas.members_overlapping(layers), now) for layers in missing)

    def is_cut_off_from_kv(self, layers: LayerRange) -> bool:
        """Return whether the request has a long KV cache for ``layers``, and all of its standbys are in an outage."""
        standbys = self._replicas.standbys(layers)
        return self._position >= WAIT_TOKENS and bool(standbys) and standbys <= self.unheard.keys()

    def _may_return(self, node: NodeId) -> bool:
        member = self._replicas.member(node)
        return member is not None and member.may_return and self._replicas.stamp(node) == self._outages[node].stamp

    def _stands_in(self, route: Route, swaps: tuple[Swap, ...]) -> bool:
        """Return whether ``route`` is only a temporary substitute for the route that holds the KV cache.

        That is the case if every replaced node is expected back, and its layers now run from disk with bit-identical
        results.
        """
        if not self._outages or not any(hop.from_disk for hop in route):
            return False
        left_behind = self.home - _nodes(route)
        is_alike = all(swap.from_disk and swap.exact for swap in swaps)
        return is_alike and bool(left_behind) and left_behind <= self.unheard.keys()


def _nodes(route: Route) -> set[NodeId]:
    return {hop.node_id for hop in route}
