"""Decides whether a request waits for layers that are being loaded, as they are after an engine has crashed.

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from meshd.chain.recovery import Replicas
from meshd.inference.load_progress import LoadWatch
from meshd.reconnect import GRACE_S
from meshd.status.coverage import absent
from meshd.vocabulary import Hop, LayerRange, NodeId

# A request is presumed to cause a node's second crash, unless it has been running for this long since the first.
UNRELATED_AFTER_S: Final = 60.0


class ReloadTracker:
    """Tracks the engine failures during one request, and the loads that may let it continue."""

    def __init__(self, replicas: Replicas) -> None:
        self.crashed_twice: NodeId | None = None  # The request does not wait for another restart of this node's engine.
        self._replicas = replicas
        self._crashed: dict[NodeId, int] = {}  # This maps a node to the generation of its engine that has failed.
        self._resumed_at = math.inf  # The first progress since the latest crash was made at this time.
        self._until = -math.inf
        self._loads = LoadWatch()
        self._claims: set[tuple[NodeId, LayerRange]] = set()  # These loads were seen since the request's last progress.

    def engine_lost(self, hop: Hop, now: float, *, was_computing: bool) -> None:
        """Record that a reachable node no longer has the engine of ``hop``, and give it time to announce a reload."""
        if self._replicas.member(hop.node_id) is not None:
            self._until = now + GRACE_S
        if was_computing and not hop.from_disk:
            self._resumed_at = math.inf
            if self._crashed.setdefault(hop.node_id, hop.generation) != hop.generation:
                self.crashed_twice = hop.node_id

    def load_planned(self, now: float) -> None:
        """Record that the room will load the missing layers, although its nodes may first have to free the memory."""
        self._until = now + GRACE_S

    def record_success(self, now: float) -> None:
        """Record that the request has computed a token or a prefill chunk."""
        self._until = -math.inf
        self._loads = LoadWatch()
        self._claims.clear()
        self._resumed_at = min(self._resumed_at, now)
        if now >= self._resumed_at + UNRELATED_AFTER_S:
            self._crashed.clear()
            self.crashed_twice = None

    def expects(self, missing: Collection[LayerRange], now: float) -> bool:
        """Return whether the ``missing`` layers are being loaded, or are being verified after such a load.

        Survivors that repartition a model claim their layers one after another. Each new claim therefore earns a
        grace period, even if the claims do not cover the missing layers yet.
        """
        loads = self._replicas.loads().items()
        claims = {(node, load.layers) for node, load in loads if any(map(load.layers.overlaps, missing))}
        is_verifying = now < self._until and any(map(self._replicas.pending, missing))
        if is_verifying or claims - self._claims or self._covers([layers for _, layers in claims], missing):
            self._until = now + GRACE_S
        self._claims |= claims
        return now < self._until

    def has_advanced(self) -> bool:
        """Return whether a load has come further than before, or is queued behind another model's responses."""
        return self._loads.has_advanced(self._replicas.loads().items())

    def _covers(self, loading: list[LayerRange], missing: Collection[LayerRange]) -> bool:
        members = (member for layers in missing for member in self._replicas.members_overlapping(layers))
        held = (layers for member in members if member.is_available and (layers := member.advert.offer.layers))
        return bool(loading) and not absent(missing, [*loading, *held])
