"""The settings of planning and elections.

All nodes of a room should agree on the first three; nothing breaks if they do not.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Protocol

from meshd.vocabulary import Stride, slowest_s

ELECTION_S: Final = 15.0  # several rounds of claims: so long, a node may still take the layers that nobody loads


def load_step_s(size_bytes: int) -> float:
    """Return the seconds for which a load of this size may show no progress, since adverts report whole percents."""
    return slowest_s(size_bytes / 100)


class NodeSettings(Protocol):
    """The part of a node's `Config` that plans follow."""

    @property
    def target_replicas(self) -> int: ...

    @property
    def kv_reserve(self) -> float: ...

    @property
    def lane_fraction(self) -> float: ...


@dataclass(frozen=True, slots=True)
class ElectionSettings:
    """The planner's replica target and memory fractions, and the election's timeouts in seconds.

    Defaults are those of ``meshd start``.
    """

    target_replicas: int = 2
    kv_reserve: float = 0.2  # share of the capacity that weights may not use
    lane_fraction: float = 0.6  # a model within this share of the capacity is taken whole
    stride: Stride = 1
    margin: float = 0.2  # a move must improve the slowest stage it touches by this share
    settle_s: float = 2.0  # listen this long before the first decision
    claim_s: float = 2.0  # a claim stands this long before its owner loads
    haste_s: float = 0.3  # so long while a request waits for the load
    quiet_s: float = 1.0  # layers that make way leave after this long without an answer; half of it if nobody asks
    claim_valid_s: float = 10.0
    stalled_s: float = 30.0  # no progress for this long voids a claim
    idle_s: float = 8.0  # a free node that has claimed nothing for this long is not waited for
    move_every_s: float = 30.0
    cool_down_s: float = 120.0  # after taking a range, before moving for speed
    restart_s: float = 60.0  # after a peer has left on purpose, before moving for anything but a gap
    resume_s: float = 15.0  # after a restart of all, how long the first nodes wait for the others of their replica
    hold_s: float = 60.0
    hold_answer_s: float = 5.0
    retry_s: float = 15.0  # after a load that failed

    @classmethod
    def of(cls, config: NodeSettings, stride: Stride = 1) -> ElectionSettings:
        """The settings of a node, for a model with that ``stride``."""
        return cls(config.target_replicas, config.kv_reserve, config.lane_fraction, stride)

    def for_weights(self, size_bytes: int) -> ElectionSettings:
        """Return the settings with a stall timeout that is long enough for a model of ``size_bytes``."""
        return replace(self, stalled_s=max(self.stalled_s, load_step_s(size_bytes)))
