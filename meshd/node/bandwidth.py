"""Measures the bandwidth to the peers that this node's requests may use, and publishes it as `Member.bytes_per_s`.

Routing needs the figure before any traffic has flowed, so a peer is probed when it first advertises layers of one of
this node's models. A measurement is repeated only between requests, and never while the node stays unused.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from meshd.directory import Directory, Roster
from meshd.errors import MeshdError, PeerError
from meshd.links.circuit import PREFIX
from meshd.links.interface import Links, Message
from meshd.links.rpc import ask_peer
from meshd.vocabulary import NodeId

PROBE_BYTES: Final = 32 << 10
# A measurement is repeated if a request ran at least this long after it.
REFRESH_S: Final = 120.0
# A node probes only this many peers before its first request, so that a large room does not probe every pair.
MAX_EARLY_PEERS: Final = 8
# A peer rejects this kind of message by name once its last byte has arrived, so probes also work with older releases.
_PROBE_KIND: Final = f"{PREFIX}probe"
_SAMPLES: Final = 3
# Shorter transmission times are lost in the noise. This caps the result at about 1 Gbit/s.
_RESOLUTION_S: Final = 0.00025
_TIMEOUT_S: Final = 10.0


class BandwidthMeter:
    """Probes one peer at a time. ``is_busy`` returns whether this node takes part in a request."""

    def __init__(self, roster: Roster, links: Links, is_busy: Callable[[], bool]) -> None:
        self._roster = roster
        self._links = links
        self._is_busy = is_busy
        self._probed_at: dict[NodeId, float] = {}
        self._busy_at = -math.inf
        self._wakeup = trio.lowlevel.ParkingLot()

    async def run(self) -> None:
        """Probe peers as they become due, until cancelled."""
        self._roster.changed.subscribe(lambda _directory: self._wakeup.unpark_all())
        while True:
            while (node := self._next_peer(self._roster.directory)) is None:
                await self._wakeup.park()
            self._probed_at[node] = trio.current_time()
            # An unreachable peer keeps its previous figure. Gossip reports the failure.
            with suppress(MeshdError), trio.move_on_after(_TIMEOUT_S):
                self._roster.set_bandwidth(node, await measure(self._links, node))

    def _next_peer(self, directory: Directory) -> NodeId | None:
        if is_busy := self._is_busy():
            self._busy_at = trio.current_time()
        holders = _holders(directory)
        self._probed_at = {node: self._probed_at[node] for node in holders if node in self._probed_at}
        may_add = len(self._probed_at) < MAX_EARLY_PEERS or math.isfinite(self._busy_at)
        new = [node for node in holders if may_add and node not in self._probed_at]
        stale = [node for node, at in self._probed_at.items() if at + REFRESH_S < self._busy_at]
        # A failed first probe is retried even during requests, because a busy node might never get a figure otherwise.
        due = [node for node in stale if not is_busy or directory.members[node].bytes_per_s is None]
        return next((node for node in new + due if directory.members[node].is_available), None)


def _holders(directory: Directory) -> list[NodeId]:
    """Return the peers that hold layers of one of this node's models."""
    digests = {offer.digest for offer in directory.me.advert.offers} if directory.me else set()
    return [
        peer.node_id
        for peer in directory.peers
        if peer.is_here and any(offer.layers and offer.digest in digests for offer in peer.advert.offers)
    ]


async def measure(links: Links, node: NodeId) -> float:
    """Return the bandwidth to a peer in bytes per second. The caller sets the deadline. Raises MeshdError."""

    async def round_trip_s(size_bytes: int) -> float:
        began = trio.current_time()
        try:
            await ask_peer(links, node, Message(_PROBE_KIND, body=bytes(size_bytes)))
        except PeerError as error:
            if _PROBE_KIND not in error.message:
                raise
        return trio.current_time() - began

    latency_s = min([await round_trip_s(0) for _ in range(_SAMPLES)])
    # The first probe only opens TCP's congestion window, and uses up the burst allowance of a traffic shaper.
    await round_trip_s(PROBE_BYTES)
    # Jitter and busy CPUs only ever add time, so the fastest sample is the most accurate.
    loaded_s = min([await round_trip_s(PROBE_BYTES) for _ in range(_SAMPLES)])
    return PROBE_BYTES / max(loaded_s - latency_s, _RESOLUTION_S)
