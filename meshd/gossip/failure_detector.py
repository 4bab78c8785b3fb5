"""The SWIM failure detector. Each period it probes one member directly, then indirectly and over TCP in parallel.

Targets follow a ring (`state.Ring`): in round k, a node probes the live member k places after it by id. Pings carry k
to synchronise the rounds, so every member is probed exactly once per period, each time by a different node. With SWIM's
random order, 1 % of node failures go unprobed for 4 s (simulated with 40 nodes). Suspects are sometimes probed out of
turn, to resolve the suspicion early. ``raise_suspicion`` is called at most once per period.

Poor local health extends the probe timeout but does not delay the next probe. If both were delayed, it would take a
minute to detect that half the room had lost power (simulated).

Any packet from a member prevents its probe from failing, since it may only have poor reception. This applies only after
it has replied to a request since this node started. The replay window is empty after a restart, so replayed packets
could otherwise keep a failed node alive.

A ping is retransmitted until it is acknowledged. Each retransmission has its own sequence number, so a late ack still
gives the correct round-trip time. Each goes to the member's next address, so a dead interface costs 125 ms. Timeouts
for a remote member are extended by `allowance_s`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from meshd.directory import allowance_s
from meshd.gossip.member import Rank, Record
from meshd.gossip.messages.datagrams import Datagram, Kind, SignedAdvert, SuspicionReport, pack_suspicion
from meshd.gossip.state import Check, GossipState
from meshd.vocabulary import Endpoint, NodeId

# This node has at most this many indirect pings outstanding on behalf of other members.
_MAX_RELAYS: Final = 256
# When a member becomes suspect, about this many other members ping it immediately to check the suspicion.
_VERIFIERS: Final = 3.0


@dataclass(slots=True)
class _Probe:
    """A SWIM liveness probe of one member that is in progress. ``number`` identifies its timers."""

    number: int
    target: NodeId
    started: float
    repeat: int = 0
    helpers: int = 0
    # These are the members that were asked for an indirect ping and reported no response. A set is used because each
    # sends one NACK per address that it tried.
    nacks: set[NodeId] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class _Relay:
    target: NodeId
    reply_to: Endpoint
    their_seq: int


class SwimDetector:
    """The SWIM failure detector, which pings members and reports those that do not respond.

    Its timer keys are ``("probe", None)``, ``("repeat" | "late" | "verdict", number)`` and ``("relay", seq)``.
    """

    def __init__(self, room: GossipState, raise_suspicion: Callable[[Record, float], None]) -> None:
        self._room = room
        self._raise_suspicion = raise_suspicion
        self._suspected_at = -1e9
        self._urgent: deque[NodeId] = deque(maxlen=8)
        self._probes: dict[int, _Probe] = {}
        # This maps a ping's sequence number to its probe and send time.
        self._pings: dict[int, tuple[_Probe, float]] = {}
        self._relays: dict[int, _Relay] = {}
        self._seq = room.rng.randrange(1 << 32)  # A random start prevents the replay of old acks.

    def start(self, now: float) -> None:
        """Schedule the first probe after a random delay, so that nodes that start together do not probe simultaneously."""
        self._room.timers.set(("probe", None), now + self._room.rng.random() * self._room.settings.period_s)

    def on_suspected(self, record: Record) -> None:
        """Decide at random whether to probe a suspect next, so that only a few nodes verify each suspicion."""
        others = max(1, self._room.live_peers - 1)
        if (
            self._room.settings.verify_suspicions
            and record.node_id not in self._urgent
            and self._room.rng.random() < _VERIFIERS / others
        ):
            self._urgent.append(record.node_id)

    def abandon(self, now: float) -> None:
        """Cancel all running probes without suspecting their targets, because this process was paused."""
        for probe in list(self._probes.values()):
            self._finish(probe)
        self._room.timers.set(("probe", None), now + self._room.settings.period_s * self._room.rng.random())

    # --- timers

    def timer(self, key: tuple[str, object], now: float) -> None:
        stage, number = key
        if stage == "probe":
            self._begin(now)
        elif stage == "relay":
            self._give_up(number, now)
        elif isinstance(number, int) and (probe := self._probes.get(number)) is not None:
            if stage == "repeat":
                self._ping(probe, now)
            elif stage == "late":
                self._ask_others(probe, now)
            else:
                self._judge(probe, now)

    def _begin(self, now: float) -> None:
        settings, timers = self._room.settings, self._room.timers
        timers.set(("probe", None), now + settings.period_s)
        target = self._choose()
        if target is None:
            return
        number = self._next_seq()
        self._probes[number] = probe = _Probe(number, target.node_id, now)
        begins = now + allowance_s(target.far_ms)
        timers.set(("late", number), begins + settings.ping_timeout_s)
        timers.set(("verdict", number), begins + settings.verdict_s + settings.period_s * self._room.awareness.score)
        self._ping(probe, now)

    def _choose(self) -> Record | None:
        while self._urgent:
            if (record := self._probeable(self._urgent.popleft())) is not None:
                return record
        for _ in range(len(self._room.records)):
            chosen = self._room.ring.next()
            if chosen is not None and (record := self._probeable(chosen)) is not None:
                return record
        return None

    def _probeable(self, node_id: NodeId) -> Record | None:
        record = self._room.records.get(node_id)
        return record if record is not None and record.live and record.incompatible is None else None

    def _ping(self, probe: _Probe, now: float) -> None:
        settings = self._room.settings
        record = self._room.records.get(probe.target)
        endpoints = record.endpoints() if record is not None else []
        if record is not None and endpoints:
            seq = self._next_seq()
            self._pings[seq] = (probe, now)
            self._room.send(
                Kind.PING,
                endpoints[probe.repeat % len(endpoints)],
                now,
                seq=seq,
                first=self._suspicion_message(record),
                receiver=record.node_id,
                others=settings.health_others if probe.repeat == 0 else 0,
                round_=self._room.ring.round,
            )
        probe.repeat += 1
        if probe.repeat < len(settings.ping_repeats_s):
            self._room.timers.set(("repeat", probe.number), probe.started + settings.ping_repeats_s[probe.repeat])

    def _suspicion_message(self, record: Record) -> list[bytes]:
        """Return the suspicion message to attach to a suspect's ping, so that the suspect can refute it."""
        b = record.belief
        if b.rank is not Rank.SUSPECT:
            return []
        return [pack_suspicion(SuspicionReport(record.node_id, b.epoch, b.incarnation, self._room.node_id))]

    def _ask_others(self, probe: _Probe, now: float) -> None:
        settings = self._room.settings
        record = self._room.records.get(probe.target)
        if record is None:
            return
        if settings.tcp_check:
            self._room.effects.append(Check(record.node_id, tuple(record.endpoints())))
        for helper in self._room.some(settings.helpers, but=record.node_id, suspects=False):
            probe.helpers += 1
            seq = self._next_seq()
            self._pings[seq] = (probe, now)
            self._room.send(Kind.PING_REQ, helper.endpoints()[0], now, seq=seq, subject=record.node_id)

    def _judge(self, probe: _Probe, now: float) -> None:
        allowed = self._suspected_at + self._room.settings.period_s
        if now < allowed:
            self._room.timers.set(("verdict", probe.number), allowed)
            return
        record = self._room.records.get(probe.target)
        self._finish(probe)
        if record is None or not record.live:
            return
        if record.answered and record.last_heard_at is not None and record.last_heard_at >= probe.started:
            record.direct_failures += 1  # The member is alive, but our pings or its acks are being lost.
            return
        if len(probe.nacks) < probe.helpers or not probe.helpers:
            # Not all of the expected replies to the indirect pings arrived either, so the fault may be local.
            self._room.awareness.change(1)
        self._suspected_at = now
        self._raise_suspicion(record, now)

    def _finish(self, probe: _Probe) -> None:
        del self._probes[probe.number]
        for stage in ("repeat", "late", "verdict"):
            self._room.timers.cancel((stage, probe.number))
        self._pings = {seq: ping for seq, ping in self._pings.items() if ping[0] is not probe}

    def _succeed(self, probe: _Probe) -> None:
        self._room.awareness.change(-1)
        self._finish(probe)

    # --- datagrams and reports

    def received(self, datagram: Datagram, sender: NodeId, source: Endpoint, now: float) -> None:
        match datagram.kind:
            case Kind.PING:
                if datagram.round is not None:
                    self._room.ring.heard(datagram.round)
                self._answer(datagram, sender, source, now)
            case Kind.ACK:
                self._answered(datagram.seq, sender, now)
            case Kind.PING_REQ if datagram.subject is not None:
                self._help(datagram.subject, datagram.seq, source, now)
            case Kind.RELAYED if (probe := self._asked(datagram)) is not None:
                self._confirm_indirectly(probe)
            case Kind.NACK if (probe := self._asked(datagram)) is not None:
                probe.nacks.add(sender)
            case _:
                pass

    def confirm_reachable(self, node_id: NodeId) -> None:
        """Complete a node's running probes because it responded over TCP, and count that the direct UDP ping failed."""
        for probe in [p for p in self._probes.values() if p.target == node_id]:
            self._confirm_indirectly(probe)

    def _confirm_indirectly(self, probe: _Probe) -> None:
        if (record := self._room.records.get(probe.target)) is not None:
            record.direct_failures += 1
        self._succeed(probe)

    def _asked(self, datagram: Datagram) -> _Probe | None:
        """Return the running probe that the reply to an indirect ping belongs to, if any."""
        probe, _ = self._pings.get(datagram.seq, (None, 0.0))
        return probe if probe is not None and probe.target == datagram.subject else None

    def _answer(self, datagram: Datagram, sender: NodeId, source: Endpoint, now: float) -> None:
        introduced = any(isinstance(r, SignedAdvert) and r.advert is not None for r in datagram.rumours)
        first = [self._room.packed_own_statement(advert=True)] if introduced or sender not in self._room.records else []
        self._room.send(Kind.ACK, source, now, seq=datagram.seq, first=first, receiver=sender)

    def _answered(self, seq: int, sender: NodeId, now: float) -> None:
        relay = self._relays.get(seq)
        if relay is not None and relay.target == sender:
            del self._relays[seq]
            self._room.timers.cancel(("relay", seq))
            self._room.send(Kind.RELAYED, relay.reply_to, now, seq=relay.their_seq, subject=sender)
        probe, sent_at = self._pings.get(seq, (None, 0.0))
        if probe is not None and probe.target == sender:
            record = self._room.records[sender]
            record.measured(now - sent_at)
            if not record.carried:
                record.direct_failures = 0
            self._succeed(probe)

    def _help(self, target: NodeId, their_seq: int, source: Endpoint, now: float) -> None:
        record = self._room.records.get(target)
        endpoints = record.endpoints() if record is not None else []
        if record is None or not endpoints or len(self._relays) >= _MAX_RELAYS:
            self._room.send(Kind.NACK, source, now, seq=their_seq, subject=target)
            return
        for endpoint in endpoints[:2]:
            seq = self._next_seq()
            self._relays[seq] = _Relay(target, source, their_seq)
            self._room.timers.set(("relay", seq), now + self._room.settings.nack_after_s + record.far_ms / 1000)
            self._room.send(Kind.PING, endpoint, now, seq=seq, first=self._suspicion_message(record), receiver=target)

    def _give_up(self, seq: object, now: float) -> None:
        relay = self._relays.pop(seq, None) if isinstance(seq, int) else None
        if relay is not None:
            self._room.send(Kind.NACK, relay.reply_to, now, seq=relay.their_seq, subject=relay.target)

    def _next_seq(self) -> int:
        self._seq += 1
        return self._seq
