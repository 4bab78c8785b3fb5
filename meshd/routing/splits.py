"""Split routes: nodes that each hold the whole model serve one answer as its stages. Pure.

That pays where the stages can compute at the same time, which is on the chunks of a long prompt and on guessed tokens
(`chain/pipeline.py`). Otherwise they only take turns, and the links make the answer slower. So the time of a request is estimated
for the fastest node alone and for each split, from what the nodes claim. Times are seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

from meshd.directory import Directory, Member
from meshd.routing.candidates import idle_layer_ms
from meshd.routing.speedup import HOP_S, MOST_STAGES, token_s
from meshd.vocabulary import Hop, LayerRange, Route

USUAL_ANSWER_TOKENS: Final = 128
LEAST_GAIN: Final = 1.1  # claims are rough
LEAST_SAVING_S: Final = 0.25
_LONG_ANSWER_TOKENS: Final = 1024
_GRAIN: Final = 1.15  # speeds are rounded to powers of this, so that a route and its statistics outlive small changes


@dataclass(frozen=True, slots=True)
class Guessing:
    """How likely a guess of the entry's draft model is right, and how long it takes."""

    chance: float = 0.0
    guess_s: float = 0.0


@dataclass(frozen=True, slots=True)
class RequestShape:
    """A request of ``prompt_len`` positions, which travel in chunks of ``chunk_rows``.

    The model may be cut at multiples of ``stride``, and its head costs a token as much as ``head_layers`` layers.
    """

    prompt_len: int
    max_tokens: int
    chunk_rows: int
    stride: int = 1
    head_layers: float = 0.0
    guessing: Guessing = Guessing()  # it is frozen


@dataclass(frozen=True, slots=True)
class Split:
    """A route that promises to take ``1 / gain`` of the fastest node's time. ``for_prompt``: it gains mostly by the prompt."""

    hops: Route
    gain: float
    for_prompt: bool


def can_split(member: Member) -> bool:
    """Whether the member holds the whole model, computes a part of it for the cost of that part, and knows its speed."""
    offer = member.advert.offer
    return (
        offer.split_tokens > 0
        and offer.layers == LayerRange(0, max(1, offer.num_layers))
        and member.advert.capability.layer_ms_1 > 0
    )


def best_split(members: Sequence[Member], work: RequestShape) -> Split | None:
    """The split among ``members`` that promises most, if one is worth it. They all `can_split`.

    The stages share the fastest node's arithmetic, so the tokens are those that it would give alone.
    """
    team = sorted(members, key=lambda member: (_layer_s(member), member.node_id))
    team = [member for member in team if member.advert.offer.arith == team[0].advert.offer.arith]
    if len(team) < 2:
        return None
    alone = _times(team[:1], split_route(team[:1]), work)
    found = [
        (_times(team[:count], hops, work), hops)
        for count in range(2, min(len(team), MOST_STAGES) + 1)
        if _fits(team[:count], work.prompt_len, work.max_tokens)
        for head_layers in (work.head_layers, 0.0)  # only a prompt's last row passes the head
        if (hops := split_route(team[:count], work.stride, head_layers))
    ]
    times, hops = min(found, key=lambda each: sum(each[0]), default=(alone, ()))
    if sum(alone) < max(LEAST_GAIN * sum(times), sum(times) + LEAST_SAVING_S):
        return None
    return Split(hops, sum(alone) / sum(times), for_prompt=alone[0] - times[0] > alone[1] - times[1])


def split_route(team: Sequence[Member], stride: int = 1, head_layers: float = 0.0) -> Route:
    """Stages in this order that take equally long; () if some node would get no layer."""
    num_layers = team[0].advert.offer.num_layers
    shares = list(accumulate(1 / _layer_s(member) for member in team))
    last = (num_layers - 1) // stride * stride
    cuts = (min(last, round((num_layers + head_layers) * share / shares[-1] / stride) * stride) for share in shares)
    edges = list(pairwise([0, *list(cuts)[:-1], num_layers]))
    if any(start >= end for start, end in edges):
        return ()
    return tuple(
        Hop(member.node_id, LayerRange(*edge), member.advert.offer.generation)
        for member, edge in zip(team, edges, strict=True)
    )


def outgrown(directory: Directory, route: Route, prompt_len: int, max_tokens: int) -> bool:
    """Whether ``route`` is a split that lacks the memory for this request, as when a chat has grown since its first turn."""
    team = [member for hop in route if (member := directory.get(hop.node_id)) and can_split(member)]
    return len(team) == len(route) > 1 and not _fits(team, prompt_len, max_tokens)


def _fits(team: Sequence[Member], prompt_len: int, max_tokens: int) -> bool:
    """A part's state takes the memory of the whole, and the last survivor would have to hold all parts."""
    tokens = prompt_len + min(max_tokens, _LONG_ANSWER_TOKENS)
    return all(member.advert.offer.split_tokens >= len(team) * tokens for member in team)


def _times(team: Sequence[Member], hops: Route, work: RequestShape) -> tuple[float, float]:
    """How long the prompt takes, and how long the answer."""
    stages = list(zip(team, hops, strict=True))
    links_s = sum(HOP_S + (member.rtt_ms or 0.0) / 2000 for member in team)
    chunks = max(1, math.ceil(work.prompt_len / work.chunk_rows))
    chunk_s = [_row_s(member) * len(hop.layers) * work.prompt_len / chunks for member, hop in stages]
    step_s = [_layer_s(member) * len(hop.layers) for member, hop in stages]
    step_s[-1] += _layer_s(team[-1]) * work.head_layers
    each_s = token_s(step_s, links_s, work.guessing.chance if len(team) > 1 else 0.0, work.guessing.guess_s)
    return sum(chunk_s) + (chunks - 1) * max(chunk_s), each_s * min(work.max_tokens, USUAL_ANSWER_TOKENS)


def _layer_s(member: Member) -> float:
    return float(_GRAIN ** round(math.log(idle_layer_ms(member), _GRAIN))) / 1000


def _row_s(member: Member) -> float:
    """One position of a prompt in one layer."""
    claim = member.advert.capability
    return _layer_s(member) * claim.layer_ms_64 / claim.layer_ms_1 / 64
