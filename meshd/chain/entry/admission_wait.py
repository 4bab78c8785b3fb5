"""Decides whether a request waits for a new replica to be verified, instead of running its layers from disk.

This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from meshd.directory import Directory
from meshd.vocabulary import NodeId, Route

# Requests wait at most this long for a new replica to be verified. That allows time to connect to it, possibly through
# a gateway, and to retry the verification.
ADMISSION_WAIT_S: Final = 10.0


class AdmissionWait:
    """Tracks how long requests may wait for each replica that has not been verified yet.

    All requests share one deadline per replica, so a replica that cannot be verified delays only the earliest requests.
    """

    def __init__(self) -> None:
        # Each deadline is keyed by the node id and two numbers that change when the node or its engine restarts.
        self._expires: dict[tuple[NodeId, int, int], float] = {}

    def should_wait(self, directory: Directory, digest: str, route: Route, now: float) -> bool:
        """Return whether to wait, because ``route`` runs layers from disk that a new replica will soon serve from memory."""
        spared = [hop.layers for hop in route if hop.from_disk]
        if not spared and not self._expires:
            return False
        pending = {
            (peer.node_id, peer.advert.epoch, offer.generation): offer.layers
            for peer in directory.peers
            if peer.is_alive and peer.admitted is None and not peer.one_way
            if (offer := peer.advert.offer).digest == digest and offer.layers is not None
        }
        self._expires = {replica: at for replica, at in self._expires.items() if replica in pending}
        needed = [replica for replica, layers in pending.items() if any(map(layers.overlaps, spared))]
        for replica in needed:
            self._expires.setdefault(replica, now + ADMISSION_WAIT_S)
        return any(now < self._expires[replica] for replica in needed)
