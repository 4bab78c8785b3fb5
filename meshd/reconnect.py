"""Decides how long a request waits for unreachable nodes to reconnect. Times are monotonic seconds."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import NodeId

# A request waits this long for a node on the LAN to reconnect. Users prefer a pause of this length to an error.
RECONNECT_TIMEOUT_S: Final = 15.0
# A request served from another site waits longer, because the device may be switching networks or waiting for a DNS
# update.
REMOTE_RECONNECT_TIMEOUT_S: Final = 90.0
# While gossip expects a node to return, the deadline is kept at least this far in the future.
GRACE_S: Final = 5.0
# A retry waits this long after a disconnect, because packets that arrive sooner may predate the disconnect.
RECONNECT_DELAY_S: Final = 0.25


class ReconnectDeadline:
    """The deadline until which a request waits for disconnected nodes to return.

    It expires `RECONNECT_TIMEOUT_S` after the first disconnect, or `REMOTE_RECONNECT_TIMEOUT_S` after it if ``far`` is
    set. While gossip still expects a node back, the deadline stays at least `GRACE_S` ahead. Nodes that are known to
    have exited are not waited for.
    """

    def __init__(self, *, far: bool = False) -> None:
        self._lasts_s = REMOTE_RECONNECT_TIMEOUT_S if far else RECONNECT_TIMEOUT_S
        self._nodes: set[NodeId] = set()
        self._until = -math.inf

    def lost(self, node: NodeId, now: float, *, anew: bool = False) -> None:
        """Record that a node is unreachable. Pass ``anew`` if this is a new outage, which restarts the timeout."""
        if anew or not self._nodes:
            self._until = max(self._until, now + self._lasts_s)
        self._nodes.add(node)

    def give_up(self, node: NodeId) -> None:
        """Stop waiting for a node whose failure is not a network outage."""
        self._nodes.discard(node)

    def reset(self) -> None:
        """Clear the deadline after the request has made progress."""
        self._nodes.clear()
        self._until = -math.inf

    def extend(self, by_s: float) -> None:
        self._until += by_s

    def renew(self, members: Iterable[Member], now: float, *, doubt_routers: bool = False) -> list[Member]:
        """Extend the deadline if gossip expects any of ``members`` back, and return the members still worth waiting for.

        With ``doubt_routers``, a refused connection to a remote member's public address does not prove that it exited.
        """
        possible = [
            member for member in members if member.may_return or (doubt_routers and member.may_return_behind_router)
        ]
        if awaited := {member.node_id for member in possible if member.awaited or self._is_newly_missed(member)}:
            self._nodes |= awaited
            self._until = max(self._until, now + GRACE_S)
        return [member for member in possible if member.node_id in self._nodes and now < self._until]

    def _is_newly_missed(self, member: Member) -> bool:
        """Return whether the request arrives late in an outage, when gossip has given up but earlier requests still wait."""
        is_recent = member.last_heard_s is not None and member.last_heard_s < RECONNECT_TIMEOUT_S
        return member.is_dead and is_recent and member.node_id not in self._nodes
