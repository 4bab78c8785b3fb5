"""Timeouts and limits for a node's links."""

from __future__ import annotations

from dataclasses import dataclass, field

from meshd.links.link import LinkTiming


@dataclass(frozen=True, slots=True)
class PoolSettings:
    """Timeouts and limits for the connection pool."""

    connect_s: float = 3.0
    greet_s: float = 5.0
    stagger_s: float = 0.25  # A dial waits this long before it also tries the next address or gateway.
    direct_first_s: float = 1.0  # Direct addresses are tried for this long before any gateway is tried.
    retake_s: float = 1.0  # A relayed link retries the direct path at this interval, subject to backoff.
    retire_s: float = 600.0  # Streams on a relayed link have this long to finish once a direct link exists.
    fresh_wait_s: float = 0.25  # A caller waits this long for a stalled connection to be replaced.
    # A large transfer waits this long for its dedicated connection before it falls back to the peer's main connection.
    bulk_wait_s: float = 1.0
    reauthenticate_s: float = 3.0  # A peer has this long to authenticate with another key after its key is dropped.
    max_links: int = 1024
    max_silent: int = 128  # This limits the accepted connections whose handshake has not started.
    max_greeting: int = 64
    max_per_pair: int = 4
    max_waiting_streams: int = 256
    max_circuits: int = 256  # This limits the connections that this node relays for its peers.
    max_circuits_of_one: int = 128
    timing: LinkTiming = field(default_factory=LinkTiming)
