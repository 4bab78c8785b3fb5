"""The effects that the elector returns for the election service to carry out."""

from __future__ import annotations

from dataclasses import dataclass

from meshd.election.claims import Claim
from meshd.election.messages import HoldAnswer, HoldRequest
from meshd.vocabulary import LayerRange, NodeId


@dataclass(frozen=True, slots=True)
class SendClaim:
    """An instruction to announce by gossip that this node intends to load a layer range."""

    claim: Claim


@dataclass(frozen=True, slots=True)
class Load:
    """An instruction to fetch, load and verify a layer range.

    The caller reports back through the elector's `progressed` method, and then `loaded` or `failed`. If ``beside`` is
    set, the old range keeps serving meanwhile. If the new range lies within the current one, the same worker just
    advertises fewer layers. That takes effect immediately, and no `Drop` follows.
    """

    layers: LayerRange
    beside: bool
    why: str


@dataclass(frozen=True, slots=True)
class Drop:
    """An instruction to hand over a layer range's sessions, unload it, and then call the elector's `dropped` method.

    ``for_good`` means that no other range replaces it.
    """

    layers: LayerRange
    for_good: bool = False


@dataclass(frozen=True, slots=True)
class AskHold:
    """An effect that asks a peer to keep some layers loaded. An unreachable peer is handled as a timeout."""

    peer: NodeId
    request: HoldRequest


@dataclass(frozen=True, slots=True)
class AnswerHold:
    """An instruction to reply to a peer that has asked this node to keep some layers loaded."""

    peer: NodeId
    answer: HoldAnswer


Effect = SendClaim | Load | Drop | AskHold | AnswerHold
