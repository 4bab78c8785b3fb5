"""Decides when a node's background jobs run. This module does no I/O, and times are monotonic seconds.

A job works in *turns*, such as one tensor of a scrub. The policy guarantees the following:

1. A turn that someone waits for starts at once.
2. Any other turn gives way to the activities that its `JobRule` names, and then to the turns of more important jobs.
3. No turn waits longer than its rule's ``max_wait_s``, which is finite for every job that protects against a failure.
4. No turn waits for other turns longer than its rule's ``queue_s``. So a job that is stuck on the network, or that
   depends on another job, blocks nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, Flag, IntEnum, auto
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import Health, Loading

# A turn that has run for this long may be stuck, so other turns no longer queue behind it.
LEASE_S: Final = 60.0


class Activity(Flag):
    """The activities that background jobs give way to. Each covers all of the node's models."""

    NONE = 0
    REQUEST = auto()  # This node coordinates a request, which may still be waiting for a route.
    COMPUTE = auto()  # A request is using this node's layers.
    STARTUP = auto()  # This node is fetching, loading or verifying layers.
    LOAD = auto()  # An engine is reading its weights and measuring its speed, on which placement depends.
    MIGRATION = auto()  # A request is moving from a peer's spare into this node's memory.
    PEERS = auto()  # Another node is serving a request or starting layers.
    OWNER = auto()  # The programs of the device's owner need the CPU or the memory.
    BATTERY = auto()  # The device is unplugged.
    ROOM = REQUEST | COMPUTE | STARTUP | PEERS


class BackgroundJob(IntEnum):
    """The kinds of background work, most important first."""

    KERNEL_BUILD = auto()
    SPARE_START = auto()
    SPARE_FETCH = auto()
    TRIAL_RUN = auto()
    DRAFT_LOAD = auto()
    PREWARM = auto()
    CACHE_SAVE = auto()
    SCRUB = auto()


class JobPace(Enum):
    """Whether a running job continues, and at which CPU priority if it has its own process."""

    NORMAL = auto()
    LOW = auto()
    PAUSED = auto()


@dataclass(frozen=True, slots=True)
class JobRule:
    """What a job gives way to, and for how long.

    A turn waits for the end of the activities in ``paused_by``. It waits for those in ``slowed_by`` only ``busy_factor``
    times its cost, or ``busy_wait_s`` if that is longer. An activity has ended once it has been absent for ``quiet_s``.
    Even on an idle node, a turn waits ``delay_s`` plus ``idle_factor`` times its cost.
    """

    paused_by: Activity = Activity.NONE
    slowed_by: Activity = Activity.NONE
    busy_factor: float = 0.0
    busy_wait_s: float = 0.0
    idle_factor: float = 0.0
    delay_s: float = 0.0
    quiet_s: float = 0.0
    queue_s: float = 1.0
    max_wait_s: float = 300.0


RULES: Final = {
    BackgroundJob.KERNEL_BUILD: JobRule(),
    # A spare's admission check takes about half of the KV memory, which would evict the cache of a migrating request.
    BackgroundJob.SPARE_START: JobRule(paused_by=Activity.MIGRATION, queue_s=5.0, max_wait_s=60.0),
    BackgroundJob.SPARE_FETCH: JobRule(
        slowed_by=Activity.ROOM | Activity.OWNER, busy_factor=9.0, busy_wait_s=20.0, quiet_s=2.0, queue_s=10.0
    ),
    # Even at a low priority, the recorder slows a load by half, since both compete for the disk and for free memory.
    BackgroundJob.TRIAL_RUN: JobRule(paused_by=Activity.LOAD | Activity.OWNER),
    BackgroundJob.DRAFT_LOAD: JobRule(slowed_by=Activity.COMPUTE, busy_factor=10.0, queue_s=0.0),
    # The delay lets a client's immediate follow-up request find the room idle.
    BackgroundJob.PREWARM: JobRule(paused_by=Activity.REQUEST | Activity.COMPUTE, delay_s=0.2, max_wait_s=math.inf),
    BackgroundJob.CACHE_SAVE: JobRule(paused_by=Activity.COMPUTE, slowed_by=Activity.OWNER, busy_wait_s=20.0),
    BackgroundJob.SCRUB: JobRule(
        paused_by=Activity.STARTUP,
        slowed_by=Activity.ROOM | Activity.OWNER | Activity.BATTERY,
        busy_factor=60.0,
        idle_factor=3.0,
        queue_s=LEASE_S,
    ),
}


@dataclass(slots=True, eq=False)
class JobTurn:
    """One waiting or running piece of a job. ``cost_s`` is its expected duration."""

    job: BackgroundJob
    asked_at: float
    cost_s: float
    is_awaited: Callable[[], bool]
    started_at: float | None = None

    @property
    def rank(self) -> int:
        """The turn's importance. The lowest rank goes first."""
        return 0 if self.is_awaited() else self.job

    @property
    def deadline(self) -> float:
        return self.asked_at + RULES[self.job].max_wait_s


class BackgroundPolicy:
    """Tracks a node's activities, and computes when each of the ``turns`` may start."""

    def __init__(self) -> None:
        self.turns: list[JobTurn] = []
        self.activity = Activity.NONE
        self._ends: dict[Activity, float] = {}  # An activity that is still going on ends at infinity.

    def see(self, activity: Activity, now: float) -> None:
        """Record all that is going on from ``now`` on."""
        for each in activity ^ self.activity:
            self._ends[each] = math.inf if each in activity else now
        self.activity = activity

    def start_at(self, turn: JobTurn, now: float) -> float:
        """Return when a waiting turn may start, unless the activities or the other turns change before."""
        if turn.is_awaited():
            return now
        ready_at = self._ready_at(turn)
        free_at = max((self._ahead_until(other, turn, now) for other in self.turns), default=-math.inf)
        return min(max(ready_at, free_at), ready_at + RULES[turn.job].queue_s, turn.deadline)

    def pace(self, turn: JobTurn) -> JobPace:
        """Return how a long turn continues. One that had to wait until its deadline is not paused again."""
        if turn.is_awaited():
            return JobPace.LOW if Activity.LOAD in self.activity else JobPace.NORMAL
        was_overdue = turn.started_at is not None and turn.started_at >= turn.deadline
        return JobPace.PAUSED if self.activity & RULES[turn.job].paused_by and not was_overdue else JobPace.LOW

    def _ready_at(self, turn: JobTurn) -> float:
        """Return when a turn could start if it were the only one."""
        rule = RULES[turn.job]

        def end_of(activities: Activity) -> float:
            return (
                max((end for each, end in self._ends.items() if each in activities), default=-math.inf) + rule.quiet_s
            )

        rested_at = turn.asked_at + rule.delay_s + rule.idle_factor * turn.cost_s
        slowed_until = turn.asked_at + max(rule.busy_factor * turn.cost_s, rule.busy_wait_s)
        return max(rested_at, end_of(rule.paused_by), min(end_of(rule.slowed_by), slowed_until))

    def _ahead_until(self, other: JobTurn, turn: JobTurn, now: float) -> float:
        """Return until when ``turn`` queues behind ``other``."""
        if other.started_at is not None:
            return other.started_at + LEASE_S if other.rank <= turn.rank else -math.inf
        goes_first = (other.rank, other.asked_at) < (turn.rank, turn.asked_at)
        return math.inf if goes_first and (other.is_awaited() or self._ready_at(other) <= now) else -math.inf


def activity_of(health: Health, loads: Sequence[Loading], peers: Iterable[Member]) -> Activity:
    """Return the activities that a node's ``health``, its ``loads`` and its ``peers`` show."""
    present = {
        Activity.STARTUP: bool(loads),
        Activity.LOAD: any(load.stage == "loading" for load in loads),
        Activity.PEERS: any(peer.counts_in_plans and _is_busy(peer) for peer in peers),
        Activity.OWNER: health.yielding,
        Activity.BATTERY: health.on_ac is False,
    }
    return Activity(sum(each.value for each, is_present in present.items() if is_present))


def accepts_optional_work(health: Health) -> bool:
    """Return whether a node may be sent work that nobody asked for: it is plugged in, and has no steps waiting."""
    return not (health.on_ac is False or health.jammed or health.queue_depth > 1)


def _is_busy(peer: Member) -> bool:
    return bool(peer.health.in_flight or peer.health.queue_depth or any(each.loading for each in peer.advert.offers))
