"""The cost model: how long a forward pass, a prefill and a request take on a route.

Routing, failover, splits, session affinity, speculative decoding and ``meshd plan`` all describe a route as a
`RouteCost`, from advertised or from measured speeds. Only placement has its own integer sum (`planning/token_time.py`),
because every release must compute the same plan.

This module is pure, and times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from meshd.chain.routing.overclaim import delivered_share
from meshd.directory import Directory, Member
from meshd.models.dtypes import CHUNK_ROWS, WIRE_BYTES, wire_dtype
from meshd.models.sizes.experts import expert_bytes, experts_of, read_bytes
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId, Route, Stride

HOP_OVERHEAD_S: Final = 0.002  # Each daemon on a route adds this much latency to a step.
# Under pipelined speculation, a daemon also takes CPU time from its busy worker. For each step and each draft token, that
# is as long as reading this many bytes of weights. The value fits `BENCH=overhead`, and this unit scales with the device.
DAEMON_COST_BYTES: Final = 32 * MB
# On a CPU, an extra token in a decode step typically costs this fraction of a single-token pass.
CPU_ROW_COST: Final = 0.25
DEFAULT_DRAFT_COST: Final = 0.125  # A draft model's token typically costs this fraction of a target model pass.
# A link counts as 10 Mbit/s until it is measured, because overrating a link costs far more than underrating it.
UNKNOWN_BYTES_PER_S: Final = 1.25e6
# This decode time per layer is assumed for a node that advertises no valid speed. It is typical of a slow laptop.
UNKNOWN_LAYER_S: Final = 0.005
# Advertised speeds may be wrong by this factor, because they come from a benchmark of only a few milliseconds.
ADVERTISED_TOLERANCE: Final = 1.5
# Estimates of a request's cost assume a response of this many tokens, unless ``max_tokens`` is lower.
TYPICAL_RESPONSE_TOKENS: Final = 128
# Another replica may lower a request's expected speed to this fraction at worst.
MIN_RELATIVE_SPEED: Final = 0.95
_BENCHMARK_ROWS: Final = 64  # Nodes advertise their prefill time for this many tokens.


@dataclass(frozen=True, slots=True)
class DraftEstimate:
    """The draft model's acceptance rate, its seconds per draft token, and the ``nodes`` that can run it.

    With ``is_head``, the model's MTP head drafts instead, on the last stage.
    """

    chance: float = 0.0
    guess_s: float = 0.0
    nodes: tuple[NodeId, ...] = ()  # The preferred node comes first.
    is_head: bool = False


@dataclass(frozen=True, slots=True)
class RequestShape:
    """The sizes of a request and its model that determine its cost.

    The prompt has ``prompt_len`` tokens, and is prefilled in chunks of ``chunk_rows`` tokens. ``stride`` gives the
    allowed shard boundaries, and the output head costs as much per token as ``head_layers`` layers.
    """

    prompt_len: int = 0
    max_tokens: int = TYPICAL_RESPONSE_TOKENS
    chunk_rows: int = CHUNK_ROWS
    stride: Stride = 1
    head_layers: float = 0.0
    row_bytes: int = 0  # This is the size of one token's activations between two stages.
    draft_estimate: DraftEstimate = DraftEstimate()  # The default is immutable, so it can be shared.
    cached: int = 0  # This is the number of prompt tokens that are already cached in the room.
    may_split: bool = True  # The request's layers may be divided among replicas (`splits.py`).

    @property
    def response_tokens(self) -> int:
        """The assumed length of the response."""
        return max(1, min(self.max_tokens, TYPICAL_RESPONSE_TOKENS))


def head_layers(spec: ModelSpec) -> float:
    """Return the cost of the model's output head in layers. In a MoE layer, only the active experts count."""
    last_layer = LayerRange(spec.num_layers - 1, spec.num_layers)
    return spec.head_bytes / max(1, read_bytes(spec, last_layer) - spec.head_bytes)


def row_cost(spec: ModelSpec) -> float:
    """Return the cost of an extra token in a decode step on a CPU, as a fraction of a single-token pass.

    In a MoE model, the token pays in full for those of its experts that the previous token does not use.
    """
    layers = zip(expert_bytes(spec), experts_of(spec).used_shares, strict=True)
    unshared = sum(size * used * (1.0 - used) for size, used in layers) / max(1, read_bytes(spec, spec.whole))
    return unshared + CPU_ROW_COST * (1.0 - unshared)


def activation_bytes(spec: ModelSpec) -> int:
    """Return the size of one token's activations between two stages. The synthetic test model's values are bytes."""
    return spec.hidden_size * WIRE_BYTES.get(wire_dtype(spec.dtype), 1)


@dataclass(frozen=True, slots=True)
class Pace:
    """A node's seconds per layer for one prefill token and for one decode token, or 0 where unknown."""

    row_s: float = 0.0
    token_s: float = 0.0

    @classmethod
    def advertised(cls, member: Member) -> Pace:
        capability = member.advert.capability
        return cls(capability.layer_ms_64 / _BENCHMARK_ROWS / 1000, capability.layer_ms_1 / 1000)

    def prefill_s(self, layers: int, tokens: int) -> float:
        """Return the time to prefill ``tokens`` tokens through this many layers."""
        return self.row_s * layers * tokens

    def head_draft_s(self, work: RequestShape) -> float:
        """Return the time of an MTP head's draft token, which passes through one layer and the output head."""
        return self.token_s * (1 + work.head_layers)

    @classmethod
    def expected(cls, member: Member, others: int = 0) -> Pace:
        """Return a member's pace beside ``others`` requests. A missing or grossly overstated speed is replaced."""
        claim = cls.advertised(member)
        factor = load_factor(others) / delivered_share(member)
        token_s = claim.token_s if 0.0 < claim.token_s < math.inf else UNKNOWN_LAYER_S
        row_s = claim.row_s if 0.0 < claim.row_s < math.inf else token_s / _BENCHMARK_ROWS
        return cls(row_s * factor, token_s * factor)


def round_trip_s(member: Member) -> float:
    """Return the time that a round trip to a peer adds to a call."""
    return HOP_OVERHEAD_S + (member.rtt_ms or 0.0) / 1000


def remote_draft_s(directory: Directory, member: Member, spec: ModelSpec, own_s: float | None) -> float:
    """Return a peer's time for a draft model's token. ``own_s`` is that of this node, if it has been measured."""
    if own_s is None:
        return DEFAULT_DRAFT_COST * Pace.expected(member).token_s * spec.num_layers + round_trip_s(member)
    claim_s = Pace.advertised(member).token_s
    own_claim_s = Pace.advertised(directory.me).token_s if directory.me else 0.0
    return own_s * (claim_s / own_claim_s if claim_s and own_claim_s else 1.0) + round_trip_s(member)


def load_factor(others: int) -> float:
    """Return how many times more a request costs on a node that serves ``others`` requests.

    They share each batch. Every other request delays this one by an extra token, and is delayed by as much.
    """
    return 1.0 + 2 * CPU_ROW_COST * max(0, others)


@dataclass(frozen=True, slots=True)
class RouteCost:
    """The times that make up the work on a route.

    ``stages_s`` holds each stage's time for a decode token, and ``rows_s`` for a prefill token. ``latency_s`` is what
    the links and daemons add to a pass of any size. ``wire_s`` is the time to transmit one token's activations over all
    links. The links count as one resource, because devices on Wi-Fi share a channel.
    """

    stages_s: tuple[float, ...]
    latency_s: float = 0.0
    wire_s: float = 0.0
    rows_s: tuple[float, ...] = ()

    @property
    def compute_s(self) -> float:
        return sum(self.stages_s)

    def pass_s(self, rows: int = 1, effort: float = 1.0) -> float:
        """Return the latency of a decode step of ``rows`` tokens, which computes ``effort`` times as long as one token."""
        return self.latency_s + rows * self.wire_s + effort * self.compute_s

    def prefill_s(self, work: RequestShape, cached: int = 0) -> float:
        """Return the time to prefill the prompt after its ``cached`` tokens. Later chunks wait for the bottleneck."""
        rows = work.prompt_len - cached
        first = min(rows, work.chunk_rows)
        parts_s = (*self.rows_s, self.wire_s)
        return first * sum(parts_s) + (rows - first) * max(parts_s)

    def request_s(self, work: RequestShape, cached: int = 0) -> float:
        """Return the time of a whole request without speculative decoding."""
        return self.prefill_s(work, cached) + work.response_tokens * self.pass_s()

    def scaled(self, factor: float) -> RouteCost:
        """Return this cost with every stage's decode time multiplied by ``factor``."""
        return replace(self, stages_s=tuple(factor * each for each in self.stages_s))


def route_cost(
    directory: Directory, route: Route, work: RequestShape, pace_of: Callable[[Member], Pace] = Pace.expected
) -> RouteCost:
    """Return the cost of ``route`` for a request that this node coordinates."""
    stages_s = []
    rows_s = []
    for hop in route:
        member = directory.stage(hop)
        pace = pace_of(member) if member else Pace()
        stages_s.append(pace.token_s * (len(hop.layers) + work.head_layers * (hop is route[-1])))
        rows_s.append(pace.row_s * len(hop.layers))
    wire = wire_s(directory, route, work.row_bytes)
    return RouteCost(tuple(stages_s), latency_s(directory, route), wire, tuple(rows_s))


def loaded_cost(directory: Directory, route: Route, work: RequestShape, running: Mapping[NodeId, int]) -> RouteCost:
    """Return the cost of ``route`` under its present load. ``running`` counts this entry node's requests on each node."""

    def pace_of(member: Member) -> Pace:
        return Pace.expected(member, max(member.health.queue_depth, running.get(member.node_id, 0)))

    return route_cost(directory, route, work, pace_of)


def least_step_s(directory: Directory, route: Route, rows: int, row_bytes: int) -> float:
    """Return a lower bound on a decode step's time if ``rows`` is 1, and otherwise on prefilling ``rows`` tokens.

    Stall detection multiplies it, so it leaves out load, jitter and assumed paces, which would delay a failover.
    """
    cost = route_cost(directory, route, RequestShape(row_bytes=row_bytes), Pace.advertised)
    compute_s = cost.compute_s if rows == 1 else sum(cost.rows_s) * max(rows, _BENCHMARK_ROWS)
    return max(compute_s, rows * cost.wire_s) + directory.crossing_ms(hop.node_id for hop in route) / 1000


def latency_s(directory: Directory, route: Route) -> float:
    """Return the latency of the daemons and links from this node through ``route`` and back.

    This node has measured only its own links, so the worse of its links to two peers stands for the one between them.
    """
    nodes = [hop.node_id for hop in route]
    links_ms = directory.crossing_ms(nodes)
    for link in pairwise((directory.self_id, *nodes, directory.self_id)):
        peers = _peers_of(directory, link)
        if peers and not any(peer.far_ms for peer in peers):
            links_ms += max(peer.rtt_ms or 0.0 for peer in peers) / 2
    return len(route) * HOP_OVERHEAD_S + links_ms / 1000


def wire_s(directory: Directory, route: Route, row_bytes: int) -> float:
    """Return the time to transmit one token's activations between all stages of ``route``."""
    return sum(
        row_bytes / min(peer.bytes_per_s or UNKNOWN_BYTES_PER_S for peer in peers)
        for link in pairwise(hop.node_id for hop in route)
        if (peers := _peers_of(directory, link))
    )


def _peers_of(directory: Directory, link: tuple[NodeId, NodeId]) -> list[Member]:
    """Return this node's peers among the two ends of a link; none if the ends are the same node."""
    if link[0] == link[1]:
        return []
    return [member for node in link if node != directory.self_id and (member := directory.get(node))]
