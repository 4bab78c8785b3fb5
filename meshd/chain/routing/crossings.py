"""Routes in a room of several sites: a token crosses between them only where that makes the answer faster. Pure.

Every crossing delays every token, so the bandit does not learn it by trying: the measured round trips say it in advance.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from meshd.chain.routing.candidates import Holder, cover, routes
from meshd.directory import Directory
from meshd.vocabulary import LayerRange, NodeId, Route

_SITES: Final = 4  # the nearest ones, in which routes are searched
_SAME_WAY: Final = 0.8  # of another route's crossings: round trips to one site differ by as much


def routes_by_site(directory: Directory, holders: Sequence[Holder], num_layers: int, rng: Random) -> list[Route]:
    """Return the candidate routes of a room with sites.

    In a large room `routes` gives only a sample. So those inside one site, and that with the fewest far hops, are added.
    """
    found = routes(holders, num_layers, rng)
    sites: dict[str | None, list[Holder]] = {}
    for holder in sorted(holders, key=lambda holder: holder.far_ms):
        sites.setdefault(directory.site_of(holder.node_id), []).append(holder)
    if len(sites) > 1:
        for local in list(sites.values())[:_SITES]:
            found += routes(local, num_layers, rng)
        if nearest := cover(holders, LayerRange(0, num_layers), rng, lambda holder, _: (holder.far_ms, 1.0)):
            found.append(nearest)
    return list(dict.fromkeys(found))


def worth_crossing(
    directory: Directory, found: Sequence[Route], holders: Sequence[Holder], running: Mapping[NodeId, int]
) -> Sequence[Route]:
    """Return the routes that are faster than every route with clearly less delay between sites.

    Speeds are estimated from the adverts and the ``running`` requests.
    """
    if not any(holder.far_ms for holder in holders):
        return found
    layer_ms = {holder.node_id: holder.layer_ms * (1 + running.get(holder.node_id, 0)) for holder in holders}
    times = []
    for route in found:
        crossing_ms = directory.crossing_ms(hop.node_id for hop in route)
        times.append((crossing_ms, crossing_ms + sum(layer_ms[hop.node_id] * len(hop.layers) for hop in route)))
    return [
        route
        for route, (crossing_ms, token_ms) in zip(found, times, strict=True)
        if not any(other[0] < _SAME_WAY * crossing_ms and other[1] <= token_ms for other in times)
    ]
