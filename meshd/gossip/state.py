"""Shared gossip state: effects, timers, local health, the broadcast queue, isolation guard, probe ring and members.

`GossipState.send` builds every payload and piggybacks gossip updates and health on it. Updates that would exceed
`PAYLOAD_BYTES` wait for the next payload.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, Generic, TypeVar

from meshd.gossip.member import Rank, Record
from meshd.gossip.messages.datagrams import Kind, SignedAdvert, assemble, pack_statement
from meshd.gossip.messages.encoding import PAYLOAD_BYTES
from meshd.gossip.messages.health import HEALTH_BYTES, HealthRecord, health_body, health_head, id_prefix
from meshd.gossip.messages.statements import Statement
from meshd.gossip.settings import GossipSettings
from meshd.vocabulary import Endpoint, Health, NodeId

# Effects are plain data that describe the I/O for the service to perform. The core never waits for them.


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """An effect that encrypts ``payload`` and sends it to ``to``. A failed send is treated as packet loss."""

    to: Endpoint
    payload: bytes


@dataclass(frozen=True, slots=True)
class Check:
    """An effect that checks over TCP whether ``node`` is alive. Report the result with ``core.checked``."""

    node: NodeId
    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True)
class Exchange:
    """An effect that starts a push-pull state sync with ``node``, or with whichever node is at ``endpoints``.

    The caller runs the sync with the core's ``exchange_*`` methods.
    """

    node: NodeId | None
    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True)
class Changed:
    """An effect that reports a change in the set of members, a member's state or an advertisement."""


@dataclass(frozen=True, slots=True)
class Event:
    """An effect that logs a membership event. ``name`` is join, failed, left, suspect, refute, conflict or pause."""

    name: str
    node: NodeId
    label: str
    fields: Mapping[str, Any] = field(default_factory=dict)


Effect = SendDatagram | Check | Exchange | Changed | Event


# --- timers -----------------------------------------------------------------------------------------------------------
# Deadlines are compared as stored (``now >= when``) and never recomputed, so a timer is always due at ``deadline()``. Times are
# seconds on the caller's clock.

K = TypeVar("K", bound=Hashable)


class Timers(Generic[K]):
    """A heap of timers, with at most one deadline for each key. Cancelled and replaced entries leave the heap lazily."""

    def __init__(self) -> None:
        self._when: dict[K, float] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._order = 0  # Timers with equal deadlines fire in the order in which they were set.

    def set(self, key: K, when: float) -> None:
        """Schedule ``key`` for ``when``, replacing its previous deadline."""
        self._when[key] = when
        self._order += 1
        heapq.heappush(self._heap, (when, self._order, key))

    def set_earlier(self, key: K, when: float) -> None:
        """Schedule ``key`` for ``when``, unless it already has an earlier deadline."""
        if when < self._when.get(key, math.inf):
            self.set(key, when)

    def cancel(self, key: K) -> None:
        self._when.pop(key, None)

    def when(self, key: K) -> float | None:
        return self._when.get(key)

    def deadline(self) -> float:
        """Return the earliest deadline, or ``inf`` if no timer is set."""
        heap = self._heap
        while heap and self._when.get(heap[0][2]) != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else math.inf

    def due(self, now: float) -> Iterator[K]:
        """Pop and yield the due keys, earliest first, including any that become due during iteration."""
        while self.deadline() <= now:
            key = heapq.heappop(self._heap)[2]
            del self._when[key]
            yield key


# Lifeguard's local health score is 0 for a healthy node, and rises as its own probes become less reliable.


class LocalHealth:
    """The local health score of the Lifeguard protocol, from 0 (healthy) to ``most``.

    The failure detector waits about ``1 + score`` times as long before it suspects a member.
    """

    def __init__(self, most: int, *, enabled: bool) -> None:
        self._most = most if enabled else 0
        self.score = 0

    def change(self, by: int) -> None:
        self.score = max(0, min(self._most, self.score + by))


# Each gossip update is opaque bytes, keyed by subject and label. It is sent a bounded number of times, and the
# least-sent updates go first.

Key = tuple[NodeId, str]

# The search for gossip updates to add to a datagram stops after this many did not fit. During a mass failure, thousands
# of updates of similar size are queued, and trying them all would waste time.
_MAX_SKIPPED_UPDATES: Final = 32


class BroadcastQueue:
    """The queue of gossip updates, ordered by fewest transmissions and then newest first."""

    def __init__(self) -> None:
        self._tiers: list[dict[Key, bytes]] = []
        self._tier_of: dict[Key, int] = {}
        self._labels: dict[NodeId, set[str]] = {}

    def __len__(self) -> int:
        return len(self._tier_of)

    def add(self, subject: NodeId, label: str, packed: bytes) -> None:
        """Queue a gossip update, replacing any with the same subject and label."""
        self._remove((subject, label))
        self._place((subject, label), packed, 0)

    def drop(self, subject: NodeId, label: str | None = None) -> None:
        """Drop the queued updates about ``subject``, or only the one with ``label``."""
        for each in [label] if label is not None else sorted(self._labels.get(subject, ())):
            self._remove((subject, each))

    def drop_label(self, label: str) -> None:
        """Drop all queued updates with this label."""
        for key in [key for key in self._tier_of if key[1] == label]:
            self._remove(key)

    def take(self, free_bytes: int, limit: int, most: int = 32) -> list[bytes]:
        """Return up to ``most`` updates that fit in ``free_bytes``. An update leaves the queue after ``limit`` sends."""
        chosen: list[tuple[Key, bytes, int]] = []
        misfits = 0
        for key, packed, tier in self._least_transmitted():
            if len(packed) <= free_bytes:
                chosen.append((key, packed, tier))
                free_bytes -= len(packed)
            else:
                misfits += 1
            if len(chosen) >= most or misfits >= _MAX_SKIPPED_UPDATES:
                break
        for key, packed, tier in chosen:
            self._remove(key)
            if tier + 1 < limit:
                self._place(key, packed, tier + 1)
        return [packed for _, packed, _ in chosen]

    def _least_transmitted(self) -> Iterator[tuple[Key, bytes, int]]:
        for tier, updates in enumerate(self._tiers):
            for key in reversed(updates):
                yield key, updates[key], tier

    def _place(self, key: Key, packed: bytes, tier: int) -> None:
        while len(self._tiers) <= tier:
            self._tiers.append({})
        self._tiers[tier][key] = packed
        self._tier_of[key] = tier
        self._labels.setdefault(key[0], set()).add(key[1])

    def _remove(self, key: Key) -> None:
        tier = self._tier_of.pop(key, None)
        if tier is None:
            return
        del self._tiers[tier][key]
        labels = self._labels[key[0]]
        labels.discard(key[1])
        if not labels:
            del self._labels[key[0]]


# The isolation guard delays declaring peers failed while the fault may be local:
# 1. Isolation: no peer responds, as when this device's Wi-Fi is down. Detection needs two live peers, because with one
#    it looks like that peer's failure. After ``isolation_max_s``, the peers are presumed to have failed.
# 2. Pause: this node's event loop did not run (it was suspended, frozen or starved of CPU).


class IsolationGuard:
    """Detects network isolation and process pauses, from the times of the last packet and the last loop iteration."""

    def __init__(self, settings: GossipSettings, now: float) -> None:
        self._settings = settings
        self._heard_at = now
        self._expected = now

    def heard(self, now: float, live_peers: int) -> float:
        """Record a received packet. If it ends a period of isolation, return that period's length, and otherwise 0."""
        silent_s = now - self._heard_at
        self._heard_at = now
        return silent_s if self._suspicious(silent_s, live_peers) else 0.0

    def isolated_until(self, now: float, live_peers: int) -> float | None:
        """Return until when no peer may be declared dead because this node itself seems to be offline.

        The result is None if the node does not seem to be offline, or if that grace period is over.
        """
        if not self._suspicious(now - self._heard_at, live_peers):
            return None
        until = self._heard_at + self._settings.isolation_s + self._settings.isolation_max_s
        return until if now < until else None

    def entered(self, now: float) -> float:
        """Record that the event loop is running. Return the length of the preceding pause, or 0 if there was none."""
        late_s = now - self._expected
        if not self._settings.isolation_guard or late_s < self._settings.pause_s:
            return 0.0
        self._heard_at = max(self._heard_at, now - self._settings.isolation_s / 2)
        return late_s

    def expects(self, when: float) -> None:
        """Record that the event loop is due to run again by ``when``, so that a much later run can be detected as a pause."""
        self._expected = when

    def _suspicious(self, silent_s: float, live_peers: int) -> bool:
        s = self._settings
        return s.isolation_guard and live_peers >= 2 and silent_s >= s.isolation_s


# --- the probe ring ---------------------------------------------------------------------------------------------------
# Live members are ordered by id. In round k, the member at place p probes place p + 1 + k mod (N - 1). If all agree on members
# and round, each is probed once a round, by N - 1 different members in turn. Otherwise the choice is effectively random, and each
# still probes every other within N - 1 of its own rounds.
#
# Round numbers wrap at 2**16 and compare like TCP sequence numbers, so no datagram can push them out of reach. A node takes the
# greater of its own next number and the greatest received. It does not increment a received number, or two nodes out of phase
# would speed each other up.

ROUND_MODULUS: Final = 1 << 16


class Ring:
    """The ring of member ids that determines which member the failure detector pings in each round."""

    def __init__(self, own: NodeId) -> None:
        self._own = own
        self._places = [own]
        self._heard = 0
        self.round = 0

    @property
    def others(self) -> int:
        """The number of peers."""
        return len(self._places) - 1

    def add(self, node_id: NodeId) -> None:
        place = bisect_left(self._places, node_id)
        if place == len(self._places) or self._places[place] != node_id:
            insort(self._places, node_id)

    def remove(self, node_id: NodeId) -> None:
        place = bisect_left(self._places, node_id)
        if place < len(self._places) and self._places[place] == node_id:
            del self._places[place]

    def shuffled(self, rng: Random, count: int) -> list[NodeId]:
        """Return up to ``count`` random peers."""
        drawn = rng.sample(self._places, min(count + 1, len(self._places)))
        return [node_id for node_id in drawn if node_id != self._own][:count]

    def heard(self, round_: int) -> None:
        """Record the round number in a received ping, so that this node can catch up with its peers' rounds."""
        if _later(round_, self._heard):
            self._heard = round_ % ROUND_MODULUS

    def next(self) -> NodeId | None:
        """Start the next round, and return the member to ping, or None if there are no peers."""
        mine = (self.round + 1) % ROUND_MODULUS
        self.round = self._heard if _later(self._heard, mine) else mine
        if not _later(self._heard, self.round):
            self._heard = self.round
        others = self.others
        if others == 0:
            return None
        place = bisect_left(self._places, self._own)
        return self._places[(place + 1 + self.round % others) % (others + 1)]


def _later(a: int, b: int) -> bool:
    return 0 < (a - b) % ROUND_MODULUS < ROUND_MODULUS // 2


# --- the state --------------------------------------------------------------------------------------------------------

TimerKey = tuple[str, object]

# This many bytes of a payload are reserved for the map header, version, kind, sequence number, digest, subject and two
# array headers.
_HEAD_BYTES: Final = 48


class GossipState:
    """The mutable state that all components of one gossip core share by reference."""

    def __init__(self, node_id: NodeId, settings: GossipSettings, rng: Random, now: float) -> None:
        self.node_id = node_id
        self.settings = settings
        self.rng = rng
        self.records: dict[NodeId, Record] = {}  # This holds every member except this node.
        self.timers: Timers[TimerKey] = Timers()
        self.rumours = BroadcastQueue()
        self.ring = Ring(node_id)
        self.guard = IsolationGuard(settings, now)
        self.awareness = LocalHealth(settings.awareness_max, enabled=settings.lifeguard)
        self.effects: list[Effect] = []
        # This is the local node's newest signed announcement that it is alive or has left.
        self.statement: Statement | None = None
        self.blob = b""  # This is the local node's encoded advertisement.
        self.unsuspected = 0  # This counts the peers that are alive and not suspect.
        self._health: tuple[bytes, float] | None = None
        # These members have a known health sample, with the most recently updated last.
        self._fresh: OrderedDict[NodeId, None] = OrderedDict()
        # This maps the id prefix in a health record to its member, or to None if the prefix is ambiguous.
        self._whose: dict[bytes, NodeId | None] = {}

    # --- members

    @property
    def live_peers(self) -> int:
        """The number of alive or suspect members, excluding this node."""
        return self.ring.others

    @property
    def members(self) -> int:
        """The number of live members, including this node."""
        return self.ring.others + 1

    def admit(self, record: Record) -> None:
        """Add a new member."""
        self.records[record.node_id] = record
        self.ring.add(record.node_id)
        prefix = id_prefix(record.node_id)
        self._whose[prefix] = None if prefix in self._whose else record.node_id

    def forget(self, node_id: NodeId) -> None:
        """Remove a member whose tombstone has expired."""
        self.records.pop(node_id, None)
        self._fresh.pop(node_id, None)
        self._whose.pop(id_prefix(node_id), None)
        self.rumours.drop(node_id)

    def compatible_members(self) -> list[Record]:
        """Return the live members whose protocol version is compatible with this node's."""
        return [r for r in self.records.values() if r.live and r.incompatible is None]

    def some(self, count: int, *, but: NodeId | None = None, suspects: bool = True) -> list[Record]:
        """Pick up to ``count`` live, compatible members at random, without scanning all members."""
        chosen: list[Record] = []
        for node_id in self.ring.shuffled(self.rng, 2 * count + 6):
            record = self.records[node_id]
            unfit = node_id == but or record.incompatible is not None or not record.endpoints()
            if not unfit and (suspects or record.belief.rank is Rank.ALIVE):
                chosen.append(record)
            if len(chosen) == count:
                break
        return chosen

    # --- health

    def set_health(self, health: Health, now: float) -> None:
        self._health = (health_body(health), now)

    def own_health(self, now: float) -> bytes | None:
        """Return this node's encoded health record; None before the first sample."""
        if self._health is None:
            return None
        return health_head(self.node_id, now - self._health[1]) + self._health[0]

    def jammed(self, who: bytes) -> bool:
        """Return whether the member with the id prefix ``who`` last reported itself as jammed (overloaded)."""
        node_id = self._whose.get(who)
        return node_id is not None and self.records[node_id].health.jammed

    def heard_health(self, record: HealthRecord, now: float) -> Record | None:
        """Store a member's health sample and return the member.

        Returns None if the member is unknown or the sample is outdated.
        """
        node_id = self._whose.get(record.who)
        member = self.records.get(node_id) if node_id is not None else None
        sampled_at = now - record.age_s
        if member is None or record.age_s > self.settings.health_max_age_s:
            return None
        if member.health_at is not None and sampled_at <= member.health_at:
            return None
        member.health, member.health_at = record.health, sampled_at
        member.health_body = health_body(record.health)
        self._fresh[member.node_id] = None
        self._fresh.move_to_end(member.node_id)
        return member

    def _others_health(self, count: int, now: float, but: NodeId | None) -> list[bytes]:
        chosen: list[bytes] = []
        for node_id in reversed(self._fresh):
            if len(chosen) >= count:
                break
            record = self.records[node_id]
            if node_id == but or not record.live or record.health_at is None:
                continue
            if now - record.health_at <= self.settings.health_max_age_s:
                chosen.append(health_head(node_id, now - record.health_at) + record.health_body)
        return chosen

    # --- sending

    def packed_own_statement(self, *, advert: bool) -> bytes:
        """Return this node's newest signed membership state, encoded as a gossip update."""
        assert self.statement is not None  # noqa: S101 - the statement is signed at start-up
        return pack_statement(SignedAdvert(self.statement.encoded, self.blob if advert else None))

    def send(
        self,
        kind: Kind,
        to: Endpoint,
        now: float,
        *,
        seq: int = 0,
        first: Sequence[bytes] = (),
        subject: NodeId | None = None,
        wants: Sequence[NodeId] = (),
        receiver: NodeId | None = None,
        others: int = 0,
        riders: bool = True,
        round_: int | None = None,
    ) -> None:
        """Queue a datagram that starts with the updates in ``first``.

        As space allows, it also carries queued gossip updates, this node's health and the health of up to ``others``
        peers.
        """
        if self.statement is None:
            return
        free_bytes = PAYLOAD_BYTES - _HEAD_BYTES - sum(map(len, first)) - 18 * len(wants)
        updates = list(first)
        if riders:
            limit = self.settings.transmissions(self.members)
            updates += self.rumours.take(free_bytes - HEALTH_BYTES, limit)
            free_bytes -= sum(map(len, updates[len(first) :]))
        health: list[bytes] = []
        if kind in (Kind.PING, Kind.ACK, Kind.BEAT) and (own := self.own_health(now)) is not None:
            health = [
                own,
                *self._others_health(min(others, (free_bytes - HEALTH_BYTES) // HEALTH_BYTES), now, receiver),
            ]
        payload = assemble(
            kind,
            seq=seq,
            digest=self.statement.digest,
            rumours=updates,
            health=health,
            subject=subject,
            wants=wants,
            round_=round_,
        )
        self.effects.append(SendDatagram(to, payload))
