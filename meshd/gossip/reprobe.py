"""Re-probes unresponsive members, so that they rejoin as soon as a brief network outage ends.

On Wi-Fi, outages of a few seconds are far more common than node failures. A member is therefore *awaited* for
``hiccup_s`` after it is first suspected, even if SWIM declares it dead, and keeps its layer assignments. A refused
connection shows that the device is up but its node is not, so that member is not awaited. The timer key is ``("recall",
None)``.
"""

from __future__ import annotations

from typing import Final

from meshd.gossip.member import Record
from meshd.gossip.refutation import Refutation
from meshd.gossip.state import Changed, Check, GossipState
from meshd.vocabulary import NodeId

_MAX_CONCURRENT_PROBES: Final = 4


class SuspectProber:
    """Re-probes suspected peers until they refute or time out."""

    def __init__(self, room: GossipState, refutation: Refutation) -> None:
        self._room = room
        self._refutation = refutation
        self._awaited: dict[NodeId, Record] = {}  # Members are probed round-robin, in this order.

    def fell_silent(self, record: Record, now: float) -> None:
        """Start re-probing a newly suspected member, unless this node has never had direct contact with it."""
        settings = self._room.settings
        if record.last_heard_at is not None:
            record.awaited_until = now + settings.hiccup_s
            self._awaited[record.node_id] = record
            self._room.timers.set_earlier(("recall", None), now + settings.recall_s)

    def refused(self, record: Record) -> None:
        """Record that a connection to the member was refused, which means that its daemon is not running."""
        if not record.refuses:
            record.refuses = True
            self._room.effects.append(Changed())

    def timer(self, now: float) -> None:
        """Probe the next few suspects. A TCP check distinguishes an exited process from an unreachable device."""
        awaited = [record for record in self._awaited.values() if record.awaited(now)]
        if len(awaited) < len(self._awaited):
            self._room.effects.append(Changed())
        for record in awaited[:_MAX_CONCURRENT_PROBES]:
            self._refutation.tell(record, now)
            if record.checked_at < record.since and self._room.settings.tcp_check:
                record.checked_at = now
                self._room.effects.append(Check(record.node_id, tuple(record.endpoints())))
        self._awaited = {
            record.node_id: record for record in (*awaited[_MAX_CONCURRENT_PROBES:], *awaited[:_MAX_CONCURRENT_PROBES])
        }
        if awaited:
            self._room.timers.set(("recall", None), now + self._room.settings.recall_s)
