"""Gossip settings and their three presets. Times are seconds, proportional to the protocol period ``period_s``.

The defaults are SWIM with Lifeguard's suspicion and local health, as memberlist tunes them for a LAN. Four additions serve flaky
radios:
* A ping is repeated until answered.
* The TCP check starts as soon as the ack is late.
* Rumours spread in short, fast rounds.
* A few members verify a new suspicion at once.

Each addition can be switched off, so that the simulator can show that the others hold without it.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from math import ceil, log10
from typing import Literal

Detector = Literal["swim", "window"]


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """Gossip tuning. Nodes of a room usually share it, but need not."""

    detector: Detector = "swim"

    # --- probing
    period_s: float = 1.0
    ping_timeout_s: float = 0.5  # then indirect probes and the TCP check start
    ping_repeats_s: tuple[float, ...] = (0.0, 0.125, 0.25, 0.375)
    helpers: int = 3
    verdict_s: float = 0.9  # after the first ping, plus a period per point of local health score
    nack_after_s: float = 0.3  # a helper sends NACK after this long
    tcp_check: bool = True

    # --- suspicion (Lifeguard)
    suspicion_mult: float = 4.0  # shortest: mult * max(1, log10 N) periods
    suspicion_max_mult: float = 6.0  # longest, as a multiple of the shortest
    confirmations: int = 2  # others' suspicions that bring it down to the shortest
    awareness_max: int = 7

    # --- hiccups
    hiccup_s: float = 10.0  # a silent member is awaited so long after the first suspicion, even if called dead
    recall_s: float = 0.5  # between two calls to such members

    # --- rumours and anti-entropy
    retransmit_mult: int = 6
    fanout: int = 3
    spread_s: float = 0.1  # a round of rumours, only while there are any
    push_pull_s: float = 30.0
    catch_up_s: float = 0.5  # the next push-pull after one that found a difference
    reconnect_s: float = 5.0
    tombstone_s: float = 900.0
    progress_s: float = 2.0  # shortest interval between adverts that differ only in loading progress

    # --- guards
    isolation_s: float = 3.0
    isolation_max_s: float = 5.0  # then the peers are presumed gone
    pause_s: float = 1.5  # a loop this late means a local pause

    # --- health
    health_others: int = 16
    health_max_age_s: float = 30.0

    # --- the reference detector: all-to-all heartbeats and a window
    window_s: float = 8.0
    window_suspect_s: float = 3.0

    # --- switches
    lifeguard: bool = True  # local health and shrinking suspicion; off: the shortest timer at once
    fresh_timer: bool = True  # a suspicion of a higher incarnation starts a new timer
    tell_accused: bool = True  # send a suspect or dead sender its accusation at once
    isolation_guard: bool = True
    flap_damping: bool = True
    verify_suspicions: bool = True

    def transmissions(self, members: int) -> int:
        """Return how many times a node sends each rumour in a room of ``members`` nodes."""
        return self.retransmit_mult * max(1, ceil(log10(members + 1)))

    def suspicion_min_s(self, members: int) -> float:
        """Return the shortest suspicion timeout in seconds for a room of ``members`` nodes."""
        return self.suspicion_mult * max(1.0, log10(max(members, 1))) * self.period_s

    def scaled(self, factor: float) -> GossipSettings:
        """Return these settings with every duration times ``factor``; counts, tombstones and switches as they are."""
        times = {
            f.name: getattr(self, f.name) * factor
            for f in fields(self)
            if f.name.endswith("_s") and f.name not in ("ping_repeats_s", "tombstone_s")
        }
        return replace(self, ping_repeats_s=tuple(t * factor for t in self.ping_repeats_s), **times)


PRESETS: dict[str, GossipSettings] = {
    "room": GossipSettings(),
    # A wired network does not blink: no repeated pings, longer tolerance of a silent wire, less traffic when things change.
    "lan": GossipSettings(ping_repeats_s=(0.0, 0.25), spread_s=0.2, verify_suspicions=False),
    # The room five times faster, for tests on loopback.
    "test": GossipSettings().scaled(0.2),
}
