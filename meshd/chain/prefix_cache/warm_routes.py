"""Finds the route whose nodes have already cached part of a request's KV state (a warm route)."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.kv_space import KvLoad
from meshd.chain.relay.relay import StateSource
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.cost import Pace
from meshd.chain.steps import pack_ids, tenant_key
from meshd.chain.transcript import Transcript
from meshd.directory import Roster
from meshd.vocabulary import ModelSpec, NodeId, Route

# The routes of this many interrupted prefills are remembered, so that a retry can continue on the same route.
_MAX_UNFINISHED_PREFILLS: Final = 256


class WarmRoute(NamedTuple):
    """A route whose stages have cached the KV state of a request's first ``cached`` tokens.

    If ``if_idle`` is True, the route is used only when it is not busy. This is set for a prefix that many requests may
    share, whose state another route can fetch. ``loads`` holds each node's KV memory usage.
    """

    hops: Route
    cached: int
    if_idle: bool = False
    loads: Mapping[NodeId, KvLoad] = MappingProxyType({})


# This value means that no route has cached any part of the prompt.
COLD: Final = WarmRoute((), 0)


class WarmRoutes:
    """Finds routes that have cached KV state for this node's requests.

    The lookups go through ``states``, and are disabled while it is None.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._latest: Route = ()  # This is the route of the most recent long prompt.
        # Routes of interrupted prefills are keyed by `_retry_key`, oldest first.
        self._unfinished: OrderedDict[int, Route] = OrderedDict()
        self.states: StateSource | None = None

    def is_worth_sharing(self, spec: ModelSpec, request: GenerationRequest) -> bool:
        """Return whether a prompt is long and slow enough to share its prefill, and the nodes support that."""
        if not self._is_long(request):
            return False
        copying = [member for member in self._roster.directory.holders(spec.digest) if member.advert.offer.layout]
        times_s = (Pace.advertised(member).prefill_s(spec.num_layers, len(request.prompt)) for member in copying)
        return max(times_s, default=0.0) >= thresholds.SHARE_S

    def _is_long(self, request: GenerationRequest) -> bool:
        is_plain = request.sticky and not (request.forced or request.score_prompt)
        reuses_prompts = self.states is not None and self.states.reuses_prompts
        return reuses_prompts and is_plain and len(request.prompt) >= thresholds.LOCATE_TOKENS

    async def locate(self, spec: ModelSpec, request: GenerationRequest) -> WarmRoute:
        """Find the route with cached KV state for a resumed response, a long prompt, or a chat's next turn."""
        ids = [*request.prompt, *request.forced]
        answers = request.answers or ()
        held = sum(len(one.advert.offer.layers or ()) for one in self._roster.directory.holders(spec.digest))
        long_resume = bool(request.forced) and len(ids) >= thresholds.ASK_TOKENS
        has_choice = held > spec.num_layers and (bool(answers) or self._is_long(request))
        is_slow_turn = bool(answers) and self.is_worth_sharing(spec, request)
        if self.states is None or request.pinned or not (long_resume or has_choice or is_slow_turn):
            return COLD
        wanted = Transcript(tenant_key(request.tenant), len(request.prompt), pack_ids(ids), answers=answers)
        hops, cached, loads = await self.states.route_to(spec, wanted, self._latest)
        is_first_turn = not (answers or request.forced)
        if is_first_turn and cached < thresholds.LOCATE_TOKENS:
            return COLD._replace(loads=loads)
        return WarmRoute(hops, cached, if_idle=is_first_turn, loads=loads)

    def note_choice(self, request: GenerationRequest, route: Route) -> None:
        """Remember a long prompt's route, so that later lookups prefer its stages to standbys with equal state."""
        if len(request.prompt) >= thresholds.LOCATE_TOKENS:
            self._latest = route

    def keep_for_retry(self, spec: ModelSpec, request: GenerationRequest, route: Route) -> None:
        """Remember that ``route`` has computed a part of the prompt, so that the same request goes there again."""
        key = _retry_key(spec, request)
        self._unfinished[key] = route
        self._unfinished.move_to_end(key)
        if len(self._unfinished) > _MAX_UNFINISHED_PREFILLS:
            self._unfinished.popitem(last=False)

    def take_last_try(self, spec: ModelSpec, request: GenerationRequest) -> Route:
        """Remove and return the route on which this prompt's prefill was interrupted, or an empty tuple."""
        return self._unfinished.pop(_retry_key(spec, request), ())


def _retry_key(spec: ModelSpec, request: GenerationRequest) -> int:
    """Return a hash by which a retry of this request is recognised. A collision causes only a cache miss."""
    return hash((spec.digest, request.tenant, request.prompt))
