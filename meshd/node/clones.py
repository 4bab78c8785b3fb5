"""Clone detection: resolves two devices that share one identity after a disk was cloned.

Peers keep using the device that responds. The two devices decide from the link handshake (hello), which proves current
possession of the node key, whereas datagrams may be stale. The device with the longer uptime keeps the identity. The
other creates a new identity and also advertises its former one, so that every node knows both.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from meshd.directory import Directory, Member
from meshd.eventlog import EventLog
from meshd.links.identity.node_key import Identity
from meshd.vocabulary import Endpoint, NodeId

# Two cloned nodes count as started at the same time if their uptimes differ by less than this. The value is longer than
# a handshake, but shorter than a node's startup.
SIMULTANEOUS_START_S: Final = 0.5
# /status reports an identity conflict for this long.
WARNING_DURATION_S: Final = 300.0


def keeps_identity_untrusted(hello: Mapping[str, Any], identity: Identity, age_s: float) -> bool:
    """Return whether the clone that sent ``hello`` keeps the identity. ``age_s`` is this node's uptime.

    1. An older version that sends no uptime always keeps it.
    2. If both started at the same time, the boot ids break the tie, because each would consider itself older.
    3. Otherwise the longer-running node keeps it, because the room may already be using that node.

    A delayed hello understates its sender's uptime. Both nodes may then keep the identity until their next handshake,
    but they never both give it up.
    """
    theirs, boot = hello.get("age_s"), hello.get("boot")
    if not isinstance(theirs, int | float) or not isinstance(boot, bytes):
        return True
    return boot > identity.boot if abs(theirs - age_s) < SIMULTANEOUS_START_S else theirs > age_s


class CloneWatch:
    """Logs a warning when a device takes a new node id because a clone of its disk was using the same id."""

    def __init__(self, log: EventLog, wall_clock: Callable[[], float] = time.time) -> None:
        self._log = log
        self._wall_clock = wall_clock
        self._logged: set[NodeId] = set()

    def check(self, directory: Directory) -> None:
        """Log each member that has just taken a new node id because a cloned device was using its old one."""
        for renewed in directory.members.values():
            former = renewed.advert.former
            kept = directory.get(former) if former is not None else None
            if kept is not None and renewed.node_id not in self._logged and _address(kept) != _address(renewed):
                self._logged.add(renewed.node_id)
                self._log_clone(directory, kept, renewed)

    def _log_clone(self, directory: Directory, kept: Member, renewed: Member) -> None:
        addresses = [str(_address(member)) for member in (kept, renewed)]
        name = directory.label(renewed.node_id)
        self._log.emit(
            "conflict",
            level="warning",
            node=kept.node_id,
            name=directory.label(kept.node_id),
            text=f"two devices had this identity, at {' and '.join(addresses)}: a cloned disk; the second one has a new"
            f" identity and is {name} now",
            addresses=addresses,
            renewed=name,
        )

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings for ``/status``: the latest recent conflict for each duplicated node id."""
        since = self._wall_clock() - WARNING_DURATION_S
        latest = {e["node"]: e for e in self._log.recent if e["ev"] == "conflict" and e["t"] > since}
        return tuple(f"{event['name']}: {event['text']}" for event in latest.values())


def _address(member: Member) -> Endpoint | None:
    return next(iter(member.advert.addresses), member.source)
