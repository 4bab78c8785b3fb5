"""Settings for planning and elections.

All nodes should use the same ``target_replicas``, ``kv_reserve`` and ``lane_fraction``, but a mismatch breaks nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Protocol

from meshd.vocabulary import Stride, slowest_s

# The nodes are given this long to start loading unassigned layers, which allows for several rounds of deciding who
# takes them.
ELECTION_S: Final = 15.0
# A node or a model that is stopped gives its running requests this long to finish.
DRAIN_S: Final = 10.0


def load_step_s(size_bytes: int) -> float:
    """Return how many seconds a healthy load of ``size_bytes`` may take without any visible progress.

    Nodes advertise progress in whole percentages, so this is the time that 1% takes at the slowest expected rate.
    """
    return slowest_s(size_bytes / 100)


class NodeSettings(Protocol):
    """The fields of a node's `Config` that affect planning."""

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
    kv_reserve: float = 0.2  # This fraction of the capacity is reserved for the KV cache.
    lane_fraction: float = 0.6  # A model that fits in this fraction of the capacity is loaded unsharded.
    stride: Stride = 1
    # Layers are reassigned for speed only if the slowest affected stage gets faster by this fraction.
    margin: float = 0.2
    settle_s: float = 2.0  # A node collects gossip for this long before its first decision.
    # A node waits this long between announcing that it will take a layer range (a claim) and loading it.
    claim_s: float = 2.0
    haste_s: float = 0.3  # This shorter wait replaces `claim_s` while a request is waiting for the model to load.
    # Evicted layers are unloaded after this long without a running request, or half as long if there is no demand.
    quiet_s: float = 1.0
    claim_valid_s: float = 10.0
    stalled_s: float = 30.0  # A node's claim to a layer range expires if loading makes no progress for this long.
    idle_s: float = 8.0  # Peers stop expecting a node without layers to take some if it has claimed none for this long.
    move_every_s: float = 30.0
    # After taking a layer range, a node waits this long before it changes ranges to improve speed.
    cool_down_s: float = 120.0
    # For this long after a peer leaves gracefully, nodes change their ranges only to cover missing layers.
    restart_s: float = 60.0
    # After the whole cluster restarts, the first nodes wait this long for the nodes that held the model's other layers.
    resume_s: float = 15.0
    hold_s: float = 60.0
    hold_answer_s: float = 5.0
    retry_s: float = 15.0  # A failed load is retried after this delay.

    @classmethod
    def of(cls, config: NodeSettings, stride: Stride = 1) -> ElectionSettings:
        """Build the settings from a node's configuration. ``stride`` defines the model's valid shard boundaries."""
        return cls(config.target_replicas, config.kv_reserve, config.lane_fraction, stride)

    def for_weights(self, size_bytes: int) -> ElectionSettings:
        """Return the settings with a stall timeout that is long enough for a model of ``size_bytes``."""
        return replace(self, stalled_s=max(self.stalled_s, load_step_s(size_bytes)))
