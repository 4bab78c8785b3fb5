"""Chooses the standby nodes to which a hop's KV cache is replicated. This module does no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from meshd.directory import Directory, Member
from meshd.status.coverage import missing
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId


@dataclass(frozen=True, slots=True)
class KvLocation:
    """A node that has KV state for the first ``have`` positions of ``layers``.

    ``copied`` is True if the node received the state by replication.
    """

    node: NodeId
    layers: LayerRange
    have: int
    copied: bool = False


def compatible(me: Member | None, member: Member) -> bool:
    """Return whether KV state can be exchanged with ``member``: it is verified and has the same model and KV layout."""
    if me is None or member.admitted is not True:
        return False
    mine, theirs = me.advert.offer, member.advert.offer
    return bool(mine.layout) and (mine.digest, mine.layout) == (theirs.digest, theirs.layout)


def standbys(
    directory: Directory,
    session: SessionId,
    layers: LayerRange,
    *,
    current: Collection[NodeId],
    avoid: Collection[NodeId],
    route: Collection[NodeId] = (),
    tokens: int = 0,
) -> Route:
    """Return the standbys for this node's ``layers``, in layer order.

    Layers without another replica or spare are omitted, and a spare gets only layers that no replica has. In order of
    priority, the preferred node for each layer:

    1. has the same numerics;
    2. has a context that holds the session's ``tokens``;
    3. is a ``current`` standby, because a change resends everything;
    4. is neither suspect nor jammed;
    5. is at this site;
    6. is not on the session's ``route``, whose nodes are already busy;
    7. covers the most following layers;
    8. ranks highest for this session (rendezvous hashing), which spreads the load evenly.
    """
    me = directory.me.running(layers) if directory.me else None
    arith = me.advert.offer.arith if me else ""

    def usable(members: Iterable[Member]) -> list[tuple[Member, LayerRange]]:
        return [
            (member, member.advert.offer.layers)
            for member in members
            if member.routable and member.advert.offer.layers and compatible(me, member) and member.node_id not in avoid
        ]

    held = usable(directory.peers)
    held += [
        (spare, part)
        for gap in missing([in_memory for _, in_memory in held], layers)
        for spare, on_disk in usable(spare for member in directory.peers for spare in member.spares)
        if (part := on_disk.within(gap))
    ]

    def rank(pair: tuple[Member, LayerRange]) -> tuple[bool, bool, bool, bool, bool, bool, int, bytes]:
        member, end = pair[0], min(pair[1].end, layers.end)
        lot = hashlib.sha256(f"{session}{member.node_id}".encode()).digest()
        offer = member.advert.offer
        return (
            offer.arith == arith,
            not 0 < max(offer.kv_tokens, offer.lasting_tokens) < tokens,
            member.node_id in current,
            not member.last_resort,
            not member.far_ms,
            member.node_id not in route,
            end,
            lot,
        )

    hops, at = [], layers.start
    while at < layers.end:
        best = max((pair for pair in held if at in pair[1]), key=rank, default=None)
        end = at + 1 if best is None else min(best[1].end, layers.end)
        if best is not None:
            hops.append(Hop(best[0].node_id, LayerRange(at, end), best[0].advert.offer.generation))
        at = end
    return tuple(hops)


def cover(found: Sequence[KvLocation], layers: LayerRange) -> list[tuple[LayerRange, KvLocation]]:
    """Split ``layers`` into ranges, each paired with the location that has the most cached positions.

    The result is empty if some layer has no location. In a tie, original state beats replicated state, which is evicted
    sooner. After that an unused node is preferred, because older releases do not report which state is replicated, and
    the stages of a split route should stay on separate nodes.
    """
    parts: list[tuple[LayerRange, KvLocation]] = []
    at = layers.start

    def worth(one: KvLocation) -> tuple[int, bool, int, bool]:
        return one.have, not one.copied, one.layers.end, all(one.node != place.node for _, place in parts)

    while at < layers.end:
        best = max((one for one in found if at in one.layers), key=worth, default=None)
        if best is None:
            return []
        parts.append((LayerRange(at, min(best.layers.end, layers.end)), best))
        at = best.layers.end
    return parts
