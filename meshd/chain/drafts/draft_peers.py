"""Chooses where a request's draft model runs: on this node, or on a peer with a free core.

A request never waits for a drafter. It uses those that are ready, while a better peer is invited for later requests.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

import trio

from meshd.chain.drafts.drafter import DraftLatency, ModelDrafter
from meshd.chain.drafts.remote_drafter import RemoteDrafter, invite
from meshd.chain.routing.candidates import idle_layer_ms
from meshd.chain.routing.speedup import HOP_OVERHEAD_S
from meshd.chain.routing.splits import head_layers
from meshd.directory import Directory, Member, Roster
from meshd.errors import MeshdError
from meshd.links.interface import Links
from meshd.vocabulary import ModelSpec, NodeId, Route

log = logging.getLogger(__name__)

# A peer has this long to load the draft model after being asked to. It may have to download the model first.
INVITE_TIMEOUT_S: Final = 300.0
REFUSAL_BACKOFF_S: Final = 60.0  # A peer that refuses to run the draft model is not asked again for this long.
MAX_INVITATIONS: Final = 4  # One request asks at most this many peers to run the draft model.
_DEFAULT_DRAFT_COST: Final = 0.125  # A draft token is assumed to cost this fraction of a target model pass.
# The draft model runs on a peer only if that is expected to be this many times faster than running it locally. The
# margin exists because drafting uses the peer's memory, and advertised speeds are rough.
_MIN_REMOTE_SPEEDUP: Final = 1.1


def rank_draft_nodes(
    directory: Directory, spec: ModelSpec, route: Route, known_s: Mapping[NodeId, float]
) -> list[NodeId]:
    """Return the nodes that could compute draft tokens for a request on ``route``, best first.

    ``known_s`` holds the measured seconds per draft token. An accepted draft yields a token after the slowest stage's
    time or the drafting time, whichever is longer. On a node that runs a stage, drafting alternates with that stage, so
    a light stage is best. The first stage is busy right after a rejection, when drafts are most urgent, so its drafting
    time is weighted by 1.5.
    """
    me = directory.self_id
    members = {member.node_id: member for member in directory.peers if _can_draft(member, spec.digest)}
    stages_s = _stages_s(directory, spec, route)
    slowest_s = max(stages_s.values(), default=0.0)
    own_claim = directory.me.advert.capability.layer_ms_1 if directory.me else 0.0

    def draft_token_s(member: Member) -> float:
        claim = member.advert.capability.layer_ms_1
        if me in known_s:
            return known_s[me] * (claim / own_claim if claim and own_claim else 1.0) + round_trip_s(member)
        return _DEFAULT_DRAFT_COST * idle_layer_ms(member) * spec.num_layers / 1000 + round_trip_s(member)

    def token_s(node: NodeId, seconds: float, others: int) -> tuple[float, float]:
        if others:
            return max(slowest_s, seconds) + seconds, seconds
        if len(stages_s) < 2 or node not in stages_s:
            return max(slowest_s, seconds), seconds
        compute_s = seconds - (round_trip_s(members[node]) if node != me else 0.0)
        busy_s = stages_s[node] + compute_s * (1.5 if node == route[0].node_id else 1.0)
        return max(slowest_s, seconds, busy_s), seconds

    own = token_s(me, known_s.get(me, 0.0), 0)
    peers = {
        node: token_s(node, known_s.get(node) or draft_token_s(member), member.health.queue_depth)
        for node, member in members.items()
    }
    order = sorted(peers, key=peers.__getitem__)
    better = [node for node in order if _MIN_REMOTE_SPEEDUP * peers[node][0] < own[0]]
    return [*better, me, *order[len(better) :]]


def _stages_s(directory: Directory, spec: ModelSpec, route: Route) -> dict[NodeId, float]:
    """Return the seconds per token of each node on ``route``, based on advertised speeds."""
    stages_s: dict[NodeId, float] = defaultdict(float)
    for hop in route:
        if member := directory.get(hop.node_id):
            layers = len(hop.layers) + (head_layers(spec) if hop.layers.end == spec.num_layers else 0.0)
            stages_s[hop.node_id] += idle_layer_ms(member) * layers / 1000
    return stages_s


def round_trip_s(member: Member) -> float:
    """Return the seconds that the round trip to a peer adds to a draft token."""
    return HOP_OVERHEAD_S + (member.rtt_ms or 0.0) / 1000


def _can_draft(member: Member, digest: str) -> bool:
    advert = member.advert
    well = member.is_available and member.admitted is not False
    exempt = member.health.yielding or member.health.on_ac is False or member.far_ms > 0
    return well and not exempt and advert.offer.digest == digest and advert.offer.pipelines and not advert.draining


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
