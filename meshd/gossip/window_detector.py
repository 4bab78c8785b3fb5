"""The reference failure detector: all-to-all heartbeats each period, with a fixed timeout window.

It is simple and exact, costs N datagrams per node and period, and exists for comparison. Verdicts stay local, and any packet from
the member reverts them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from meshd.gossip.member import Rank, Record
from meshd.gossip.messages.datagrams import Datagram, Kind
from meshd.gossip.state import GossipState
from meshd.vocabulary import Endpoint, NodeId


class WindowDetector:
    """A failure detector based on heartbeats and a fixed timeout. Its timer key is ``("probe", None)``."""

    def __init__(self, room: GossipState, judged: Callable[[Record, Rank, float], None]) -> None:
        self._room = room
        self._judged = judged

    def start(self, now: float) -> None:
        self._room.timers.set(("probe", None), now + self._room.rng.random() * self._room.settings.period_s)

    def on_suspected(self, record: Record) -> None:
        """Do nothing, because this detector ignores other nodes' suspicions and relies only on missed heartbeats."""

    def abandon(self, now: float) -> None:
        """Restart every member's heartbeat timeout, because this process was paused."""
        for record in self._room.records.values():
            if record.last_heard_at is not None:
                record.last_heard_at = max(record.last_heard_at, now - self._room.settings.period_s)

    def confirm_reachable(self, node_id: NodeId) -> None:
        """Do nothing, because this detector does not use indirect evidence that a member is alive."""

    def timer(self, _key: tuple[str, object], now: float) -> None:
        settings = self._room.settings
        self._room.timers.set(("probe", None), now + settings.period_s)
        for record in list(self._room.records.values()):
            if record.incompatible is None and record.belief.rank is not Rank.LEFT:
                self._judge(record, now)
                for endpoint in record.endpoints()[:1]:
                    self._room.send(Kind.BEAT, endpoint, now, receiver=record.node_id)

    def received(self, datagram: Datagram, sender: NodeId, source: Endpoint, now: float) -> None:
        record = self._room.records.get(sender)
        if record is not None and record.belief.rank in (Rank.SUSPECT, Rank.DEAD):
            record.belief = replace(record.belief, reporters=())
            self._judged(record, Rank.ALIVE, now)
        if datagram.kind is Kind.PING:
            self._room.send(
                Kind.ACK, source, now, seq=datagram.seq, first=[self._room.packed_own_statement(advert=True)]
            )

    def _judge(self, record: Record, now: float) -> None:
        settings = self._room.settings
        silent_s = now - (record.last_heard_at if record.last_heard_at is not None else record.since)
        if record.belief.rank is Rank.ALIVE and silent_s >= settings.window_suspect_s:
            self._judged(record, Rank.SUSPECT, now)
        elif record.belief.rank is Rank.SUSPECT and silent_s >= settings.window_s:
            self._judged(record, Rank.DEAD, now)
