"""Split routes: replicas of the same layers partition them, and serve one request as a pipeline.

This helps when the stages can compute in parallel, which they can on the chunks of a long prompt and on draft tokens
(`chain/drafts/pipeline.py`). Otherwise they only take turns, and the links add latency. A request's time is therefore
estimated both for the fastest node alone and for each split, from advertised speeds until the nodes have been measured
together. This module is pure, and times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Final

from meshd.chain.routing.candidates import idle_layer_ms
from meshd.chain.routing.speedup import HOP_OVERHEAD_S, MAX_STAGES, token_s
from meshd.directory import Directory, Member
from meshd.vocabulary import Hop, LayerRange, ModelSpec, NodeId, Route, Stride, boundaries_of

# Estimates of a request's cost assume a response of this many tokens, unless ``max_tokens`` is lower.
TYPICAL_RESPONSE_TOKENS: Final = 128
# A request's layers are divided among replicas only if the expected speedup is at least this factor, because advertised
# speeds are rough.
MIN_SPEEDUP: Final = 1.1
# Dividing a request among replicas must also save at least this many seconds.
MIN_SAVING_S: Final = 0.25
# The check for free KV memory assumes a response of at most this many tokens.
_LONG_RESPONSE_TOKENS: Final = 1024
# A prompt with at least this many uncached tokens may be prefilled on all idle nodes, even in a busy room.
_LONG_PROMPT_TOKENS: Final = 1024
# The shard boundaries are moved only for at least this speedup, because cached KV state is stored per layer range.
_MIN_REPARTITION_SPEEDUP: Final = 1.03
# This is the weight of a new sample in the moving average of a node's time per layer.
_EWMA_WEIGHT: Final = 0.5
# Measured speeds within this factor are treated as equal, because identical devices vary by that much.
_MEASURED_TOLERANCE: Final = 1.2
# Advertised speeds within this factor are treated as equal, because they come from a benchmark of only a few
# milliseconds.
_ADVERTISED_TOLERANCE: Final = 1.5
# If two nodes decode equally fast, their advertised prefill speeds are treated as equal within this wider factor.
_ADVERTISED_PREFILL_TOLERANCE: Final = 2.0
_MTP_DRAFTS_PER_STEP: Final = 2  # An MTP head typically drafts this many tokens per step in flight.

HeadGain = Callable[[Sequence[float], float, float, float], float]
"""A function that estimates an MTP head's speedup from stage times, link time, acceptance rate and draft time."""


@dataclass(frozen=True, slots=True)
class DraftEstimate:
    """The draft model's acceptance rate, its seconds per draft token, and the ``nodes`` that can run it.

    If ``head_gain`` is set, the model's MTP head drafts instead, on the last stage.
    """

    chance: float = 0.0
    guess_s: float = 0.0
    nodes: tuple[NodeId, ...] = ()  # The preferred node comes first.
    head_gain: HeadGain | None = None


@dataclass(frozen=True, slots=True)
class RequestShape:
    """The sizes of a request that are needed to divide its layers among several replicas.

    The prompt has ``prompt_len`` tokens, and is prefilled in chunks of ``chunk_rows`` tokens. ``stride`` gives the
    allowed shard boundaries, and the output head costs as much per token as ``head_layers`` layers.
    """

    prompt_len: int
    max_tokens: int
    chunk_rows: int
    stride: Stride = 1
    head_layers: float = 0.0
    draft_estimate: DraftEstimate = DraftEstimate()  # The default is immutable, so it can be shared.
    cached: int = 0  # This is the number of prompt tokens that are already cached in the room.

    @property
    def is_long(self) -> bool:
        """Whether the prefill is long enough to use every idle node, even if the room is busy or the model is sharded."""
        return self.prompt_len - self.cached >= _LONG_PROMPT_TOKENS


@dataclass(frozen=True, slots=True)
class Split:
    """A route on which replicas of the same layers each compute a part of them, as a pipeline.

    ``gain`` is the expected speedup over the route that it replaces. ``for_prompt`` is True if most of that gain comes
    from prefilling the ``prompt_len`` tokens.
    """

    hops: Route
    gain: float
    for_prompt: bool
    prompt_len: int


@dataclass(frozen=True, slots=True)
class Pace:
    """A node's seconds per layer for one prefill token and for one decode token, or 0 where unknown."""

    row_s: float = 0.0
    token_s: float = 0.0


class Paces:
    """The nodes' times per layer, measured while they served a request together.

    Single-node requests are not recorded, because the times also depend on the sequence length. An excluded node is no
    longer measured, so records expire after ``keep_s``.
    """

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._seen: dict[NodeId, tuple[Pace, float]] = {}

    def record(self, paces: Mapping[NodeId, Pace], now: float) -> None:
        known = self.known(now)
        self._seen = {node: self._seen[node] for node in known}
        for node, new in paces.items() if len(paces) > 1 else ():
            old = known.get(node, Pace())
            self._seen[node] = Pace(_blend(old.row_s, new.row_s), _blend(old.token_s, new.token_s)), now

    def known(self, now: float) -> dict[NodeId, Pace]:
        return {node: pace for node, (pace, at) in self._seen.items() if now < at + self._keep_s}


def _blend(old: float, new: float) -> float:
    return old + _EWMA_WEIGHT * (new - old) if old and new else new or old


@dataclass(frozen=True, slots=True)
class _Replica:
    member: Member
    pace: Pace
    has_read: bool  # This is True if the prefill speed was measured.

    @classmethod
    def of(cls, member: Member, measured: Pace) -> _Replica:
        """Create a replica record from a member and its measured prefill and decode speeds.

        If only one speed was measured, the other is derived from it using the ratio of the advertised speeds.
        """
        claim = member.advert.capability
        rows_a_token = 64 * claim.layer_ms_1 / (claim.layer_ms_64 or claim.layer_ms_1)
        each_s = measured.token_s or measured.row_s * rows_a_token or idle_layer_ms(member) / 1000
        return cls(member, Pace(measured.row_s or each_s / rows_a_token, each_s), has_read=bool(measured.row_s))

    def beside(self, fastest: _Replica) -> _Replica:
        """Return this replica with its times set equal to those of ``fastest`` where they are close.

        This stops measurement noise from moving the shard boundaries.
        """
        decodes_alike = _snapped(self.pace.token_s, fastest.pace.token_s, _ADVERTISED_TOLERANCE) == fastest.pace.token_s
        claims_alike = _ADVERTISED_PREFILL_TOLERANCE if decodes_alike else _ADVERTISED_TOLERANCE
        row_s = _snapped(self.pace.row_s, fastest.pace.row_s, _MEASURED_TOLERANCE if self.has_read else claims_alike)
        each_s = _snapped(self.pace.token_s, fastest.pace.token_s, _MEASURED_TOLERANCE)
        return _Replica(self.member, Pace(row_s, each_s), self.has_read)

    def hop(self, layers: LayerRange) -> Hop:
        return Hop(self.member.node_id, layers, self.member.advert.offer.generation)


def _snapped(value: float, to: float, within: float) -> float:
    return to if 1 / within < value / to < within else value


def head_layers(spec: ModelSpec) -> float:
    """Return the size of the model's output head as a multiple of the size of one layer."""
    return spec.head_bytes / max(1, spec.layer_bytes[-1])


def serves_parts(member: Member) -> bool:
    """Return whether the member can run a subset of its layers at proportional cost, and advertises its speed."""
    return member.advert.offer.split_tokens > 0 and member.advert.capability.layer_ms_1 > 0


def can_split(member: Member) -> bool:
    """Return whether the member holds the whole model and can run a subset of its layers."""
    offer = member.advert.offer
    return serves_parts(member) and offer.layers == LayerRange(0, max(1, offer.num_layers))


def best_split(
    members: Sequence[Member], work: RequestShape, paces: Mapping[NodeId, Pace] | None = None, last: Route = ()
) -> Split | None:
    """Return the fastest way to divide a request's layers among ``members``, or None if none gains enough.

    All members must pass `can_split`. The previous route, ``last``, is kept while it is nearly as good. All stages have
    the fastest node's numerics, so the tokens match what that node would generate alone.
    """
    team = [_Replica.of(member, (paces or {}).get(member.node_id, Pace())) for member in members]
    # Rank the nodes without speculative decoding, because that estimate is cheaper to compute.
    plain = replace(work, draft_estimate=DraftEstimate())
    team.sort(key=lambda each: (sum(_alone(each, plain)), each.member.node_id))
    team = [
        each.beside(team[0]) for each in team if each.member.advert.offer.arith == team[0].member.advert.offer.arith
    ]
    if len(team) < 2:
        return None
    by_node, alone = {each.member.node_id: each for each in team}, _alone(team[0], work)
    routes = [hops for count in range(2, min(len(team), MAX_STAGES) + 1) for hops in _even_routes(team[:count], work)]
    if last and all(hop.node_id in by_node and by_node[hop.node_id].hop(hop.layers) == hop for hop in last):
        routes.append(last)
    times = {
        hops: _times([by_node[hop.node_id] for hop in hops], hops, work)
        for hops in routes
        if _fits([by_node[hop.node_id].member for hop in hops], work.prompt_len, work.max_tokens)
    }
    if not times:
        return None
    hops = min(times, key=lambda hops: sum(times[hops]) * (1.0 if hops == last else _MIN_REPARTITION_SPEEDUP))
    return _if_faster(hops, times[hops], alone, work)


def sharded_split(
    directory: Directory, idle: Sequence[Member], usual: Route, work: RequestShape, paces: Mapping[NodeId, Pace]
) -> Split | None:
    """Return the route that prefills a sharded model fastest by using the ``idle`` replicas too.

    For example, two replicas of each half of a model can prefill as four stages. All stages have the same numerics as
    the ``usual`` route. Returns None unless the new route is clearly faster than that one.
    """
    stages = [directory.members[hop.node_id] for hop in usual]
    if not all(member.advert.capability.layer_ms_1 > 0 for member in stages):
        return None
    ariths = {member.advert.offer.arith for member in stages}
    able = [
        member
        for member in idle
        if serves_parts(member) and {member.advert.offer.arith} == ariths
        if _fits([member], work.prompt_len, work.max_tokens)
    ]
    replicas = {member.node_id: _Replica.of(member, paces.get(member.node_id, Pace())) for member in (*stages, *able)}
    fastest = min(replicas.values(), key=lambda each: each.pace.row_s)
    replicas = {node: each.beside(fastest) for node, each in replicas.items()}
    able.sort(key=lambda member: (member not in stages, replicas[member.node_id].pace.row_s))
    team = [replicas[member.node_id] for member in able[: 2 * MAX_STAGES]]
    hops = _partition_within_ranges(team, usual[-1].layers.end, work.stride)
    if not hops or not _fits([replicas[hop.node_id].member for hop in hops], work.prompt_len, work.max_tokens):
        return None
    new, old = (_times([replicas[hop.node_id] for hop in route], route, work) for route in (hops, usual))
    split = _if_faster(hops, new, old, work)
    return split if split and split.for_prompt else None


def _partition_within_ranges(team: Sequence[_Replica], num_layers: int, stride: Stride) -> Route:
    """Return the route that minimises the prefill time of its slowest stage, or an empty tuple if there is none.

    Nodes are used in the order of the layers that they hold.
    """
    boundaries = boundaries_of(num_layers, stride)
    held = [(layers, each) for each in team if (layers := each.member.advert.offer.layers)]
    best: dict[int, tuple[float, Route]] = {0: (0.0, ())}  # The key is the layer at which a partial route ends.
    for layers, each in sorted(held, key=lambda pair: pair[0].start + pair[0].end):
        for start, (before_s, hops) in [item for item in best.items() if item[0] in layers]:
            for end in (end for end in boundaries if start < end <= layers.end):
                slowest_s = max(before_s, each.pace.row_s * (end - start))
                if end not in best or slowest_s < best[end][0]:
                    best[end] = slowest_s, (*hops, each.hop(LayerRange(start, end)))
    return best[num_layers][1] if num_layers in best else ()


def _if_faster(hops: Route, new: tuple[float, float], old: tuple[float, float], work: RequestShape) -> Split | None:
    """Return a `Split` for ``hops`` if it is sufficiently faster than the route that it would replace, or None.

    ``new`` and ``old`` are the two routes' prefill and decode times.
    """
    if sum(old) < max(MIN_SPEEDUP * sum(new), sum(new) + MIN_SAVING_S):
        return None
    for_prompt = old[0] - new[0] > old[1] - new[1]
    return Split(hops, sum(old) / sum(new), for_prompt, work.prompt_len)


def _even_routes(team: Sequence[_Replica], work: RequestShape) -> list[Route]:
    """Return up to two routes whose stages take equally long, one balanced for decode and one for prefill.

    The prefill route ignores the output head, because only the prompt's last token goes through it.
    """
    stages = list(team)
    # If the first stage's node runs the draft model, move that node later in the pipeline. The first stage is busy
    # right after a rejected draft, which is when new drafts are needed most.
    if len(team) > 1 and _drafter_of(team, work) == team[0].member.node_id:
        stages.insert(max(1, len(team) - 2), stages.pop(0))
    more_s = _stage_draft_times_s(stages, work)
    more_s[-1] += stages[-1].pace.token_s * work.head_layers
    for_tokens = _partition(stages, [each.pace.token_s for each in stages], more_s, work.stride)
    for_prompt = _partition(team, [each.pace.row_s for each in team], [0.0] * len(team), work.stride)
    return [hops for hops in (for_tokens, for_prompt) if hops]


def _partition(team: Sequence[_Replica], layer_s: Sequence[float], more_s: Sequence[float], stride: Stride) -> Route:
    """Divide the layers so that all stages take equally long. Returns () if a node would get no layers.

    ``more_s`` is each stage's time for work other than its layers.
    """
    num_layers, costs = team[0].member.advert.offer.num_layers, list(zip(layer_s, more_s, strict=True))
    stage_s = (num_layers + sum(more / each for each, more in costs)) / sum(1 / each for each in layer_s)
    ends = accumulate((stage_s - more) / each for each, more in costs[:-1])
    starts = boundaries_of(num_layers, stride)[:-1]
    cuts = (min((abs(start - end), start) for start in starts)[1] for end in ends)
    edges = list(pairwise([0, *cuts, num_layers]))
    if any(start >= end for start, end in edges):
        return ()
    return tuple(each.hop(LayerRange(*edge)) for each, edge in zip(team, edges, strict=True))


def _stage_draft_times_s(team: Sequence[_Replica], work: RequestShape) -> list[float]:
    """Return the seconds that each stage spends on a draft token; all 0 if a node outside the route can draft."""
    if work.draft_estimate.head_gain:
        return [*[0.0] * (len(team) - 1), _MTP_DRAFTS_PER_STEP * _head_draft_s(team[-1], work)]
    drafter = _drafter_of(team, work)
    return [work.draft_estimate.guess_s * (each.member.node_id == drafter) for each in team]


def _head_draft_s(last: _Replica, work: RequestShape) -> float:
    """Return the seconds per MTP draft token, which passes through one extra layer and the output head."""
    return last.pace.token_s * (1 + work.head_layers)


def _drafter_of(team: Sequence[_Replica], work: RequestShape) -> NodeId | None:
    """Return the node in ``team`` that would run the draft model.

    Returns None if there is no draft model, or if a node outside the route can run it.
    """
    drafters = work.draft_estimate.nodes
    return drafters[0] if drafters and set(drafters) <= {each.member.node_id for each in team} else None


def outgrown(directory: Directory, route: Route, prompt_len: int, max_tokens: int) -> bool:
    """Return whether ``route`` divides the layers among replicas that lack the KV memory for this request.

    That can happen when a chat has grown since its first turn.
    """
    team = [member for hop in route if (member := directory.get(hop.node_id)) and can_split(member)]
    return len(team) == len(route) > 1 and not _fits(team, prompt_len, max_tokens)


def _fits(team: Sequence[Member], prompt_len: int, max_tokens: int) -> bool:
    """Return whether every node has enough KV memory when the request's layers are divided among ``team``.

    Each stage's KV state takes as much memory as the whole model's would, and instant failover needs a node to hold two
    stages. A node with an older release must have space for all stages, because it cannot finish a prefill whose stages
    are merged.
    """
    tokens = prompt_len + min(max_tokens, _LONG_RESPONSE_TOKENS)
    offers = (member.advert.offer for member in team)
    return all(offer.split_tokens >= (2 if offer.merges_hops else max(2, len(team))) * tokens for offer in offers)


def _alone(replica: _Replica, work: RequestShape) -> tuple[float, float]:
    return _times([replica], (replica.hop(LayerRange(0, replica.member.advert.offer.num_layers)),), work)


def _times(team: Sequence[_Replica], hops: Route, work: RequestShape) -> tuple[float, float]:
    """Return the estimated seconds of prefill and of decoding for a request on ``hops``."""
    stages = list(zip(team, hops, strict=True))
    links_s = sum(HOP_OVERHEAD_S + (each.member.rtt_ms or 0.0) / 2000 for each in team)
    chunks = max(1, math.ceil(work.prompt_len / work.chunk_rows))
    chunk_s = [each.pace.row_s * len(hop.layers) * work.prompt_len / chunks for each, hop in stages]
    step_s = [each.pace.token_s * len(hop.layers) for each, hop in stages]
    step_s[-1] += team[-1].pace.token_s * work.head_layers
    # Unlike a draft model, an MTP head is also expected to speed up a single-node route.
    if head_gain := work.draft_estimate.head_gain:
        gain = head_gain(step_s, links_s, work.draft_estimate.chance, _head_draft_s(team[-1], work))
        each_s = (sum(step_s) + links_s) / gain
    else:
        busy_s = [step + draft for step, draft in zip(step_s, _stage_draft_times_s(team, work), strict=True)]
        acceptance_rate = work.draft_estimate.chance if len(team) > 1 else 0.0
        each_s = token_s(step_s, links_s, acceptance_rate, max(work.draft_estimate.guess_s, *busy_s))
    return sum(chunk_s) + (chunks - 1) * max(chunk_s), each_s * min(work.max_tokens, TYPICAL_RESPONSE_TOKENS)
