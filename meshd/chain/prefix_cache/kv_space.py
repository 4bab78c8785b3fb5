"""Finds the nodes with free KV memory for a chat, so that cache capacity grows with the room.

The route planner considers only speed. It would put every chat on the fastest node, or divide each chat's layers among
all nodes. Dividing them wastes memory, because a node needs as much KV memory for some of its layers as for all of
them. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from meshd.directory import Directory
from meshd.links.codec import Position, Size
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import ModelSpec, NodeId, Route

# A new chat's layers are divided among several replicas only if each one's KV memory usage stays below this fraction.
# The rest is left for chats that run on a single replica.
MAX_USAGE_TO_SPLIT: Final = 0.5
# Above this fraction of KV memory usage, a chat that is divided among several replicas moves to a single node, if one
# still has space.
_MAX_USAGE_TO_STAY_SPLIT: Final = 0.6


class KvLoad(Struct, frozen=True):
    """A node's KV cache memory usage.

    ``kept_bytes`` is the memory used by running sessions and active chats. ``total_bytes`` is the capacity, and
    ``tokens`` is the same capacity in tokens.
    """

    kept_bytes: Size
    total_bytes: Size
    tokens: Position


@dataclass(frozen=True, slots=True)
class KvSpace:
    """Checks which nodes have enough free KV cache memory for a chat of length ``tokens``.

    ``loads`` holds the usage that nodes have reported. A node without a report is assumed to be empty.
    """

    directory: Directory
    spec: ModelSpec
    loads: Mapping[NodeId, KvLoad]
    tokens: int

    def holds(self, route: Route) -> bool:
        """Return whether the chat fits on ``route`` without evicting an active chat."""
        return self.full_nodes().isdisjoint(hop.node_id for hop in route)

    def keeps(self, route: Route, cached: int) -> bool:
        """Return whether ``route``, which already holds the chat's first ``cached`` tokens, has memory for the remainder."""
        is_wasteful = any(
            self._usage_after_turn(node, cached) > _MAX_USAGE_TO_STAY_SPLIT for node in self._with_parts(route)
        )
        return not is_wasteful and all(self._usage_after_turn(hop.node_id, cached) <= 1.0 for hop in route)

    def is_wasted_by(self, route: Route) -> bool:
        """Return whether ``route`` would take too much KV memory on a node that computes only some of its layers for it."""
        return any(self._usage_after_turn(node) > MAX_USAGE_TO_SPLIT for node in self._with_parts(route))

    def full_nodes(self) -> set[NodeId]:
        """Return the nodes on which this chat would evict an active one."""
        return {node for node in self.loads if self._usage_after_turn(node) > 1.0}

    def _with_parts(self, route: Route) -> set[NodeId]:
        members = ((hop, member) for hop in route if (member := self.directory.get(hop.node_id)))
        return {hop.node_id for hop, member in members if hop.layers != member.advert.offer.layers}

    def _usage_after_turn(self, node: NodeId, cached: int = 0) -> float:
        """Return the fraction of a node's KV memory that would be in use after this turn."""
        load = self.loads.get(node)
        member = self.directory.get(node)
        if load is None or member is None or (layers := member.advert.offer.layers) is None:
            return 0.0
        # An engine charges each token an equal part of the boundary log's limit, so the log counts as linear here.
        lengths = (0, cached, self.tokens, load.tokens)
        empty, held, chat, full = (kv_bytes_for(self.spec, layers, n, bounded_log=False) for n in lengths)
        return load.kept_bytes / max(1, load.total_bytes) + (chat - held) / max(1, full - empty)
