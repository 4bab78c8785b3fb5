"""Tracks the nodes whose beacons are received, and applies that to membership.

A beacon does not prove network connectivity, so it changes no SWIM state and is not gossiped. An unreachable member is
declared dead on the usual schedule, and its layers are reassigned. While a node's beacons arrive:

1. It is reported as suspect instead of dead (`Record.beacon_only`), and its tombstone does not expire.
2. Unless it is a live member, its address is pinged twice per period. This finds new nodes and heals a partition
   quickly.
"""

from __future__ import annotations

from typing import Final

from meshd.gossip.beacons.messages import MAX_SENDERS, Beacon, short_id
from meshd.gossip.member import Record
from meshd.gossip.membership import MemberTable
from meshd.gossip.seeds import SeedDialer
from meshd.gossip.state import GossipState
from meshd.vocabulary import Endpoint

_DISCOVERY_SOURCE: Final = "beacon"
# At most this many beacon senders are pinged per round. A few suffice, because gossip supplies the other members once
# one responds.
_MAX_PINGS_PER_ROUND: Final = 8


class Sightings:
    """Stores the newest beacon from each sender until it expires. Its timer key is ``("sightings", None)``."""

    def __init__(self, room: GossipState, table: MemberTable, dialer: SeedDialer) -> None:
        self._room, self._table, self._dialer = room, table, dialer
        self._heard: dict[str, tuple[Beacon, float]] = {}
        self._seeds: list[Endpoint] = []

    def __len__(self) -> int:
        return len(self._heard)

    def add(self, beacon: Beacon, lifetime_s: float, now: float) -> None:
        """Record a verified beacon. Only the timer acts on it, so a burst of beacons causes no burst of pings."""
        if beacon.sender in self._heard or len(self._heard) < MAX_SENDERS:
            self._heard[beacon.sender] = beacon, now + lifetime_s
        if self._room.timers.when(("sightings", None)) is None:
            self._room.timers.set(("sightings", None), now)

    def unreached(self) -> list[tuple[Beacon, Record | None]]:
        """Return the beacons whose senders are not live members, each with the sender's record if there is one."""
        records = {short_id(node_id): record for node_id, record in self._room.records.items()}
        pairs = ((beacon, records.get(sender)) for sender, (beacon, _) in self._heard.items())
        return [(beacon, record) for beacon, record in pairs if record is None or not record.live]

    def timer(self, now: float) -> None:
        self._heard = {sender: (beacon, until) for sender, (beacon, until) in self._heard.items() if now < until}
        for record in self._room.records.values():
            self._table.sighted(record, short_id(record.node_id) in self._heard, now)
        self._reach(now)
        if self._heard:
            self._room.timers.set(("sightings", None), now + self._room.settings.period_s / 2)

    def _reach(self, now: float) -> None:
        unreached = self.unreached()
        seeds = [beacon.address for beacon, record in unreached if beacon.address and record is None]
        self._dialer.candidates.remove(set(self._seeds) - set(seeds), _DISCOVERY_SOURCE)
        self._dialer.join(seeds, _DISCOVERY_SOURCE, now)
        self._seeds = seeds
        for beacon, record in self._room.rng.sample(unreached, min(_MAX_PINGS_PER_ROUND, len(unreached))):
            known = record.endpoints()[:1] if record else []
            for endpoint in dict.fromkeys(filter(None, (beacon.address, *known))):
                self._dialer.greet(endpoint, now)
