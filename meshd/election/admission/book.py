"""Records which peers have been verified to compute correctly, and schedules the tests (probes) that verify them.

A verdict covers one *subject*: one start of a node's engine, with one layer range of one model. A restart, a new range
or a new model needs a new probe. Verdicts are never taken from peers. `next_probe` returns the subject to probe, and
the prober then reports `passed`, `failed` or `unavailable`. `deadline` returns when to call again. This module does no
I/O, and times are in seconds.

Invariants:
* Probes run one by one, but an unresponsive peer delays the next probe by only `OVERDUE_S`. At most `MAX_IN_FLIGHT` are
  in flight.
* A result is ignored unless its probe is in flight.
* No peer is admitted without a probe, unless admission is off.
* An engine that returns from an outage, or changes its range within layers that have passed, stays admitted while its
  new probe is pending. It may be the only replica that is left, and too busy or too full to answer that probe soon.
* A probe that could not run (link lost, target busy) gives no verdict and is retried soon.
* A failed probe is retried with exponential backoff, since the fault may get fixed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from meshd.election.admission.qspec import probe_compute_s
from meshd.vocabulary import Advert, LayerRange, NodeId

# A test of a peer (probe) is considered lost if it exceeds its expected compute time by this much.
PROBE_GRACE_S: Final = 20.0
# Peers are normally tested one at a time. If a test is still running after this long, its peer is slow or hung, and the
# next test starts anyway.
OVERDUE_S: Final = 0.5
# At most this many probes run concurrently.
MAX_IN_FLIGHT: Final = 8
# A peer that fails its test is tested again with exponential backoff between these two delays.
_FAILED_BACKOFF_S: Final = (5.0, 300.0)
# These initial and maximum retry delays apply if a probe could not be run at all.
_UNAVAILABLE_BACKOFF_S: Final = (0.5, 30.0)
# A node that computed a wrong result while serving is not tested again for at least this long.
_QUARANTINE_S: Final = 60.0
# An engine stays verified through an absence of this length. After a longer one, no request is waiting for it any more.
MAX_ABSENCE_S: Final = 60.0
NEVER: Final = float("inf")


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """Identifies what a correctness test has verified: one start of a node's engine, with one layer range of one model."""

    node_id: NodeId
    epoch: int
    generation: int
    layers: LayerRange
    digest: str

    def covers(self, other: Subject) -> bool:
        """Return whether ``other`` is the same engine, with some or all of these layers."""
        return self.layers.covers(other.layers) and replace(self, layers=other.layers) == other


def subject_of(advert: Advert) -> Subject | None:
    """Return the key under which test results for the advertised engine are stored, or None if it holds no layers."""
    if advert.offer.layers is None or not advert.offer.digest:
        return None
    return Subject(advert.node_id, advert.epoch, advert.offer.generation, advert.offer.layers, advert.offer.digest)


@dataclass(slots=True)
class _Entry:
    admitted: bool | None = None
    reason: str = "not yet probed"
    due: float = 0.0
    failures: int = 0
    misses: int = 0
    patience_s: float = PROBE_GRACE_S


class VerdictBook:
    """Records whether each peer has passed this node's correctness test (probe).

    If ``enabled`` is false (``--no-admit``), all peers are admitted without a test.
    """

    def __init__(self, me: NodeId, *, enabled: bool = True) -> None:
        self._me, self._enabled = me, enabled
        self._entries: dict[Subject, _Entry] = {}
        self._verified: set[Subject] = set()  # An engine's earlier range stays while it covers the present one.
        self._absent: dict[Subject, float] = {}  # These count as verified again if they return before that time.
        # This holds the start time and deadline of each probe in flight.
        self._out: dict[Subject, tuple[float, float]] = {}

    def observe(self, adverts: Iterable[Advert], now: float, absent: Iterable[Advert] = ()) -> bool:
        """Update the set of alive or suspect peers, and discard the verdicts and running probes of engines that are gone.

        The ``absent`` peers may return from an outage, and have no verdict until then. Return whether a verified engine
        has gone or returned.
        """
        present = {s: a for a in adverts if (s := subject_of(a)) is not None and s.node_id != self._me}
        for gone in self._entries.keys() - present.keys():
            del self._entries[gone]
        before = self._verified
        self._track_verified(present, set(filter(None, map(subject_of, absent))), now)
        for fresh in present.keys() - self._entries.keys():
            timeout_s = PROBE_GRACE_S + probe_compute_s(fresh.layers, present[fresh].capability.layer_ms_64)
            self._entries[fresh] = _Entry(due=now, patience_s=timeout_s)
        for subject, (_, until) in list(self._out.items()):
            if subject not in self._entries or now >= until:
                del self._out[subject]
        return self._verified != before

    def _track_verified(self, present: Collection[Subject], absent: Collection[Subject], now: float) -> None:
        known = {each: until for each, until in self._absent.items() if now < until}
        known |= dict.fromkeys(self._verified, now + MAX_ABSENCE_S)
        self._verified = {each for each in known if each in present or any(map(each.covers, present))}
        self._absent = {each: known[each] for each in known.keys() - self._verified if any(map(each.covers, absent))}

    def verdict(self, advert: Advert) -> tuple[bool | None, str]:
        """Return whether a peer has passed this node's correctness test, and the reason.

        The result is None if the peer has not been tested yet, in which case no requests are routed to it.
        """
        subject = subject_of(advert)
        if subject is None:
            return None, "holds no layers"
        if not self._enabled:
            return True, "admission is off"
        entry = self._entries.get(subject) or _Entry()
        if entry.admitted is None and any(each.covers(subject) for each in self._verified):
            return True, "probed"
        return entry.admitted, entry.reason

    def next_probe(self, digest: str, now: float) -> Subject | None:
        """Return the peer engine to test next, or None if none is due or running probes must finish first.

        Untested engines go first, because a new node may be the replica that a request is waiting for.
        """
        if not self._enabled or now < self._free_at():
            return None
        due = [s for s, e in self._entries.items() if e.admitted is not True and s.digest == digest and now >= e.due]
        if not due:
            return None
        chosen = min(due, key=lambda s: (self._entries[s].admitted is not None, self._entries[s].due, s))
        # Schedule the next test for when this one times out, in case no result is ever reported.
        until = self._entries[chosen].due = now + self._entries[chosen].patience_s
        self._out.pop(chosen, None)  # Reinserting the key keeps the dict ordered by start time.
        self._out[chosen] = now, until
        return chosen

    def passed(self, subject: Subject) -> bool:
        """Record that a peer passed its probe. Return False, and ignore the result, if no such probe was running."""
        entry = self._take(subject)
        if entry is None:
            return False
        entry.admitted, entry.reason, entry.failures, entry.misses = True, "probed", 0, 0
        self._verified.add(subject)
        return True

    def failed(self, subject: Subject, reason: str, now: float) -> bool:
        """Reject a peer that failed its correctness test, and schedule a retest. Return False if no test was running."""
        if self._take(subject) is None:
            return False
        self._reject(subject, reason, now)
        return True

    def unavailable(self, subject: Subject, reason: str, now: float) -> bool:
        """Record that a peer's correctness test could not be run, and schedule a retry. Return False if none was running."""
        entry = self._take(subject)
        if entry is None:
            return False
        entry.due = now + _backoff_s(_UNAVAILABLE_BACKOFF_S, entry.misses)
        entry.misses += 1
        if entry.admitted is None:
            entry.reason = f"not yet probed: {reason}"
        return True

    def quarantine(self, subject: Subject, reason: str, now: float) -> bool:
        """Reject a serving node that computed a wrong result, and schedule a new test. Return whether the verdict changed."""
        entry = self._entries.get(subject)
        if entry is None or entry.admitted is False:
            return False
        self._reject(subject, reason, now, least_s=_QUARANTINE_S)
        return True

    def _reject(self, subject: Subject, reason: str, now: float, least_s: float = 0.0) -> None:
        entry = self._entries[subject]
        entry.admitted, entry.reason = False, reason
        entry.due = now + max(least_s, _backoff_s(_FAILED_BACKOFF_S, entry.failures))
        entry.failures += 1
        self._verified = {each for each in self._verified if not each.covers(subject)}

    def retry(self) -> None:
        """Immediately retry the probes that could not run, now that the cause has been resolved."""
        for subject, entry in self._entries.items():
            if entry.misses and subject not in self._out:
                entry.due = 0.0
                entry.misses = 0

    def deadline(self, digest: str) -> float:
        """Return when to call `next_probe` again."""
        if not self._enabled:
            return NEVER
        due = min(
            (e.due for s, e in self._entries.items() if e.admitted is not True and s.digest == digest), default=NEVER
        )
        return max(due, self._free_at())

    def _free_at(self) -> float:
        """Return the earliest time at which another probe may start."""
        out = list(self._out.values())
        full = sorted(until for _, until in out)[-MAX_IN_FLIGHT] if len(out) >= MAX_IN_FLIGHT else 0.0
        return max(full, out[-1][0] + OVERDUE_S) if out else 0.0

    def _take(self, subject: Subject) -> _Entry | None:
        return self._entries.get(subject) if self._out.pop(subject, None) is not None else None


def _backoff_s(bounds: tuple[float, float], times: int) -> float:
    first, longest = bounds
    return min(longest, first * 2.0 ** min(times, 30))


class ProbeGate:
    """A lock that lets only one peer at a time run a correctness test (probe) on this node.

    All peers test a node when it joins, and without the lock their tests would monopolise its engine.
    """

    def __init__(self) -> None:
        self._inside: tuple[NodeId, float] | None = None

    def enter(self, prober: NodeId, now: float, limit_s: float = PROBE_GRACE_S) -> bool:
        """Try to acquire the gate for a peer's probe, and return whether that succeeded.

        It succeeds if the gate is free, if this peer already holds it, or if the current holder's time limit has
        expired.
        """
        if self._inside is not None and self._inside[0] != prober and now < self._inside[1]:
            return False
        self._inside = prober, now + limit_s
        return True

    def leave(self, prober: NodeId) -> None:
        if self._inside is not None and self._inside[0] == prober:
            self._inside = None
