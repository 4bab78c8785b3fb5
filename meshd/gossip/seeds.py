"""Contacts seed addresses and dead members, and remembers peers' addresses across restarts.

Retries are more frequent while the node has no live peers. The timer key is ``("reconnect", None)``.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from meshd.directory import Member
from meshd.gossip.addresses import is_literal
from meshd.gossip.member import Rank
from meshd.gossip.messages.datagrams import Kind
from meshd.gossip.refutation import Refutation
from meshd.gossip.state import Exchange, GossipState
from meshd.system.state_folder import write_whole
from meshd.vocabulary import Endpoint, NodeId, NodeStatus

# Seeds are a bounded set of address hints from ``--join``, remembered peers and discovery. The addresses of this node
# and of live members are skipped, whether advertised or not. This node's own addresses are relearned after a network
# change, because an old one may now belong to a peer.

MAX_CANDIDATES: Final = 256


class Seeds:
    """The seed addresses, each with the source that first supplied it, such as mDNS. ``join`` seeds are never evicted."""

    def __init__(self) -> None:
        self._via: dict[Endpoint, str] = {}
        self._own: set[Endpoint] = set()
        self._owner: dict[Endpoint, NodeId] = {}  # This maps each seed to the node that responded there.

    def add(self, endpoints: Iterable[Endpoint], via: str) -> list[Endpoint]:
        """Add seed addresses from the source ``via``, and return the new ones that are not this node's own.

        If ``via`` is "join", it also becomes the source of addresses that were already known.
        """
        given = dict.fromkeys(endpoints)
        if via == "join":
            self._via.update({e: via for e in given if e in self._via})
        new = [e for e in given if e not in self._via]
        for endpoint in new:
            if len(self._via) >= MAX_CANDIDATES and not self._evict_oldest():
                break
            self._via[endpoint] = via
        return [e for e in new if e in self._via and e not in self._own]

    def remove(self, endpoints: Iterable[Endpoint], via: str) -> None:
        """Remove seeds that ``via`` supplied."""
        for endpoint in endpoints:
            if self._via.get(endpoint) == via:
                self._forget(endpoint)

    def answered(self, endpoint: Endpoint, node_id: NodeId) -> None:
        """Record which node answered at a seed."""
        if endpoint in self._via:
            self._owner[endpoint] = node_id

    def ours(self, endpoint: Endpoint) -> None:
        """Mark an address as our own."""
        if len(self._own) < MAX_CANDIDATES:
            self._own.add(endpoint)

    def moved(self) -> None:
        """Forget which addresses are our own, because they have changed."""
        self._own.clear()

    def via(self, endpoints: Iterable[Endpoint]) -> str | None:
        """Return the discovery source, such as mDNS, of the first of these addresses that is a seed, or None."""
        return next((self._via[e] for e in endpoints if e in self._via), None)

    def unmet(self, met: Collection[Endpoint], lives: Callable[[NodeId], bool]) -> list[Endpoint]:
        """Return the seed addresses that belong neither to a live member nor to this node."""
        answering = {e for e, owner in self._owner.items() if lives(owner)}
        return [e for e in self._via if e not in met and e not in self._own and e not in answering]

    def _evict_oldest(self) -> bool:
        """Evict the oldest seed not given by ``--join``."""
        for endpoint, via in self._via.items():
            if via != "join":
                self._forget(endpoint)
                return True
        return False

    def _forget(self, endpoint: Endpoint) -> None:
        del self._via[endpoint]
        self._owner.pop(endpoint, None)


# --- the dialer -------------------------------------------------------------------------------------------------------

# Every new seed address gets a UDP ping, but TCP connections are opened to only this many at once.
_MAX_CONCURRENT_DIALS: Final = 2
_MAX_PINGS_PER_ROUND: Final = 8
# Each retry round also opens a TCP connection to one seed with this probability, in case UDP is blocked.
_DIAL_PROBABILITY: Final = 0.25


class SeedDialer:
    """Tries to reach seed addresses and dead members, by UDP ping and over TCP."""

    def __init__(self, room: GossipState, defence: Refutation) -> None:
        self._room = room
        self._refutation = defence
        self.candidates = Seeds()

    def start(self, now: float) -> None:
        self._room.timers.set(("reconnect", None), now + self._room.settings.reconnect_s * self._room.rng.random())

    def join(self, endpoints: Iterable[Endpoint], via: str, now: float) -> None:
        """Add seed addresses, and contact the new ones unless they belong to a live member."""
        met = self._met()
        new = [e for e in self.candidates.add(endpoints, via) if e not in met]
        for endpoint in new:
            self.greet(endpoint, now)
        for endpoint in new[:_MAX_CONCURRENT_DIALS]:
            self._room.effects.append(Exchange(None, (endpoint,)))
        if new and not self._room.live_peers:
            self._room.timers.set_earlier(("reconnect", None), now + self._room.settings.period_s)

    def timer(self, now: float) -> None:
        """Retry one dead member and some unanswered seeds."""
        alone = self._room.live_peers == 0
        settings = self._room.settings
        self._room.timers.set(("reconnect", None), now + (settings.period_s if alone else settings.reconnect_s))
        self._try_dead(now)
        unmet = self.candidates.unmet(self._met(), self._is_live)
        for endpoint in self._room.rng.sample(unmet, min(_MAX_PINGS_PER_ROUND, len(unmet))):
            self.greet(endpoint, now)
        recalled = {e for r in self._room.records.values() if r.awaited(now) for e in r.endpoints()}
        # Do not dial members that seem to be in a brief network outage. The connection attempts would pile up, and all
        # complete at once when the outage ends.
        undialled = [e for e in unmet if e not in recalled]
        if undialled and (alone or self._room.rng.random() < _DIAL_PROBABILITY):
            self._room.effects.append(Exchange(None, (self._room.rng.choice(undialled),)))

    def _is_live(self, node_id: NodeId) -> bool:
        record = self._room.records.get(node_id)
        return record is not None and record.live

    def _met(self) -> set[Endpoint]:
        return {e for r in self._room.records.values() if r.live for e in r.endpoints()}

    def _try_dead(self, now: float) -> None:
        dead = [r for r in self._room.records.values() if r.belief.rank is Rank.DEAD]
        if not dead:
            return
        record = self._room.rng.choice(dead)
        for endpoint in record.endpoints()[:3]:
            self.greet(endpoint, now)
        self._refutation.tell(record, now)
        if self._room.rng.random() < 0.5:
            self._room.effects.append(Exchange(record.node_id, tuple(record.endpoints())))

    def greet(self, endpoint: Endpoint, now: float) -> None:
        """Ping an address, and attach this node's signed state and advertisement so that the receiver can add it as a member."""
        self._room.send(Kind.PING, endpoint, now, first=[self._room.packed_own_statement(advert=True)], riders=False)


# Remembered peers let a room re-form after a restart without mDNS or ``--join``. They are stored as a short JSON list,
# which is written atomically and ignored if corrupt.

MAX_PEERS: Final = 64
# A file of remembered peers that is larger than this is ignored.
_MAX_BYTES: Final = 64 << 10

_log = logging.getLogger(__name__)


def read_peers(path: Path) -> list[Endpoint]:
    """Return the saved peer addresses, or an empty list if the file is missing or invalid."""
    try:
        if path.stat().st_size > _MAX_BYTES:
            return []
        entries = msgspec.json.decode(path.read_bytes(), type=list[object])
        return [Endpoint.parse(entry) for entry in entries[:MAX_PEERS] if isinstance(entry, str)]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        _log.warning("%s cannot be read (%s): starting without remembered peers", path, error)
        return []


def addresses_to_remember(members: Iterable[Member]) -> list[Endpoint]:
    """Return the addresses to dial after a restart: the best one of each live peer, or none if no peer is live.

    Members that accept remote connections come first, with both their public and LAN addresses, because this device may
    restart on either network.
    """
    live = (NodeStatus.ALIVE, NodeStatus.DRAINING, NodeStatus.SUSPECT)
    peers = [m for m in members if m.via != "self"]
    known = [(m.source, *m.advert.addresses) for m in peers if m.state in live]
    best = {e for e in (next((a for a in each if a), None) for each in known) if e is not None}
    doors = [e for m in peers if m.advert.outside for e in (m.advert.outside, *m.advert.addresses[:1])]
    return list(dict.fromkeys((*doors, *sorted(best))))[:MAX_PEERS] if best else []


def outside_addresses(remembered: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the public addresses in a list that `addresses_to_remember` made.

    These are all host names, and the first entry if it is a public IP address.
    """
    return [
        each for index, each in enumerate(remembered) if not is_literal(each.host) or (index == 0 and each.is_public)
    ]


def write_peers(path: Path, endpoints: Iterable[Endpoint]) -> None:
    """Save the remembered peers. Write errors are only logged."""
    try:
        write_whole(path, json.dumps([str(e) for e in endpoints]).encode())
    except OSError as error:
        _log.warning("%s cannot be written: %s", path, error)
