"""The speed estimate that ``meshd plan`` prints, with its bottleneck."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

from meshd.chain.routing.cost import DAEMON_COST_BYTES, HOP_OVERHEAD_S, RouteCost, activation_bytes, row_cost
from meshd.chain.routing.draft_plan import speculative_token_s
from meshd.cli.shared.speed import even_splits
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.offload import PROCESSOR, RAM
from meshd.planning.expected_speed import ExpectedSpeed, expected_speed
from meshd.planning.forecast import RoomPlan, gpu_name
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import speeds_matter
from meshd.status.documents import PeerEntry
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId

_MIN_REPORTED_SPEEDUP: Final = 1.1
# These acceptance rates were measured by `BENCH=one_answer`, with SmolLM2-135M drafting for SmolLM2-1.7B.
_DRAFT_MODEL_ACCEPTANCE_RATES: Final = {"prose": 0.55, "code": 0.85}
_DRAFT_HEAD_ACCEPTANCE_RATES: Final = {"prose": 0.7, "code": 0.85}  # These acceptance rates are assumed, not measured.
# Per byte of weights, a draft model takes this many times as long as the main model, because its layers are small.
_DRAFT_COST_FACTOR: Final = 1.5


@dataclass(frozen=True, slots=True)
class PlannedDrafter:
    """The source of draft tokens for speculative decoding: a draft model, or the model's own draft head.

    `size_bytes` is the size of the weights read per draft token. `splits` is true if a request can be pipelined across
    full replicas.
    """

    size_bytes: float
    is_head: bool
    splits: bool

    @classmethod
    def of(cls, spec: ModelSpec, draft: ModelSpec | None, *, splits: bool) -> PlannedDrafter:
        """Describe the `draft` model or, if it is None, the draft head, which costs one layer plus the output head."""
        if draft is not None:
            return cls(_DRAFT_COST_FACTOR * read_bytes(draft, draft.whole), is_head=False, splits=splits)
        return cls(read_bytes(spec, LayerRange(spec.num_layers - 1, spec.num_layers)), is_head=True, splits=splits)


@dataclass(frozen=True, slots=True)
class PlanSpeed:
    """The estimated decode speed of a plan.

    `devices` are the devices that hold layers, with their names as ids. `assumed` names those whose speed was not
    measured. `speculative_us` is the time per token with speculative decoding, for each kind of text.
    """

    devices: list[RoomDevice]
    assumed: list[str]
    expected: ExpectedSpeed | None
    speculative_us: dict[str, int]

    def json(self) -> dict[str, Any] | None:
        if self.expected is None:
            return None
        reads = [
            {
                "name": read.node,
                "device": PROCESSOR if read.memory == RAM else gpu_name(read.memory),
                "read_mb": round(read.size_bytes / MB, 1),
                "ms": read.time_us / 1000,
            }
            for read in self.expected.reads
        ]
        return {
            "tokens_per_s": tokens_per_s(self.expected.token_us),
            "with_guesses": {text: tokens_per_s(each) for text, each in self.speculative_us.items()} or None,
            "limit": _limit(self.expected),
            "reads": reads,
            "hops_ms": self.expected.hops_us / 1000,
            "assumed": self.assumed,
        }

    def lines(self) -> list[str]:
        if self.expected is None:
            return ["expected speed: not known until nodes have loaded this model"]
        lines = [
            f"expected speed: about {tokens_per_s(self.expected.token_us):g} tokens/s for one short conversation",
            f"  limited by {_limit(self.expected)}",
        ]
        if self.speculative_us:
            speeds = (f"{tokens_per_s(each):g} for {text}" for text, each in self.speculative_us.items())
            lines.append(f"  with speculative decoding (a small model predicts tokens): about {' and '.join(speeds)}")
        if self.assumed:
            lines.append(f"  speed not measured, so estimated from this device's CPU: {', '.join(self.assumed)}")
        return lines


def plan_speed(
    spec: ModelSpec,
    found: RoomPlan,
    named: Sequence[tuple[str, RoomDevice]],
    *,
    relative: Sequence[float],
    peers: Mapping[str, PeerEntry],
    own_name: str,
    own_mb_per_s: Callable[[], int],
    drafter: PlannedDrafter | None,
) -> PlanSpeed:
    """Estimate a plan's speed. Unmeasured devices are assumed to run at this device's speed, scaled by `relative`."""
    devices = []
    assumed = []
    for seat in found.seats:
        if seat.layers is None or not found.covered:
            continue
        name, device = named[seat.index]
        if not device.ram_mb_per_s and own_mb_per_s():
            factor = relative[seat.index] if relative else 1.0
            device = replace(device, ram_mb_per_s=max(1, round(own_mb_per_s() * factor)))
            if name != own_name:
                assumed.append(name)
        devices.append(replace(device, node_id=NodeId(name), layers=seat.layers))
    holders = [peers[each.node_id] for each in devices if each.node_id in peers]
    rtt_ms = median([each.rtt_ms for each in holders if each.rtt_ms] or [0.0])
    rates = [each.link_bytes_per_s for each in holders if each.link_bytes_per_s]
    link_s = activation_bytes(spec) / median(rates) if rates else 0.0
    expected = expected_speed(spec, devices, round(1000 * rtt_ms), round(1e6 * link_s))
    # The cost of verifying extra draft tokens on a GPU is unknown.
    if expected is None or drafter is None or found.uses_gpus:
        return PlanSpeed(devices, assumed, expected, {})
    acceptance_rates = _DRAFT_HEAD_ACCEPTANCE_RATES if drafter.is_head else _DRAFT_MODEL_ACCEPTANCE_RATES
    stages_s = tuple(read.time_us / 1e6 for read in expected.reads)
    routes = [RouteCost(stages_s, expected.latency_us / 1e6, expected.wire_us / 1e6)]
    if drafter.splits:
        whole_mb = read_bytes(spec, spec.whole) / MB
        alone_s = [whole_mb / each.ram_mb_per_s for each in devices if each.layers == spec.whole and each.ram_mb_per_s]
        routes += even_splits(alone_s, HOP_OVERHEAD_S + rtt_ms / 2000, link_s)
    speculative_us = {
        text: min(_speculative_token_us(spec, route, drafter, acceptance_rate) for route in routes)
        for text, acceptance_rate in acceptance_rates.items()
    }
    return PlanSpeed(devices, assumed, expected, speculative_us)


def _speculative_token_us(spec: ModelSpec, route: RouteCost, drafter: PlannedDrafter, acceptance_rate: float) -> int:
    """Return the time per token if a draft head runs on the last stage, or a draft model on the best one."""
    plain_s = route.pass_s()
    byte_s = route.compute_s / read_bytes(spec, spec.whole)
    daemon_s = DAEMON_COST_BYTES * byte_s if len(route.stages_s) > 1 else 0.0
    guess_s = drafter.size_bytes * byte_s + daemon_s
    route = replace(route, stages_s=tuple(stage_s + daemon_s for stage_s in route.stages_s))
    stages = [-1] if drafter.is_head else range(len(route.stages_s))
    times_s = (
        speculative_token_s(route, acceptance_rate, guess_s, [at], at_exit=drafter.is_head, row_cost=row_cost(spec))
        for at in stages
    )
    return round(1e6 * min(plain_s, *times_s))


def faster_settings(
    now: PlanSpeed, settings: ElectionSettings, speed_with: Callable[[ElectionSettings], PlanSpeed]
) -> list[str]:
    """Return a hint for each setting that would trade fault tolerance for speed. The planner never applies these itself."""
    if now.expected is None or now.assumed or not speeds_matter(now.devices):
        return []
    choices = (
        ("--target-replicas 1", replace(settings, target_replicas=1), "some layers would be on one device only"),
        ("--lane-fraction 0", replace(settings, lane_fraction=0.0), "a request needs more devices"),
    )
    lines = []
    for flag, other, price in choices:
        then = speed_with(other).expected
        if then is not None and then.token_us * _MIN_REPORTED_SPEEDUP < now.expected.token_us:
            lines.append(f"  with {flag} on every node: about {tokens_per_s(then.token_us):g} tokens/s, but {price}")
    return lines


def tokens_per_s(token_us: int) -> float:
    """Convert microseconds per token to tokens per second, with two significant digits since it is an estimate."""
    return float(f"{1e6 / token_us:.2g}")


def _limit(speed: ExpectedSpeed) -> str:
    read = speed.limit
    of_all = f"of its {speed.token_us / 1000:.0f} ms"
    if read is None:
        return f"the network: sending a token between the nodes takes {speed.hops_us / 1000:.0f} {of_all}"
    memory = "the RAM" if read.memory == RAM else gpu_name(read.memory)
    reading = f"each token reads {read.size_bytes / MB:.0f} MB of weights, in {read.time_us / 1000:.0f} {of_all}"
    return f"{memory} of node {read.node}: {reading}"
