"""The fault schedule, which is a pure function of the room, the duration and the seed.

Each layer keeps one healthy replica, except in planned outages, which kill all replicas of a layer range at once. A
node counts as down until `settle_s` after its fault ends, because it must first start, be discovered and be admitted.
The schedule must not depend on processes, clocks or networks, so that a failing seed can be replayed.

Times are in seconds from the start of the schedule.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from meshd.vocabulary import LayerRange

# Each kind of fault has a minimum and a maximum duration. After a restart or wipe, the node starts again immediately.
FAULT_DURATIONS_S: Final[Mapping[str, tuple[float, float]]] = {
    "kill": (3.0, 8.0),
    "restart": (0.0, 0.0),
    "wipe": (0.0, 0.0),
    "freeze": (1.0, 8.0),
    "blackhole": (2.0, 8.0),
    "partition": (2.0, 8.0),
}
OUTAGE: Final = "outage"
# These are the minimum and maximum duration of an outage, in which all replicas of a layer range are down.
OUTAGE_S: Final = (4.0, 6.0)
# These faults reset connections. The other kinds cause no socket error.
RESETS: Final = frozenset({"kill", "restart", "wipe", OUTAGE})


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """One fault, which is injected into ``nodes`` at ``at_s`` and reverted ``for_s`` seconds later."""

    at_s: float
    kind: str
    nodes: tuple[str, ...]
    for_s: float

    @property
    def end_s(self) -> float:
        return self.at_s + self.for_s

    @property
    def silent(self) -> bool:
        """Whether the fault causes no socket error, so that peers see neither a reset nor a refused connection."""
        return self.kind not in RESETS


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The parameters of a fault schedule.

    If `outage_every_s` is None, each layer always keeps a replica. No faults are injected into the nodes in `safe`.
    """

    seconds: float
    every_s: float = 2.0
    kinds: Sequence[str] = tuple(FAULT_DURATIONS_S)
    settle_s: float = 6.0
    outage_every_s: float | None = None
    safe: frozenset[str] = frozenset()


def strikes(places: Mapping[str, LayerRange | None], plan: FaultPlan, seed: int) -> tuple[InjectedFault, ...]:
    """Return the faults in time order, skipping time slots in which the room needs every node.

    `places` maps each node name to its layers, or to None for an entry node without layers.
    """
    rng = random.Random(seed)  # noqa: S311 - Tests need no cryptographic randomness.
    found = _outages(places, plan, rng)
    for i in range(1, int(plan.seconds / plan.every_s)):
        at_s = i * plan.every_s
        if any(one.at_s == at_s for one in found):
            continue
        one = _one(places, plan, at_s, found, rng)
        if one is not None:
            found.append(one)
    return tuple(sorted(found, key=lambda strike: strike.at_s))


def _outages(places: Mapping[str, LayerRange | None], plan: FaultPlan, rng: random.Random) -> list[InjectedFault]:
    if plan.outage_every_s is None:
        return []
    ranges = sorted({layers for layers in places.values() if layers is not None})
    found = []
    for i in range(1, int(plan.seconds / plan.outage_every_s) + 1):
        middle = (i - 0.5) * plan.outage_every_s
        at_s = round(middle / plan.every_s) * plan.every_s
        lost = rng.choice(ranges)
        holders = tuple(name for name, layers in places.items() if layers is not None and _overlaps(layers, lost))
        found.append(InjectedFault(at_s, OUTAGE, holders, rng.uniform(*OUTAGE_S)))
    return found


def _one(
    places: Mapping[str, LayerRange | None],
    plan: FaultPlan,
    at_s: float,
    before: Sequence[InjectedFault],
    rng: random.Random,
) -> InjectedFault | None:
    """Return a random fault for a node whose layers have other replicas, or None if there is no such node."""
    kind = rng.choice(list(plan.kinds))
    for_s = rng.uniform(*FAULT_DURATIONS_S[kind])
    until_s = at_s + for_s + plan.settle_s
    others = [one for one in before if one.at_s < until_s and at_s < one.end_s + plan.settle_s]
    away = {node for one in others for node in one.nodes}
    last = max((layers.end for layers in places.values() if layers is not None), default=0)
    lost = next((set(one.nodes) for one in others if one.kind == OUTAGE), set())
    dispensable = [
        name
        for name in places
        if name not in away | plan.safe
        and _covered([r for n, r in places.items() if n not in away - lost | {name}], last)
    ]
    return InjectedFault(at_s, kind, (rng.choice(dispensable),), for_s) if dispensable else None


def _covered(held: Sequence[LayerRange | None], last: int) -> bool:
    """True when every layer is in one of the ranges."""
    layers = {layer for one in held if one is not None for layer in range(one.start, one.end)}
    return len(layers) >= last


def _overlaps(one: LayerRange, other: LayerRange) -> bool:
    return one.start < other.end and other.start < one.end
