"""The limits of a node's links."""

from __future__ import annotations

from dataclasses import dataclass, field

from meshd.links.link import LinkTiming


@dataclass(frozen=True, slots=True)
class PoolSettings:
    """Limits of the pool."""

    connect_s: float = 3.0
    greet_s: float = 5.0
    stagger_s: float = 0.25  # head start of an address or a gateway over the next one
    direct_first_s: float = 1.0  # head start of all addresses over the gateways
    retake_s: float = 1.0  # how often a circuit looks whether a direct dial is due
    retire_s: float = 600.0  # how long a circuit's streams may run on beside a direct link
    fresh_wait_s: float = 0.25  # how long a caller waits for a new connection where the old one does not answer
    bulk_wait_s: float = 1.0  # how long a bulk stream waits for its own connection before it takes the main one
    reauthenticate_s: float = 3.0  # A peer has this long to prove another key after its own was dropped.
    max_links: int = 1024
    max_silent: int = 128  # accepted connections whose handshake has not begun
    max_greeting: int = 64
    max_per_pair: int = 4
    max_waiting_streams: int = 256
    max_circuits: int = 256  # that this node carries for others
    max_circuits_of_one: int = 128
    timing: LinkTiming = field(default_factory=LinkTiming)
