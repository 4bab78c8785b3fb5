"""The inputs of the diagnostics (a node's documents and peer probes), and helpers that build suggested commands.

Names and addresses in commands come from other nodes, so they are shell-quoted.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshd.status.documents import HiveDocument, ListedEntry, PeerEntry, RoomDocument, StatusDocument


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of probing a peer's advertised addresses from this machine.

    ``http`` and ``mesh`` are each ``ok``, ``refused``, ``timeout``, another error's text, or "" if not tried.
    ``clock_offset_s`` is the peer's clock minus the local clock.
    """

    name: str
    http: str = ""
    mesh: str = ""
    clock_offset_s: float | None = None
    certificate_expired: bool = False


@dataclass(frozen=True, slots=True)
class Documents:
    """The status reports of one node, from which the room is diagnosed.

    ``me`` describes that node and ``peers`` describes the others. ``t`` is the time of the snapshot, on the same clock
    as the event timestamps.
    """

    status: StatusDocument
    me: PeerEntry | None
    peers: Sequence[PeerEntry]
    hive: HiveDocument
    # This function returns how many MB of a node's capacity may hold weights. It is passed in because this package must
    # not import `planning`.
    weights_mb: Callable[[float], float]
    events: Sequence[Mapping[str, Any]] = ()
    probes: Sequence[Probe] = ()
    t: float = 0.0
    others: Sequence[HiveDocument] = ()  # These describe the coverage of the room's other models.
    listed: Sequence[ListedEntry] = ()

    @classmethod
    def of(cls, room: RoomDocument, weights_mb: Callable[[float], float], probes: Sequence[Probe] = ()) -> Documents:
        """Build the diagnostic inputs from a ``/mesh/room`` response and the results of connection tests."""
        return cls(
            status=room.status,
            me=room.peers.me,
            peers=room.peers.peers,
            hive=room.hive,
            weights_mb=weights_mb,
            events=room.events or (),
            probes=probes,
            t=room.t,
            others=room.other_hives,
            listed=room.room_models,
        )

    @property
    def everybody(self) -> list[PeerEntry]:
        """All known nodes, starting with the queried node."""
        return [self.me, *self.peers] if self.me else list(self.peers)

    @property
    def present(self) -> list[PeerEntry]:
        """The nodes that are in the room now, excluding those detected only by beacon."""
        return [peer for peer in self.everybody if peer.is_present and not peer.beacon_only]

    @property
    def serving(self) -> list[PeerEntry]:
        """The present nodes that hold layers of the room's model."""
        return [peer for peer in self.present if peer.layers and peer.digest == self.hive.digest]

    def node(self, name: str) -> PeerEntry | None:
        """Return the node with this name, even if it has left or failed, or None if it is unknown."""
        return next((peer for peer in self.everybody if peer.name == name), None)


def shell(*words: str) -> str:
    """Return a shell-quoted command line."""
    return shlex.join(words)


def at(peer: PeerEntry | None) -> tuple[str, ...]:
    """Return ``--url`` arguments for a node, if it advertises a URL."""
    return ("--url", peer.http) if peer and peer.http else ()
