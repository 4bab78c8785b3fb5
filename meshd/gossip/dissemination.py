"""Gossip dissemination: push-pull anti-entropy, advertisement requests and broadcast rounds. See `messages/` for formats."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from meshd.directory import Member
from meshd.errors import BadDatagram
from meshd.gossip.member import Rank, Record
from meshd.gossip.membership import MemberTable
from meshd.gossip.messages.adverts import advert_untrusted
from meshd.gossip.messages.datagrams import Kind, SignedAdvert, SuspicionReport, pack_statement
from meshd.gossip.messages.encoding import PAYLOAD_BYTES
from meshd.gossip.messages.push_pull import (
    DigestEntry,
    ExchangeMessage,
    ExchangeStep,
    encode_exchange,
    exchange_untrusted,
)
from meshd.gossip.messages.statements import HASH_BYTES, Statement, Verify, short_hash, statement_untrusted
from meshd.gossip.refutation import LocalAdvert
from meshd.gossip.state import GossipState
from meshd.vocabulary import WIRE, Advert, Endpoint, NodeId


class PushPull:
    """Implements both sides of push-pull anti-entropy, without per-exchange state.

    The core reads two results. ``differed`` means that the tables differed, so the exchange should be repeated soon.
    ``elsewhere`` holds the addresses of another device that uses this node's identity key.
    """

    def __init__(self, room: GossipState, owner: LocalAdvert, roster: MemberTable, verify: Verify) -> None:
        self._room = room
        self._local = owner
        self._table = roster
        self._verify = verify
        self.differed = False
        self.elsewhere: tuple[Endpoint, ...] = ()

    def learn(self, word: SignedAdvert, now: float) -> Record | None:
        """Merge a node's signed announcement that it is alive or has left.

        Returns the node's membership record, if it has one. Raises BadDatagram.
        """
        mine = self._room.statement
        if mine is not None and word.statement == mine.encoded:
            return None
        record = self._table.learn_untrusted(word, now)
        if record is not None:
            record.doubted = False
            return record
        statement, body, signature = statement_untrusted(word.statement)
        if statement.node_id != self._room.node_id:
            return None
        elsewhere = self._clone_addresses_untrusted(word, statement)
        newer = mine is not None and statement.version >= mine.version
        if (newer or elsewhere) and self._verify(statement.node_id, body, signature):
            self.elsewhere = elsewhere
            if newer:
                self._local.outrank(statement.epoch, statement.incarnation, now)
        return None

    def _clone_addresses_untrusted(self, word: SignedAdvert, statement: Statement) -> tuple[Endpoint, ...]:
        """Return the addresses in an advertisement with this node's id that are not this node's own.

        They may belong to a cloned device. The result is empty if the advertisement is missing or invalid.
        """
        if word.advert is None or short_hash(word.advert) != statement.advert_hash:
            return ()
        try:
            advert = advert_untrusted(word.advert, statement.node_id, statement.epoch, statement.incarnation)
        except BadDatagram:
            return ()
        return tuple(endpoint for endpoint in advert.addresses if endpoint not in self._local.advert.addresses)

    # --- Initiator

    def begin(self) -> bytes:
        return encode_exchange(
            ExchangeMessage(ExchangeStep.SUM, (self._own_signed_advert(),), fingerprint=self._fingerprint())
        )

    def reply_untrusted(self, data: bytes, peer: NodeId, now: float) -> bytes | None:
        """Handle the peer's reply, and return the next message of the exchange, or None if it is complete."""
        message = exchange_untrusted(data, peer)
        self._take(message, now)
        if message.step is not ExchangeStep.ENTRIES:
            return None
        self.differed = True
        theirs = {entry.node_id: entry.version for entry in message.entries}
        for record in (r for r in self._room.records.values() if r.node_id in theirs):
            record.doubted = False
        ours = dict(self._versions())
        news = [n for n, v in ours.items() if v > theirs.get(n, (-1, -1))]
        wants = [n for n, v in theirs.items() if v > self._version(n) and n != self._room.node_id]
        return encode_exchange(
            ExchangeMessage(ExchangeStep.NEWS, self._words(news), accusations=self._suspicions(), wants=tuple(wants))
        )

    # --- Responder

    def serve_untrusted(self, data: bytes, peer: NodeId, now: float) -> bytes:
        message = exchange_untrusted(data, peer)
        self._take(message, now)
        if message.step is ExchangeStep.NEWS:
            return encode_exchange(ExchangeMessage(ExchangeStep.NEWS, self._words(message.wants)))
        if message.step is not ExchangeStep.SUM:
            raise BadDatagram(f"a push-pull does not begin with {message.step.name}")
        if message.fingerprint == self._fingerprint():
            return encode_exchange(ExchangeMessage(ExchangeStep.SAME))
        entries = tuple(DigestEntry(node, version) for node, version in self._versions())
        return encode_exchange(
            ExchangeMessage(
                ExchangeStep.ENTRIES, (self._own_signed_advert(),), entries=entries, accusations=self._suspicions()
            )
        )

    # --- Helpers for both sides

    def _take(self, message: ExchangeMessage, now: float) -> None:
        for word in message.words:
            # Skip invalid membership announcements. The member table counts those with a bad signature.
            with contextlib.suppress(BadDatagram):
                self.learn(word, now)
        for suspicion in message.accusations:
            if suspicion.subject == self._room.node_id:
                if suspicion.incarnation >= self._local.advert.incarnation and not self._local.left:
                    self._local.refute(suspicion.incarnation, suspicion.accuser, now)
            else:
                self._table.receive_suspicion(suspicion, now)

    def _own_signed_advert(self) -> SignedAdvert:
        assert self._room.statement is not None  # noqa: S101 - the statement is signed at start-up
        return SignedAdvert(self._room.statement.encoded, self._room.blob)

    def _fingerprint(self) -> bytes:
        """Return a hash over the signed state of all live members, with which two nodes can compare their tables."""
        assert self._room.statement is not None  # noqa: S101 - the statement is signed at start-up
        total = int.from_bytes(self._room.statement.digest, "big")
        for record in self._room.records.values():
            if record.live and record.belief.statement is not None and not (record.wants_advert or record.doubted):
                total ^= int.from_bytes(record.belief.statement.digest, "big")
        return total.to_bytes(HASH_BYTES, "big")

    def _versions(self) -> list[tuple[NodeId, tuple[int, int]]]:
        """Return the (epoch, incarnation) of each member whose signed state this node can offer to a peer.

        The list includes this node, and leaves out dead members and records that may be stale.
        """
        known = [
            (r.node_id, r.belief.statement.version)
            for r in self._room.records.values()
            if r.belief.statement is not None and r.belief.rank is not Rank.DEAD
            if not (r.wants_advert or r.doubted)
        ]
        advert = self._local.advert
        return [(self._room.node_id, (advert.epoch, advert.incarnation)), *known]

    def _version(self, node_id: NodeId) -> tuple[int, int]:
        record = self._room.records.get(node_id)
        if record is None or record.belief.statement is None:
            return (-1, -1)
        return (record.belief.statement.epoch, record.belief.statement.incarnation - record.wants_advert)

    def _words(self, wanted: list[NodeId] | tuple[NodeId, ...]) -> tuple[SignedAdvert, ...]:
        words: list[SignedAdvert] = []
        for node_id in wanted:
            record = self._room.records.get(node_id)
            if node_id == self._room.node_id:
                words.append(self._own_signed_advert())
            elif record is not None and record.belief.statement is not None:
                words.append(
                    SignedAdvert(record.belief.statement.encoded, None if record.wants_advert else record.blob)
                )
        return tuple(words)

    def _suspicions(self) -> tuple[SuspicionReport, ...]:
        return tuple(
            SuspicionReport(r.node_id, r.belief.epoch, r.belief.incarnation, self._room.node_id)
            for r in self._room.records.values()
            if r.belief.rank is Rank.SUSPECT
        )


# When a packet shows that this node lacks the sender's newest state, the node requests it with a PULL datagram, and
# receives a bounded number of NEWS datagrams in reply. A sender with an incompatible protocol version is listed but
# gets no reply.
#
# At most this many senders that are not yet members are tracked, each by its address and the time of its packet.

MAX_UNKNOWN_SENDERS: Final = 256
INCOMPATIBLE_TIMEOUT_S: Final = 30.0  # An incompatible node is considered gone after this long without a packet.
# A request for a member's advertisement is repeated only after this fraction of a SWIM protocol period.
_PULL_RETRY_PERIODS: Final = 0.25
# The reply to one PULL request consists of at most this many datagrams.
_MAX_REPLY_DATAGRAMS: Final = 8


@dataclass(slots=True)
class _UnknownSender:
    source: Endpoint
    heard_at: float
    asked_at: float = -1e9
    wire: int | None = None  # This is set only if the sender's wire version is incompatible.


class AdvertRequests:
    """Sends and serves PULL requests for advertisements, and tracks senders that are not yet members."""

    def __init__(self, room: GossipState) -> None:
        self._room = room
        self._unknown_senders: OrderedDict[NodeId, _UnknownSender] = OrderedDict()
        self._again_s = _PULL_RETRY_PERIODS * room.settings.period_s

    def ask(self, record: Record, source: Endpoint, now: float) -> None:
        """Request a member's newest signed state and advertisement from the node at ``source``."""
        if now >= record.asked_at + self._again_s:
            record.asked_at = now
            self._room.send(Kind.PULL, source, now, wants=[record.node_id])

    def query_unknown_sender(self, sender: NodeId, source: Endpoint, now: float) -> None:
        """Request an unknown sender's advertisement, and send it ours."""
        unknown_peer = self._unknown_sender(sender, source, now)
        if now >= unknown_peer.asked_at + self._again_s:
            unknown_peer.asked_at = now
            self._room.send(
                Kind.PULL, source, now, wants=[sender], first=[self._room.packed_own_statement(advert=True)]
            )

    def give(self, wants: Iterable[NodeId], source: Endpoint, now: float) -> None:
        """Send the signed state and advertisement of each member in ``wants``, in a bounded number of datagrams."""
        page: list[bytes] = []
        pages = 0
        for packed in [p for p in (self._packed_statement(node) for node in wants) if p is not None]:
            if page and sum(map(len, page)) + len(packed) > PAYLOAD_BYTES - 64:
                self._room.send(Kind.NEWS, source, now, first=page, riders=False)
                page, pages = [], pages + 1
                if pages >= _MAX_REPLY_DATAGRAMS:
                    return
            page.append(packed)
        if page:
            self._room.send(Kind.NEWS, source, now, first=page, riders=False)

    def foreign(self, version: int, sender: NodeId, source: Endpoint, now: float) -> None:
        """Record the sender of a datagram whose wire version cannot be read."""
        record = self._room.records.get(sender)
        if record is not None:
            record.wire_seen = version
            record.last_heard_at = now
        else:
            self._unknown_sender(sender, source, now).wire = version

    def met(self, node_id: NodeId) -> None:
        """Stop tracking an unknown sender once it has become a member."""
        self._unknown_senders.pop(node_id, None)

    def timed_out_incompatible_members(self, now: float) -> list[Record]:
        """Return the incompatible members that have timed out. The failure detector does not probe them."""
        return [
            r
            for r in self._room.records.values()
            if r.live and r.wire_seen is not None and (r.last_heard_at or 0.0) < now - INCOMPATIBLE_TIMEOUT_S
        ]

    def incompatible(self, now: float, via: Callable[[Endpoint], str]) -> list[Member]:
        """Return placeholder members for the nodes that recently sent packets with an incompatible wire version."""
        return [
            Member(
                advert=Advert(node_id, node_id[:8], 0, 0, (s.source,), wire=s.wire),
                incompatible=f"speaks wire version {s.wire}, this node {WIRE}",
                last_heard_s=max(0.0, now - s.heard_at),
                via=via(s.source),
                source=s.source,
            )
            for node_id, s in self._unknown_senders.items()
            if s.wire is not None and now - s.heard_at < INCOMPATIBLE_TIMEOUT_S
        ]

    def _unknown_sender(self, sender: NodeId, source: Endpoint, now: float) -> _UnknownSender:
        unknown_peer = self._unknown_senders.setdefault(sender, _UnknownSender(source, now))
        unknown_peer.source, unknown_peer.heard_at = source, now
        self._unknown_senders.move_to_end(sender)
        while len(self._unknown_senders) > MAX_UNKNOWN_SENDERS:
            self._unknown_senders.popitem(last=False)
        return unknown_peer

    def _packed_statement(self, node_id: NodeId) -> bytes | None:
        if node_id == self._room.node_id:
            return self._room.packed_own_statement(advert=True)
        record = self._room.records.get(node_id)
        if record is None or record.belief.statement is None:
            return None
        return pack_statement(
            SignedAdvert(record.belief.statement.encoded, None if record.wants_advert else record.blob)
        )


# While gossip updates are queued, they are sent to a few random members every tenth of a period. Without peers, the
# next round waits a full period. The timer key is ``("spread", None)``.

_BATCH_DELAY_FRACTION: Final = 0.2  # Sending is delayed by this fraction of a round, to batch simultaneous changes.


class Broadcaster:
    """Sends the queued gossip updates to members in rounds."""

    def __init__(self, room: GossipState) -> None:
        self._room = room
        self._audience_at = 0.0

    def arm(self, now: float) -> None:
        """Schedule a round if any gossip updates are queued."""
        if len(self._room.rumours) and now >= self._audience_at:
            self._room.timers.set_earlier(("spread", None), now + self._room.settings.spread_s * _BATCH_DELAY_FRACTION)

    def timer(self, now: float) -> None:
        audience = self._room.some(self._room.settings.fanout)
        if not audience:
            self._audience_at = now + self._room.settings.period_s
            self._room.timers.set(("spread", None), self._audience_at)
            return
        for record in audience:
            if len(self._room.rumours):
                self._room.send(Kind.NEWS, record.endpoints()[0], now)
        if len(self._room.rumours):
            self._room.timers.set(("spread", None), now + self._room.settings.spread_s)

    def everybody(self, word: bytes, now: float) -> None:
        """Send an encoded gossip update directly to every member, bypassing the broadcast queue."""
        for record in self._room.compatible_members():
            for endpoint in record.endpoints()[:2]:
                self._room.send(Kind.NEWS, endpoint, now, first=[word], riders=False)
