"""Tracks the network path of each member's link, so that gossip can use the same path, and selects gateways (relays).

Where UDP is blocked, a member's datagrams are tunnelled over its link (`Record.carried`), which may be a relayed
circuit. UDP is retried periodically, and a single ack ends the tunnelling.

A member behind a gateway may be unresponsive only because the gateway has failed. This node therefore does not start a
suspicion until there has been time to find another gateway. Nodes with a direct path, such as the gateway, suspect it
without delay.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from meshd.gossip.member import LinkAddress, Rank, Record
from meshd.gossip.messages.datagrams import Kind
from meshd.gossip.refutation import Refutation
from meshd.gossip.state import Changed, GossipState
from meshd.links.interface import LinkPath
from meshd.vocabulary import Endpoint, NodeId

# A connection attempt tries this many members that are likely to work as relays, plus the same number of other members.
_GATEWAYS_PER_GROUP: Final = 2
_MAX_UDP_RETRY_ADDRESSES: Final = 4  # UDP is retried on at most this many of a member's addresses.


class PathTracker:
    """Keeps the network path in each member's record up to date."""

    def __init__(self, room: GossipState, refutation: Refutation) -> None:
        self._room = room
        self._refutation = refutation

    def follow(self, ways: Mapping[NodeId, LinkPath], now: float) -> None:
        """Update the member records from the network paths of all open links."""
        linked = set()
        for record in self._room.records.values():
            way = ways.get(record.node_id)
            if way != (record.way if record.is_linked else None):
                self._relink(record, way)
                linked |= {record.node_id} if way else set()
        for record in self._room.records.values() if linked else ():
            # The member may have been suspected only because the node that relays its traffic was down. That relay is
            # connected now, so give the member a chance to refute the suspicion.
            if record.gateway in linked:
                self._refutation.tell(record, now)

    def _relink(self, record: Record, way: LinkPath | None) -> None:
        was_indirect = record.is_indirect
        record.is_linked = way is not None
        if way is not None:
            if record.carried and way.gateway != record.gateway:
                record.reset_rtt_samples()
            record.way = way
            record.dialled = way.dialled or record.dialled
            record.udp_tried_at = -math.inf
            lacks_udp = way.gateway is not None or (record.behind_nat and record.source is None)
            record.carry(record.carried or lacks_udp)
        if was_indirect or record.is_indirect:
            self._room.effects.append(Changed())

    def checked(self, record: Record) -> None:
        """Start tunnelling gossip over TCP for a member that replied on its link but not over UDP.

        On a LAN, this happens only after repeated UDP failures.
        """
        if record.is_indirect or record.lacks_acks:
            record.carry(True)

    def heard_at(self, record: Record, source: Endpoint, now: float, *, ack: bool) -> None:
        """Decide whether to send a member's gossip by UDP or over its TCP link, after a datagram arrived from ``source``."""
        if not isinstance(source, LinkAddress):
            if ack and record.carried:
                record.carry(False)
                record.direct_failures = 0
            return
        # A suspected member must learn of the suspicion in order to refute it, so use the TCP link, which is known to
        # work.
        if record.source is None or record.belief.rank is not Rank.ALIVE:
            record.carry(True)
        if record.carried and now >= record.udp_tried_at + self._room.settings.reconnect_s:
            record.udp_tried_at = now
            for endpoint in record.addresses()[:_MAX_UDP_RETRY_ADDRESSES]:
                self._room.send(Kind.PING, endpoint, now, receiver=record.node_id, riders=False)

    def may_blame_gateway(self, record: Record, now: float) -> bool:
        """Record that a member failed to respond, and return whether the cause may still be the node that relays its traffic."""
        if record.gateway is None or record.belief.rank is not Rank.ALIVE:
            return False
        record.missed_at = min(record.missed_at, now)
        return now < record.missed_at + self._room.settings.hiccup_s

    def gateways_to(self, node_id: NodeId) -> list[NodeId]:
        """Return a few members to try as relays to a node, best first. Ties are shuffled, so retries cover all of them."""
        target = self._room.records.get(node_id)
        if target is None or target.belief.rank is Rank.LEFT:
            return []

        def doubt(record: Record) -> tuple[bool, ...]:
            return record.belief.rank is not Rank.ALIVE, not record.is_linked, record.node_id != target.gateway

        def is_likely(record: Record) -> bool:
            has_open_port = record.advert is not None and record.advert.outside is not None
            return record.node_id == target.gateway or has_open_port or record.behind_nat

        able = [record for record in self._room.records.values() if record is not target and _may_be_gateway(record)]
        self._room.rng.shuffle(able)
        able.sort(key=doubt)
        likely = [record for record in able if is_likely(record)][:_GATEWAYS_PER_GROUP]
        others = [record for record in able if not any(record is each for each in likely)][:_GATEWAYS_PER_GROUP]
        return [record.node_id for record in sorted(likely + others, key=doubt)]


def _may_be_gateway(record: Record) -> bool:
    if record.way is not None and not record.way.takes_circuits:
        return False
    return record.gateway is None if record.is_linked else record.live and record.incompatible is None
