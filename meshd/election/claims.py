"""Claims and holds: leases for taking a layer range and for keeping one.

When several nodes see the same unserved layers, claims decide which of them loads the layers. The owner renews its
claim, which expires ``claim_valid_s`` after it was last received. A claim is void if its progress stalls for
``stalled_s``, or if its owner is suspect or has restarted. Routing never treats claimed layers as available.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange, NodeId


@dataclass(frozen=True, slots=True)
class Claim:
    """A node's announcement that it is about to load a layer range.

    Setting ``layers`` to None withdraws the claim. ``moving`` means that the node gives up another range for this one.
    ``progress`` is 0 until loading begins.
    """

    node_id: NodeId
    epoch: int
    generation: int
    digest: str
    layers: LayerRange | None
    moving: bool = False
    progress: float = 0.0


@dataclass(slots=True)
class _ReceivedClaim:
    claim: Claim
    heard_at: float
    progressed_at: float


class ClaimBook:
    """Stores each node's latest claim, which announces the layers that it is about to load."""

    def __init__(self, settings: ElectionSettings) -> None:
        self._settings = settings
        self._heard: dict[NodeId, _ReceivedClaim] = {}

    def receive(self, claim: Claim, now: float) -> None:
        """Store a node's claim on a layer range, unless it predates a restart of that node or its engine."""
        known = self._heard.get(claim.node_id)
        if known is not None and (claim.epoch, claim.generation) < (known.claim.epoch, known.claim.generation):
            return
        if claim.layers is None:
            # The withdrawal is stored, so that a delayed older gossip update cannot restore the claim.
            self._heard[claim.node_id] = _ReceivedClaim(claim, now, now)
            return
        same = known is not None and known.claim.layers == claim.layers and known.claim.epoch == claim.epoch
        progressed = known is None or not same or claim.progress > known.claim.progress
        progressed_at = now if progressed or known is None else known.progressed_at
        self._heard[claim.node_id] = _ReceivedClaim(claim, now, progressed_at)

    def standing(
        self, digest: str, present: Collection[NodeId], suspects: Collection[NodeId], now: float
    ) -> list[Claim]:
        """Return a model's claims that have neither expired nor stalled, from present nodes that are not suspect."""
        # Delete only the claims that are no longer being renewed. If a stalled claim were deleted, its next renewal
        # would look like a new claim and reset the stall timer.
        valid_s = self._settings.claim_valid_s
        self._heard = {key: heard for key, heard in self._heard.items() if now < heard.heard_at + valid_s}
        return [
            heard.claim
            for key, heard in sorted(self._heard.items())
            if heard.claim.layers is not None
            and heard.claim.digest == digest
            and now < heard.progressed_at + self._settings.stalled_s
            and key in present
            and key not in suspects
        ]


# Before it unloads layers, a node asks admitted replicas of those layers for a hold: a promise to keep them for
# ``hold_s``. A replica grants it only if it has the layers and is neither unloading them nor requesting a hold itself.
# If both ask, the lower id wins and the other withdraws. A move needs every hold, so two replicas never both unload a
# range, even if messages are lost or late.

_MAX_GRANTS = 64


class Grants:
    """Tracks this node's promises (holds) to keep layers loaded while a peer unloads its replica of them."""

    def __init__(self, hold_s: float) -> None:
        self._hold_s = hold_s
        self._until: dict[tuple[NodeId, LayerRange], float] = {}

    def grant(self, asker: NodeId, layers: LayerRange, now: float) -> bool:
        """Promise a peer to keep ``layers`` loaded. Return False if too many such promises are already active."""
        self._until = {key: until for key, until in self._until.items() if now < until}
        if len(self._until) >= _MAX_GRANTS and (asker, layers) not in self._until:
            return False
        self._until[asker, layers] = now + self._hold_s
        return True

    def any_active(self, now: float) -> bool:
        return any(now < until for until in self._until.values())

    def end_used(self, replicas: Mapping[NodeId, LayerRange]) -> None:
        """End the promises (holds) made to peers that have finished unloading the layers.

        Any other node that wants to unload those layers must request its own hold.
        """
        for requester, layers in list(self._until):
            if requester in replicas and not replicas[requester].overlaps(layers):
                del self._until[requester, layers]

    def forbids(self, leaves: Sequence[LayerRange], now: float) -> bool:
        """Return whether this node has promised a peer to keep any of these layers loaded."""
        return any(
            now < until and part.start < held.end and held.start < part.end
            for (_, held), until in self._until.items()
            for part in leaves
        )


def replicas_for_holds(
    leaves: Sequence[LayerRange], replicas: Mapping[NodeId, LayerRange]
) -> list[tuple[NodeId, LayerRange]] | None:
    """Choose the peers that must promise to keep the layers in ``leaves`` before this node unloads them.

    Return (peer, layers) pairs, or None if some layer has no other replica.
    """
    asked: list[tuple[NodeId, LayerRange]] = []
    for part in leaves:
        at = part.start
        while at < part.end:
            holders = [(min(held.end, part.end), node) for node, held in replicas.items() if at in held]
            if not holders:
                return None
            end, node = max(holders)
            asked.append((node, LayerRange(at, end)))
            at = end
    return asked
