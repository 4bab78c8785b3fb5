"""Session affinity: whether a chat's next turn goes back to the route that has its state.

This module does no I/O. Times are seconds.
"""

from __future__ import annotations

from collections.abc import Mapping

from meshd.chain.routing.cost import RequestShape, loaded_cost
from meshd.chain.routing.splits import outgrown
from meshd.directory import Directory, Member
from meshd.vocabulary import NodeId, Route


def is_busy(directory: Directory, route: Route, running: Mapping[NodeId, int]) -> bool:
    """Return whether a node on ``route`` is unhealthy, or busier than another replica of its layers."""

    def load(member: Member) -> int:
        # The reported queue depth may include a step that has long since finished, so subtract one.
        return max(member.health.queue_depth - 1, running.get(member.node_id, 0))

    return any(
        member.last_resort or any(load(other) < load(member) for other in others)
        for hop in route
        if (member := directory.get(hop.node_id))
        for others in [directory.replicas(hop.layers, member.advert.offer.digest)]
    )


def _yielding(directory: Directory, route: Route) -> set[NodeId]:
    return {hop.node_id for hop in route if (member := directory.get(hop.node_id)) and member.health.yielding}


def holds_the_only_state(directory: Directory, route: Route) -> bool:
    """Return whether ``route`` is healthy and has a stage whose KV cache cannot be transferred to another node."""
    members = [member for hop in route if (member := directory.get(hop.node_id))]
    is_ready = not any(member.last_resort for member in members)
    return is_ready and any(not member.advert.offer.layout for member in members)


def prefers_warm_route(
    directory: Directory, warm: Route, cold: Route, work: RequestShape, running: Mapping[NodeId, int]
) -> bool:
    """Return whether to use the route ``warm``, which has part of the prompt cached, rather than ``cold``.

    The warm route wins if it is expected to be at least as fast. If its KV state cannot be transferred, it wins
    regardless of advertised speeds.
    """
    disturbs_owner = _yielding(directory, warm) - _yielding(directory, cold)
    if disturbs_owner or outgrown(directory, warm, work.prompt_len, work.max_tokens):
        return False
    if work.cached and holds_the_only_state(directory, warm):
        return True
    warm_s = loaded_cost(directory, warm, work, running).request_s(work, work.cached)
    return warm_s <= loaded_cost(directory, cold, work, running).request_s(work)
