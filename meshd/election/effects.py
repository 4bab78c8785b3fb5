"""The effects that the elector returns for the election service to carry out."""

from __future__ import annotations

from dataclasses import dataclass

from meshd.election.claims import Claim
from meshd.election.messages import HoldAnswer, HoldRequest
from meshd.vocabulary import LayerRange, NodeId


@dataclass(frozen=True, slots=True)
class SendClaim:
    """Spread this claim as a rumour."""

    claim: Claim


@dataclass(frozen=True, slots=True)
class Load:
    """Fetch, load and prove this range; report `progressed`, then `loaded` or `failed`. ``beside``: keep serving the old.

    A range inside the one that is held is only a smaller offer of the same worker: it takes the old one's place at once, and no
    `Drop` follows.
    """

    layers: LayerRange
    beside: bool
    why: str


@dataclass(frozen=True, slots=True)
class Drop:
    """Stop serving this range: hand its sessions over, unload, report `dropped`. ``for_good``: no other takes its place."""

    layers: LayerRange
    for_good: bool = False


@dataclass(frozen=True, slots=True)
class AskHold:
    """Send a hold request to a peer; an unreachable peer counts as not answering."""

    peer: NodeId
    request: HoldRequest


@dataclass(frozen=True, slots=True)
class AnswerHold:
    """Send a peer the answer to its hold request."""

    peer: NodeId
    answer: HoldAnswer


Effect = SendClaim | Load | Drop | AskHold | AnswerHold
