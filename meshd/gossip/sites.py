"""Detects remote members, selects each member's best address, and names this node's site.

A *site* is a group of nodes with low latency between them, such as one home. Each node advertises its site as the
lowest node id in the group, so that all nodes compute the same plan. If no member is remote, the name is empty and this
module sends nothing.

The probe ring needs N periods to measure every member, but a new node claims layers after two. At the first sign of a
second site, all unmeasured members are therefore pinged promptly (the *survey*). The timer key is ``("survey", None)``.
"""

from __future__ import annotations

from heapq import nsmallest
from typing import Final

from meshd.gossip.member import Record
from meshd.gossip.messages.datagrams import Kind
from meshd.gossip.state import GossipState
from meshd.vocabulary import Endpoint, NodeId

# Rounds of latency measurements are this fraction of a protocol period apart.
_SURVEY_INTERVAL_PERIODS: Final = 0.125
_MAX_MEMBERS_PER_ROUND: Final = 8
# A member gets at most this many pings to measure its latency, counted since it last restarted. After that, the failure
# detector's regular pings measure it.
_MAX_ATTEMPTS_PER_MEMBER: Final = 8
# At most this many unacknowledged latency pings are tracked.
_MAX_PINGS: Final = 256


class Sites:
    """Measures the latency to members, and derives the name of this node's site (``own``)."""

    def __init__(self, room: GossipState) -> None:
        self._room = room
        # This maps a ping's sequence number to its target and send time.
        self._pings: dict[int, tuple[NodeId, float]] = {}
        self.own = ""

    def notice(self, record: Record, now: float) -> None:
        """Schedule latency measurements if this member's round-trip time or advertisement suggests that some nodes are remote."""
        if record.seems_remote or (record.advert is not None and record.advert.site) or self.own:
            self._room.timers.set_earlier(
                ("survey", None), now + _SURVEY_INTERVAL_PERIODS * self._room.settings.period_s
            )

    def timer(self, now: float) -> None:
        """Ping some members whose latency is unknown, and recompute the name of this node's site.

        The lowest ids are measured first, so that the name does not change as more results arrive.
        """
        room = self._room
        unknown = (
            r for r in room.compatible_members() if not r.distance_known and r.surveyed < _MAX_ATTEMPTS_PER_MEMBER
        )
        for record in nsmallest(_MAX_MEMBERS_PER_ROUND, unknown, key=lambda r: r.node_id):
            record.surveyed += 1
            seq = room.rng.randrange(1, 1 << 32)
            self._pings[seq] = record.node_id, now
            endpoints = record.endpoints()
            for endpoint in endpoints[:1] if record.source or record.carried else endpoints:
                room.send(Kind.PING, endpoint, now, seq=seq, receiver=record.node_id, riders=False)
            room.timers.set(("survey", None), now + _SURVEY_INTERVAL_PERIODS * room.settings.period_s)
        while len(self._pings) > _MAX_PINGS:
            del self._pings[next(iter(self._pings))]
        self.own = self._name()

    def answered(self, record: Record, seq: int, now: float) -> None:
        """Handle the acknowledgement of a ping, which was sent either to measure latency or by the failure detector."""
        target, sent_at = self._pings.get(seq, (None, 0.0))
        if target == record.node_id:
            del self._pings[seq]
            record.measured(now - sent_at)
        self.notice(record, now)

    def _name(self) -> str:
        """Return the name of this node's site, which is the lowest id among the nearby nodes.

        The name is "" if no member is remote. Dead members count until their records expire, so that restarting a node
        does not rename the site.
        """
        records = self._room.records.values()
        if not any(record.far_ms for record in records):
            return ""
        near = (r.node_id for r in records if not r.far_ms and (r.distance_known or r.node_id == self.own))
        return min([self._room.node_id, *near])

    # --- addresses

    def heard_at(self, record: Record, source: Endpoint, now: float, *, current: bool, ack: bool) -> None:
        """Update a member's address after a packet from ``source``.

        ``current`` means that the packet carries the digest of the member's newest statement.

        LAN addresses rank above VPN addresses, because a VPN may route local traffic through a distant server.
        Higher-ranked addresses are retried periodically. A lower-ranked one is adopted only when it acknowledges a
        ping, which it gets only after the higher-ranked one has not responded.
        """
        better = record.better_than(source)
        if record.source in better:
            if ack:
                record.moved(source)
                record.tried_at = -1e9
        elif current or record.source is None or source in record.better_than(record.source):
            record.moved(source)
        if record.source == source and better and now >= record.tried_at + self._room.settings.push_pull_s:
            record.tried_at = now
            for endpoint in better:
                self._room.send(Kind.PING, endpoint, now, receiver=record.node_id, riders=False)
