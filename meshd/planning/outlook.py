"""Keeps a node's plan for a room with several models, and which of them a request could load. Pure.

Views may differ for good (a verdict, a model that this node lacks, a node of another version), so a peer that does not take its
step is planned around for a while.
"""

from __future__ import annotations

from typing import Final

from meshd.planning.layout import EMPTY, Layout
from meshd.planning.planner import context_in, if_asked, plan
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange, NodeId

PATIENCE_S: Final = 10.0
PASSIVE_S: Final = 20.0


class Outlook:
    """A node's latest plan for all models of its room.

    ``layout`` is the room with its passive peers fixed, and ``goal`` the plan for it.

    ``contexts`` has the models that are covered or can be, by digest, with the longest conversation that they would hold.
    ``idle`` are those of them that stay unloaded for now.
    """

    def __init__(self, me: NodeId, settings: ElectionSettings) -> None:
        self._me, self._settings = me, settings
        self._seen = self.layout = self.goal = EMPTY
        self.contexts: dict[str, int] = {}
        self.idle = frozenset[str]()
        self._steps: dict[NodeId, tuple[dict[str, LayerRange], float]] = {}  # the layers a node should have, since when
        self._passive: dict[NodeId, float] = {}  # until when

    def see(self, layout: Layout, now: float) -> None:
        """Plan again if the layout has changed, or a peer has not taken its planned step in time."""
        passive = {node: until for node, until in self._passive.items() if now < until}
        for node, (_, since) in self._steps.items():
            if node != self._me and now - since >= PATIENCE_S:
                passive[node] = now + PASSIVE_S
        if (layout, passive) != (self._seen, self._passive):
            self._seen, self._passive, self.layout = layout, passive, layout.fixing(passive)
            self._plan(now)

    def _plan(self, now: float) -> None:
        seen, settings = self._seen, self._settings
        self.goal = plan(self.layout, settings)
        self.contexts = {
            model.digest: context_in(covered, model, settings)
            for model in seen.models
            if (covered := if_asked(seen, model, settings)) is not None
        }
        self.idle = frozenset(
            m.digest for m in seen.models if m.nodes and m.digest in self.contexts and not m.is_placed(self.goal.parts)
        )
        before, self._steps = self._steps, {}
        for node in seen.free_bytes:
            if (step := self.goal.of_node(node)) != seen.of_node(node):
                self._steps[node] = before[node] if node in before and before[node][0] == step else (step, now)
