"""The doctor's input and output types: documents, probes and findings.

A finding states what is wrong, why it matters and the command that fixes it. Names and addresses in commands come from other
nodes, so they are shell-quoted.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

Severity = Literal["error", "warning"]
Document = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem. ``code`` is stable, ``nodes`` names the affected nodes, and ``command`` is safe to paste into a shell."""

    code: str
    severity: Severity
    text: str
    remedy: str
    command: str
    nodes: tuple[str, ...] = ()

    def json(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            "code": self.code,
            "severity": self.severity,
            "text": self.text,
            "remedy": self.remedy,
            "command": self.command,
            "nodes": list(self.nodes),
        }


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of probing a peer's advertised addresses from this machine.

    ``http`` and ``mesh``: ``ok``, ``refused``, ``timeout``, another error's text, or "" if not tried. ``clock_offset_s``: the
    peer's clock minus ours.
    """

    name: str
    http: str = ""
    mesh: str = ""
    clock_offset_s: float | None = None


@dataclass(frozen=True, slots=True)
class Documents:
    """One node's view of the room.

    ``me`` is its own PEER object and ``peers`` holds the others. ``t`` is the snapshot time, on the clock of its events.
    """

    status: Document
    me: Document
    peers: Sequence[Document]
    hive: Document
    routing: Document = field(default_factory=dict)
    events: Sequence[Document] = ()
    probes: Sequence[Probe] = ()
    t: float = 0.0
    others: Sequence[Document] = ()  # the hives of the room's other models
    listed: Sequence[Document] = ()  # the models of ``/mesh/models``

    @classmethod
    def of(
        cls,
        status: Document,
        peers: Document,
        hive: Document,
        routing: Document,
        *,
        events: Sequence[Document] = (),
        probes: Sequence[Probe] = (),
        t: float = 0.0,
        others: Sequence[Document] = (),
        listed: Sequence[Document] = (),
    ) -> Documents:
        """Build from the response bodies."""
        me, rest = peers.get("self") or {}, peers.get("peers") or ()
        return cls(status, me, rest, hive, routing, events, probes, t, others, listed)

    @property
    def everybody(self) -> list[Document]:
        """The node itself first, then its peers."""
        return [self.me, *self.peers] if self.me else list(self.peers)

    @property
    def present(self) -> list[Document]:
        """The nodes that are alive, suspect or draining, and not heard by beacon only."""
        reached = (peer for peer in self.everybody if not peer.get("beacon_only"))
        return [peer for peer in reached if peer.get("state") in ("alive", "suspect", "draining")]

    @property
    def serving(self) -> list[Document]:
        """The present nodes that hold layers of the room's model."""
        digest = self.hive.get("digest")
        return [peer for peer in self.present if peer.get("layers") and peer.get("digest") == digest]


def shell(*words: str) -> str:
    """Return a shell-quoted command line."""
    return shlex.join(words)


def at(peer: Document) -> tuple[str, ...]:
    """Return ``--url`` arguments for a node, if it advertises a URL."""
    return ("--url", str(peer["http"])) if peer.get("http") else ()


def span(layers: Sequence[int]) -> str:
    """Format a range: ``15..30``."""
    return f"{layers[0]}..{layers[1]}"


def status_of(peer: Document) -> Document:
    """Return a peer's STATUS object, empty if it has sent none."""
    return peer.get("status") or {}
