"""Gossip settings and their three presets. Times are seconds, proportional to the protocol period ``period_s``.

The defaults are SWIM with Lifeguard's suspicion and local health, as memberlist tunes them for a LAN. Four additions
help on unreliable wireless networks:

* A ping is retransmitted until it is acknowledged.
* The TCP check starts as soon as the ack is late.
* Gossip updates spread in short, fast rounds.
* A few members verify a new suspicion immediately.

Each addition can be disabled, so that the simulator can show that the others work without it.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from math import ceil, log10
from typing import Literal

Detector = Literal["swim", "window"]


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """The tuning parameters of the gossip protocol. The nodes of a room usually use the same values, but do not have to."""

    detector: Detector = "swim"

    # --- probing
    period_s: float = 1.0
    ping_timeout_s: float = 0.5  # Indirect probes and the TCP check start after this timeout.
    ping_repeats_s: tuple[float, ...] = (0.0, 0.125, 0.25, 0.375)
    helpers: int = 3
    # A liveness probe fails this long after its first ping. A node that doubts its own health waits one more protocol
    # period per point of its Lifeguard health score.
    verdict_s: float = 0.9
    # A member that was asked for an indirect ping sends a NACK if the target has not responded within this time.
    nack_after_s: float = 0.3
    tcp_check: bool = True

    # --- suspicion (Lifeguard)
    suspicion_mult: float = 4.0  # The minimum suspicion timeout is this value times max(1, log10 N) periods.
    suspicion_max_mult: float = 6.0  # The maximum suspicion timeout is this multiple of the minimum.
    confirmations: int = 2  # This many confirmations from other members reduce the timeout to the minimum.
    awareness_max: int = 7

    # --- brief network outages
    # A member is expected back for this long after it is first suspected, even if declared dead.
    hiccup_s: float = 10.0
    recall_s: float = 0.5  # Members that are expected back are re-probed at this interval.

    # --- dissemination and anti-entropy
    retransmit_mult: int = 6
    fanout: int = 3
    spread_s: float = 0.1  # This is the interval between gossip rounds while updates are queued.
    push_pull_s: float = 30.0
    # If a full state sync with a peer found differences, another sync follows after about this delay.
    catch_up_s: float = 0.5
    reconnect_s: float = 5.0
    tombstone_s: float = 900.0
    progress_s: float = 2.0  # Advertisements that differ only in loading progress are published at most this often.

    # --- isolation and pause detection
    isolation_s: float = 3.0
    # If no peer responds for this long beyond ``isolation_s``, the peers are presumed to have failed.
    isolation_max_s: float = 5.0
    pause_s: float = 1.5  # If the event loop is this late, the process is considered to have been paused.

    # --- health
    health_others: int = 16
    health_max_age_s: float = 30.0

    # --- the reference detector: all-to-all heartbeats and a window
    window_s: float = 8.0
    window_suspect_s: float = 3.0

    # --- switches
    # This enables local health and shrinking suspicion timeouts. Otherwise the minimum timeout always applies.
    lifeguard: bool = True
    fresh_timer: bool = True  # If True, a suspicion of a higher incarnation restarts the suspicion timeout.
    # If True, a suspect or dead member that sends a packet is notified of its state immediately.
    tell_accused: bool = True
    isolation_guard: bool = True
    flap_damping: bool = True
    verify_suspicions: bool = True

    def transmissions(self, members: int) -> int:
        """Return how many times a node sends each gossip update in a room of ``members`` nodes."""
        return self.retransmit_mult * max(1, ceil(log10(members + 1)))

    def suspicion_min_s(self, members: int) -> float:
        """Return the shortest suspicion timeout in seconds for a room of ``members`` nodes."""
        return self.suspicion_mult * max(1.0, log10(max(members, 1))) * self.period_s

    def scaled(self, factor: float) -> GossipSettings:
        """Return these settings with every duration except ``tombstone_s`` multiplied by ``factor``."""
        times = {
            f.name: getattr(self, f.name) * factor
            for f in fields(self)
            if f.name.endswith("_s") and f.name not in ("ping_repeats_s", "tombstone_s")
        }
        return replace(self, ping_repeats_s=tuple(t * factor for t in self.ping_repeats_s), **times)


PRESETS: dict[str, GossipSettings] = {
    "room": GossipSettings(),
    # A wired network rarely drops packets, so this preset retransmits fewer pings and sends less traffic after a
    # change.
    "lan": GossipSettings(ping_repeats_s=(0.0, 0.25), spread_s=0.2, verify_suspicions=False),
    # This is the "room" preset at five times the speed, for tests on loopback.
    "test": GossipSettings().scaled(0.2),
}
