"""Finds the nodes that may have cached KV state, and the route that has the most. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from meshd.chain.prefix_cache.messages import Located
from meshd.chain.replication.placement import KvLocation, cover
from meshd.directory import Directory, Member
from meshd.status.coverage import missing
from meshd.vocabulary import Hop, LayerRange, NodeId, Route


def states_of(answers: Mapping[NodeId, Located]) -> list[KvLocation]:
    """Return the KV state locations listed in the nodes' replies."""
    return [
        KvLocation(node, part, have, part in answer.copied)
        for node, answer in answers.items()
        for part, have in answer.places
    ]


def holders(directory: Directory, digest: str, layers: LayerRange) -> list[Member]:
    """Return the peers that may have KV state for ``layers`` in memory, nearest first, including draining ones."""
    return [
        member
        for member in sorted(directory.peers, key=lambda member: member.far_ms)
        if member.admitted and member.is_present and not member.is_suspect
        if (offer := member.advert.offer).digest == digest
        if offer.layers and offer.layers.overlaps(layers)
    ]


def spares_of(directory: Directory, digest: str, layers: LayerRange) -> list[Member]:
    """Return the peers' spares that overlap ``layers``, and can send a replicated KV cache without waking.

    Those of older releases cannot, and advertise no context length.
    """
    return [
        spare
        for spare in directory.spares(digest)
        if any(each.kv_tokens for each in directory.members[spare.node_id].advert.offer.spares)
        if spare.node_id != directory.self_id and (on_disk := spare.advert.offer.layers) and on_disk.overlaps(layers)
    ]


def route_over(directory: Directory, digest: str, found: Sequence[KvLocation], layers: LayerRange) -> tuple[Route, int]:
    """Return the route for ``layers`` that has the longest cached prefix, and that prefix's length in tokens.

    Nodes that run layers from disk are considered only for layers that no in-memory replica has cached.
    """
    routable = [*directory.holders(digest), *directory.spares(digest)]
    stages = {place: member.running(place.layers) for place in found if (member := directory.get(place.node))}
    stages = {place: stage for place, stage in stages.items() if stage in routable}
    usable = [place for place, stage in stages.items() if not stage.from_disk]
    for gap in missing([place.layers for place in usable], layers):
        for place, stage in list(stages.items()):
            if stage.from_disk and (part := place.layers.within(gap)):
                usable.append(replace(place, layers=part))
                stages[usable[-1]] = stage
    parts = cover(usable, layers)
    route = tuple(Hop(place.node, part, stages[place].advert.offer.generation) for part, place in parts)
    return route, min((place.have for _, place in parts), default=0)
