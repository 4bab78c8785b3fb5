"""Recall: calls the members that may only have a hiccup, so that each is back as soon as its network is.

On Wi-Fi, seconds of silence are far more common than a death. So a member is *awaited* for ``hiccup_s`` after it was first
suspected, also once SWIM calls it dead, and keeps its place in the room's plans. A device that refuses a connection is there
without its node, which is therefore not awaited. Owns the timer key ``("recall", None)``.
"""

from __future__ import annotations

from typing import Final

from meshd.gossip.member import Record
from meshd.gossip.refutation import Refutation
from meshd.gossip.state import Changed, Check, GossipState
from meshd.vocabulary import NodeId

_CALLS: Final = 4  # members that are called at once


class Recall:
    """Sends awaited members their accusation again and again. Their refutation ends it."""

    def __init__(self, room: GossipState, refutation: Refutation) -> None:
        self._room = room
        self._refutation = refutation
        self._awaited: dict[NodeId, Record] = {}  # the next to be called first

    def fell_silent(self, record: Record, now: float) -> None:
        """Await a member that has just been accused, unless this node knows it only by hearsay."""
        settings = self._room.settings
        if record.last_heard_at is not None:
            record.awaited_until = now + settings.hiccup_s
            self._awaited[record.node_id] = record
            self._room.timers.set_earlier(("recall", None), now + settings.recall_s)

    def refused(self, record: Record) -> None:
        """Record that nothing listens at a member's address."""
        if not record.refuses:
            record.refuses = True
            self._room.effects.append(Changed())

    def timer(self, now: float) -> None:
        """Call some of the awaited members. A call over TCP tells a dead process from a silent device."""
        awaited = [record for record in self._awaited.values() if record.awaited(now)]
        if len(awaited) < len(self._awaited):
            self._room.effects.append(Changed())
        for record in awaited[:_CALLS]:
            self._refutation.tell(record, now)
            if record.checked_at < record.since and self._room.settings.tcp_check:
                record.checked_at = now
                self._room.effects.append(Check(record.node_id, tuple(record.endpoints())))
        self._awaited = {record.node_id: record for record in (*awaited[_CALLS:], *awaited[:_CALLS])}
        if awaited:
            self._room.timers.set(("recall", None), now + self._room.settings.recall_s)
