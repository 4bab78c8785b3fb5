"""Split routes: replicas of the same layers partition them, and serve one request as a pipeline.

This helps when the stages can compute in parallel, which they can on the chunks of a long prompt and on draft tokens
(`chain/drafts/pipeline.py`). Otherwise they only take turns, and the links add latency. A request's time is therefore
estimated both for the fastest node alone and for each split, from advertised speeds until the nodes have been measured
together. This module is pure, and times are in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

from meshd.chain.routing.cost import ADVERTISED_TOLERANCE, MIN_RELATIVE_SPEED, Pace, RequestShape, RouteCost, route_cost
from meshd.chain.routing.draft_plan import speculative_token_s
from meshd.directory import Directory, Member
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, Stride, boundaries_of

# Replicas of a whole model divide one request into at most this many pipeline stages.
MAX_STAGES: Final = 8
# A request's layers are divided among replicas only if the expected speedup is at least this factor, because advertised
# speeds are rough.
MIN_SPEEDUP: Final = 1.1
# Dividing a request among replicas must also save at least this many seconds.
MIN_SAVING_S: Final = 0.25
# A split must have the KV memory and the speed for a response of this many tokens.
_LONG_RESPONSE_TOKENS: Final = 1024
# The shard boundaries are moved only for at least this speedup, because cached KV state is stored per layer range.
_MIN_REPARTITION_SPEEDUP: Final = 1.03
# This is the weight of a new sample in the moving average of a node's time per layer.
_EWMA_WEIGHT: Final = 0.5
# Measured speeds within this factor are treated as equal, because identical devices vary by that much.
_MEASURED_TOLERANCE: Final = 1.2
# If two nodes decode equally fast, their advertised prefill speeds are treated as equal within this wider factor.
_ADVERTISED_PREFILL_TOLERANCE: Final = 2.0
# An MTP head delays a step in flight by about this many draft tokens. It computes as many again while its stage is idle.
_MTP_DRAFTS_PER_STEP: Final = 1


@dataclass(frozen=True, slots=True)
class Split:
    """A route on which replicas of the same layers each compute a part of them, as a pipeline.

    ``for_prompt`` is True if most of the time that it saves comes from prefilling the ``prompt_len`` tokens.
    """

    hops: Route
    for_prompt: bool
    prompt_len: int
    tokens_per_s: float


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
        claim = Pace.expected(member)
        rows_a_token = claim.token_s / claim.row_s
        each_s = measured.token_s or measured.row_s * rows_a_token or claim.token_s
        return cls(member, Pace(measured.row_s or each_s / rows_a_token, each_s), has_read=bool(measured.row_s))

    def beside(self, fastest: _Replica) -> _Replica:
        """Return this replica with its times set equal to those of ``fastest`` where they are close.

        This stops measurement noise from moving the shard boundaries.
        """
        decodes_alike = _snapped(self.pace.token_s, fastest.pace.token_s, ADVERTISED_TOLERANCE) == fastest.pace.token_s
        claims_alike = _ADVERTISED_PREFILL_TOLERANCE if decodes_alike else ADVERTISED_TOLERANCE
        row_s = _snapped(self.pace.row_s, fastest.pace.row_s, _MEASURED_TOLERANCE if self.has_read else claims_alike)
        each_s = _snapped(self.pace.token_s, fastest.pace.token_s, _MEASURED_TOLERANCE)
        return _Replica(self.member, Pace(row_s, each_s), self.has_read)

    @property
    def alone(self) -> Route:
        """The route on which this replica computes all layers."""
        return (self.hop(LayerRange(0, self.member.advert.offer.num_layers)),)

    def hop(self, layers: LayerRange) -> Hop:
        return Hop(self.member.node_id, layers, self.member.advert.offer.generation)


def _snapped(value: float, to: float, within: float) -> float:
    return to if 1 / within < value / to < within else value


def serves_parts(member: Member) -> bool:
    """Return whether the member can run a subset of its layers at proportional cost, and advertises its speed."""
    return member.advert.offer.split_tokens > 0 and member.advert.capability.layer_ms_1 > 0


def can_split(member: Member) -> bool:
    """Return whether the member holds the whole model and can run a subset of its layers."""
    offer = member.advert.offer
    return serves_parts(member) and offer.layers == LayerRange(0, max(1, offer.num_layers))


def best_split(
    directory: Directory,
    members: Sequence[Member],
    work: RequestShape,
    paces: Mapping[NodeId, Pace] | None = None,
    last: Route = (),
) -> Split | None:
    """Return the fastest way to divide a request's layers among ``members``, or None if none gains enough.

    All members must pass `can_split`. The previous route, ``last``, is kept while it is nearly as good. All stages have
    the fastest node's numerics, so the tokens match what that node would generate alone.
    """
    team = [_Replica.of(member, (paces or {}).get(member.node_id, Pace())) for member in members]
    # Rank the nodes without speculative decoding, because that estimate is cheaper to compute.
    team.sort(key=lambda each: (_cost(directory, [each], each.alone, work).request_s(work), each.member.node_id))
    team = [
        each.beside(team[0]) for each in team if each.member.advert.offer.arith == team[0].member.advert.offer.arith
    ]
    if len(team) < 2:
        return None
    by_node = {each.member.node_id: each for each in team}
    alone = _times(directory, team[:1], team[0].alone, work)
    routes = [hops for count in range(2, min(len(team), MAX_STAGES) + 1) for hops in _even_routes(team[:count], work)]
    if last and all(hop.node_id in by_node and by_node[hop.node_id].hop(hop.layers) == hop for hop in last):
        routes.append(last)
    times = {
        hops: _times(directory, [by_node[hop.node_id] for hop in hops], hops, work)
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
    new, old = (_times(directory, [replicas[hop.node_id] for hop in route], route, work) for route in (hops, usual))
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
    # The response may be much longer than assumed, and slower decoding must not undo the gain then.
    longer = min(work.max_tokens, _LONG_RESPONSE_TOKENS) / work.response_tokens
    if old[0] + longer * old[1] < MIN_RELATIVE_SPEED * (new[0] + longer * new[1]):
        return None
    for_prompt = old[0] - new[0] > old[1] - new[1]
    return Split(hops, for_prompt, work.prompt_len, work.response_tokens / sum(new))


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
    if work.draft_estimate.is_head:
        return [*[0.0] * (len(team) - 1), _MTP_DRAFTS_PER_STEP * team[-1].pace.head_draft_s(work)]
    drafter = _drafter_of(team, work)
    return [work.draft_estimate.guess_s * (each.member.node_id == drafter) for each in team]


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


def _cost(directory: Directory, team: Sequence[_Replica], hops: Route, work: RequestShape) -> RouteCost:
    paces = {each.member.node_id: each.pace for each in team}
    return route_cost(directory, hops, work, lambda member: paces[member.node_id])


def _times(directory: Directory, team: Sequence[_Replica], hops: Route, work: RequestShape) -> tuple[float, float]:
    """Return the estimated seconds of prefill and of decoding for a request on ``hops``."""
    cost = _cost(directory, team, hops, work)
    drafts = work.draft_estimate
    guess_s = team[-1].pace.head_draft_s(work) if drafts.is_head else drafts.guess_s
    drafting = [stage for stage, draft_s in enumerate(_stage_draft_times_s(team, work)) if draft_s]
    token_s = speculative_token_s(cost, drafts.chance, guess_s, drafting, at_exit=drafts.is_head)
    return cost.prefill_s(work), token_s * work.response_tokens
