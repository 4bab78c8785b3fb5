"""Session affinity: whether a chat's next turn goes back to the route that has its state.

This module does no I/O. Times are seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from meshd.chain.routing.splits import TYPICAL_RESPONSE_TOKENS, outgrown
from meshd.directory import Directory, Member
from meshd.vocabulary import NodeId, Route

BATCH_COST: Final = 0.25  # Each other session in the batch slows a step by this fraction.


def expected_s(directory: Directory, route: Route, rows: int, max_tokens: int, running: Mapping[NodeId, int]) -> float:
    """Estimate the seconds that ``route`` needs to prefill ``rows`` tokens and generate the response.

    The estimate uses advertised speeds, load and link latency. ``running`` counts this entry node's requests on each
    node. After the first block, all stages prefill in parallel.
    """
    blocks_ms = [0.0]
    steps = min(max_tokens, TYPICAL_RESPONSE_TOKENS)
    total_ms = steps * directory.crossing_ms(hop.node_id for hop in route)
    for hop in route:
        if (member := directory.get(hop.node_id)) is not None:
            claim = member.advert.capability
            others = max(member.health.queue_depth, running.get(hop.node_id, 0))
            layers = len(hop.layers) * (1 + BATCH_COST * others)
            lan_ms = 0.0 if member.far_ms else (member.rtt_ms or 0.0) / 2
            total_ms += steps * (claim.layer_ms_1 * layers + lan_ms)
            blocks_ms.append(claim.layer_ms_64 * layers)
    total_ms += (sum(blocks_ms) * min(rows, 64) + max(blocks_ms) * max(rows - 64, 0)) / 64
    return total_ms / 1000.0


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
    directory: Directory,
    warm: Route,
    cold: Route,
    running: Mapping[NodeId, int] | None = None,
    *,
    rows: int,
    cached: int,
    max_tokens: int,
) -> bool:
    """Return whether to use the route ``warm``, which has part of the prompt cached, rather than ``cold``.

    ``rows`` is the prompt's length and ``cached`` the cached length, in tokens. The warm route wins if it is expected
    to be at least as fast. If its KV state cannot be transferred, it wins regardless of advertised speeds.
    """
    if outgrown(directory, warm, rows, max_tokens) or _yielding(directory, warm) - _yielding(directory, cold):
        return False
    if cached and holds_the_only_state(directory, warm):
        return True
    warm_s = expected_s(directory, warm, rows - cached, max_tokens, running or {})
    return warm_s <= expected_s(directory, cold, rows, max_tokens, running or {})
