"""The sans-I/O core of SWIM gossip: tracks membership and decides what to send.

``receive``, ``tick`` and the other input methods return effects. Call ``tick`` at ``deadline()``. ``now`` is monotonic
seconds. The core composes `membership`, `failure_detector` or `window_detector`, `dissemination`, `refutation`,
`recall`, `reach`, `seeds`, `sites` and `sightings` over one shared `state`.

Invariants:

* Only a member's own packet, or a reply on its link (`heard`), updates its last-heard time.
* Only a member's own signed statement clears a suspicion. A node that receives a packet from a suspect sends it the
  suspicion, so that it can refute.
* Addresses are only hints. A sender is identified by its authenticated datagram.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from random import Random

from meshd.directory import Member
from meshd.errors import BadDatagram
from meshd.gossip.beacons.messages import Beacon
from meshd.gossip.dissemination import AdvertRequests, Broadcaster, PushPull
from meshd.gossip.failure_detector import SwimDetector
from meshd.gossip.member import LinkAddress, Rank, Record
from meshd.gossip.membership import MemberTable
from meshd.gossip.messages.datagrams import (
    Datagram,
    GossipUpdate,
    Jam,
    Kind,
    SignedAdvert,
    SuspicionReport,
    datagram_untrusted,
    pack_jam,
)
from meshd.gossip.messages.health import health_head
from meshd.gossip.messages.statements import Sign, Verify
from meshd.gossip.reach import PathTracker
from meshd.gossip.refutation import LocalAdvert, Refutation
from meshd.gossip.reprobe import SuspectProber
from meshd.gossip.seeds import SeedDialer
from meshd.gossip.settings import GossipSettings
from meshd.gossip.sightings import Sightings
from meshd.gossip.sites import Sites
from meshd.gossip.state import Changed, Effect, Event, Exchange, GossipState
from meshd.gossip.window_detector import WindowDetector
from meshd.links.interface import LinkPath
from meshd.vocabulary import Advert, Endpoint, Health, NodeId, NodeStatus, is_compatible_wire


class GossipCore:
    """The SWIM membership state machine of one node. The caller injects signing, verification and randomness."""

    def __init__(
        self,
        advert: Advert,
        settings: GossipSettings,
        *,
        sign: Sign,
        verify: Verify,
        rng: Random,
        now: float,
    ) -> None:
        self.settings = settings
        self.node_id = advert.node_id
        self._room = GossipState(advert.node_id, settings, rng, now)
        self._local = LocalAdvert(self._room, advert, sign, now)
        self._detector: SwimDetector | WindowDetector
        self._refutation = Refutation(self._room, self._local)
        self._recall = SuspectProber(self._room, self._refutation)
        self._reach = PathTracker(self._room, self._refutation)
        self._table = MemberTable(
            self._room,
            verify,
            joined=self._joined,
            fell_silent=self._recall.fell_silent,
            on_suspected=self._on_suspected,
        )
        if settings.detector == "swim":
            self._detector = SwimDetector(self._room, self._raise_suspicion)
        else:
            self._detector = WindowDetector(self._room, self._table.judged)
        self._pushpull = PushPull(self._room, self._local, self._table, verify)
        self._requests = AdvertRequests(self._room)
        self._dialer = SeedDialer(self._room, self._refutation)
        self.sightings = Sightings(self._room, self._table, self._dialer)
        self._spreader = Broadcaster(self._room)
        self._sites = Sites(self._room)
        self._health = Health()
        self._detector.start(now)
        self._dialer.start(now)
        self._room.timers.set(("push-pull", None), now + settings.push_pull_s * (0.5 + rng.random()))
        self._room.guard.expects(self.deadline())

    # --- queries

    def deadline(self) -> float:
        """Return the time at which ``tick`` must next be called. After that call, the deadline is always later."""
        return self._room.timers.deadline()

    @property
    def live_peers(self) -> int:
        """The number of alive or suspect members, excluding this node."""
        return self._room.live_peers

    @property
    def advert(self) -> Advert:
        """This node's advertisement, with its current incarnation."""
        return self._local.advert

    @property
    def forged(self) -> int:
        """The number of membership announcements that were dropped because their signature was invalid."""
        return self._table.forged

    def members(self, now: float) -> list[Member]:
        """Return all known members, this node first."""
        me = Member(
            advert=self._local.advert,
            state=NodeStatus.DRAINING if self._local.advert.draining else NodeStatus.ALIVE,
            health=self._health,
            last_heard_s=0.0,
            via="self",
        )
        known = (record.snapshot(now) for record in self._room.records.values())
        return [me, *(m for m in known if m is not None), *self._requests.incompatible(now, self._via)]

    def state_of(self, node_id: NodeId) -> NodeStatus | None:
        """Return a member's state without building a snapshot; None if unknown."""
        record = self._room.records.get(node_id)
        return None if record is None else NodeStatus(record.belief.rank.name.lower())

    def addresses_of(self, node_id: NodeId) -> tuple[Endpoint, ...]:
        """Return a member's addresses in order of preference."""
        record = self._room.records.get(node_id)
        return tuple(record.addresses()) if record is not None else ()

    def gateways_to(self, node_id: NodeId) -> list[NodeId]:
        """Return the members to try as relays to a node, best first."""
        return self._reach.gateways_to(node_id)

    def detours_to(self, node_id: NodeId) -> tuple[Endpoint, ...]:
        """Return a member's advertised addresses that rank below the address currently in use."""
        record = self._room.records.get(node_id)
        if record is None or record.advert is None:
            return ()
        return tuple(each for each in record.advert.all_addresses if record.source in record.better_than(each))

    # --- inputs from the daemon

    def join(self, endpoints: Iterable[Endpoint], now: float, *, via: str = "join") -> list[Effect]:
        """Add seed addresses, which are tried until a node answers."""
        self._enter(now)
        self._dialer.join(endpoints, via, now)
        return self._done(now)

    def greet(self, endpoints: Iterable[Endpoint], now: float) -> list[Effect]:
        """Ping each address once, whether or not it belongs to a known member."""
        self._enter(now)
        for endpoint in endpoints:
            self._dialer.greet(endpoint, now)
        return self._done(now)

    def withdraw(self, endpoints: Iterable[Endpoint], *, via: str) -> None:
        """Remove seed addresses that the discovery channel ``via`` no longer reports. Known members are unaffected."""
        self._dialer.candidates.remove(endpoints, via)

    def set_advert(self, advert: Advert, now: float) -> list[Effect]:
        """Update this node's advertisement. A change of ``draining`` is sent directly to all members."""
        self._enter(now)
        drained = advert.draining != self._local.advert.draining
        if advert.addresses != self._local.advert.addresses:
            self._dialer.candidates.moved()
        if self._local.change(replace(advert, site=self._sites.own), now) and drained:
            self._spreader.everybody(self._room.packed_own_statement(advert=True), now)
        return self._done(now)

    def set_health(self, health: Health, now: float) -> list[Effect]:
        """Record a health sample of this node.

        A change of the ``jammed`` (overloaded) flag is gossiped immediately, while other values are piggybacked on
        failure detector pings.
        """
        self._enter(now)
        flipped = health.jammed != self._health.jammed
        self._health = health
        self._room.set_health(health, now)
        own = self._room.own_health(now)
        if flipped and own is not None:
            self._room.rumours.add(self.node_id, "jam", pack_jam(own))
        return self._done(now)

    def leave(self, now: float) -> list[Effect]:
        """Announce to all members that this node is leaving. Call this 2 or 3 times, 100 ms apart, to cover packet loss."""
        self._enter(now)
        self._local.leave(now)
        self._spreader.everybody(self._room.packed_own_statement(advert=False), now)
        return self._done(now)

    def heard(self, node_id: NodeId, now: float) -> list[Effect]:
        """Treat a reply on a node's link as evidence that the node is alive."""
        self._enter(now)
        record = self._room.records.get(node_id)
        if record is not None:
            self._answered(record, now)
        return self._done(now)

    def linked(self, ways: Mapping[NodeId, LinkPath], now: float) -> list[Effect]:
        """Record the network path (direct or relayed) of every open link."""
        self._enter(now)
        self._reach.follow(ways, now)
        return self._done(now)

    def sighted(self, beacon: Beacon, lifetime_s: float, now: float) -> list[Effect]:
        """Record another node's verified beacon, which stays valid for ``lifetime_s``."""
        self._enter(now)
        self.sightings.add(beacon, lifetime_s, now)
        return self._done(now)

    def lost(self, node_id: NodeId, now: float) -> list[Effect]:
        """Mark a node as suspect because a request could not reach it, and notify it so that it can refute."""
        self._enter(now)
        record = self._room.records.get(node_id)
        if record is not None and record.live and not self._reach.may_blame_gateway(record, now):
            if self.settings.detector == "swim":
                self._table.raise_suspicion(record, now)
            elif record.belief.rank is Rank.ALIVE:
                self._table.judged(record, Rank.SUSPECT, now)
            self._refutation.tell(record, now)
        return self._done(now)

    def refused(self, node_id: NodeId, now: float) -> list[Effect]:
        """Handle a refused connection, which shows that the node's process is down and not just the network."""
        self._enter(now)
        if (record := self._room.records.get(node_id)) is not None and record.may_be_dialled:
            self._recall.refused(record)
        return self._done(now)

    def checked(self, node_id: NodeId, ok: bool, now: float) -> list[Effect]:
        """Handle the result of checking over TCP whether a member is alive."""
        self._enter(now)
        record = self._room.records.get(node_id)
        if ok and record is not None:
            self._detector.confirm_reachable(node_id)
            self._reach.checked(record)
            self._answered(record, now)
        return self._done(now)

    def resumed(self, gap_s: float, now: float) -> list[Effect]:
        """Recover after the device was suspended for ``gap_s`` seconds, which the monotonic clock may not have counted."""
        self._enter(now)
        self._pause(gap_s, now)
        return self._done(now)

    def met(self, endpoint: Endpoint, node_id: NodeId) -> None:
        """Record that a node responded at ``endpoint``, which need not be one of its advertised addresses."""
        self._dialer.candidates.answered(endpoint, node_id)

    def echo(self, source: Endpoint) -> None:
        """Mark ``source`` as our own address, because one of our datagrams came back from there."""
        self._dialer.candidates.ours(source)

    def cloned(self, source: Endpoint, now: float) -> list[Effect]:
        """Handle a cloned device at ``source`` that uses this node's identity key."""
        self._enter(now)
        self._refutation.cloned(source, now)
        return self._done(now)

    def on_member_cloned(self, node_id: NodeId, source: Endpoint, now: float) -> list[Effect]:
        """Handle a second device that uses a member's identity key, by sending it that member's advertisement."""
        self._enter(now)
        record = self._room.records.get(node_id)
        # Without a rate limit, two nodes that each consider the other a clone would reply to each other forever.
        if record is not None and now >= record.doubled_at + self.settings.period_s / 4:
            record.doubled_at = now
            self._requests.give([node_id], source, now)
            self._refutation.on_member_cloned(record, source, now)
        return self._done(now)

    # --- time

    def tick(self, now: float) -> list[Effect]:
        """Fire all due timers."""
        self._enter(now)
        for key in self._room.timers.due(now):
            self._fire(key, now)
        return self._done(now)

    def _fire(self, key: tuple[str, object], now: float) -> None:
        kind, subject = key
        if kind == "spread":
            self._spreader.timer(now)
        elif kind in ("probe", "repeat", "late", "verdict", "relay"):
            self._detector.timer(key, now)
        elif kind == "suspect":
            self._table.on_suspicion_timeout(NodeId(str(subject)), now)
        elif kind == "recall":
            self._recall.timer(now)
        elif kind == "push-pull":
            self._start_exchange(now)
        elif kind == "reconnect":
            self._dialer.timer(now)
            for record in self._requests.timed_out_incompatible_members(now):
                self._raise_suspicion(record, now)
        elif kind == "sightings":
            self.sightings.timer(now)
        elif kind == "survey":
            self._sites.timer(now)
            self._local.name_site(self._sites.own, now)
        elif kind == "forget":
            self._table.forgotten(NodeId(str(subject)))
        elif kind == "advert":
            self._local.timer(now)

    def _enter(self, now: float) -> None:
        gap = self._room.guard.entered(now)
        if gap:
            self._pause(gap, now)

    def _done(self, now: float) -> list[Effect]:
        self._spreader.arm(now)
        self._room.guard.expects(max(now, self.deadline()))
        effects, self._room.effects = self._room.effects, []
        return effects

    def _pause(self, gap: float, now: float) -> None:
        """Recover from a pause of this process. Missed replies during the pause prove nothing, so probing restarts."""
        self._detector.abandon(now)
        self._room.awareness.change(1)
        if gap >= self.settings.tombstone_s:
            self._table.doubt()
        self._recover_from_isolation(gap, now)
        self._room.effects.append(Event("pause", self.node_id, self._local.advert.name, {"gap_s": round(gap, 3)}))

    def _recover_from_isolation(self, gap: float, now: float) -> None:
        """Recover from isolation or a pause: extend suspicion timeouts, stop gossiping our suspicions, and resync."""
        self._table.extend_suspicion_timeouts(gap)
        self._room.rumours.drop_label(self.node_id)
        self._room.timers.set(("push-pull", None), now)

    # --- datagrams

    def receive(self, payload: bytes, sender: NodeId, source: Endpoint, now: float) -> list[Effect]:
        """Handle one decrypted datagram. Raises BadDatagram, without changing any state, if it is malformed."""
        datagram = datagram_untrusted(payload)
        self._enter(now)
        if sender == self.node_id:
            return self._done(now)
        if not is_compatible_wire(datagram.wire):
            self._requests.foreign(datagram.wire, sender, source, now)
            self._room.effects.append(Changed())
            return self._done(now)
        for update in datagram.rumours:
            self._apply_update(update, source, now)
        for health in datagram.health:
            self._room.heard_health(health, now)
        record = self._room.records.get(sender)
        if record is None:
            self._requests.query_unknown_sender(sender, source, now)
        else:
            self._on_heard_from(record, datagram, source, now)
        self._detector.received(datagram, sender, source, now)
        if datagram.kind is Kind.ACK and record is not None:
            self._sites.answered(record, datagram.seq, now)
        if datagram.kind is Kind.PULL:
            self._requests.give(datagram.wants, source, now)
        return self._done(now)

    def _on_heard_from(self, record: Record, datagram: Datagram, source: Endpoint, now: float) -> None:
        record.wire_seen = None
        statement = record.belief.statement
        current = statement is not None and statement.digest == datagram.digest
        ack = datagram.kind is Kind.ACK
        self._reach.heard_at(record, source, now, ack=ack)
        if not isinstance(source, LinkAddress):
            self._sites.heard_at(record, source, now, current=current, ack=ack)
        if not current or record.wants_advert:
            self._requests.ask(record, source, now)
        self._alive(record, now)

    def _answered(self, record: Record, now: float) -> None:
        """Record that a member replied over its TCP link. Unlike a datagram, such a reply cannot be a replay."""
        record.answered = True
        self._alive(record, now)

    def _alive(self, record: Record, now: float) -> None:
        """Record direct traffic from a member."""
        record.last_heard_at = now
        record.missed_at = math.inf
        record.doubted = record.refuses = False
        gap = self._room.guard.heard(now, self._room.live_peers)
        if gap:
            self._recover_from_isolation(gap, now)
        self._refutation.tell(record, now)

    def _apply_update(self, update: GossipUpdate, source: Endpoint, now: float) -> None:
        match update:
            case SignedAdvert():
                self._word(update, source, now)
            case SuspicionReport() if update.subject == self.node_id:
                self._refutation.answer(update, source, now)
            case SuspicionReport():
                self._table.receive_suspicion(update, now)
            case Jam():
                self._jam(update, now)

    def _word(self, word: SignedAdvert, source: Endpoint, now: float) -> None:
        try:
            record = self._pushpull.learn(word, now)
        except BadDatagram:
            # Skip only this invalid update, because the rest of the datagram is authentic. The member table has already
            # counted any bad signature.
            return
        if record is not None:
            if record.via == "gossip":
                record.via = self._via(source, *record.endpoints())
            if record.wants_advert:
                self._requests.ask(record, source, now)
            self._sites.notice(record, now)
        self._dial_clones(now)

    def _dial_clones(self, now: float) -> None:
        """Connect to a device that gossip has reported under this node's own id, to check whether it is still running."""
        elsewhere, self._pushpull.elsewhere = self._pushpull.elsewhere, ()
        self._refutation.knock(elsewhere, now)

    def _jam(self, jam: Jam, now: float) -> None:
        """Merge a gossip update about a node's ``jammed`` (overloaded) flag.

        The update is forwarded only if the flag changed. Its age is fixed when it is encoded, so a copy that came back
        from a peer would otherwise look newer.
        """
        jammed = self._room.jammed(jam.record.who)
        record = self._room.heard_health(jam.record, now)
        if record is None:
            return
        self._room.effects.append(Changed())
        if record.health.jammed != jammed:
            packed = pack_jam(health_head(record.node_id, jam.record.age_s) + record.health_body)
            self._room.rumours.add(record.node_id, "jam", packed)

    def _via(self, *endpoints: Endpoint) -> str:
        return self._dialer.candidates.via(endpoints) or "gossip"

    def _raise_suspicion(self, record: Record, now: float) -> None:
        """Mark a member that failed a liveness probe as suspect, unless the fault may lie with this node or with a relay."""
        is_excused = self._reach.may_blame_gateway(record, now)
        if not is_excused and self._room.guard.isolated_until(now, self._room.live_peers) is None:
            self._table.raise_suspicion(record, now)
            self._refutation.tell(record, now)

    def _on_suspected(self, record: Record) -> None:
        self._detector.on_suspected(record)

    def _joined(self, record: Record, now: float) -> None:
        """Handle a new or returning member. If it is the only live peer, start a full state sync (push-pull) immediately."""
        self._requests.met(record.node_id)
        self._sites.notice(record, now)
        if self._room.live_peers == 1:
            self._room.timers.set_earlier(("push-pull", None), now)

    # --- push-pull

    def _start_exchange(self, now: float) -> None:
        self._room.timers.set(("push-pull", None), now + self.settings.push_pull_s * (0.5 + self._room.rng.random()))
        for record in self._room.some(1):
            self._room.effects.append(Exchange(record.node_id, tuple(record.endpoints())))

    def exchange_begin(self) -> bytes:
        """Return the first message of an `Exchange` that this node initiates."""
        return self._pushpull.begin()

    def exchange_reply(self, peer: NodeId, data: bytes, now: float) -> tuple[bytes | None, list[Effect]]:
        """Handle the peer's reply in a push-pull sync that this node started.

        Returns the next message to send (None if the sync is complete) and the resulting effects. Raises BadDatagram.
        """
        return self._exchanged(peer, self._pushpull.reply_untrusted(data, peer, now), now)

    def exchange_serve(self, peer: NodeId, data: bytes, now: float) -> tuple[bytes | None, list[Effect]]:
        """Handle a message in a push-pull sync that the peer started.

        Returns the reply and the resulting effects. Raises BadDatagram.
        """
        return self._exchanged(peer, self._pushpull.serve_untrusted(data, peer, now), now)

    def _exchanged(self, peer: NodeId, answer: bytes | None, now: float) -> tuple[bytes | None, list[Effect]]:
        self._enter(now)
        record = self._room.records.get(peer)
        if record is not None:
            self._answered(record, now)
        self._dial_clones(now)
        if self._pushpull.differed:
            self._pushpull.differed = False
            pause = self.settings.catch_up_s * (0.5 + self._room.rng.random())
            self._room.timers.set_earlier(("push-pull", None), now + pause)
        return answer, self._done(now)
