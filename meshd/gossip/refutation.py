"""SWIM refutation: manages this node's advertisement and incarnation, refutes suspicions, and detects clones.

A node cannot refute a suspicion that it never receives. A peer therefore sends the suspicion whenever it gets a packet
from the suspect, at most four times per period, and the suspect replies immediately.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from meshd.gossip.member import Rank, Record, is_plausible_incarnation
from meshd.gossip.messages.adverts import encode_advert
from meshd.gossip.messages.datagrams import Kind, SuspicionReport, pack_suspicion
from meshd.gossip.messages.statements import Sign, short_hash, sign_statement
from meshd.gossip.state import Changed, Event, Exchange, GossipState
from meshd.vocabulary import Advert, Endpoint

# Only `LocalAdvert` increments this node's SWIM incarnation. Each change to the advertisement gets a new incarnation,
# and is signed and gossiped. Changes in loading progress (which tell peers that the node is still loading its layers)
# are therefore published at most once per ``progress_s``, instead of every second.


class LocalAdvert:
    """Signs and publishes this node's advertisement, as ``room.statement`` and ``room.blob``.

    Its timer key is ``("advert", None)``.
    """

    def __init__(self, room: GossipState, advert: Advert, sign: Sign, now: float) -> None:
        self._room = room
        self._sign = sign
        self._advertised_at = now
        self._pending: Advert | None = None
        self.advert = advert
        self.left = False
        self._state(now)

    def change(self, advert: Advert, now: float) -> bool:
        """Replace the advertisement, ignoring its epoch and incarnation. Return whether it was published immediately."""
        advert = replace(advert, epoch=self.advert.epoch, incarnation=self.advert.incarnation)
        if advert == self.advert:
            self._pending = None
            return False
        if _without_progress(advert) == _without_progress(self.advert):
            self._pending = advert
            self._room.timers.set_earlier(
                ("advert", None), max(now, self._advertised_at + self._room.settings.progress_s)
            )
            return False
        self._take(advert, now)
        return True

    def name_site(self, site: str, now: float) -> None:
        """Advertise a new name for this node's site (its group of nearby nodes)."""
        if site != self.advert.site and not self.left:
            self.change(replace(self._pending or self.advert, site=site), now)

    def timer(self, now: float) -> None:
        if self._pending is not None:
            self._take(self._pending, now)

    def refute(self, incarnation: int, reporter: str, now: float) -> None:
        """Refute a suspicion of ``incarnation``, unless that number is implausible."""
        if not is_plausible_incarnation(incarnation, self.advert.incarnation):
            return
        self._raise(max(incarnation, self.advert.incarnation) + 1, now)
        self._room.awareness.change(1)
        self._room.effects.append(Event("refute", self.advert.node_id, self.advert.name, {"accuser": reporter}))

    def outrank(self, epoch: int, incarnation: int, now: float) -> None:
        """Publish a newer version of this node's state than the given one, so that peers discard the given one.

        Such a version comes from a cloned device, or from before this node was restored from a backup.
        """
        self.advert = replace(self.advert, epoch=epoch)
        self._raise(incarnation + 1, now)

    def leave(self, now: float) -> None:
        """Publish a signed announcement that this node has left the cluster."""
        if not self.left:
            self.left = True
            self._raise(self.advert.incarnation + 1, now)

    def _take(self, advert: Advert, now: float) -> None:
        newest = self.advert.incarnation  # A refutation may have raised the incarnation while ``advert`` was pending.
        self.advert, self._pending = advert, None
        self._raise(newest + 1, now)
        self._room.effects.append(Changed())

    def _raise(self, incarnation: int, now: float) -> None:
        self.advert = replace(self.advert, incarnation=incarnation)
        self._state(now)

    def _state(self, now: float) -> None:
        room, advert = self._room, self.advert
        blob = encode_advert(advert)
        news = blob != room.blob
        room.blob = blob
        room.statement = sign_statement(
            advert.node_id, advert.epoch, advert.incarnation, short_hash(blob), left=self.left, sign=self._sign
        )
        self._advertised_at = now
        room.rumours.add(advert.node_id, "word", room.packed_own_statement(advert=news))


def _without_progress(advert: Advert) -> Advert:
    offers = (replace(offer, loading=offer.loading and replace(offer.loading, progress=0.0)) for offer in advert.offers)
    return replace(advert, offers=tuple(offers))


# --- refutation -------------------------------------------------------------------------------------------------------

# Notifications to a suspected member are at least this fraction of a protocol period apart.
_NOTIFY_INTERVAL_PERIODS: Final = 0.25
# The warning that two devices share an identity key is logged at most this often.
_CONFLICT_LOG_INTERVAL_S: Final = 60.0


class Refutation:
    """Notifies suspected members, and refutes suspicions of this node."""

    def __init__(self, room: GossipState, owner: LocalAdvert) -> None:
        self._room = room
        self._local = owner
        self._conflict_at = self._knocked_at = -1e9

    def tell(self, record: Record, now: float) -> None:
        """Notify a member that it is considered suspect or dead, so that it can refute. This is rate-limited."""
        b, settings = record.belief, self._room.settings
        if (
            not settings.tell_accused
            or b.rank not in (Rank.SUSPECT, Rank.DEAD)
            or now < record.suspicion_sent_at + _NOTIFY_INTERVAL_PERIODS * settings.period_s
        ):
            return
        record.suspicion_sent_at = now
        dead = b.rank is Rank.DEAD
        suspicion = SuspicionReport(record.node_id, b.epoch, b.incarnation, self._room.node_id, dead=dead)
        for endpoint in record.endpoints()[:2]:
            self._room.send(Kind.NEWS, endpoint, now, first=[pack_suspicion(suspicion)], riders=False)

    def answer(self, suspicion: SuspicionReport, source: Endpoint, now: float) -> None:
        """Refute a report that this node is suspect or dead, by replying with its newest signed state."""
        if self._local.left:
            return
        mine = self._local.advert
        if suspicion.epoch > mine.epoch:
            # The sender knows of another process that uses this node's identity key. Fetch that process's signed state,
            # in order to find its address and publish a newer version.
            self._room.send(Kind.PULL, source, now, wants=[mine.node_id])
            return
        if suspicion.epoch == mine.epoch and suspicion.incarnation >= mine.incarnation:
            self._local.refute(suspicion.incarnation, suspicion.accuser, now)
        self._room.send(Kind.NEWS, source, now, first=[self._room.packed_own_statement(advert=False)], riders=False)

    def cloned(self, source: Endpoint, now: float) -> None:
        """Handle a clone of this node at ``source``, and log it at most once a minute.

        A packet from this node's own address is ignored, because it is a late packet from before the restart.
        """
        mine = self._local.advert
        if source in mine.addresses:
            return
        self.knock((source,), now)
        if now >= self._conflict_at + _CONFLICT_LOG_INTERVAL_S:
            self._conflict_at = now
            self._log(mine, [*mine.addresses[:1], source])

    def knock(self, endpoints: Sequence[Endpoint], now: float) -> None:
        """Connect to a device that may share this node's identity key, so that the two can decide which one keeps it."""
        if endpoints and now >= self._knocked_at + self._room.settings.period_s:
            self._knocked_at = now
            self._room.effects.append(Exchange(None, (endpoints[0],)))

    def on_member_cloned(self, record: Record, source: Endpoint, now: float) -> None:
        """Warn once a minute that two devices use a member's key, unless they resolve the conflict within one period."""
        if record.advert is None or source in record.endpoints():
            return
        if now > record.conflict_due + _CONFLICT_LOG_INTERVAL_S:
            record.conflict_due = now + self._room.settings.period_s
        elif now >= record.conflict_due:
            record.conflict_due = now + _CONFLICT_LOG_INTERVAL_S
            self._log(record.advert, [*record.endpoints()[:1], source])

    def _log(self, advert: Advert, where: Sequence[Endpoint]) -> None:
        addresses = [str(endpoint) for endpoint in where]
        text = f"two devices run with this identity, at {' and '.join(addresses)}: a cloned disk"
        fields = {"level": "warning", "text": text, "addresses": addresses}
        self._room.effects.append(Event("conflict", advert.node_id, advert.name, fields))
