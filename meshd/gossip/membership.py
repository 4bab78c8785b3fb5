"""The SWIM membership table, which turns evidence into member states and events.

Every state change goes through it, along with the resulting suspicion timer, gossip update, tombstone and event. It
verifies each new statement's signature once, whatever the source.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from meshd.errors import BadDatagram
from meshd.gossip import member
from meshd.gossip.member import Belief, Rank, Record, from_statement, from_suspicion, is_plausible_incarnation, merge
from meshd.gossip.messages.datagrams import SignedAdvert, SuspicionReport, pack_statement, pack_suspicion
from meshd.gossip.messages.statements import Statement, Verify, statement_untrusted
from meshd.gossip.state import Changed, Event, GossipState
from meshd.vocabulary import NodeId

MAX_MEMBERS: Final = 4096


class MemberTable:
    """Updates the members' SWIM states from their announcements, suspicions and timeouts.

    Its timer keys are ``("suspect", id)`` and ``("forget", id)``.
    """

    def __init__(
        self,
        room: GossipState,
        verify: Verify,
        *,
        joined: Callable[[Record, float], None],
        fell_silent: Callable[[Record, float], None],
        on_suspected: Callable[[Record], None],
    ) -> None:
        self._room = room
        self._verify = verify
        self._joined = joined
        self._fell_silent = fell_silent
        self._on_suspected = on_suspected
        # Records are also indexed by the bytes of their newest signed announcement. Most gossip updates are duplicates,
        # which this index detects without decoding them.
        self._newest: dict[bytes, Record] = {}
        self.forged = 0  # This counts the membership announcements that had an invalid signature.

    # --- signed announcements that a member is alive or has left

    def learn_untrusted(self, word: SignedAdvert, now: float, *, via: str = "gossip") -> Record | None:
        """Verify and merge a member's signed state, which any peer may have relayed, and return its record.

        A malformed advertisement is ignored, but the signed state still applies. Raises BadDatagram.
        """
        record = self._newest.get(word.statement)
        if record is not None and (word.advert is None or not record.wants_advert):
            return record
        statement, body, signature = statement_untrusted(word.statement)
        if statement.node_id == self._room.node_id:
            return None  # This node keeps no record of itself.
        record = self._room.records.get(statement.node_id)
        known = record.belief.statement if record is not None else None
        if record is not None and known is not None and known.version >= statement.version:
            if word.advert is not None and known.version == statement.version and record.wants_advert:
                self._take_advert(record, word.advert)
            return record
        if not self._verify(statement.node_id, body, signature):
            self.forged += 1
            raise BadDatagram(f"a gossip update in the name of {statement.node_id} is not signed by it")
        if record is None:
            return self._newcomer(statement, word, now, via)
        before = record.belief
        if known is not None:
            self._newest.pop(known.encoded, None)
        record.belief = merge(before, from_statement(statement))
        if statement.epoch > before.epoch:
            record.reset_after_restart()
        self._stated(record, word)
        self._settle(record, before, now)
        return record

    def _newcomer(self, statement: Statement, word: SignedAdvert, now: float, via: str) -> Record | None:
        if statement.left or len(self._room.records) >= MAX_MEMBERS:
            return None
        record = Record(statement.node_id, from_statement(statement), now, via=via)
        self._room.admit(record)
        self._room.unsuspected += 1
        self._stated(record, word)
        self._joined(record, now)
        self._announce(record)
        return record

    def _stated(self, record: Record, word: SignedAdvert) -> None:
        self._newest[word.statement] = record
        blob = word.advert if word.advert is not None else record.blob
        if blob is not None and not record.store_encoded_advert(blob):
            word = SignedAdvert(word.statement)
        self._room.rumours.drop(record.node_id)
        self._room.rumours.add(record.node_id, "word", pack_statement(word))

    def _take_advert(self, record: Record, blob: bytes) -> None:
        if record.store_encoded_advert(blob):
            assert record.belief.statement is not None  # noqa: S101 - `store_encoded_advert` fails without a statement
            word = SignedAdvert(record.belief.statement.encoded, blob)
            self._room.rumours.add(record.node_id, "word", pack_statement(word))
            self._announce(record)

    # --- suspicions

    def raise_suspicion(self, record: Record, now: float) -> None:
        """Record and spread our own suspicion of a live member."""
        b = record.belief
        if b.live and self._room.node_id not in b.reporters:
            self._merge_suspicion(
                record, SuspicionReport(record.node_id, b.epoch, b.incarnation, self._room.node_id), now
            )

    def receive_suspicion(self, suspicion: SuspicionReport, now: float) -> None:
        """Merge another node's report that a member is suspect or dead."""
        record = self._room.records.get(suspicion.subject)
        if (
            record is None
            or self._room.settings.detector == "window"
            or self._is_redundant_suspicion(record, suspicion)
        ):
            return
        was_suspect = record.belief.rank is not Rank.ALIVE
        self._merge_suspicion(record, suspicion, now)
        if record.belief.rank is Rank.SUSPECT and not was_suspect:
            self._on_suspected(record)

    def _is_redundant_suspicion(self, record: Record, suspicion: SuspicionReport) -> bool:
        """Return whether a suspicion can be ignored because it is already known, fully confirmed or implausible.

        That is true of most suspicions.
        """
        b = record.belief
        if not is_plausible_incarnation(
            suspicion.incarnation, b.statement.incarnation if b.statement is not None else 0
        ):
            return True
        standing = (suspicion.epoch, suspicion.incarnation, Rank.DEAD if suspicion.dead else Rank.SUSPECT)
        if b.standing != standing or suspicion.dead:
            return b.standing >= standing
        return suspicion.accuser in b.reporters or len(b.reporters) > self._room.settings.confirmations

    def judged(self, record: Record, rank: Rank, now: float) -> None:
        """Set a member's state as decided by the heartbeat-based failure detector. The change is not gossiped."""
        before = record.belief
        record.belief = replace(before, rank=rank)
        self._settle(record, before, now)

    def _merge_suspicion(self, record: Record, suspicion: SuspicionReport, now: float) -> None:
        before = record.belief
        after = merge(before, from_suspicion(suspicion))
        if after == before:
            return
        record.belief = after
        self._spread_suspicion(record, before, suspicion)
        self._settle(record, before, now)

    def _spread_suspicion(self, record: Record, before: Belief, suspicion: SuspicionReport) -> None:
        """Gossip a report that a member is suspect or dead.

        A dead report replaces all queued updates about the member. Suspicions are forwarded only until they have enough
        confirmations.
        """
        room, after = self._room, record.belief
        if (suspicion.epoch, suspicion.incarnation) != (after.epoch, after.incarnation):
            return
        if suspicion.dead and after.rank is Rank.DEAD and before.standing != after.standing:
            room.rumours.drop(record.node_id)
            room.rumours.add(record.node_id, "dead", pack_suspicion(suspicion))
        elif after.rank is Rank.SUSPECT and len(after.reporters) <= room.settings.confirmations + 1:
            room.rumours.drop(record.node_id, "word")
            room.rumours.add(record.node_id, suspicion.accuser, pack_suspicion(suspicion))

    # --- beacons

    def sighted(self, record: Record, heard: bool, now: float) -> None:
        """Record whether a member's out-of-band beacons still arrive. A dead member is not forgotten until they stop."""
        before, record.sighted = record.beacon_only, heard
        if record.beacon_only != before:
            self._room.timers.set(("forget", record.node_id), now + self._room.settings.tombstone_s)
            self._announce(record)

    # --- timers

    def on_suspicion_timeout(self, node_id: NodeId, now: float) -> None:
        """Declare a timed-out suspect dead, or wait longer while we may be isolated."""
        record = self._room.records.get(node_id)
        if record is None or record.belief.rank is not Rank.SUSPECT:
            return
        until = self._room.guard.isolated_until(now, self._room.live_peers)
        if until is not None:
            self._room.timers.set(("suspect", node_id), until)
            return
        b = record.belief
        verdict = SuspicionReport(node_id, b.epoch, b.incarnation, self._room.node_id, dead=True)
        self._merge_suspicion(record, verdict, now)

    def forgotten(self, node_id: NodeId) -> None:
        """Remove an expired tombstone."""
        record = self._room.records.get(node_id)
        if record is not None and record.beacon_only:
            return
        if record is not None and record.belief.statement is not None:
            self._newest.pop(record.belief.statement.encoded, None)
        self._room.forget(node_id)
        self._room.effects.append(Changed())

    def extend_suspicion_timeouts(self, by_s: float) -> None:
        """Extend all suspicion timeouts by a period in which this node could not receive replies."""
        for record in self._room.records.values():
            if record.suspicion is not None:
                record.suspicion.started += by_s
                self._time(record)

    def doubt(self) -> None:
        """Stop gossiping all records after a long pause: they could resurrect members that the room has forgotten."""
        for record in self._room.records.values():
            record.doubted = True
            self._room.rumours.drop(record.node_id)

    # --- state transitions

    def _settle(self, record: Record, before: Belief, now: float) -> None:
        room, after = self._room, record.belief
        if after.rank is not before.rank:
            record.since = now
            room.unsuspected += (after.rank is Rank.ALIVE) - (before.rank is Rank.ALIVE)
        if after.rank is Rank.ALIVE and before.rank in (Rank.SUSPECT, Rank.DEAD) and after.epoch == before.epoch:
            record.flapped(now)
        if before.rank is Rank.ALIVE and after.rank in (Rank.SUSPECT, Rank.DEAD):
            self._fell_silent(record, now)
        if after.rank is Rank.SUSPECT:
            self._suspect(record, now)
            if room.unsuspected <= room.settings.confirmations:
                self._shorten_suspicion_timeouts()
        else:
            record.suspicion = None
            room.timers.cancel(("suspect", record.node_id))
        if after.live:
            room.timers.cancel(("forget", record.node_id))
            if not before.live:
                room.ring.add(record.node_id)
                self._joined(record, now)
        elif before.live:
            room.ring.remove(record.node_id)
            # If all peers appear dead, this node has probably lost its own network connection. It must not report them
            # as dead once it reconnects.
            if not room.live_peers:
                room.rumours.drop_label("dead")
            room.timers.set(("forget", record.node_id), now + room.settings.tombstone_s)
        self._announce(record)

    def _suspect(self, record: Record, now: float) -> None:
        room = self._room
        if room.settings.detector == "window":
            return
        running = record.suspicion
        if running is None or (room.settings.fresh_timer and running.incarnation != record.belief.incarnation):
            record.suspicion = member.begin(
                room.settings,
                incarnation=record.belief.incarnation,
                now=now,
                members=room.members,
                far_ms=record.far_ms,
                flaps=record.flaps(now),
            )
        self._time(record)

    def _shorten_suspicion_timeouts(self) -> None:
        """Shorten the running suspicion timeouts when too few live members remain to confirm the suspicions."""
        for record in self._room.records.values():
            if record.suspicion is not None:
                self._time(record)

    def _time(self, record: Record) -> None:
        assert record.suspicion is not None  # noqa: S101 - every caller ensures that it is set
        reporters = record.belief.reporters
        heard_already = sum(self._is_unsuspected(node) for node in reporters)
        deadline = record.suspicion.deadline(len(reporters), self._room.unsuspected - heard_already)
        self._room.timers.set(("suspect", record.node_id), deadline)

    def _is_unsuspected(self, node_id: NodeId) -> bool:
        record = self._room.records.get(node_id)
        return record is not None and record.belief.rank is Rank.ALIVE

    def _announce(self, record: Record) -> None:
        """Emit one event per restart or state change, once the member's advertisement (and so its name) is known."""
        advert, b = record.advert, record.belief
        if advert is None:
            return
        self._room.effects.append(Changed())
        shown = record.shown
        if b.live and advert.epoch != b.epoch:
            return
        record.shown = (b.epoch, Rank.SUSPECT if record.beacon_only else b.rank)
        if shown == record.shown:
            return
        name = "suspect" if record.beacon_only else _event(shown, b)
        if name is not None:
            fields = {"epoch": b.epoch, "incarnation": b.incarnation}
            self._room.effects.append(Event(name, record.node_id, advert.name, fields))


def _event(shown: tuple[int, Rank] | None, b: Belief) -> str | None:
    """Return the name of the event to log when a member's state changes from ``shown`` to ``b``, or None."""
    seen = shown is not None and shown[1] <= Rank.SUSPECT
    match b.rank:
        case Rank.ALIVE:
            return "refute" if shown == (b.epoch, Rank.SUSPECT) else "join"
        case Rank.SUSPECT:
            return "suspect" if seen else "join"
        case Rank.DEAD:
            return "failed" if seen else None
        case Rank.LEFT:
            return "left" if seen else None
