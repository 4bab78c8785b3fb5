"""Chooses the route on which a request starts. The session handles later changes (`recovery.py`).

A route that has the request's KV state is preferred to the planner's choice, and a route with free KV memory to one
that would evict another chat. Without a live route, a request waits up to a second if the missing layers are about to
be verified, and until its deadline (if it has one) while nodes load them. Every request waits for nodes that may be in
a brief network outage, and then for their verification.

This comes after the wait for the model to load (`meshd.hosting.room_list.readiness`). It loads nothing, and needs nodes
that this particular request can use, such as its pinned ones. A request with ``kv: stateless`` chooses a route for
every token, including after a node failure.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Final

import trio

from meshd.chain.entry.admission_wait import ADMISSION_WAIT_S, AdmissionWait
from meshd.chain.entry.replicas import (
    DirectoryReplicas,
    LoadingPace,
    arriving,
    awaits_placement,
    exits_without_constrained_sampling,
    nodes_without_vision,
)
from meshd.chain.entry.rerouter import RETRY_S, VERIFICATION_WAIT_S
from meshd.chain.prefix_cache.affinity import holds_the_only_state, is_busy, prefers_warm_route
from meshd.chain.prefix_cache.kv_space import KvSpace
from meshd.chain.prefix_cache.warm_routes import COLD, WarmRoute, WarmRoutes
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.bandit import label
from meshd.chain.routing.cost import (
    TYPICAL_RESPONSE_TOKENS,
    DraftEstimate,
    RequestShape,
    activation_bytes,
    head_layers,
    loaded_cost,
)
from meshd.chain.routing.planner import PlannedRoute, Planner
from meshd.chain.steps import RESERVE_TOKENS
from meshd.directory import Roster
from meshd.errors import DeadlineExceeded, StageUnavailable
from meshd.inference.served import ServedModel
from meshd.models.dtypes import chunk_rows_of
from meshd.reconnect import ReconnectDeadline
from meshd.vocabulary import ModelSpec, Route

# A route with free KV memory is preferred even if it is up to this many times slower than the fastest route, because
# evicting another chat roughly doubles the cost anyway.
_MAX_SLOWDOWN: Final = 2.0
# A request waits for a new replica's verification for at most this fraction of its remaining time, and then runs the
# layers from disk.
_ADMISSION_WAIT_FRACTION: Final = 0.3
# A request waits this long for missing layers to be assigned to a node. That normally takes 2 to 4 s, and several times
# longer on a busy device.
PLACEMENT_WAIT_S: Final = 15.0


class RouteWait:
    """Tracks one request's deadline, and how long the request may wait for missing layers to become available."""

    def __init__(self, began: float, deadline_s: float | None) -> None:
        self._began = began
        self._deadline_s = deadline_s
        # Once the missing layers were seen loading, the request also waits for their verification.
        self.waits_for_load = False
        # Until this time, the request waits for the missing layers to be assigned to a node that has none yet.
        self.settles_by = began + PLACEMENT_WAIT_S
        self.reconnect = ReconnectDeadline()
        # Until this time, the request waits for the verification of a node that is back from an outage.
        self.readmitted_by = began

    def left_s(self) -> float | None:
        """Return the time to the deadline, or None without one."""
        if self._deadline_s is None:
            return None
        return max(0.0, self._began + self._deadline_s - trio.current_time())

    def admission_s(self) -> float:
        """Return how many seconds the request may wait for a replica to be verified instead of running layers from disk."""
        left_s = self.left_s()
        return ADMISSION_WAIT_S if left_s is None else min(ADMISSION_WAIT_S, _ADMISSION_WAIT_FRACTION * left_s)

    def saw_layers_arrive(self, progress: float, now: float) -> None:
        """Extend the wait because the missing layers are loading. ``progress`` is 1 when only verification remains."""
        self.waits_for_load |= progress < 1.0
        self.settles_by = now + PLACEMENT_WAIT_S


class RouteChooser:
    """Chooses the initial route for each request that this node coordinates."""

    def __init__(
        self, roster: Roster, planner: Planner, served: ServedModel, draft_estimate: Callable[[], DraftEstimate]
    ) -> None:
        self._roster = roster
        self._planner = planner
        self._served = served
        self._drafting = draft_estimate
        self._pace = LoadingPace()
        self._admission = AdmissionWait()
        self.warm = WarmRoutes(roster)

    async def choose(
        self, spec: ModelSpec, request: GenerationRequest, wait: RouteWait, warm: WarmRoute = COLD
    ) -> PlannedRoute:
        """Return a route for the request, waiting first if missing layers are expected to become available.

        Raises StageUnavailable or DeadlineExceeded.
        """
        proven_by = trio.current_time() + VERIFICATION_WAIT_S
        admitted_by = trio.current_time() + wait.admission_s()
        while True:
            now = trio.current_time()
            try:
                planned = self._best(spec, request, warm, now)
                awaits_replica = self._admission.should_wait(self._roster.directory, spec.digest, planned.hops, now)
                if now >= admitted_by or not awaits_replica:
                    self.warm.note_choice(request, planned.hops)
                    return self._with_required_features(planned, request, spec, now)
            except StageUnavailable as gap:
                self._wait_or_raise(spec, wait, gap, now, proven_by=proven_by)
            await trio.sleep(RETRY_S)

    def _best(self, spec: ModelSpec, request: GenerationRequest, warm: WarmRoute, now: float) -> PlannedRoute:
        """Return the best route for a request now.

        A resumed or retried request uses the route that has its KV state. So does a chat's next turn, unless the
        planner's choice is faster.
        """
        directory = self._roster.directory
        last_try = self.warm.take_last_try(spec, request)
        begun = warm.hops if request.forced else last_try
        if not request.pinned and (found := self._if_usable(spec, begun)):
            return found
        work = self._shape(spec, request, warm.cached)
        chosen = self._planner.choose(
            directory, spec.digest, spec.num_layers, pinned=request.pinned, work=work, now=now
        )
        if request.pinned:
            return chosen
        space = KvSpace(
            directory, spec, warm.loads, len(request.prompt) + min(request.max_tokens, TYPICAL_RESPONSE_TOKENS)
        )
        may_stay = space.keeps(warm.hops, warm.cached)
        if warm.hops == chosen.hops and may_stay:
            return chosen
        chosen = self._with_space(spec, work, space, chosen, now)
        running = self._planner.running
        # Move the chat only if the new route has space for its full KV reservation, because a failed move loses the
        # cached state.
        reserved = replace(space, tokens=len(request.prompt) + RESERVE_TOKENS)
        has_better_place = reserved.holds(chosen.hops) and not space.is_wasted_by(chosen.hops)
        is_outgrown = not may_stay and has_better_place and not holds_the_only_state(directory, warm.hops)
        if is_outgrown or (warm.if_idle and is_busy(directory, warm.hops, running)):
            return chosen
        if warm.hops != chosen.hops and prefers_warm_route(directory, warm.hops, chosen.hops, work, running):
            return self._if_usable(spec, warm.hops) or chosen
        return chosen

    def _with_space(
        self, spec: ModelSpec, work: RequestShape, space: KvSpace, fastest: PlannedRoute, now: float
    ) -> PlannedRoute:
        """Return the ``fastest`` route, or a moderately slower one that leaves more KV cache memory to other chats."""
        directory = space.directory
        if space.is_wasted_by(fastest.hops):
            fastest = self._planner.choose(
                directory, spec.digest, spec.num_layers, work=replace(work, may_split=False), now=now
            )
        if space.holds(fastest.hops):
            return fastest
        arith = directory.members[fastest.hops[0].node_id].advert.offer.arith
        unwell = {node for node, member in directory.members.items() if member.last_resort or member.health.yielding}
        # Nodes that have not reported their KV usage are avoided too.
        avoid = space.full_nodes() | unwell | (directory.members.keys() - space.loads.keys())
        free = self._planner.replace(directory, spec.digest, spec.whole, avoid=avoid, arith=arith, now=now)
        running = self._planner.running
        limit_s = _MAX_SLOWDOWN * loaded_cost(directory, fastest.hops, work, running).request_s(work)
        if free and loaded_cost(directory, free, work, running).request_s(work) <= limit_s:
            return self._if_usable(spec, free) or fastest
        return fastest

    def _if_usable(self, spec: ModelSpec, begun: Route) -> PlannedRoute | None:
        """Return the route ``begun``, which has KV state for the request, or None if it is no longer usable."""
        if not begun or (begun[0].layers.start, begun[-1].layers.end) != (0, spec.num_layers):
            return None
        # Check for gaps, since the route may have come from a peer.
        if any(one.layers.end != other.layers.start for one, other in pairwise(begun)):
            return None
        directory = self._roster.directory
        for hop in begun:
            replicas = directory.replicas(hop.layers, spec.digest)
            if (hop.node_id, hop.generation) not in {(one.node_id, one.advert.offer.generation) for one in replicas}:
                return None
        return PlannedRoute(begun, "exploit", label(directory, spec.digest, begun), spec.digest)

    def _shape(self, spec: ModelSpec, request: GenerationRequest, cached: int) -> RequestShape:
        local = self._served.local
        return RequestShape(
            prompt_len=len(request.prompt) + len(request.forced),
            max_tokens=request.max_tokens - len(request.forced),
            chunk_rows=chunk_rows_of(spec.dtype),
            stride=local.stride if local else 1,
            head_layers=head_layers(spec),
            row_bytes=activation_bytes(spec),
            draft_estimate=self._drafting() if request.drafts else DraftEstimate(),
            cached=cached,
            may_split=local is not None and request.sticky and not request.pictures,
        )

    def _with_required_features(
        self, planned: PlannedRoute, request: GenerationRequest, spec: ModelSpec, now: float
    ) -> PlannedRoute:
        """Return ``planned``, or another route if a node's version lacks what the request needs. Raises StageUnavailable."""
        directory = self._roster.directory
        if request.pictures:
            too_old = nodes_without_vision(directory)
            needed = planned.hops
            lacks = "image input"
        elif request.guided:
            too_old = exits_without_constrained_sampling(directory, spec.whole)
            needed = planned.hops[-1:]
            lacks = "structured output, forced tool calls, logit_bias, min_tokens and prompt logprobs"
        else:
            return planned
        unable = next((hop for hop in needed if hop.node_id in too_old), None)
        if unable is None:
            return planned
        hops = self._planner.replace(directory, spec.digest, spec.whole, avoid=too_old, arith="", now=now)
        if not hops:
            why = f"upgrade {directory.label(unable.node_id)}: its version lacks {lacks}"
            raise StageUnavailable([unable.layers], why=why)
        nodes = tuple(hop.node_id for hop in hops)
        pinned = self._planner.choose(directory, spec.digest, spec.num_layers, pinned=nodes, now=now)
        return replace(pinned, mode="greedy-fallback")

    def _wait_or_raise(
        self, spec: ModelSpec, wait: RouteWait, gap: StageUnavailable, now: float, *, proven_by: float
    ) -> None:
        """Return normally if the missing layers are worth waiting for, and otherwise raise the request's error."""
        left_s = wait.left_s()
        replicas = DirectoryReplicas(self._planner, self._roster.current, spec.digest)
        pending = any(replicas.pending(layers) for layers in gap.missing)
        progress = arriving(self._roster.directory, spec.digest, gap.missing)
        if progress is not None:
            wait.saw_layers_arrive(progress, now)
        awaited = [wait.reconnect.renew(replicas.members_overlapping(layers), now) for layers in gap.missing]
        if awaited and all(awaited) and left_s != 0.0:
            wait.readmitted_by = now + (ADMISSION_WAIT_S if left_s is None else min(ADMISSION_WAIT_S, left_s))
            return
        if pending and now < max(proven_by, wait.readmitted_by):
            return
        room_may_settle = bool(left_s) and now < wait.settles_by
        if room_may_settle and awaits_placement(self._roster.directory, spec):
            return
        if progress is None or not wait.waits_for_load:
            raise StageUnavailable(gap.missing, pending=True) if pending else gap
        if left_s is None:
            again_s = self._pace.left_s(gap.missing, progress, now)
            raise StageUnavailable(gap.missing, pending=pending, progress=progress, retry_after_s=again_s)
        if left_s == 0.0:
            layers = ", ".join(map(str, gap.missing))
            raise DeadlineExceeded(
                f"the request's deadline expired while nodes load layers {layers}, {progress * 100:.0f} %"
            )
