"""Decides when a node yields to other programs and when it resumes. Times are monotonic seconds.

Resource pressure must last `MIN_PRESSURE_S` before the node yields, so a program's startup spike is ignored. The node
resumes after `INITIAL_COOLDOWN_S` below a stricter threshold. If the pressure returns soon, as with a build that runs every
minute, the cooldown doubles. This module does no I/O.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from meshd.vocabulary import MB

# Other programs must need a resource for this long before the node yields to them.
MIN_PRESSURE_S: Final = 1.4
# The node resumes once other programs' usage has been low for this long. The wait can double up to the maximum below.
INITIAL_COOLDOWN_S: Final = 15.0
MAX_COOLDOWN_S: Final = 240.0
BACKOFF_WINDOW_S: Final = 120.0  # The cooldown doubles if pressure returns within this time after the node resumes.
# The time between two usage samples counts as at most this long. A longer gap means that the process was paused or the
# device slept, so the usage in between is unknown.
MAX_SAMPLE_SPAN_S: Final = 1.0

# The node yields when other programs use the first fraction of total CPU time, and resumes below the second. A busy
# program gets half of the CPU even if meshd has equal priority. A web page or video uses less, and is not slowed
# because the engine runs at a lower priority.
YIELD_CPU_FRACTION: Final = 0.4
RESUME_CPU_FRACTION: Final = 0.3

# Memory is low when less than this fraction is free. The threshold is capped at `LOW_MEMORY_CAP_BYTES`.
LOW_MEMORY_FRACTION: Final = 0.1
LOW_MEMORY_CAP_BYTES: Final = 1024 * MB
# Memory pressure ends when free memory reaches this multiple of the low-memory threshold.
RESUME_MEMORY_FACTOR: Final = 1.5


class OwnerNeed(StrEnum):
    """A resource that other programs on the device need: CPU or memory."""

    PROCESSOR = "processor"
    MEMORY = "memory"


@dataclass(frozen=True, slots=True)
class DeviceUsage:
    """One sample of this device's CPU and memory usage.

    ``others_share`` is the fraction of this node's available CPU time that other programs used since the last sample.
    ``own_bytes`` is the memory of this node's processes that the OS cannot reclaim.
    """

    others_share: float
    free_bytes: int
    total_bytes: int
    own_bytes: int


def is_ample(busy_share: float, free_bytes: int, total_bytes: int) -> bool:
    """Return whether so much CPU time and memory are free that it does not matter which programs use the rest."""
    return busy_share < RESUME_CPU_FRACTION and free_bytes >= RESUME_MEMORY_FACTOR * _low_memory_bytes(total_bytes)


def _low_memory_bytes(total_bytes: int) -> float:
    return min(LOW_MEMORY_FRACTION * total_bytes, LOW_MEMORY_CAP_BYTES)


class _Pressure:
    """Tracks whether other programs need one resource, such as the CPU.

    The flag ``on`` changes only after a delay, and has different thresholds for turning on and off.
    """

    def __init__(self) -> None:
        self.on = False
        self._pressed_s = self._calm_s = 0.0
        self._wait_s, self._ended_at = INITIAL_COOLDOWN_S, -math.inf

    def see(self, now: float, step_s: float, *, pressed: bool, calm: bool) -> None:
        self._pressed_s = min(MIN_PRESSURE_S, max(0.0, self._pressed_s + (step_s if pressed else -step_s)))
        if pressed and self._pressed_s >= MIN_PRESSURE_S:
            if not self.on:
                relapse = now - self._ended_at < BACKOFF_WINDOW_S
                self._wait_s = min(2 * self._wait_s, MAX_COOLDOWN_S) if relapse else INITIAL_COOLDOWN_S
            self.on, self._calm_s = True, 0.0
        elif self.on and calm:
            self._calm_s += step_s
            if self._calm_s >= self._wait_s:
                self.on, self._ended_at = False, now


class YieldPolicy:
    """Decides when the node yields to other programs.

    Call `see` about twice a second. The node yields while `needs` is not empty.
    """

    def __init__(self, now: float) -> None:
        self._seen_at = now
        self._cpu, self._memory = _Pressure(), _Pressure()
        self._least_others_bytes = math.inf
        self._own_bytes = 0  # This is the node's memory usage at the time it started yielding.

    @property
    def needs(self) -> tuple[OwnerNeed, ...]:
        found = (OwnerNeed.PROCESSOR, self._cpu), (OwnerNeed.MEMORY, self._memory)
        return tuple(need for need, pressure in found if pressure.on)

    def see(self, usage: DeviceUsage, now: float) -> None:
        step_s, self._seen_at = min(now - self._seen_at, MAX_SAMPLE_SPAN_S), now
        share = usage.others_share
        self._cpu.see(now, step_s, pressed=share >= YIELD_CPU_FRACTION, calm=share < RESUME_CPU_FRACTION)

        # A model may fill all free memory by itself. That counts as pressure only if other programs' usage has grown.
        limit_bytes = _low_memory_bytes(usage.total_bytes)
        others_bytes = usage.total_bytes - usage.free_bytes - usage.own_bytes
        self._least_others_bytes = min(self._least_others_bytes, others_bytes)
        grown_bytes = others_bytes - self._least_others_bytes
        if not self._memory.on:
            self._own_bytes = usage.own_bytes
        # Memory that the node released does not count as free, because the node would take it again on resuming.
        left_bytes = usage.free_bytes - max(0, self._own_bytes - usage.own_bytes)
        pressed = left_bytes < limit_bytes and grown_bytes > limit_bytes / 2
        calm = left_bytes >= RESUME_MEMORY_FACTOR * limit_bytes or grown_bytes <= limit_bytes / 4
        self._memory.see(now, step_s, pressed=pressed, calm=calm)
