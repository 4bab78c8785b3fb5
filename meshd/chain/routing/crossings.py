"""Multi-site routing: a route crosses between sites only if that makes the request faster.

Every crossing delays every token, so its cost is predicted from measured round-trip times rather than explored by the
bandit. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from meshd.chain.routing.candidates import Holder, cover, routes
from meshd.chain.routing.cost import RequestShape, loaded_cost
from meshd.directory import Directory
from meshd.vocabulary import LayerRange, NodeId, Route

_MAX_SEARCHED_SITES: Final = 4  # Single-site routes are searched in this many of the nearest sites.
# One route's cross-site latency counts as lower than another's only if it is below this fraction of it. The margin
# allows for variation in round-trip times.
_LOWER_LATENCY_RATIO: Final = 0.8


def routes_by_site(directory: Directory, holders: Sequence[Holder], num_layers: int, rng: Random) -> list[Route]:
    """Return the candidate routes of a multi-site room.

    In a large room, `routes` returns only a sample, so this adds single-site routes and the route with the least remote
    latency.
    """
    found = routes(holders, num_layers, rng)
    sites: dict[str | None, list[Holder]] = {}
    for holder in sorted(holders, key=lambda holder: holder.far_ms):
        sites.setdefault(directory.site_of(holder.node_id), []).append(holder)
    if len(sites) > 1:
        for local in list(sites.values())[:_MAX_SEARCHED_SITES]:
            found += routes(local, num_layers, rng)
        if nearest := cover(holders, LayerRange(0, num_layers), rng, lambda holder, _: (holder.far_ms, 1.0)):
            found.append(nearest)
    return list(dict.fromkeys(found))


def worth_crossing(
    directory: Directory, found: Sequence[Route], work: RequestShape, running: Mapping[NodeId, int]
) -> Sequence[Route]:
    """Return the routes that are faster than every route with clearly lower cross-site latency.

    Speeds are estimated from advertised values and the ``running`` requests.
    """
    if not any(member.far_ms for member in directory.members.values()):
        return found
    times = []
    for route in found:
        crossing_ms = directory.crossing_ms(hop.node_id for hop in route)
        times.append((crossing_ms, loaded_cost(directory, route, work, running).request_s(work)))
    return [
        route
        for route, (crossing_ms, request_s) in zip(found, times, strict=True)
        if not any(other[0] < _LOWER_LATENCY_RATIO * crossing_ms and other[1] <= request_s for other in times)
    ]
