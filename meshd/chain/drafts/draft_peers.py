"""Chooses where a request's draft model runs: on this node, or on a peer with a free core.

A request never waits for a drafter. It uses those that are ready, while a better peer is invited for later requests.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

import trio

from meshd.chain.drafts.drafter import DraftLatency, ModelDrafter
from meshd.chain.drafts.remote_drafter import RemoteDrafter, invite
from meshd.chain.routing.cost import RequestShape, head_layers, remote_draft_s, round_trip_s, route_cost
from meshd.chain.routing.draft_plan import DEFAULT_ACCEPTANCE_RATE, speculative_token_s
from meshd.directory import Directory, Member, Roster
from meshd.errors import MeshdError
from meshd.links.interface import Links
from meshd.vocabulary import ModelSpec, NodeId, Route

log = logging.getLogger(__name__)

# A peer has this long to load the draft model after being asked to. It may have to download the model first.
INVITE_TIMEOUT_S: Final = 300.0
REFUSAL_BACKOFF_S: Final = 60.0  # A peer that refuses to run the draft model is not asked again for this long.
MAX_INVITATIONS: Final = 4  # One request asks at most this many peers to run the draft model.
# The draft model runs on a peer only if that is expected to be this many times faster than running it locally. The
# margin exists because drafting uses the peer's memory, and advertised speeds are rough.
_MIN_REMOTE_SPEEDUP: Final = 1.03


def rank_draft_nodes(
    directory: Directory, spec: ModelSpec, route: Route, known_s: Mapping[NodeId, float]
) -> list[NodeId]:
    """Return the nodes that could compute draft tokens for a request on ``route``, best first.

    ``known_s`` holds the measured seconds per draft token. On a node that runs a stage, drafting alternates with that
    stage, so a light stage late in the route is best.
    """
    me = directory.self_id
    members = {member.node_id: member for member in directory.peers if _can_draft(member, spec.digest)}
    cost = route_cost(directory, route, RequestShape(head_layers=head_layers(spec)))

    def token_s(node: NodeId, seconds: float, others: int) -> tuple[float, float]:
        # On a busy node, each draft token waits for a step of another request.
        guess_s = seconds + (max(cost.stages_s, default=seconds) if others else 0.0)
        if not route:
            return guess_s, guess_s
        drafting = [stage for stage, hop in enumerate(route) if hop.node_id == node]
        way_s = min(seconds, round_trip_s(members[node])) if node != me else 0.0
        return speculative_token_s(cost, DEFAULT_ACCEPTANCE_RATE, guess_s, drafting, way_s=way_s), guess_s

    own = token_s(me, known_s.get(me, 0.0), 0)
    peers = {}
    for node, member in members.items():
        draft_s = known_s.get(node) or remote_draft_s(directory, member, spec, known_s.get(me))
        peers[node] = token_s(node, draft_s, member.health.queue_depth)
    order = sorted(peers, key=peers.__getitem__)
    better = [node for node in order if _MIN_REMOTE_SPEEDUP * peers[node][0] < own[0]]
    return [*better, me, *order[len(better) :]]


def _can_draft(member: Member, digest: str) -> bool:
    advert = member.advert
    well = member.is_available and member.admitted is not False
    exempt = member.health.yielding or member.health.on_ac is False or member.far_ms > 0
    return well and not exempt and advert.offer.digest == digest and advert.offer.pipelines


class DraftPeers:
    """Manages the peers that run a draft model for the target model ``spec``.

    The tasks that ask peers to load the draft model run in ``nursery``.
    """

    def __init__(self, roster: Roster, links: Links, spec: ModelSpec, nursery: trio.Nursery) -> None:
        self._roster, self._links, self._spec, self._nursery = roster, links, spec, nursery
        self._drafters: dict[NodeId, RemoteDrafter] = {}
        self._refused_until: dict[NodeId, float] = {}
        self._inviting = False

    def ready(self, route: Route, own: ModelDrafter | None) -> dict[NodeId, ModelDrafter]:
        """Return the drafters that are ready, including this node's ``own``, ordered best first for ``route``."""
        drafters = self._all(own)
        return {node: drafters[node] for node in self._ranked(route, drafters) if node in drafters}

    def seek(self, route: Route, own: ModelDrafter | None, model: str, *, own_is_coming: bool) -> None:
        """Ask peers in turn to load the draft model, until one accepts.

        Only peers that would be faster for ``route`` than every drafter that is already loaded are asked.
        """
        drafters, now, better = self._all(own), trio.current_time(), []
        self._refused_until = {node: until for node, until in self._refused_until.items() if now < until}
        for node in () if self._inviting else self._ranked(route, drafters):
            if node in drafters or (node == self._roster.self_id and own_is_coming):
                break
            if node != self._roster.self_id and node not in self._refused_until:
                better.append(node)
        if better:
            self._inviting = True
            self._nursery.start_soon(self._invite_one, better[:MAX_INVITATIONS], model)

    def _all(self, own: ModelDrafter | None) -> dict[NodeId, ModelDrafter]:
        members = self._roster.directory.members
        self._drafters = {node: each for node, each in self._drafters.items() if node in members and not each.closed}
        return {**self._drafters, **({self._roster.self_id: own} if own else {})}

    def _ranked(self, route: Route, drafters: Mapping[NodeId, ModelDrafter]) -> list[NodeId]:
        known_s = {node: each.time.seconds for node, each in drafters.items()}
        return rank_draft_nodes(self._roster.directory, self._spec, route, known_s)

    async def _invite_one(self, nodes: list[NodeId], model: str) -> None:
        for node in nodes:
            try:
                with trio.fail_after(INVITE_TIMEOUT_S):
                    ready = await invite(self._links, node, model)
            except (MeshdError, trio.TooSlowError) as error:
                log.debug("%s provides no draft tokens: %s", self._roster.directory.label(node), error)
                self._refused_until[node] = trio.current_time() + REFUSAL_BACKOFF_S
                continue
            if member := self._roster.directory.get(node):
                log.info("%s drafts tokens for this node's requests", self._roster.directory.label(node))
                time = DraftLatency(ready.guess_s, round_trip_s(member))
                self._drafters[node] = RemoteDrafter(self._links, node, time, self._spec.vocab_size)
                break
        self._inviting = False
