"""Clone detection: resolves two devices that share one identity after a disk was cloned.

Peers stay with the device that responds. The two devices decide from the link hello, which proves current possession of the node
key; datagrams may be old. The one with the longer uptime keeps the identity. The other takes a new one and advertises the former,
so every node knows both.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from meshd.directory import Directory, Member
from meshd.eventlog import EventLog
from meshd.links.identity.node_key import Identity
from meshd.vocabulary import Endpoint, NodeId

TOGETHER_S: Final = 0.5  # longer than a hello travels, and shorter than a node needs before it serves
SHOWN_S: Final = 300.0


def keeps_identity_untrusted(hello: Mapping[str, Any], identity: Identity, age_s: float) -> bool:
    """Whether the clone that sent ``hello`` keeps the identity. ``age_s`` is this node's uptime.

    1. A version that sends no uptime never yields.
    2. If both started together, the boot ids decide, since each would consider itself older.
    3. Otherwise the older one keeps it, since the room may be using it already.

    A late hello makes its sender look younger. So both may keep the identity until their next meeting, but never both yield.
    """
    theirs, boot = hello.get("age_s"), hello.get("boot")
    if not isinstance(theirs, int | float) or not isinstance(boot, bytes):
        return True
    return boot > identity.boot if abs(theirs - age_s) < TOGETHER_S else theirs > age_s


class CloneWatch:
    """Logs each device that gave up its identity to another one."""

    def __init__(self, log: EventLog, wall_clock: Callable[[], float] = time.time) -> None:
        self._log = log
        self._wall_clock = wall_clock
        self._logged: set[NodeId] = set()

    def check(self, directory: Directory) -> None:
        """Check a new directory for renewed identities."""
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
        """The latest conflict of each identity, for ``/status``."""
        since = self._wall_clock() - SHOWN_S
        latest = {e["node"]: e for e in self._log.recent if e["ev"] == "conflict" and e["t"] > since}
        return tuple(f"{event['name']}: {event['text']}" for event in latest.values())


def _address(member: Member) -> Endpoint | None:
    return next(iter(member.advert.addresses), member.source)
