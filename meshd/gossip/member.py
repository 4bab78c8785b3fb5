"""Per-member SWIM state: the merged belief, the suspicion timeout, and local observations (last heard, source, RTT).

Only the member's own packets update ``last_heard_at``; relayed facts change the belief. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from enum import IntEnum
from math import log
from typing import Final

from meshd.directory import REMOTE_RTT_MS, Member, allowance_s
from meshd.errors import BadDatagram
from meshd.gossip.addresses import is_literal
from meshd.gossip.messages.adverts import advert_untrusted
from meshd.gossip.messages.datagrams import SuspicionReport
from meshd.gossip.messages.encoding import MAX_PLAUSIBLE_INCARNATION
from meshd.gossip.messages.statements import Statement, short_hash
from meshd.gossip.settings import GossipSettings
from meshd.links.interface import LinkPath
from meshd.vocabulary import WIRE, Advert, Endpoint, Health, NodeId, NodeStatus, is_compatible_wire

# A belief is this node's view of a member's state. Beliefs form a lattice, ordered by epoch, then incarnation, then
# alive < suspect < dead < left. `merge` is the least upper bound (commutative, associative, idempotent and monotone),
# so updates may arrive in any order, repeatedly and by any path. Only the member's own signed statement with a higher
# incarnation clears a suspicion.

# At most this many suspecting nodes are recorded per member. The lowest ids are kept, so the result does not depend on
# merge order.
MAX_SUSPICION_REPORTERS: Final = 8


class Rank(IntEnum):
    """A member's SWIM states, ordered so that a higher one overrides a lower one of the same incarnation."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True)
class Belief:
    """This node's view of a member's SWIM state.

    It includes the member's newest signed announcement that it is alive or has left, which may be older than a
    suspicion.
    """

    epoch: int
    incarnation: int
    rank: Rank
    # These are the sorted ids of the nodes that suspect this exact epoch and incarnation.
    reporters: tuple[NodeId, ...] = ()
    statement: Statement | None = None

    @property
    def standing(self) -> tuple[int, int, Rank]:
        """The sort key that decides which of two states of a member overrides the other."""
        return (self.epoch, self.incarnation, self.rank)

    @property
    def live(self) -> bool:
        """Whether the member is alive or suspect, in which case it still takes part in gossip and failure detection."""
        return self.rank <= Rank.SUSPECT


def from_statement(statement: Statement) -> Belief:
    """Return the SWIM state (alive or left) that a member's verified, signed announcement declares."""
    rank = Rank.LEFT if statement.left else Rank.ALIVE
    return Belief(statement.epoch, statement.incarnation, rank, statement=statement)


def from_suspicion(a: SuspicionReport) -> Belief:
    """Convert a suspicion message to a suspect or dead state."""
    return Belief(a.epoch, a.incarnation, Rank.DEAD if a.dead else Rank.SUSPECT, (a.accuser,))


def is_plausible_incarnation(incarnation: int, known: int) -> bool:
    """Return whether ``incarnation`` is plausible for a node whose latest known incarnation is ``known``.

    Incarnations increase by one, so a jump to half of the number range must be forged. A refutation needs a still
    higher number, so accepting such jumps would soon exhaust the range. All nodes apply this rule, so the suspected
    node refutes every suspicion that the others accept.
    """
    return incarnation <= known or incarnation < MAX_PLAUSIBLE_INCARNATION


def merge(a: Belief, b: Belief) -> Belief:
    """Merge two views of a member, keeping the SWIM state with higher precedence and the newer signed statement."""
    strong, weak = (a, b) if a.standing >= b.standing else (b, a)
    reporters = strong.reporters
    if (strong.epoch, strong.incarnation) == (weak.epoch, weak.incarnation) and weak.reporters:
        reporters = tuple(sorted({*strong.reporters, *weak.reporters}))[:MAX_SUSPICION_REPORTERS]
    return replace(strong, reporters=reporters, statement=_newer(a.statement, b.statement))


def _newer(a: Statement | None, b: Statement | None) -> Statement | None:
    if a is None or b is None:
        return a or b
    # Two different announcements have the same version only if two devices share an identity key. Comparing their bytes
    # makes every node choose the same one.
    return a if (a.version, a.encoded) >= (b.version, b.encoded) else b


# Lifeguard's suspicion timeout starts long and shrinks as other members confirm the suspicion. Each incarnation has its
# own timeout.
#
# A flap is a suspicion that the member refuted. The timeout is extended once a member has had more than this many
# recent flaps.

_FLAPS_BEFORE_DAMPING = 1.0
# Each further refuted suspicion adds this much to the factor by which the timeout is multiplied.
_TIMEOUT_FACTOR_PER_FLAP = 0.5
_MAX_FLAP_TIMEOUT_FACTOR = 3.0


@dataclass(slots=True)
class Suspicion:
    """The suspicion timeout of one member.

    It runs from ``started``, and shrinks from ``longest_s`` with no confirmations to ``shortest_s`` with ``wanted``
    confirmations.
    """

    incarnation: int
    started: float
    shortest_s: float
    longest_s: float
    wanted: int

    def deadline(self, reporters: int, able: int) -> float:
        """Return when the suspect will be declared dead. ``able`` is the number of members that could still confirm."""
        confirmations = max(0, reporters - 1)
        wanted = min(self.wanted, confirmations + able)
        if confirmations >= wanted:
            return self.started + self.shortest_s
        share = log(confirmations + 1) / log(wanted + 1)
        return self.started + self.longest_s - share * (self.longest_s - self.shortest_s)


def begin(
    settings: GossipSettings, *, incarnation: int, now: float, members: int, flaps: float, far_ms: float = 0.0
) -> Suspicion:
    """Start a suspicion timeout in a room of ``members`` nodes, including this one.

    If the room is too small to supply ``confirmations``, the minimum timeout applies. A member that has recently
    refuted several suspicions probably has poor reception, and gets up to three times as long.
    """
    patience = (
        min(_MAX_FLAP_TIMEOUT_FACTOR, 1 + _TIMEOUT_FACTOR_PER_FLAP * max(0.0, flaps - _FLAPS_BEFORE_DAMPING))
        if settings.flap_damping
        else 1.0
    )
    shortest = settings.suspicion_min_s(members) * patience + allowance_s(far_ms)
    wanted = settings.confirmations if settings.lifeguard and members >= settings.confirmations + 2 else 0
    return Suspicion(incarnation, now, shortest, shortest * settings.suspicion_max_mult, wanted)


# --- the record of a member -------------------------------------------------------------------------------------------

_STATUS = {
    Rank.ALIVE: NodeStatus.ALIVE,
    Rank.SUSPECT: NodeStatus.SUSPECT,
    Rank.DEAD: NodeStatus.DEAD,
    Rank.LEFT: NodeStatus.LEFT,
}
_RTT_WEIGHT = 0.2  # This is the weight of the newest sample in the moving average of a member's round-trip time.
# A remote member counts as local again below this round-trip time. The hysteresis prevents flapping.
_LOCAL_RTT_MS: Final = 10.0
_RTT_WINDOW_SAMPLES: Final = 8
# A member is classified as remote only after this many slow round trips, because a busy device or radio can inflate a
# single one.
_MIN_REMOTE_RTT_SAMPLES: Final = 3
# A member's count of refuted suspicions decays with this half-life.
_FLAP_HALF_LIFE_S = 60.0
# Connectivity counts as one-way after this many consecutive probes of a live member got no direct UDP ack.
_ONE_WAY_AFTER = 2


@dataclass(frozen=True, slots=True)
class LinkAddress(Endpoint):
    """A pseudo-address for datagrams that are tunnelled over a member's link (`reach`). Its host is the member's id."""

    port: int = 0


@dataclass(slots=True)
class Record:
    """This node's mutable state for one member, owned by one gossip core."""

    node_id: NodeId
    belief: Belief
    since: float  # The member entered its current state at this time.
    advert: Advert | None = None
    blob: bytes | None = None
    last_heard_at: float | None = None
    source: Endpoint | None = None
    rtt_ms: float | None = None
    trips_ms: tuple[float, ...] = ()  # These are the latest round-trip times to ``source``.
    far_ms: float = 0.0  # This is the minimum recent round-trip time if the member is at another site, and otherwise 0.
    surveyed: int = 0  # This counts the pings that `sites` has sent to measure latency.
    # The member's preferred addresses, which rank above the one in use, were last pinged at this time.
    tried_at: float = -1e9
    # This is True once the member has replied to a request since this node started, which shows that its datagrams are
    # not replays.
    answered: bool = False
    via: str = "gossip"
    direct_failures: int = 0
    way: LinkPath | None = None  # This is the network path of the member's latest link.
    is_linked: bool = False  # This is True while the member's latest link is open.
    dialled: Endpoint | None = None  # This node last connected to the member at this address.
    # This is True if the member's datagrams are tunnelled over its TCP link instead of being sent by UDP.
    carried: bool = False
    udp_tried_at: float = -math.inf  # UDP was last retried at this time while tunnelling.
    missed_at: float = math.inf  # The member stopped responding through its gateway at this time.
    sighted: bool = False  # This is True while the member's out-of-band beacons are being received.
    awaited_until: float = -math.inf  # The member is expected back until this time (see `awaited`).
    refuses: bool = False  # This is True if the device has refused a connection since the member's last packet.
    # This is True if the record predates a long pause of this process. Other nodes may have removed the member since,
    # so the record is not gossiped.
    doubted: bool = False
    wire_seen: int | None = None  # This is the member's wire version, if it is incompatible.
    suspicion: Suspicion | None = None
    health: Health = field(default_factory=Health)
    health_at: float | None = None
    health_body: bytes = b""
    suspicion_sent_at: float = -1e9  # The member was last notified at this time that it is suspected.
    checked_at: float = -1e9  # This node last checked at this time over TCP whether the suspected member is alive.
    asked_at: float = -1e9  # This node last requested the member's signed state at this time.
    # This node last replied at this time to a second device that uses the member's identity key.
    doubled_at: float = -1e9
    conflict_due: float = -1e9  # A warning is logged at this time if two devices still use the member's key.
    shown: tuple[int, Rank] | None = None  # These are the epoch and state of the last logged event.
    _flaps: float = 0.0
    _flapped_at: float = 0.0

    @property
    def live(self) -> bool:
        return self.belief.live

    @property
    def beacon_only(self) -> bool:
        """Whether the member is unreachable over the network, although its beacons (over Bluetooth, for example) still arrive."""
        return self.sighted and self.belief.rank is Rank.DEAD

    def awaited(self, now: float) -> bool:
        """Return whether the member is suspect or recently dead, and the cause may be a brief network outage."""
        is_recent = self.belief.rank is Rank.DEAD and now < self.awaited_until
        return not self.refuses and (self.belief.rank is Rank.SUSPECT or is_recent)

    @property
    def lacks_acks(self) -> bool:
        return self.direct_failures >= _ONE_WAY_AFTER

    @property
    def one_way(self) -> bool:
        """Whether connectivity to the member appears to be one-way, because it does not acknowledge direct pings.

        This is False if it has an open link through a relay, through NAT or at a public address.
        """
        if not self.lacks_acks:
            return False
        is_public = self.way is not None and Endpoint(self.way.host, 0).is_public
        return not (self.is_linked and (self.is_indirect or is_public))

    @property
    def gateway(self) -> NodeId | None:
        """The member that relayed this member's latest link, if any."""
        return self.way.gateway if self.way else None

    @property
    def behind_nat(self) -> bool:
        """Whether the member's latest link was direct, but to an address that the member does not advertise.

        On a LAN, this cannot be determined for a member that advertises a host name or only its router's address.
        """
        if self.way is None or self.way.gateway is not None or self.advert is None:
            return False
        seen = Endpoint(self.way.host, 0)
        if not is_literal(seen.host):
            return self.advert.outside is not None and seen.host == self.advert.outside.host
        own = self.advert.addresses
        if any(each.host == seen.host for each in own):
            return False
        may_be_neighbour = not seen.is_public and all(each.is_public or not is_literal(each.host) for each in own)
        return not (seen.is_loopback or may_be_neighbour)

    @property
    def is_indirect(self) -> bool:
        return self.gateway is not None or self.behind_nat

    @property
    def may_be_dialled(self) -> bool:
        """Whether a connection to the member's address is expected to reach its own device.

        If not, as behind NAT, a refused connection does not show that the member is down.
        """
        return not self.is_indirect or (self.way is not None and self.way.dialled is not None)

    @property
    def incompatible(self) -> str | None:
        """The reason why the member's wire protocol is incompatible with this node's, or None if it is compatible."""
        seen = self.wire_seen if self.wire_seen is not None else self.advert.wire if self.advert else WIRE
        return None if is_compatible_wire(seen) else f"speaks wire version {seen}, this node {WIRE}"

    def addresses(self) -> list[Endpoint]:
        """Return the member's addresses in order of preference.

        The source address of its packets comes first, then an unadvertised address at which it was reached, and then
        its advertised addresses.
        """
        advertised = self.advert.all_addresses if self.advert else ()
        is_own = self.advert is not None and self.dialled in self.advert.addresses
        return list(dict.fromkeys(filter(None, (self.source, None if is_own else self.dialled, *advertised))))

    def endpoints(self) -> list[Endpoint]:
        """Return where to send the member's datagrams, best first."""
        return [LinkAddress(self.node_id), *self.addresses()] if self.carried else self.addresses()

    def better_than(self, endpoint: Endpoint) -> tuple[Endpoint, ...]:
        """Return the member's advertised addresses that rank above ``endpoint``.

        An unlisted ``endpoint`` ranks last if the member has a public address, because its public name may resolve to
        it.
        """
        advertised = self.advert.addresses if self.advert else ()
        if endpoint in advertised:
            return advertised[: advertised.index(endpoint)]
        return advertised if self.advert and self.advert.outside else ()

    def carry(self, on_link: bool) -> None:
        """Enable or disable tunnelling datagrams over the link. A member that does not support it stays on UDP."""
        on_link = on_link and self.way is not None and self.way.takes_circuits
        if on_link != self.carried:
            self.carried = on_link
            self.reset_rtt_samples()

    def reset_rtt_samples(self) -> None:
        """Discard the round-trip samples after a path change. ``far_ms`` is kept until the new path is measured."""
        self.trips_ms = ()
        self.surveyed = 0

    def moved(self, source: Endpoint) -> None:
        """Switch the member's address to ``source``. ``far_ms`` is kept until the new address is measured."""
        if source != self.source:
            self.source, self.trips_ms = source, ()

    @property
    def seems_remote(self) -> bool:
        """Whether all recent round trips were long enough to suggest that the member is at another site.

        Loopback is excluded, because there a long round trip only means that the machine is busy.
        """
        # The lower threshold for an already remote member applies only once the sample window is full, because a single
        # burst of congestion could have inflated the first three samples.
        confirmed = self.far_ms and len(self.trips_ms) == _RTT_WINDOW_SAMPLES
        long = min(self.trips_ms, default=0.0) >= (_LOCAL_RTT_MS if confirmed else REMOTE_RTT_MS)
        return long and not (self.source and self.source.is_loopback)

    @property
    def distance_known(self) -> bool:
        return len(self.trips_ms) >= (_MIN_REMOTE_RTT_SAMPLES if self.seems_remote else 1)

    def store_encoded_advert(self, blob: bytes) -> bool:
        """Store the member's encoded advertisement, and return whether it was accepted.

        It must be valid, and match the hash in the member's newest signed announcement.
        """
        statement = self.belief.statement
        if statement is None or short_hash(blob) != statement.advert_hash:
            return False
        try:
            advert = advert_untrusted(blob, self.node_id, statement.epoch, statement.incarnation)
        except BadDatagram:
            return False
        self.advert, self.blob = advert, blob
        return True

    @property
    def wants_advert(self) -> bool:
        """Whether this node still needs to fetch the member's newest advertisement, of which it knows only the hash."""
        statement = self.belief.statement
        return statement is None or self.blob is None or short_hash(self.blob) != statement.advert_hash

    def reset_after_restart(self) -> None:
        """Reset the local observations after the member has restarted."""
        self.source = self.rtt_ms = self.last_heard_at = self.wire_seen = None
        self.way = self.dialled = None
        self.answered = self.refuses = self.is_linked = self.carried = False
        self.direct_failures = self.surveyed = 0
        self.trips_ms, self.tried_at = (), -1e9
        self._flaps = 0.0
        self.health, self.health_at, self.health_body = Health(), None, b""

    def measured(self, rtt_s: float) -> None:
        """Record a ping's round-trip time."""
        self.answered = True
        ms = rtt_s * 1000
        self.rtt_ms = ms if self.rtt_ms is None else self.rtt_ms + _RTT_WEIGHT * (ms - self.rtt_ms)
        self.trips_ms = (*self.trips_ms, ms)[-_RTT_WINDOW_SAMPLES:]
        if self.distance_known:
            self.far_ms = min(self.trips_ms) if self.seems_remote else 0.0

    def flapped(self, now: float) -> None:
        """Count a refuted suspicion, for flap damping."""
        self._flaps = self.flaps(now) + 1
        self._flapped_at = now

    def flaps(self, now: float) -> float:
        """Return the number of suspicions that the member has recently refuted. The count halves every minute."""
        return self._flaps * math.exp2((self._flapped_at - now) / _FLAP_HALF_LIFE_S)

    def snapshot(self, now: float) -> Member | None:
        """Return the member's directory entry, or None if its advertisement is not yet known."""
        if self.advert is None:
            return None
        state = _STATUS[self.belief.rank]
        if state is NodeStatus.ALIVE and self.advert.draining:
            state = NodeStatus.DRAINING
        advert = self.advert
        # An unchanged advertisement keeps its identity, which makes the comparisons of the directory's readers cheap.
        if (advert.epoch, advert.incarnation) != (self.belief.epoch, self.belief.incarnation):
            advert = replace(advert, epoch=self.belief.epoch, incarnation=self.belief.incarnation)
        return Member(
            advert=advert,
            state=state,
            health=self.health,
            last_heard_s=None if self.last_heard_at is None else max(0.0, now - self.last_heard_at),
            rtt_ms=self.rtt_ms,
            one_way=self.one_way and not self.beacon_only,
            beacon_only=self.beacon_only,
            incompatible=self.incompatible,
            via=self.via,
            source=self.way.dialled if self.carried and self.way else self.source,
            gateway=self.gateway if self.live and not self.one_way else None,
            behind_nat=self.behind_nat,
            far_ms=self.far_ms,
            awaited=self.awaited(now),
            refuses=self.refuses,
        )
