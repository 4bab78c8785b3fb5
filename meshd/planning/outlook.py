"""Maintains a node's plan for a room with several models, and tracks which models a request could load.

Nodes may disagree permanently, because of an admission result, a model that one of them lacks, or a version difference.
If a peer does not make its planned change, the planner therefore treats that peer's layers as fixed for a while. The
module does no I/O.
"""

from __future__ import annotations

from typing import Final

from meshd.planning.layout import EMPTY, Layout
from meshd.planning.planner import context_in, layout_if_requested, plan
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange, NodeId

# A peer has this long to start the change of layers that the placement plan assigns to it.
PEER_STEP_TIMEOUT_S: Final = 10.0
# If a peer misses that timeout, the planner treats its layers as fixed for this long.
PEER_EXCLUSION_S: Final = 20.0


class Outlook:
    """A node's latest plan for all models of its room.

    ``layout`` is the current layout, in which peers that did not follow the plan are fixed. ``goal`` is the planned
    layout. ``contexts`` maps the digest of each loaded or loadable model to its maximum context length. ``idle`` lists
    those of them that stay unloaded for now.
    """

    def __init__(self, me: NodeId, settings: ElectionSettings) -> None:
        self._me, self._settings = me, settings
        self._seen = self.layout = self.goal = EMPTY
        self.contexts: dict[str, int] = {}
        self.idle = frozenset[str]()
        # This maps each node to its planned layers and the time at which they were planned.
        self._steps: dict[NodeId, tuple[dict[str, LayerRange], float]] = {}
        # This maps each peer to the time until which the planner leaves its layers unchanged.
        self._passive: dict[NodeId, float] = {}

    def see(self, layout: Layout, now: float) -> None:
        """Recompute the placement plan if the layout has changed, or if a peer has not made its planned change in time."""
        passive = {node: until for node, until in self._passive.items() if now < until}
        for node, (_, since) in self._steps.items():
            if node != self._me and now - since >= PEER_STEP_TIMEOUT_S:
                passive[node] = now + PEER_EXCLUSION_S
        if (layout, passive) != (self._seen, self._passive):
            self._seen, self._passive, self.layout = layout, passive, layout.fixing(passive)
            self._plan(now)

    def _plan(self, now: float) -> None:
        seen, settings = self._seen, self._settings
        self.goal = plan(self.layout, settings)
        self.contexts = {
            model.digest: context_in(covered, model, settings, bounded_log=True)
            for model in seen.models
            if (covered := layout_if_requested(seen, model, settings)) is not None
        }
        self.idle = frozenset(
            m.digest for m in seen.models if m.nodes and m.digest in self.contexts and not m.is_placed(self.goal.parts)
        )
        before, self._steps = self._steps, {}
        for node in seen.free_bytes:
            if (step := self.goal.of_node(node)) != seen.of_node(node):
                self._steps[node] = before[node] if node in before and before[node][0] == step else (step, now)
