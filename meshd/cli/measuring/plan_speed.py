"""The speed estimate that ``meshd plan`` prints, with its bottleneck."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from meshd.models.sizes.offload import PROCESSOR, RAM
from meshd.planning.expected_speed import ExpectedSpeed, expected_speed
from meshd.planning.forecast import RoomPlan, gpu_name
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import speeds_matter
from meshd.vocabulary import MB, ModelSpec, NodeId

_WORTH_SAYING: Final = 1.1


@dataclass(frozen=True, slots=True)
class PlanSpeed:
    """The speed to expect of a plan.

    ``devices`` hold layers, and have their names as ids. Those that are ``assumed`` were not timed themselves.
    """

    devices: list[RoomDevice]
    assumed: list[str]
    expected: ExpectedSpeed | None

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
        if self.assumed:
            lines.append(f"  not timed, so judged by this device's processor: {', '.join(self.assumed)}")
        return lines


def plan_speed(
    spec: ModelSpec,
    found: RoomPlan,
    named: Sequence[tuple[str, RoomDevice]],
    *,
    relative: Sequence[float],
    own_name: str,
    own_mb_per_s: Callable[[], int],
) -> PlanSpeed:
    """Estimate the speed of a plan. A device without a speed gets this one's, times its ``relative`` speed."""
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
    return PlanSpeed(devices, assumed, expected_speed(spec, devices))


def faster_settings(
    now: PlanSpeed, settings: ElectionSettings, speed_with: Callable[[ElectionSettings], PlanSpeed]
) -> list[str]:
    """A line for each setting that trades safety for speed in this room. The planner leaves that choice to the owner."""
    if now.expected is None or now.assumed or not speeds_matter(now.devices):
        return []
    choices = (
        ("--target-replicas 1", replace(settings, target_replicas=1), "layers lose their replica"),
        ("--lane-fraction 0", replace(settings, lane_fraction=0.0), "an answer needs more devices"),
    )
    lines = []
    for flag, other, price in choices:
        then = speed_with(other).expected
        if then is not None and then.token_us * _WORTH_SAYING < now.expected.token_us:
            lines.append(f"  with {flag} on every node: about {tokens_per_s(then.token_us):g} tokens/s, but {price}")
    return lines


def tokens_per_s(token_us: int) -> float:
    """Convert microseconds per token to tokens per second, with two significant digits since it is an estimate."""
    return float(f"{1e6 / token_us:.2g}")


def _limit(speed: ExpectedSpeed) -> str:
    read = speed.limit
    of_all = f"of its {speed.token_us / 1000:.0f} ms"
    if read is None:
        return f"the hops: a token's way to the stages and back takes {speed.hops_us / 1000:.0f} {of_all}"
    memory = "the RAM" if read.memory == RAM else gpu_name(read.memory)
    reading = f"a token reads {read.size_bytes / MB:.0f} MB there, in {read.time_us / 1000:.0f} {of_all}"
    return f"{memory} of node {read.node}: {reading}"
